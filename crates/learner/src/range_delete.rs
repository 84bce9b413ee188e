//! Range deletes: paces the collection of [range tombstones](synod_store::RangeDeleteStorage), and
//! tracks the requests that wait for the collection.
//!
//! A large delete hides its keys immediately under a range tombstone, like RocksDB's DeleteRange.
//! The keys are then *collected*, that is, counted and removed, a part at a time between other
//! slots. The deleting client waits for the [number of keys](results). Checkpoints and new
//! snapshots wait for the end of the collection. Later changes can't enter the history before the
//! deleted keys, so they wait in memory, and writes are rate-limited to bound that memory (I14).
//!
//! The collection timer has two more uses. It ends the wait for a congested history store, and it
//! paces writers while the storage is short of memory.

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

/// Bytes of later changes that may wait in memory for a collection. Beyond this limit, the apply
/// loop stalls (I14). Writes are throttled once the applied slots amount to a sixth of the limit,
/// and stop at half of it.
pub(crate) const MAX_DEFERRED_BYTES: Cap<u64> = Cap::size(48 << 20, 1..=12_000);
/// Milliseconds between two collection ticks.
const TICK_MS: u64 = 1;
/// Milliseconds between two ticks while the history store lags behind.
const BACKLOGGED_TICK_MS: u64 = 20;
/// Bytes of slots that may be applied ahead of the rate limit while the storage is short of memory.
const BURST_BYTES: u64 = 256 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TombstoneCollector {
    results: DeleteResults,
    /// Bytes of the slots that were applied since the current collection began.
    applied_bytes: u64,
    /// Whether a slot was applied since the last call of `part_bytes`.
    has_applied: bool,
    /// Bytes of slots that ticks have granted, on top of the initial allowance.
    granted_bytes: u64,
    /// Bytes of slots that were applied ahead of the rate limit, while the storage is short of
    /// memory.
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

    /// Lifts the pacing for a storage that is short of memory. That pacing bridges the time until a
    /// checkpoint is durable. If the disk is too full for checkpoints, it would only hide that the
    /// storage is filling up.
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

    /// Collects one part, and grants writers more bytes. Once all tombstones are collected, returns
    /// the deferred snapshot requests.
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

    /// Allows further slots to use a small share of the remaining memory, so that writers slow down
    /// but don't stop. The deferred changes of a slot take about twice its size, because they
    /// contain both the new and the old values.
    fn grant(&mut self, scarce_bytes: Option<u64>, elapsed_ms: u64) {
        let share_bytes = scarce_bytes.map_or(u64::MAX, |bytes| (bytes / 2_048).max(1 << 10) * elapsed_ms);
        self.burst_bytes = self.burst_bytes.saturating_sub(share_bytes);
        if self.throttles_writes() {
            self.granted_bytes += (MAX_DEFERRED_BYTES.get() / 3 - self.granted_bytes) / 512;
        }
    }

    /// Bytes to collect in the next part. Parts are smaller while clients write. But those clients'
    /// changes and the next checkpoint wait for the end of the collection, so the parts grow with
    /// the deferred bytes.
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
