//! MVCC history: this learner's recent changes, in revision order.
//!
//! Watches, range queries at older revisions and [history fetches](fetch) all read from the
//! history. It is local, not replicated state, so learners retain different amounts. A snapshot
//! contains no history, so a [backfill] follows each snapshot. A revision that isn't retained is
//! refused, never skipped (D9).

mod backfill;
mod fetch;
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
pub(crate) use backfill::{BACKFILL_TIMER, Readiness};
pub(crate) use fetch::on_history_fetch;
pub(crate) use scan::{
    cursor_after, defer_miss, hide_compacted, max_scan_bytes, read_error_result, unchanged_until,
};

/// A learner's `History`, with the state of its backfill and of its archivers. It dereferences to
/// the `History` for reading.
#[derive(Clone, Debug)]
pub(crate) struct LocalHistory {
    history: History,
    /// For each connected archiver, the end of the last page that was sent to it.
    page_cursors: BTreeMap<ClientId, EntryOffset>,
    /// `None` unless the host has enabled backfill, which needs a store that accepts older pages.
    backfill: Option<Backfill>,
}

impl LocalHistory {
    /// An empty history that starts at the applied slot, and retains about `max_bytes`.
    pub(crate) fn new<S: Storage>(machine: &StateMachine<S>, max_bytes: u64) -> LocalHistory {
        let start = HistoryPosition::after_slot(machine.applied(), machine.revision());
        LocalHistory {
            history: History::new(start, max_bytes),
            page_cursors: BTreeMap::new(),
            backfill: None,
        }
    }

    /// Continues the history that `store` has on disk.
    pub(crate) fn attach_store(&mut self, store: Arc<dyn HistoryStore>, resume: ResumeState) {
        self.history.attach_store(store, resume);
    }

    /// Enables filling the attached store with older pages from the peers' histories.
    pub(crate) fn enable_backfill<S: Storage>(&mut self, state: &mut State<S>) {
        let machine = &state.machine;
        if machine.applied() == Slot::ZERO {
            return self.begin_backfill(Readiness::Fetching(0), state);
        }

        // Older pages must connect to an existing page, so create one if the store has lost all of
        // its pages.
        if self.history.older_end().is_none() {
            self.history.close_page(machine.state_hash());
        }
        self.begin_backfill(Readiness::Ready, state);
    }

    fn begin_backfill<S: Storage>(&mut self, readiness: Readiness, state: &mut State<S>) {
        // This learner may not have applied the last compaction itself, but a backfill must not
        // bring back compacted revisions (D9).
        self.history.compact(state.machine.compacted());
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

    /// Begins a slot with this value. Returns the history in which to record the slot's changes.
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

    /// Sets the oldest revision that a list in progress reads, so that the history retains the
    /// changes after it.
    pub(crate) fn keep_for_lists(&mut self, oldest: Option<Revision>) {
        self.history.keep_for_lists(oldest);
    }

    /// Polls a congested store, after the learner has waited `waited_ms` for it. Returns whether
    /// the learner must keep waiting.
    pub(crate) fn wait_for_store(&mut self, waited_ms: u64) -> bool {
        self.history.poll_store(waited_ms);
        self.history.is_congested()
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.page_cursors.remove(&client);
    }

    /// Collects about `max_bytes` of the keys under the oldest range tombstone, and records their
    /// deletion. Returns the number of keys under that tombstone once it is known.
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
