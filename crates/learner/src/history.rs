//! MVCC history: this learner's recent changes, in revision order.
//!
//! Watches, range queries at older revisions and [history fetches](fetch) all read from it. It is
//! local, not replicated state: learners retain different amounts, and a snapshot carries none. A
//! revision that isn't retained is refused, never skipped (D9).

mod fetch;
mod scan;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use synod_protocol::{ClientId, Revision, Value};
use synod_store::history::{EntryOffset, History, HistoryPosition, HistoryStore, ResumeState};
use synod_store::{StateMachine, Storage};

pub(crate) use fetch::on_history_fetch;
pub(crate) use scan::{cursor_after, hide_compacted, max_scan_bytes, read_error_result, unchanged_until};

/// The store's history, as a part of a learner. It dereferences to the history for reading.
#[derive(Clone, Debug)]
pub(crate) struct LocalHistory {
    history: History,
    /// For each connected archiver, where the last page that it was sent ends.
    page_cursors: BTreeMap<ClientId, EntryOffset>,
}

impl LocalHistory {
    /// An empty history that starts at the applied slot, and retains about `max_bytes`.
    pub(crate) fn new<S: Storage>(machine: &StateMachine<S>, max_bytes: u64) -> LocalHistory {
        let start = HistoryPosition::after_slot(machine.applied(), machine.revision());
        LocalHistory { history: History::new(start, max_bytes), page_cursors: BTreeMap::new() }
    }

    /// Continues the history that `store` has on disk.
    pub(crate) fn attach_store(&mut self, store: Arc<dyn HistoryStore>, resume: ResumeState) {
        self.history.attach_store(store, resume);
    }

    /// A slot with this value is about to be applied. Returns where its changes are to be recorded.
    #[inline]
    pub(crate) fn begin_slot(&mut self, value: &Value) -> &mut History {
        self.history.begin_slot(value.bytes());
        &mut self.history
    }

    #[inline]
    pub(crate) fn on_applied(&mut self) {
        self.history.end_slot();
    }

    /// A snapshot was installed. The changes that it skipped are unknown, so the history restarts.
    pub(crate) fn on_installed<S: Storage>(&mut self, machine: &StateMachine<S>) {
        self.history.reset(HistoryPosition::after_slot(machine.applied(), machine.revision()));
    }

    /// A checkpoint with this state hash begins. After a restart from it, the history resumes here.
    pub(crate) fn on_checkpoint(&mut self, state_hash: u64) {
        self.history.close_page(state_hash);
    }

    /// Sets the oldest revision at which a list is under way.
    pub(crate) fn keep_for_lists(&mut self, oldest: Option<Revision>) {
        self.history.keep_for_lists(oldest);
    }

    /// The learner has waited `waited_ms` for a congested store. Returns whether it must wait on.
    pub(crate) fn wait_for_store(&mut self, waited_ms: u64) -> bool {
        self.history.poll_store(waited_ms);
        self.history.is_congested()
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.page_cursors.remove(&client);
    }

    /// Collects about `max_bytes` of the keys under the oldest range tombstone, and records their
    /// deletion. Returns their total number once it is known.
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
