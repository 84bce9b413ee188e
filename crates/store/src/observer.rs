//! The hooks through which a learner sees what happens while a slot is applied: the changes for its
//! history, the results of transactions, and the costs for fair scheduling. The hooks never affect
//! the replicated state. (`ApplyObserver` is unrelated to the read replicas that are called
//! observers.)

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
    /// The sequence number of the transaction in its session.
    pub sequence: u64,
    /// The revision after the transaction.
    pub revision: Revision,
    /// The result of each step that was executed.
    pub steps: Vec<StepResult>,
}

/// Observes what happens while a slot is applied.
pub trait ApplyObserver {
    /// The history to which changes are appended, if this observer keeps one.
    ///
    /// A large delete only hides its keys under a range tombstone. If there is a history, its owner
    /// must later call
    /// [`StateMachine::collect_tombstones`](crate::StateMachine::collect_tombstones) to get the
    /// individual deletes. If there is none, the command collects the tombstone itself, and reports
    /// all deleted keys immediately.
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

    /// Reports that a range tombstone was added at `revision`. The keys under it are deleted, but
    /// haven't been reported or counted yet. `step` is the index of the delete in the
    /// [`TxnResults`] that follow. That step's number of deleted keys lacks the keys under the
    /// tombstone, so the observer must add them after the collection.
    fn sweeps(&mut self, _revision: Revision, _step: Option<usize>) {}

    /// Reports that the oldest uncounted range tombstone covers `count` keys. This is called only
    /// if a command had to collect the tombstone early. That happens when a put needs the freed
    /// storage quota, and when an import skips revisions.
    fn counted(&mut self, _count: u64) {}

    /// Reports that a restore has ended at this revision.
    fn restored(&mut self, revision: Revision) {
        self.past().into_iter().for_each(|history| history.on_restored(revision));
    }

    /// Compacts the history at `revision`.
    fn compact(&mut self, revision: Revision) {
        self.past().into_iter().for_each(|history| history.compact(revision));
    }

    /// Whether a client waits for the read results of this session's transactions. If no client
    /// waits, the results aren't computed. The exception is a transaction with a range delete,
    /// whose results are computed if they are small and the observer keeps a history.
    fn awaits(&self, _session: SessionId) -> bool {
        false
    }

    /// The maximum size in bytes of the results of this session's next transaction.
    fn room_bytes(&self, session: SessionId) -> u64 {
        if self.awaits(session) { u64::MAX } else { 0 }
    }

    /// Reports the size of a transaction's results in bytes. `is_reported` tells whether they are
    /// within their size limit. If so, [`ApplyObserver::done`] delivers them next, unless the
    /// transaction was refused.
    fn read(&mut self, _session: SessionId, _bytes: u64, _is_reported: bool) {}

    /// Reports the cost of a user's request in bytes, for fair scheduling.
    fn called(&mut self, _caller: CallerId, _bytes: u64) {}

    /// Reports the cost of executing a transaction in bytes, for fair scheduling.
    fn took(&mut self, _session: SessionId, _actor: Option<&Actor>, _bytes: u64) {}

    /// Delivers the results of a transaction.
    fn done(&mut self, _results: TxnResults) {}

    /// Whether a client waits for the receipts of this session's lease renewals. A *receipt* holds
    /// the extra details that a gateway needs for its etcd response, such as the revision. For a
    /// renewal, it is created only if a client waits.
    fn awaits_receipts(&self, _session: SessionId) -> bool {
        false
    }

    /// Delivers the receipt of a lease grant, renewal or revocation, a compaction, a change of
    /// users or roles, or an administrative command.
    fn receipt(&mut self, _receipt: Receipt) {}

    /// Whether writes are recorded in the audit log.
    fn audits(&self) -> bool {
        false
    }

    /// Reports a session's write that the audit log has recorded, with the fields of its line.
    fn audited(&mut self, _session: SessionId, _time_us: u64, _revision: Revision, _changed_keys: bool) {}

    /// Reports that a lease has expired.
    fn lease_expired(&mut self) {}
}

/// The observer that ignores everything.
impl ApplyObserver for () {}

impl ApplyObserver for History {
    fn past(&mut self) -> Option<&mut History> {
        Some(self)
    }
}
