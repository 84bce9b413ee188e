//! Paces the background work of large range deletes, and tracks the requests that wait for it.
//!
//! A large delete only adds a [range tombstone](synod_store::RangeDeleteStorage), which hides its
//! keys immediately, like RocksDB's DeleteRange. The keys are then *collected*, that is, counted
//! and removed. Each tick of a timer collects one part of them, while later slots keep being
//! applied. Several things have to wait for the collection:
//!
//! - The deleting client waits for the [number of deleted keys](results).
//! - Checkpoints and new snapshots can't begin.
//! - Later changes wait in memory, because the deletes must enter the history first. Writes are
//!   rate-limited to bound that memory (invariant I14).
//!
//! The same timer has two unrelated uses. If the history is written to disk too slowly, the timer
//! checks when the learner may continue. If unsaved changes are filling the storage's memory, the
//! timer rate-limits writes until a checkpoint is durable.

mod results;

use std::collections::BTreeMap;

use synod_protocol::message::SnapshotFetch;
use synod_protocol::metamorphic::Cap;
use synod_protocol::role::Delay;
use synod_protocol::{ClientId, NodeId};
use synod_store::{RangeDeleteStorage, StateMachine, Storage};

use crate::history::LocalHistory;
use crate::query::report_range_delete;
use crate::timer::{Out, Timer};
pub(crate) use results::DeleteResults;

/// The most bytes of later changes that may wait in memory for a collection. Beyond this limit, the
/// apply loop stalls (I14).
///
/// Writes slow down before that. They are rate-limited once the slots applied during the collection
/// total a sixth of this limit (8 MiB), and stop at half of it (24 MiB).
pub(crate) const MAX_DEFERRED_BYTES: Cap<u64> = Cap::size(48 << 20, 1..=12_000);
/// Milliseconds between two collection ticks.
const TICK_MS: u64 = 1;
/// Milliseconds between two ticks while the history grows faster than it is written to disk.
const BACKLOGGED_TICK_MS: u64 = 20;
/// While the storage is short of memory, this many bytes of slots may be applied in a burst, before
/// the rate limit takes effect.
const BURST_BYTES: u64 = 256 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TombstoneCollector {
    results: DeleteResults,
    /// Bytes of the slots that were applied since the current collection began.
    applied_bytes: u64,
    /// Whether a slot was applied since the last call of `part_bytes`.
    has_applied: bool,
    /// The additional bytes of slots that ticks have allowed during the current collection. They
    /// come on top of the initial sixth of `MAX_DEFERRED_BYTES`.
    granted_bytes: u64,
    /// Bytes of slots that were applied while the storage was short of memory. Each tick reduces
    /// this number. Writes wait while it exceeds `BURST_BYTES`.
    burst_bytes: u64,
    /// Requests for a new snapshot, which wait until all tombstones are collected.
    deferred_fetches: BTreeMap<NodeId, SnapshotFetch>,
    is_timer_set: bool,
}

impl TombstoneCollector {
    pub(crate) fn results(&self) -> &DeleteResults {
        &self.results
    }

    #[inline]
    pub(crate) fn results_mut(&mut self) -> &mut DeleteResults {
        &mut self.results
    }

    #[inline]
    pub(crate) fn on_applied(&mut self, value_bytes: u64, storage: &RangeDeleteStorage<impl Storage>) {
        if !storage.is_collected() {
            (self.applied_bytes, self.has_applied) = (self.applied_bytes + value_bytes, true);
        } else if storage.scarce_bytes().is_some() {
            self.burst_bytes += value_bytes;
        }
    }

    /// Called when the disk is too full for a checkpoint. Lifts the rate limit that applies while
    /// the storage is short of memory. That limit exists to gain time until a checkpoint is
    /// durable. Without a checkpoint, it would only conceal that the storage is filling up.
    pub(crate) fn on_disk_full(&mut self) {
        self.burst_bytes = 0;
    }

    /// Resets the collector, because an installed snapshot has no tombstones.
    pub(crate) fn on_installed(&mut self) {
        *self = TombstoneCollector::default();
    }

    /// Whether the next slot must wait for a tick.
    #[inline]
    pub(crate) fn throttles_writes(&self) -> bool {
        self.burst_bytes > BURST_BYTES
            || (self.applied_bytes > 0
                && self.applied_bytes > MAX_DEFERRED_BYTES.get() / 6 + self.granted_bytes)
    }

    /// Whether there is anything to collect, or slots wait for a tick.
    #[inline]
    pub(crate) fn needs_tick(&self, storage: &RangeDeleteStorage<impl Storage>) -> bool {
        !storage.is_collected() || self.throttles_writes()
    }

    /// Defers a request for a new snapshot while there are tombstones. Returns the request if it
    /// can be served at once.
    pub(crate) fn defer_snapshot_fetch(
        &mut self,
        from: NodeId,
        fetch: SnapshotFetch,
        storage: &RangeDeleteStorage<impl Storage>,
        effects: &mut Out,
    ) -> Option<SnapshotFetch> {
        if fetch.slot.is_none() && fetch.cursor.is_empty() && !storage.is_collected() {
            self.deferred_fetches.insert(from, fetch);
            if let NodeId::Client(client) = from {
                report_range_delete(client, effects);
            }
            return None;
        }
        Some(fetch)
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.deferred_fetches.remove(&client.into());
    }

    /// Sets the collection timer, unless it is already set.
    pub(crate) fn ensure_timer(&mut self, history: &LocalHistory, effects: &mut Out) {
        if !std::mem::replace(&mut self.is_timer_set, true) {
            effects.set_timer(Timer::Removed, Delay::exactly(tick_ms(history)));
        }
    }

    /// Collects one part of the keys, and allows more slots to be applied. Once all tombstones are
    /// collected, returns the deferred snapshot requests.
    pub(crate) fn on_tick<S: Storage>(
        &mut self,
        machine: &mut StateMachine<S>,
        history: &mut LocalHistory,
        chunk_bytes: u64,
    ) -> BTreeMap<NodeId, SnapshotFetch> {
        self.is_timer_set = false;
        if history.is_congested() && history.wait_for_store(BACKLOGGED_TICK_MS) {
            return BTreeMap::new();
        }

        let max_bytes = match history.is_store_backlogged() {
            true => chunk_bytes / 2,
            false => self.part_bytes(chunk_bytes, history.deferred_bytes()),
        };
        if let Some(count) = history.record_collection(machine, max_bytes) {
            self.results.on_counted(count);
        }
        self.grant(machine.storage().scarce_bytes(), tick_ms(history));

        if !machine.storage().is_collected() {
            return BTreeMap::new();
        }
        (self.applied_bytes, self.granted_bytes) = (0, 0);
        std::mem::take(&mut self.deferred_fetches)
    }

    /// Allows more slots to be applied. There are two rate limits: one while the storage is short
    /// of memory, and one during a collection. For each, a tick grants a small share of the memory
    /// that is left, so that writers slow down gradually instead of stopping.
    ///
    /// During a collection, slots may total only half of `MAX_DEFERRED_BYTES`. A slot's changes
    /// take about twice the slot's size, because they contain both the new and the old values.
    fn grant(&mut self, scarce_bytes: Option<u64>, elapsed_ms: u64) {
        let share_bytes = scarce_bytes.map_or(u64::MAX, |bytes| (bytes / 2_048).max(1 << 10) * elapsed_ms);
        self.burst_bytes = self.burst_bytes.saturating_sub(share_bytes);
        if self.throttles_writes() {
            self.granted_bytes += (MAX_DEFERRED_BYTES.get() / 3 - self.granted_bytes) / 512;
        }
    }

    /// Bytes of keys to collect in the next part. A part is smaller while clients are writing, so
    /// that it delays them less. It is larger the more changes wait in memory, because those
    /// changes and the next checkpoint need the collection to end.
    fn part_bytes(&mut self, chunk_bytes: u64, deferred_bytes: u64) -> u64 {
        let min_bytes = chunk_bytes / if std::mem::take(&mut self.has_applied) { 8 } else { 2 };
        min_bytes + self.applied_bytes.max(deferred_bytes / 2) / 16
    }

    pub(crate) fn assert_invariants(&self) {
        self.results.assert_invariants();
    }
}

fn tick_ms(history: &LocalHistory) -> u64 {
    if history.is_store_backlogged() { BACKLOGGED_TICK_MS } else { TICK_MS }
}
