//! The compaction policy of the disk engine's LSM tree. It decides which tables (SSTables) are
//! merged next, and does no I/O. Each checkpoint is written as one *batch*, which adds tables to
//! level 0.
//!
//! The tree is leveled, as in LevelDB. However, a batch usually has keys from all over the key
//! space, so its table overlaps the whole level below. Merging even a small table into that level
//! is thus expensive. Small tables are therefore first merged with each other, within level 0. Once
//! those merges have cost as much in total as a merge into the next level would, that merge is
//! done. This is the break-even rule for the ski rental problem (Karlin et al., 1988): rent until
//! the rent paid equals the purchase price.
//!
//! Leveled merges reclaim dead (overwritten or deleted) records only as long as writes continue. So
//! the whole tree is also *rewritten* once enough of it is waste, as in RocksDB's universal
//! compaction.

/// Level 0 isn't merged while it has fewer tables than this.
pub(super) const MIN_L0_TABLES: usize = 4;
/// Level 0 is always merged when it has this many tables, because each scan has to read all of
/// them.
const MAX_L0_TABLES: usize = 16;
/// Compression is enabled once it would save at least this many bytes, and at least an eighth of
/// the live data.
const MIN_COMPRESSIBLE_BYTES: u64 = 64 << 10;

/// The event that triggers a round of merges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// A batch was written, and more may follow immediately.
    Batch,
    /// A periodic check, which catches up on the merges that were postponed during heavy writes.
    /// `added_bytes` is the size of the batches since the previous such check.
    Review { added_bytes: u64 },
    /// An operator has requested a defragmentation.
    Defragment,
}

/// The sizes of a tree's upper levels.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Levels {
    /// The size of a full table.
    pub(super) table_bytes: u64,
    pub(super) l0_tables: usize,
    pub(super) l0_bytes: u64,
    /// The size of level 0 before compression, which determines how long its merge takes.
    pub(super) l0_uncompressed_bytes: u64,
    /// The size of the recently added tables. This is level 0 without its oldest run (sorted
    /// sequence of tables), because that run may be the output of earlier merges. If level 0 has
    /// only one run, this is the size of that run.
    pub(super) fresh_bytes: u64,
    /// The size of the first level below level 0 that has tables.
    pub(super) next_bytes: u64,
    /// The total size of all levels below level 0.
    pub(super) below_bytes: u64,
    /// The free disk space. While merges are postponed, level 0 may grow to an eighth of this size.
    pub(super) spare_bytes: u64,
    /// Whether a scan would need too much memory. A scan holds one block of each run, so merging
    /// runs reduces that memory.
    pub(super) are_scans_too_large: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Merge {
    /// Merges level 0 into a single run that stays in level 0. Batches must wait for this merge.
    WithinL0,
    /// One step of leveled compaction, if one is due. Level 0 is merged into the next level if it
    /// has at least `width` tables. The target size of that level is `width` full tables, and each
    /// further level is ten times larger.
    Leveled { width: usize },
}

impl Levels {
    pub(super) fn next_merge(&self, occasion: Occasion) -> Merge {
        let width = self.width(occasion);
        if !self.is_l0_due(width) {
            return Merge::Leveled { width: width.max(self.l0_tables + 1) };
        }

        // Apply the ski rental rule. The price is the cost of merging into the next level. The rent
        // is the total cost of the merges within level 0 so far. To estimate it, assume that level
        // 0 has grown in steps of `fresh_bytes`, and that each step has rewritten all of it. For
        // example, growing to 4 MB in steps of 1 MB has cost 1 + 2 + 3 + 4 = 10 MB.
        let steps = self.l0_bytes / self.fresh_bytes.max(1);
        let rent_bytes = self.l0_bytes.saturating_mul(steps + 1) / 2;
        let price_bytes = self.next_bytes.min(MIN_L0_TABLES as u64 * self.table_bytes);
        let is_short = self.l0_uncompressed_bytes < self.table_bytes;
        if rent_bytes < price_bytes && is_short && !self.are_scans_too_large {
            return Merge::WithinL0;
        }
        Merge::Leveled { width: width.min(self.l0_tables) }
    }

    fn is_l0_due(&self, width: usize) -> bool {
        let is_cheap = self.l0_uncompressed_bytes < self.table_bytes / 256;
        let is_urgent = self.are_scans_too_large || self.l0_bytes >= self.max_l0_bytes();
        if is_cheap || is_urgent {
            return self.l0_tables >= MIN_L0_TABLES;
        }
        self.l0_tables >= if self.has_large_batches() { width } else { MAX_L0_TABLES }
    }

    fn has_large_batches(&self) -> bool {
        self.fresh_bytes >= self.table_bytes / 2
    }

    /// The size limit of level 0. It is twice the size of the rest of the tree, or an eighth of the
    /// free space if that is less.
    fn max_l0_bytes(&self) -> u64 {
        (2 * self.below_bytes).min(self.spare_bytes / 8)
    }

    /// The `width` for a leveled merge: the number of level-0 tables that triggers it. It is larger
    /// during heavy writes, so that the lower levels are rewritten less often.
    fn width(&self, occasion: Occasion) -> usize {
        let is_quiet =
            matches!(occasion, Occasion::Review { added_bytes } if added_bytes < self.table_bytes / 32);
        if is_quiet || !self.has_large_batches() || self.are_scans_too_large {
            return MIN_L0_TABLES;
        }

        let batch_bytes = (self.l0_bytes / self.l0_tables.max(1) as u64).clamp(1, self.table_bytes);
        self.max_l0_bytes().div_ceil(batch_bytes).clamp(MIN_L0_TABLES as u64, MAX_L0_TABLES as u64) as usize
    }
}

/// The estimates that determine what a rewrite of the whole tree would gain.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Space {
    /// The size of a full table.
    pub(super) table_bytes: u64,
    pub(super) total_bytes: u64,
    /// The size of the records that were overwritten or deleted.
    pub(super) dead_bytes: u64,
    /// An estimate of the cost of the tombstones, in bytes of waste. Tombstones take space and slow
    /// down scans.
    pub(super) tombstone_bytes: u64,
    /// The bytes that compression would save. Zero if compression isn't allowed.
    pub(super) compressible_bytes: u64,
}

impl Space {
    fn live_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.dead_bytes)
    }

    pub(super) fn is_worth_compressing(&self) -> bool {
        self.compressible_bytes >= MIN_COMPRESSIBLE_BYTES.max(self.live_bytes() / 8)
    }

    pub(super) fn is_worth_rewriting(&self, occasion: Occasion) -> bool {
        let garbage_bytes = self.dead_bytes + self.tombstone_bytes;
        let waste_bytes =
            garbage_bytes + if self.is_worth_compressing() { self.compressible_bytes } else { 0 };
        let negligible_bytes = self.table_bytes / 256;
        match occasion {
            // Rewrite unless there is almost no waste. One request defragments all learners, but
            // scripts written for etcd send a request to each member. The repeated requests
            // shouldn't cause further rewrites.
            Occasion::Defragment => waste_bytes > self.total_bytes / 32,
            // Few writes are arriving, so rewrite once a quarter of the tree is waste. The rewrite
            // then writes three bytes for each byte that it frees.
            Occasion::Review { added_bytes }
                if added_bytes <= (self.total_bytes / 32).max(negligible_bytes) =>
            {
                waste_bytes > (self.total_bytes / 4).max(negligible_bytes)
            }
            // Heavy writes would soon undo the gain, so wait until three quarters of the tree are
            // dead records and tombstones. Savings from compression don't count here.
            Occasion::Review { .. } | Occasion::Batch => {
                garbage_bytes > (self.total_bytes / 4 * 3).max(negligible_bytes)
            }
        }
    }

    /// An upper bound on the bytes that a rewrite writes: the live data, its indexes, and a margin
    /// for the error of the estimate.
    pub(super) fn copy_bytes(&self) -> u64 {
        self.live_bytes() + self.live_bytes() / 4 + self.total_bytes / 64
    }

    /// The free space that a rewrite needs for its output, and for the checkpoints and votes that
    /// are written in the meantime.
    pub(super) fn needed_bytes(&self) -> u64 {
        self.copy_bytes() + self.live_bytes().min(2 * self.table_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;
    const QUIET: Occasion = Occasion::Review { added_bytes: MB / 2 };
    const BUSY: Occasion = Occasion::Review { added_bytes: 200 * MB };

    fn above(bytes: u64) -> Levels {
        Levels {
            table_bytes: 64 * MB,
            next_bytes: bytes,
            below_bytes: bytes,
            spare_bytes: u64::MAX,
            ..Levels::default()
        }
    }

    fn goes_down(levels: Levels, occasion: Occasion) -> bool {
        matches!(levels.next_merge(occasion), Merge::Leveled { width } if width <= levels.l0_tables)
    }

    /// What merges write for each byte of such batches, until level 0 has gone down.
    fn amplification(batch_bytes: u64, below_bytes: u64) -> u64 {
        let mut levels = above(below_bytes);
        let mut written_bytes = 0;
        while !goes_down(levels, Occasion::Batch) {
            if levels.next_merge(Occasion::Batch) == Merge::WithinL0 {
                assert!(levels.l0_bytes <= levels.table_bytes, "checkpoints wait for a long merge");
                written_bytes += levels.l0_bytes;
                levels = Levels { l0_tables: 1, fresh_bytes: 0, ..levels };
            }
            levels.l0_tables += 1;
            levels.l0_bytes += batch_bytes;
            levels.l0_uncompressed_bytes += batch_bytes;
            levels.fresh_bytes += batch_bytes;
            assert!(levels.l0_tables <= MAX_L0_TABLES);
        }
        (written_bytes + below_bytes) / levels.l0_bytes
    }

    #[test]
    fn small_batches_go_down_when_that_breaks_even() {
        for (batch_bytes, max) in [(MB / 20, 20), (MB / 2, 6), (5 * MB, 2), (64 * MB, 0)] {
            let times = amplification(batch_bytes, 150 * MB);
            assert!(times <= max, "batches of {batch_bytes} bytes are rewritten {times} times");
        }
    }

    #[test]
    fn large_batches_wait_while_the_load_the_space_and_the_memory_last() {
        let levels = Levels {
            l0_tables: 6,
            l0_bytes: 360 * MB,
            l0_uncompressed_bytes: 360 * MB,
            fresh_bytes: 300 * MB,
            ..above(1_000 * MB)
        };
        assert!(!goes_down(levels, Occasion::Batch) && !goes_down(levels, BUSY));
        assert!(goes_down(levels, QUIET));
        assert!(goes_down(Levels { spare_bytes: 1_000 * MB, ..levels }, BUSY));
        assert!(goes_down(Levels { are_scans_too_large: true, ..levels }, BUSY));
    }

    #[test]
    fn the_share_of_waste_decides_on_a_rewrite_at_any_size() {
        for total_bytes in [20 * MB, 100_000 * MB] {
            let busy = Occasion::Review { added_bytes: total_bytes / 10 };
            for (percent, expected) in
                [(1, [false; 3]), (10, [true, false, false]), (40, [true, true, false]), (90, [true; 3])]
            {
                let dead_bytes = total_bytes / 100 * percent;
                let space = Space { table_bytes: 64 * MB, total_bytes, dead_bytes, ..Space::default() };
                assert_eq!(
                    [Occasion::Defragment, QUIET, busy].map(|it| space.is_worth_rewriting(it)),
                    expected
                );
                assert!(space.needed_bytes() > total_bytes - dead_bytes);
            }
        }
    }
}
