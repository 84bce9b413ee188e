//! MVCC history: this learner's recent changes, in revision order.
//!
//! Watches, range queries at older revisions and [history fetches](fetch) all read from the
//! history. It is stored as a sequence of *pages*. It is not replicated state, so different
//! learners retain different amounts. A request for a revision that isn't retained is refused, so
//! that a client never silently misses changes (rule D9).
//!
//! A peer's snapshot contains no history. So after installing one, the learner fetches the older
//! changes from its peers, in a [backfill].

mod backfill;
mod fetch;
mod indexer;
mod scan;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use synod_protocol::{BackfillNote, ClientId, HistoryExtent, LearnerId, Revision, Slot, Value};
use synod_store::history::{EntryOffset, History, HistoryPosition, HistoryStore, ResumeState};
use synod_store::{StateMachine, Storage};

use crate::state::State;
use crate::timer::Out;
use backfill::Backfill;
pub(crate) use backfill::Readiness;
pub(crate) use fetch::on_history_fetch;
use indexer::Indexer;
pub(crate) use scan::{
    cursor_after, defer_miss, hide_compacted, max_scan_bytes, read_error_result, unchanged_until,
};

/// A learner's `History`, together with the state of its backfill and the read positions of its
/// archivers. It dereferences to the `History` for reading.
#[derive(Clone, Debug)]
pub(crate) struct LocalHistory {
    history: History,
    /// For each connected archiver (a client that copies the history to an archive), the end of the
    /// last page that was sent to it.
    page_cursors: BTreeMap<ClientId, EntryOffset>,
    /// `None` until `enable_backfill` is called. A backfill needs a history store to which older
    /// pages can be prepended.
    backfill: Option<Backfill>,
    indexer: Indexer,
    /// What the history lacked at the last tick.
    missing: Missing,
    /// Whether `missing` has changed at the last tick.
    is_filling: bool,
}

/// The parts of the history that are still to come, and for which readers wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Missing {
    /// How far the deletes of a large range delete have been recorded, if one is in progress.
    deletes_after: Option<EntryOffset>,
    /// The oldest revision, if a backfill is in progress.
    revisions_before: Option<Revision>,
}

impl LocalHistory {
    /// An empty history that starts at the applied slot, and retains about `max_bytes`.
    pub(crate) fn new<S: Storage>(machine: &StateMachine<S>, max_bytes: u64) -> LocalHistory {
        let start = HistoryPosition::after_slot(machine.applied(), machine.revision());
        LocalHistory {
            history: History::new(start, max_bytes),
            page_cursors: BTreeMap::new(),
            backfill: None,
            indexer: Indexer::default(),
            missing: Missing::default(),
            is_filling: false,
        }
    }

    /// Continues the history that `store` has on disk.
    pub(crate) fn attach_store(&mut self, store: Arc<dyn HistoryStore>, resume: ResumeState) {
        self.history.attach_store(store, resume);
        self.indexer.restart();
    }

    /// Advances the background work: the backfill, and the building of the index. `known` is the
    /// highest slot that is known to be chosen.
    pub(crate) fn on_tick<S: Storage>(
        &mut self,
        readiness: Readiness,
        known: Slot,
        state: &mut State<S>,
        effects: &mut Out,
    ) {
        self.drive_backfill(state, effects, |backfill, state| backfill.on_tick(readiness, state));
        self.indexer.on_tick(known, &self.history, state, effects);

        let missing = Missing {
            deletes_after: self.history.hole_progress(),
            revisions_before: state.expects_history.then(|| self.history.oldest_readable()),
        };
        self.is_filling = std::mem::replace(&mut self.missing, missing) != missing;
    }

    pub(crate) fn on_index_timer<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.indexer.build_slice(&self.history, state, effects);
    }

    /// Whether a large range delete or a backfill has recently added changes that were missing.
    pub(crate) fn is_filling(&self) -> bool {
        self.is_filling
    }

    /// Starts a backfill, which prepends older pages from the peers' histories to the store.
    pub(crate) fn enable_backfill<S: Storage>(&mut self, state: &mut State<S>) {
        let machine = &state.machine;
        if machine.applied() == Slot::ZERO {
            return self.begin_backfill(Readiness::Fetching(0), state);
        }

        // A backfill prepends pages to the oldest stored page. So create a first page if the store
        // has lost all of its pages.
        if self.history.older_end().is_none() {
            self.history.close_page(machine.state_hash());
        }
        self.begin_backfill(Readiness::Ready, state);
    }

    fn begin_backfill<S: Storage>(&mut self, readiness: Readiness, state: &mut State<S>) {
        // Tell the history about the last compaction, so that the backfill doesn't bring back
        // compacted revisions (D9). The history may not know of it, for example if a snapshot has
        // skipped that command.
        self.history.compact(state.machine.compacted());
        self.indexer.restart();
        let backfill = self.backfill.insert(Backfill::new(readiness));
        state.expects_history = backfill.is_under_way(&self.history, state);
    }

    /// Passes an event to the backfill, and then advances the backfill.
    pub(crate) fn drive_backfill<S: Storage>(
        &mut self,
        state: &mut State<S>,
        effects: &mut Out,
        event: impl FnOnce(&mut Backfill, &State<S>),
    ) {
        let Some(backfill) = &mut self.backfill else { return };
        event(backfill, state);
        backfill.advance(&self.history, state, effects);
        state.expects_history = backfill.is_under_way(&self.history, state);
    }

    pub(crate) fn on_backfill_note<S: Storage>(
        &mut self,
        from: LearnerId,
        note: BackfillNote,
        state: &mut State<S>,
        effects: &mut Out,
    ) {
        let Some(backfill) = &mut self.backfill else { return };
        match note {
            BackfillNote::Ask(end) => backfill.on_ask(from, end, &self.history, state, effects),
            BackfillNote::Pages(end, pages) => {
                backfill.on_pages(from, end, &pages, &self.history, state, effects);
                self.drive_backfill(state, effects, |_, _| {});
            }
            // Only clients act on this note.
            BackfillNote::TryPeer => {}
        }
    }

    pub(crate) fn extent<S: Storage>(&self, state: &State<S>) -> Option<HistoryExtent> {
        Some(self.backfill.as_ref()?.extent(&self.history, state))
    }

    /// Begins to record the slot that has this value. Returns the history to which the slot's
    /// changes must be appended.
    #[inline]
    pub(crate) fn begin_slot(&mut self, value: &Value) -> &mut History {
        self.history.begin_slot(value.bytes());
        &mut self.history
    }

    #[inline]
    pub(crate) fn on_applied(&mut self) {
        self.history.end_slot();
    }

    /// Restarts the history at an installed snapshot, because the changes that the snapshot skipped
    /// are unknown.
    pub(crate) fn on_installed<S: Storage>(&mut self, state: &mut State<S>) {
        let applied = state.machine.applied();
        self.history.reset(HistoryPosition::after_slot(applied, state.machine.revision()));
        if self.backfill.is_some() {
            self.begin_backfill(Readiness::Behind(applied), state);
        }
    }

    /// Closes the current page when a checkpoint with this state hash begins. After a restart from
    /// that checkpoint, the history resumes at this point.
    pub(crate) fn on_checkpoint(&mut self, state_hash: u64) {
        self.history.close_page(state_hash);
    }

    /// Makes the history retain the changes after the revision `oldest`, because a paginated list
    /// is still being read at that revision.
    pub(crate) fn keep_for_lists(&mut self, oldest: Option<Revision>) {
        self.history.keep_for_lists(oldest);
    }

    /// Returns whether the apply loop must keep waiting, because too much of the history is still
    /// unwritten. `waited_ms` is the time for which the loop has waited since the last call.
    pub(crate) fn wait_for_store(&mut self, waited_ms: u64) -> bool {
        self.history.poll_store(waited_ms);
        self.history.is_congested()
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.page_cursors.remove(&client);
    }

    /// Continues a large range delete: processes about `max_bytes` of the keys that the oldest
    /// range tombstone hides, and records their deletion in the history. Returns the total number
    /// of those keys once they have all been counted.
    pub(crate) fn record_collection<S: Storage>(
        &mut self,
        machine: &mut StateMachine<S>,
        max_bytes: u64,
    ) -> Option<u64> {
        machine.collect_tombstones(max_bytes, &mut self.history)
    }
}

impl Deref for LocalHistory {
    type Target = History;

    #[inline]
    fn deref(&self) -> &History {
        &self.history
    }
}

/// `Eq` and `Hash` skip the history: it is local, not replicated state.
impl PartialEq for LocalHistory {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for LocalHistory {}

impl Hash for LocalHistory {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
