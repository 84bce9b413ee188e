//! Estimates how much of an LSM tree is dead (overwritten or deleted), and how much compression
//! would save. The estimate comes from a sample of the tables' bytes. Unlike counters, sampling
//! adds nothing to the write path, and needs no state that must survive a restart.
//!
//! The sample is stratified: each table is divided into parts of equal size (*strata*), and one
//! pseudorandom byte is drawn from each. That byte selects the record that contains it, so records
//! are sampled in proportion to their size. Sampling a fixed position in each block would be
//! biased, for example if every other key was deleted.

use std::collections::BTreeMap;
use std::ops::Range;

use lsm_tree::UserKey;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::encoding;
use super::internals::{self, InternalValue, Table};
use super::overlay::Overlay;
use super::tables::Tables;

/// The maximum number of samples. The actual number is usually between 200 and 400, which gives a
/// standard error of about 3 %.
const MAX_SAMPLES: usize = 400;
/// The limit on the memory for sampled keys. A tree with long keys gets fewer samples.
const MAX_KEYS_BYTES: usize = 2 << 20;
/// For each sample, this many bytes are compressed as a *trial*. It is the usual size of a block.
const TRIAL_BYTES: usize = 4 << 10;
/// The number of compression trials for an overlay, which is a batch of writes still in memory.
const BATCH_TRIALS: u64 = 64;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Estimate {
    /// The size of the records that were overwritten or deleted.
    pub(super) dead_bytes: u64,
    /// The bytes that compression would save in the live records.
    pub(super) compressible_bytes: u64,
}

struct Sample {
    key: UserKey,
    /// The sample's weight: the number of bytes that it represents.
    bytes: u64,
    /// A dead record stays dead, so it isn't looked up again.
    is_dead: bool,
    compressible_bytes: Option<u64>,
}

#[derive(Default)]
pub(super) struct Sampler {
    /// The size of a stratum, from which one byte is drawn.
    stratum_bytes: u64,
    by_table: BTreeMap<u64, Vec<Sample>>,
    /// Identifies the set of tables against which the samples were last checked.
    manifest: Option<u64>,
}

impl Sampler {
    /// Draws samples from new tables, and checks which samples have been superseded by newer
    /// records. Compression is tried only if `may_compress` is set.
    pub(super) fn estimate(&mut self, tables: &Tables, may_compress: bool) -> lsm_tree::Result<Estimate> {
        let count = (MAX_KEYS_BYTES / tables.usual_key_bytes().max(1)).min(MAX_SAMPLES);
        let stratum_bytes = (tables.bytes() / count as u64).next_power_of_two();
        if stratum_bytes != self.stratum_bytes {
            *self = Sampler { stratum_bytes, ..Sampler::default() };
        }

        let has_changed = self.manifest.take() != Some(tables.manifest());
        let mut earlier = std::mem::take(&mut self.by_table);
        let mut estimate = Estimate::default();
        for (run, table) in tables.with_runs() {
            let mut samples = earlier.remove(&table.id()).map_or_else(|| draw(table, stratum_bytes), Ok)?;
            for sample in &mut samples {
                sample.is_dead = sample.is_dead || (has_changed && tables.has_newer(&sample.key, run)?);
                if sample.is_dead {
                    estimate.dead_bytes += sample.bytes;
                } else if may_compress && !internals::is_compressed(table) {
                    let bytes =
                        sample.compressible_bytes.map_or_else(|| try_compression(table, sample), Ok)?;
                    sample.compressible_bytes = Some(bytes);
                    estimate.compressible_bytes += bytes;
                }
            }
            self.by_table.insert(table.id(), samples);
        }

        self.manifest = Some(tables.manifest());
        Ok(estimate)
    }
}

/// Draws the samples of one table. A large record may be drawn hundreds of times. Those draws are
/// combined into one sample with their total weight, so that its block isn't read hundreds of
/// times.
fn draw(table: &Table, stratum_bytes: u64) -> lsm_tree::Result<Vec<Sample>> {
    // Pick a pseudorandom offset in each stratum. Evenly spaced offsets could coincide with a
    // pattern in the keys.
    let offset_in = |stratum: u64| {
        stratum * stratum_bytes + xxh3_64_with_seed(&stratum.to_le_bytes(), table.id()) % stratum_bytes
    };
    let mut samples: Vec<Sample> = Vec::new();
    if offset_in(0) >= table.metadata.file_size {
        return Ok(samples);
    }

    let mut offsets = (0..).map(offset_in).peekable();
    internals::for_each_block(table, |block| {
        let Range { start, end } = block.offsets();
        if offsets.peek().is_none_or(|offset| *offset >= end) {
            return Ok(());
        }

        let records = block.records()?;
        while let Some(offset) = offsets.next_if(|offset| *offset < end) {
            let Some(key) = key_at(&records, offset.saturating_sub(start), end - start) else { continue };
            match samples.last_mut() {
                Some(last) if last.key[..] == *key => last.bytes += stratum_bytes,
                // Copy the key, because a shared slice would keep its whole block in memory.
                _ => samples.push(Sample {
                    key: key.into(),
                    bytes: stratum_bytes,
                    is_dead: false,
                    compressible_bytes: None,
                }),
            }
        }
        Ok(())
    })?;
    Ok(samples)
}

/// The key of the record at `offset` in a block that takes `block_bytes` on disk.
fn key_at(records: &[InternalValue], offset: u64, block_bytes: u64) -> Option<&[u8]> {
    let bytes = |record: &InternalValue| (record.key.user_key.len() + record.value.len()) as u64;
    let wanted = records.iter().map(bytes).sum::<u64>() * offset / block_bytes;

    let mut end = 0;
    for record in records {
        end += bytes(record);
        if wanted < end {
            return Some(&record.key.user_key[..]);
        }
    }
    None
}

/// Estimates how many of a sample's bytes compression would save. Only users' values are
/// considered. The revision numbers in records always compress a little, but that gain isn't worth
/// the slower reads.
fn try_compression(table: &Table, sample: &Sample) -> lsm_tree::Result<u64> {
    let mut values = Vec::new();
    let mut tried_bytes = 0;
    for entry in table.range(sample.key.clone()..) {
        let entry = entry?;
        let stored = &entry.value[..entry.value.len().min(TRIAL_BYTES)];
        values.extend_from_slice(encoding::user_value(&entry.key.user_key, stored));
        tried_bytes += entry.key.user_key.len() + stored.len();
        if tried_bytes >= TRIAL_BYTES {
            break;
        }
    }

    Ok(sample.bytes * saved_bytes(&values) / tried_bytes.max(1) as u64)
}

/// Estimates how many bytes compression would save in writes that are still in memory. The values
/// are divided into strata. The beginning of each stratum is compressed, and the saving is
/// extrapolated to the whole stratum.
pub(super) fn compressible_bytes(overlay: &Overlay) -> u64 {
    let stratum_bytes = (overlay.bytes() / BATCH_TRIALS).max(TRIAL_BYTES as u64);
    let mut trial = Vec::new();
    let mut passed_bytes = 0;
    let mut total = 0;
    for record in overlay.entries().filter_map(|(_, record)| record.as_ref()) {
        trial.extend(record.value.iter().take(TRIAL_BYTES - trial.len()));
        passed_bytes += record.value.len() as u64;
        if passed_bytes >= stratum_bytes {
            total += passed_bytes * saved_bytes(&trial) / TRIAL_BYTES as u64;
            passed_bytes = 0;
            trial.clear();
        }
    }
    total
}

fn saved_bytes(values: &[u8]) -> u64 {
    values.len().saturating_sub(lz4_flex::block::compress(values).len()) as u64
}
