//! Runs the tree's merges and rewrites. The [policy](crate::lsm::policy) decides which are due.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::compaction::Leveled;
use lsm_tree::{AbstractTree, SeqNo};

use super::{RunningRewrite, Tree};
use crate::lsm::error::{EngineError, retry_read};
use crate::lsm::internals::PullDown;
use crate::lsm::policy::{Levels, Merge, Occasion, Space};
use crate::lsm::room;
use crate::lsm::sampler::Sampler;

/// The maximum number of merges in one call of `compact_on`. Each merge may make another necessary,
/// one level deeper.
const MAX_COMPACTIONS: usize = 4;
/// A tombstone counts as this many bytes of waste in addition to its key, because scans have to
/// step over it.
const TOMBSTONE_BYTES: u64 = 256;
/// After a rewrite has filled the disk, there is no further attempt until `reclaim` has been called
/// this many times, or a defragmentation is requested. Checking the free space isn't enough,
/// because the reported free space ignores a disk quota.
const REWRITE_BACKOFF: u32 = 100;

impl Tree {
    /// Runs [`Tree::compact_on`] after a batch.
    pub(in crate::lsm) fn compact(&self, spare_bytes: u64) -> Result<bool, EngineError> {
        self.compact_on(Occasion::Batch, spare_bytes)
    }

    /// Runs the merges that the [policy](crate::lsm::policy) selects. `spare_bytes` is the free
    /// disk space: the more there is, the longer merges may be postponed. If the disk is full, the
    /// tree is unchanged. Returns true if there may be more to do.
    pub(in crate::lsm) fn compact_on(
        &self,
        occasion: Occasion,
        spare_bytes: u64,
    ) -> Result<bool, EngineError> {
        // First drop tables whose keys are all deleted, because that needs no free space.
        let has_dropped = self.drop_dead()?;
        if !has_dropped {
            self.reclaim(occasion)?;
        }

        // After a merge has filled the disk, don't merge again until the next batch. Otherwise each
        // periodic call would fill the disk again, which harms an acceptor that shares it.
        if occasion != Occasion::Batch && self.0.has_filled_disk.load(Relaxed) {
            return Ok(has_dropped);
        }

        let record_full_disk =
            |error: &EngineError| self.0.has_filled_disk.store(error.is_no_space(), Relaxed);
        for _ in 0..MAX_COMPACTIONS {
            if !self.merge(occasion, spare_bytes).inspect_err(record_full_disk)? {
                return Ok(has_dropped);
            }
        }
        Ok(true)
    }

    /// Reclaims all space that is worth reclaiming. Returns false if the disk has too little free
    /// space for that.
    pub(in crate::lsm) fn defragment(&self) -> Result<bool, EngineError> {
        while self.drop_dead()? {}
        self.reclaim(Occasion::Defragment)
    }

    /// Runs one merge. Returns false if none is due.
    fn merge(&self, occasion: Occasion, spare_bytes: u64) -> Result<bool, EngineError> {
        let write_lock = self.0.write_lock.exclusive();
        let before = self.tables().manifest();

        // With `SeqNo::MAX`, merges keep no old versions of a record. Snapshots don't need them,
        // because they keep reading the tables that existed when they were taken.
        match self.levels(spare_bytes).next_merge(occasion) {
            Merge::WithinL0 => {
                self.0.is_optional.store(false, Relaxed);
                self.modify(|tree| tree.compact(Arc::new(PullDown(0, 0)), SeqNo::MAX))?;
            }
            Merge::Leveled { width } => {
                self.0.is_optional.store(occasion != Occasion::Batch, Relaxed);
                write_lock.let_batches_pass();
                let leveled = Leveled::default()
                    .with_table_target_size(self.0.table_bytes)
                    .with_l0_threshold(width as u8);
                self.modify(|tree| tree.compact(Arc::new(leveled), SeqNo::MAX))?;
            }
        }
        Ok(self.tables().manifest() != before)
    }

    pub(super) fn levels(&self, spare_bytes: u64) -> Levels {
        let version = self.inner().current_version();
        let tables = self.tables();
        let l0 = version.l0();
        let fresh = l0.iter().take(l0.run_count().saturating_sub(1).max(1)).flat_map(|run| run.iter());
        let below = || version.iter_levels().skip(1).map(|level| level.size());
        Levels {
            table_bytes: self.0.table_bytes,
            l0_tables: l0.table_count(),
            l0_bytes: l0.size(),
            l0_uncompressed_bytes: l0
                .iter()
                .flat_map(|run| run.iter())
                .map(|it| tables.uncompressed_bytes(it))
                .sum(),
            fresh_bytes: fresh.map(|table| table.metadata.file_size).sum(),
            next_bytes: below().find(|bytes| *bytes > 0).unwrap_or(0),
            below_bytes: below().sum(),
            spare_bytes,
            are_scans_too_large: self.are_scans_too_large(),
        }
    }

    /// Rewrites the whole tree if enough of it is waste. Returns false if a rewrite is due, but the
    /// disk has too little free space, or the tree is backing off after a rewrite that filled the
    /// disk.
    fn reclaim(&self, occasion: Occasion) -> Result<bool, EngineError> {
        let mut rewrites = self.0.rewrites.lock();
        let space = self.space(&mut rewrites.sampler)?;
        let write_lock = self.0.write_lock.exclusive();
        if space.is_worth_compressing() {
            self.request_compression();
        }
        self.apply_format(&mut self.0.tree.write());

        rewrites.skips = if occasion == Occasion::Defragment { 0 } else { rewrites.skips.saturating_sub(1) };
        if !space.is_worth_rewriting(occasion) {
            return Ok(true);
        }

        // Check the free space in advance. A merge that fills the disk doesn't harm the tree, but
        // would harm an acceptor that shares the disk.
        let needed_bytes = space.needed_bytes();
        if rewrites.skips > 0 || room::free_bytes(self.folder()) < needed_bytes {
            if !rewrites.has_warned {
                tracing::warn!(
                    dead_bytes = space.dead_bytes,
                    needed_bytes,
                    hint = "free space in the data directory",
                    "can't reclaim the space of old records, because there isn't enough free space to \
                     copy the live ones"
                );
            }
            rewrites.has_warned = true;
            return Ok(false);
        }
        rewrites.has_warned = false;

        self.0.is_optional.store(true, Relaxed);
        write_lock.let_batches_pass();
        let first_table = self.inner().next_table_id();
        *self.0.rewriting.lock() = Some(RunningRewrite { first_table, copy_bytes: space.copy_bytes() });
        let rewritten = self.modify(|tree| tree.major_compact(self.0.table_bytes, SeqNo::MAX));
        *self.0.rewriting.lock() = None;

        match rewritten {
            Err(error) if error.is_no_space() => {
                rewrites.skips = REWRITE_BACKOFF;
                Ok(false)
            }
            done => done.map(|()| true),
        }
    }

    fn space(&self, sampler: &mut Sampler) -> Result<Space, EngineError> {
        let tables = self.tables();
        let estimate = retry_read(|| Ok(sampler.estimate(&tables, self.0.may_compress.load(Relaxed))?))?;
        Ok(Space {
            table_bytes: self.0.table_bytes,
            total_bytes: tables.bytes(),
            dead_bytes: estimate.dead_bytes,
            tombstone_bytes: tables.tombstones() * (TOMBSTONE_BYTES + tables.usual_key_bytes() as u64),
            compressible_bytes: estimate.compressible_bytes,
        })
    }

    /// Drops a table whose keys are all deleted. Returns false if there is none.
    fn drop_dead(&self) -> Result<bool, EngineError> {
        let _write_lock = self.0.write_lock.exclusive();
        let tables = self.tables();
        let Some(dead) = tables.dead_range()? else { return Ok(false) };
        self.modify(|tree| tree.drop_range(dead.min().to_vec()..=dead.max().to_vec()))?;
        Ok(true)
    }
}
