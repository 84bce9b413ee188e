//! The hooks through which a learner observes the apply loop: changes for its history, the results
//! of transactions, and costs for fair scheduling. Nothing here affects the replicated state (S7).

use synod_protocol::Receipt;
use synod_protocol::Revision;
use synod_protocol::command::SessionId;
use synod_protocol::fair_scheduling::CallerId;
use synod_protocol::rights::Actor;
use synod_protocol::txn::StepResult;

use crate::history::{Change, History, HistoryEntry};

/// The results of a transaction's steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TxnResults {
    /// The session that sent the transaction.
    pub session: SessionId,
    /// The call's sequence number.
    pub sequence: u64,
    /// The revision after the transaction.
    pub revision: Revision,
    /// The result of each step that was executed.
    pub steps: Vec<StepResult>,
}

/// Observes what happens while a slot is applied.
pub trait ApplyObserver {
    /// The history to which changes are appended. An observer that has one must call
    /// [`StateMachine::collect_tombstones`](crate::StateMachine::collect_tombstones). Other
    /// observers see all deleted keys at once.
    fn past(&mut self) -> Option<&mut History> {
        None
    }

    /// Observes the change of a key.
    fn see(&mut self, change: Change<'_>) {
        if let Some(history) = self.past() {
            history.append(HistoryEntry::Change(change));
        }
    }

    /// Observes the change of a lease, a user or a role.
    fn see_other(&mut self, entry: HistoryEntry<'_>) {
        self.past().into_iter().for_each(|history| history.append(entry));
    }

    /// A range tombstone was added: more keys are deleted at `revision` than were observed. Their
    /// number is missing from this `step` of the next [`TxnResults`].
    fn sweeps(&mut self, _revision: Revision, _step: Option<usize>) {}

    /// The oldest uncounted range tombstone was found to cover `count` keys. A put forced its
    /// collection, because it needed their share of the size quota.
    fn counted(&mut self, _count: u64) {}

    /// A restore has ended at this revision.
    fn restored(&mut self, revision: Revision) {
        self.past().into_iter().for_each(|history| history.on_restored(revision));
    }

    /// The history is to be compacted at `revision`.
    fn compact(&mut self, revision: Revision) {
        self.past().into_iter().for_each(|history| history.compact(revision));
    }

    /// Whether a client waits for the read results of this session's transactions. They are
    /// computed only if so.
    fn awaits(&self, _session: SessionId) -> bool {
        false
    }

    /// The credit in bytes for the results of this session's next transaction.
    fn room_bytes(&self, session: SessionId) -> u64 {
        if self.awaits(session) { u64::MAX } else { 0 }
    }

    /// A transaction's results have this size in bytes. If `is_reported` and the transaction was
    /// not refused, [`ApplyObserver::done`] follows.
    fn read(&mut self, _session: SessionId, _bytes: u64, _is_reported: bool) {}

    /// Charges a user's call for fair scheduling, at this cost in bytes.
    fn called(&mut self, _caller: CallerId, _bytes: u64) {}

    /// Charges a transaction's work for fair scheduling, at this cost in bytes.
    fn took(&mut self, _session: SessionId, _actor: Option<&Actor>, _bytes: u64) {}

    /// Delivers the results of a transaction.
    fn done(&mut self, _results: TxnResults) {}

    /// Whether a client waits for the receipts of this session's renewals. They are made only if
    /// so.
    #[doc(hidden)]
    fn awaits_receipts(&self, _session: SessionId) -> bool {
        false
    }

    /// Delivers the receipt of a grant, renewal, revocation, compaction or change of rights.
    #[doc(hidden)]
    fn receipt(&mut self, _receipt: Receipt) {}

    /// Whether writes go to the audit log.
    #[doc(hidden)]
    fn audits(&self) -> bool {
        false
    }

    /// A lease has expired.
    #[doc(hidden)]
    fn lease_expired(&mut self) {}
}

/// The observer that ignores everything.
impl ApplyObserver for () {}

impl ApplyObserver for History {
    fn past(&mut self) -> Option<&mut History> {
        Some(self)
    }
}
