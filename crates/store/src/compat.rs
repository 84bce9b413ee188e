//! Aliases that keep the public names and methods of release 0.1.0 (commit 15f95a26) working for
//! external programs. Synod's own code doesn't use them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{Record, Reply, Rules, SessionId};
use synod_protocol::message::{Event, Keys, Place, Total};
use synod_protocol::{LeaseId, Revision, Slot, Value};

use crate::auth::Authorizer;
use crate::history::{
    EntryOffset, History, HistoryEntry, HistoryPosition, HistoryReadError, HistoryStore, Page, PageHeader,
    Replay, ReplayError, ResumeState, SeekTarget, UndoScans,
};
use crate::lease::{Lease, Leases};
use crate::observer::ApplyObserver;
use crate::range_delete::RangeDeleteStorage;
use crate::snapshot::{
    DeltaBase, SnapshotDelta, SnapshotError, SnapshotLoader, SnapshotReader, StateSnapshot,
};
use crate::state_machine::{ApplyResult, StateMachine};
use crate::storage::{Snapshot, Storage};

pub use synod_protocol::command::Stamp;

pub use crate::auth::Authorizer as Guard;
pub use crate::auth::Permission as Need;
pub use crate::auth::permission_for_query as needs_to_look;
pub use crate::history::History as Past;
pub use crate::history::HistoryEntry as Entry;
pub use crate::memory::MemoryDeltaBase as MemoryMark;
pub use crate::observer::ApplyObserver as Witness;
pub use crate::observer::TxnResults as Results;
pub use crate::range_delete::FilteredSnapshot as Veiled;
pub use crate::range_delete::RangeDeleteStorage as Sweeping;
pub use crate::snapshot::DeltaBase as Mark;
pub use crate::snapshot::SnapshotDelta as Changes;
pub use crate::snapshot::SnapshotError as ImageError;
pub use crate::snapshot::SnapshotLoader as Builder;
pub use crate::snapshot::SnapshotReader as Contents;
pub use crate::snapshot::SnapshotSummary as Summary;
pub use crate::snapshot::StateSnapshot as Image;
pub use crate::state_machine::ApplyResult as Applied;
pub use crate::storage::KeylessSnapshot as Elsewhere;

/// The released name of [`crate::history`].
pub mod past {
    pub use crate::history::EntryOffset as Spot;
    pub use crate::history::History as Past;
    pub use crate::history::HistoryPosition as Point;
    pub use crate::history::HistoryReadError as Unread;
    pub use crate::history::HistoryStore as Shelf;
    pub use crate::history::Page;
    pub use crate::history::PageHeader as Head;
    pub use crate::history::RecoveryTarget as Moment;
    pub use crate::history::Replay;
    pub use crate::history::ReplayError;
    pub use crate::history::ResumeState as Bookmark;
    pub use crate::history::SeekTarget as Start;
    pub use crate::history::UndoRecords as Undone;
    pub use crate::history::UndoScans as Undoing;
}

impl<S: Storage> StateMachine<S> {
    /// The released name of [`Self::max_applicable_version`].
    #[inline]
    pub fn fit_for(&self) -> Rules {
        self.max_applicable_version()
    }

    /// The released name of [`Self::apply_observed`].
    #[inline]
    pub fn apply_before(
        &mut self,
        slot: Slot,
        value: &Value,
        observer: &mut dyn ApplyObserver,
    ) -> ApplyResult {
        self.apply_observed(slot, value, observer)
    }

    /// The released name of [`Self::prefetch`].
    #[inline]
    pub fn expect(&self, values: &[Value]) -> u64 {
        self.prefetch(values)
    }

    /// The released name of [`Self::collect_tombstones`].
    #[inline]
    pub fn sweep(&mut self, max_bytes: u64, history: &mut History) -> Option<u64> {
        self.collect_tombstones(max_bytes, history)
    }

    /// The released name of [`Self::state_hash`].
    #[inline]
    pub fn chain(&self) -> u64 {
        self.state_hash()
    }

    /// The released name of [`Self::snapshot`].
    #[inline]
    pub fn image(&self) -> StateSnapshot<S::Snapshot> {
        self.snapshot()
    }

    /// The released name of [`Self::checkpoint_done`].
    #[inline]
    pub fn checkpointed(&mut self) {
        self.checkpoint_done();
    }

    /// The released name of [`Self::authorizer`].
    #[inline]
    pub fn guard(&self) -> &Authorizer {
        self.authorizer()
    }

    /// The released name of [`Self::cached_replies`].
    #[inline]
    pub fn kept_replies(&self, session: SessionId, sequences: &[u64]) -> impl Iterator<Item = Reply> {
        self.cached_replies(session, sequences)
    }

    /// The released name of [`Self::all_cached_replies`].
    #[inline]
    pub fn all_kept_replies(&self, session: SessionId) -> impl Iterator<Item = Reply> {
        self.all_cached_replies(session)
    }
}

impl<T: Snapshot> StateSnapshot<T> {
    /// The released name of [`Self::state_hash`].
    #[inline]
    pub fn chain(&self) -> u64 {
        self.state_hash()
    }

    /// The released name of [`Self::without_lease_owners`].
    #[inline]
    pub fn without_makers(self) -> StateSnapshot<T> {
        self.without_lease_owners()
    }

    /// The released name of [`Self::delta_base`].
    #[inline]
    pub fn mark(&self) -> DeltaBase<T> {
        self.delta_base()
    }

    /// The released name of [`Self::removes_quota_of`].
    #[inline]
    pub fn ends_limit_of(&self, older: &DeltaBase<T>) -> bool {
        self.removes_quota_of(older)
    }

    /// The released name of [`Self::delta_since`].
    #[inline]
    pub fn changes_since(&self, older: &DeltaBase<T>) -> SnapshotDelta<T> {
        self.delta_since(older)
    }
}

impl<S: Storage> SnapshotLoader<S> {
    /// The released name of [`Self::on_top_of`].
    #[inline]
    pub fn on(machine: StateMachine<S>) -> SnapshotLoader<S> {
        Self::on_top_of(machine)
    }

    /// The released name of [`Self::with_stored_keys`].
    #[inline]
    pub fn around(limits: Limits, storage: S) -> SnapshotLoader<S> {
        Self::with_stored_keys(limits, storage)
    }

    /// The released name of [`Self::spill`].
    #[inline]
    pub fn relieve(&mut self) {
        self.spill();
    }

    /// The released name of [`Self::push_chunk`].
    #[inline]
    pub fn take(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        self.push_chunk(chunk)
    }
}

impl SnapshotReader {
    /// The released name of [`Self::read_chunk`].
    #[inline]
    pub fn take(&mut self, chunk: &[u8]) -> Result<Vec<(Bytes, Record)>, SnapshotError> {
        self.read_chunk(chunk)
    }

    /// The released name of [`Self::quota_bytes`].
    #[inline]
    pub fn total_bytes(&self) -> Option<u64> {
        self.quota_bytes()
    }
}

impl Authorizer {
    /// The released name of [`Self::quota_usage`].
    #[inline]
    pub fn total(&self) -> Option<Total> {
        self.quota_usage()
    }
}

impl Leases {
    /// The released name of [`Self::lease_of`].
    #[inline]
    pub fn of(&self, key: &[u8]) -> Option<LeaseId> {
        self.lease_of(key)
    }

    /// The released name of [`Self::iter_after`].
    #[inline]
    pub fn after(&self, after: Option<LeaseId>) -> impl Iterator<Item = (LeaseId, Lease)> + '_ {
        self.iter_after(after)
    }
}

impl<S: Storage> RangeDeleteStorage<S> {
    /// The released name of [`Self::is_collected`].
    #[inline]
    pub fn is_swept(&self) -> bool {
        self.is_collected()
    }
}

impl HistoryPosition {
    /// The released name of [`Self::after_slot`].
    #[inline]
    pub fn behind(slot: Slot, revision: Revision) -> HistoryPosition {
        Self::after_slot(slot, revision)
    }
}

impl SeekTarget {
    /// The released name of [`Self::is_at_or_after`].
    #[inline]
    pub fn is_behind(self, position: HistoryPosition) -> bool {
        self.is_at_or_after(position)
    }
}

impl UndoScans {
    /// The released name of [`Self::evict_idle`].
    #[inline]
    pub fn sweep(&mut self) -> bool {
        self.evict_idle()
    }
}

impl Page {
    /// The released name of [`Self::header_bytes`].
    #[inline]
    pub fn head_bytes(&self) -> [u8; PageHeader::BYTES] {
        self.header_bytes()
    }
}

impl Replay {
    /// The released name of [`Self::push_page`].
    #[inline]
    pub fn take(&mut self, page: Page) -> Result<bool, ReplayError> {
        self.push_page(page)
    }

    /// The released name of [`Self::has_reached_target`].
    #[inline]
    pub fn has_arrived(&self) -> Result<bool, ReplayError> {
        self.has_reached_target()
    }

    /// The released name of [`Self::merge_records`].
    #[inline]
    pub fn records(&mut self, old: Option<Vec<(Bytes, Record)>>) -> Option<Vec<(Bytes, Record)>> {
        self.merge_records(old)
    }
}

impl History {
    /// The released name of [`Self::attach_store`].
    #[inline]
    pub fn keep_on(&mut self, store: Arc<dyn HistoryStore>, resume: ResumeState) {
        self.attach_store(store, resume);
    }

    /// The released name of [`Self::begin_slot`].
    #[inline]
    pub fn begin(&mut self, batch: &[u8]) {
        self.begin_slot(batch);
    }

    /// The released name of [`Self::append`].
    #[inline]
    pub fn note(&mut self, entry: HistoryEntry<'_>) {
        self.append(entry);
    }

    /// The released name of [`Self::end_slot`].
    #[inline]
    pub fn end(&mut self) {
        self.end_slot();
    }

    /// The released name of [`Self::reset`].
    #[inline]
    pub fn begin_anew(&mut self, position: HistoryPosition) {
        self.reset(position);
    }

    /// The released name of [`Self::on_restored`].
    #[inline]
    pub fn restored(&mut self, revision: Revision) {
        self.on_restored(revision);
    }

    /// The released name of [`Self::retain_for_archive`].
    #[inline]
    pub fn hold(&self, archive: u64, slot: Slot) {
        self.retain_for_archive(archive, slot);
    }

    /// The released name of [`Self::end_position`].
    #[inline]
    pub fn present(&self) -> HistoryPosition {
        self.end_position()
    }

    /// The released name of [`Self::oldest_readable`].
    #[inline]
    pub fn first(&self) -> Revision {
        self.oldest_readable()
    }

    /// The released name of [`Self::watchable_after`].
    #[inline]
    pub fn told_after(&self) -> Revision {
        self.watchable_after()
    }

    /// The released name of [`Self::unchanged_until`].
    #[inline]
    pub fn quiet_until(&self, key: &[u8], modified: Option<Revision>, after: Revision) -> Revision {
        self.unchanged_until(key, modified, after)
    }

    /// The released name of [`Self::archive_page`].
    #[inline]
    pub fn excerpt(&self, spot: EntryOffset, max_bytes: u64) -> Result<Page, HistoryReadError> {
        self.archive_page(spot, max_bytes)
    }

    /// The released name of [`Self::has_pending_deletes`].
    #[inline]
    pub fn lacks(&self, keys: &Keys, after: Revision) -> bool {
        self.has_pending_deletes(keys, after)
    }

    /// The released name of [`Self::deferred_bytes`].
    #[inline]
    pub fn held_back_bytes(&self) -> u64 {
        self.deferred_bytes()
    }

    /// The released name of [`Self::is_store_backlogged`].
    #[inline]
    pub fn is_ahead_of_shelf(&self) -> bool {
        self.is_store_backlogged()
    }
}

// These methods read all requested changes at once. A learner instead reads a limited amount at a
// time.
impl History {
    /// All changes after a revision, in order. For a change outside `keys`, only the revision is
    /// given. Returns `None` if some changes were discarded or can't be read. To read a limited
    /// amount at a time, use [`History::changes`].
    pub fn after<'a>(
        &'a self,
        revision: Revision,
        keys: &'a Keys,
    ) -> Option<impl Iterator<Item = (Revision, Option<Event>)> + 'a> {
        let mut changes = Vec::new();
        let place = Place { revision, more: 0 };
        let read = self.changes_of(&mut Keys::all(), place, u64::MAX, &mut |_, change, _| {
            changes.push((change.revision, keys.contains(change.key).then(|| change.to_event())));
            ControlFlow::Continue(())
        });
        read.ok().map(|_| changes.into_iter())
    }

    /// The changes of one key after a revision, in order. `last` is the revision at which the key
    /// was last modified, if the key exists. Returns `None` if some changes were discarded or can't
    /// be read.
    pub fn trail(&self, key: &[u8], last: Option<Revision>, revision: Revision) -> Option<Vec<Event>> {
        if revision < self.watchable_after() {
            return None;
        }
        self.events(Keys::one(Bytes::copy_from_slice(key)), self.unchanged_until(key, last, revision))
    }

    /// The key of each change after a revision. The keys are borrowed, so this returns `None`
    /// unless all these changes are in memory. [`History::changes`] also reads the changes on disk.
    pub fn keys_after(&self, revision: Revision) -> Option<impl Iterator<Item = &[u8]>> {
        let entries = self.entries_in_memory(revision).filter(|_| revision >= self.watchable_after())?;
        Some(entries.filter_map(move |entry| match entry {
            HistoryEntry::Change(change) if change.revision > revision => Some(change.key),
            _ => None,
        }))
    }

    /// Finds the keys in a range that have changed since `revision`, and returns their records as
    /// they were at that revision. Returns `None` if that revision was discarded or can't be read.
    /// To read a limited amount at a time, use [`UndoScans`].
    pub fn undo(&self, keys: &Keys, revision: Revision) -> Option<BTreeMap<Bytes, Option<Record>>> {
        if revision < self.oldest_readable() {
            return None;
        }
        let mut undone = BTreeMap::new();
        for event in self.events(keys.clone(), revision)? {
            undone.entry(event.key).or_insert(event.before);
        }
        Some(undone)
    }

    fn events(&self, mut keys: Keys, revision: Revision) -> Option<Vec<Event>> {
        let mut events = Vec::new();
        let read = self.changes_of(&mut keys, Place { revision, more: 0 }, u64::MAX, &mut |_, change, _| {
            events.push(change.to_event());
            ControlFlow::Continue(())
        });
        read.ok().map(|_| events)
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::Slot;
    use synod_protocol::command::Stamp;

    use super::*;
    use crate::history::HistoryPosition;
    use crate::{Change, RecordRef};

    /// Puts and deletes three keys in turn. Returns the history, and each change.
    fn history(max_bytes: u64) -> (History, Vec<Event>) {
        let mut history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), max_bytes);
        let (mut records, mut events) = (BTreeMap::new(), Vec::new());
        for revision in (1..=200).map(Revision) {
            let key = &[revision.0 as u8 % 3];
            let before: Option<RecordRef<'_>> = records.remove(key);
            let (created, version) =
                before.map_or((revision, 1), |it| (it.stamp.created, it.stamp.version + 1));
            let stamp = Stamp { created, modified: revision, version };
            let after = (revision.0 % 5 != 0).then_some(RecordRef { stamp, value: &[7; 100] });
            records.extend(after.map(|record| (*key, record)));
            let change = Change { revision, key, before, after, leases: [None; 2] };
            history.append(HistoryEntry::Change(change));
            history.end_slot();
            events.push(change.to_event());
        }
        (history, events)
    }

    #[test]
    fn the_methods_of_the_first_release_return_every_change_or_none() {
        for (max_bytes, compacted) in [(100_000, 0), (100_000, 50), (8_000, 0)] {
            let (mut history, events) = history(max_bytes);
            history.compact(Revision(compacted));
            assert_eq!(history.oldest_readable() > Revision(compacted), max_bytes == 8_000);
            for (revision, key) in (0..=200).map(Revision).zip([[0], [1], [2]].iter().cycle()) {
                let (later, keys) = (&events[revision.0 as usize..], Keys::one(key.to_vec()));
                let is_kept = revision >= history.watchable_after();
                let own = |event: &Event| keys.contains(&event.key).then(|| event.clone());

                let all: Vec<_> = later.iter().map(|event| (event.revision, own(event))).collect();
                assert_eq!(history.after(revision, &keys).map(Vec::from_iter), is_kept.then_some(all));
                let all: Vec<_> = later.iter().map(|event| &event.key[..]).collect();
                assert_eq!(history.keys_after(revision).map(Vec::from_iter), is_kept.then_some(all));

                let trail: Vec<_> = later.iter().filter_map(own).collect();
                let undone = trail.first().map(|first| (first.key.clone(), first.before.clone()));
                let undone = (revision >= history.oldest_readable()).then(|| BTreeMap::from_iter(undone));
                assert_eq!(history.undo(&keys, revision), undone);
                let last = events.iter().rev().find_map(own).and_then(|event| event.after);
                let last = last.map(|record| record.stamp.modified);
                assert_eq!(history.trail(key, last, revision), is_kept.then_some(trail));
            }
        }
    }
}
