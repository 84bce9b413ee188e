//! The callbacks that the state machine makes while it applies one slot. Their main tasks are
//! these:
//!
//! - Record the slot's changes in the history.
//! - Track range tombstones, with which a large delete hides its keys until they are removed.
//! - Charge the work of transactions to their tenants, and reserve memory for their results.
//! - Collect what this learner's clients wait for: the results of transactions, and receipts. A
//!   receipt has the extra details that a gateway needs for an etcd response, such as the revision.
//! - Count the expired leases.
//! - Add the addresses of attached clients to the audit log.
//!
//! None of this is replicated state, so it may differ between learners without violating S7 (all
//! learners have the same state).

use synod_protocol::Receipt;
use synod_protocol::Revision;
use synod_protocol::command::SessionId;
use synod_protocol::rights::Actor;
use synod_store::history::History;
use synod_store::{ApplyObserver, TxnResults};

use crate::admission::Admission;
use crate::range_delete::{DeleteResults, TombstoneCollector};
use crate::session::{AuditedWrite, Sessions};

pub(super) struct SlotObserver<'a> {
    history: &'a mut History,
    delete_results: &'a mut DeleteResults,
    admission: &'a mut Admission,
    sessions: &'a Sessions,
    /// The results of the slot's transactions, to be sent to attached clients. Results that still
    /// lack the key count of a large delete go to `delete_results` instead.
    txn_results: Vec<TxnResults>,
    receipts: Vec<Receipt>,
    audits: bool,
    expired_leases: &'a mut u64,
}

impl<'a> SlotObserver<'a> {
    #[inline]
    pub(super) fn new(
        history: &'a mut History,
        tombstones: &'a mut TombstoneCollector,
        admission: &'a mut Admission,
        sessions: &'a Sessions,
        audits: bool,
        expired_leases: &'a mut u64,
    ) -> SlotObserver<'a> {
        let delete_results = tombstones.results_mut();
        SlotObserver {
            history,
            delete_results,
            admission,
            sessions,
            txn_results: Vec::new(),
            receipts: Vec::new(),
            audits,
            expired_leases,
        }
    }

    #[inline]
    pub(super) fn into_results(self) -> (Vec<TxnResults>, Vec<Receipt>) {
        (self.txn_results, self.receipts)
    }
}

impl ApplyObserver for SlotObserver<'_> {
    fn past(&mut self) -> Option<&mut History> {
        Some(self.history)
    }

    fn sweeps(&mut self, revision: Revision, step: Option<usize>) {
        self.delete_results.on_tombstone(revision, step);
    }

    fn counted(&mut self, count: u64) {
        self.delete_results.on_counted(count);
    }

    fn awaits(&self, session: SessionId) -> bool {
        self.sessions.client(session).is_some()
    }

    fn room_bytes(&self, session: SessionId) -> u64 {
        self.sessions.client(session).map_or(0, |client| self.admission.max_txn_result_bytes(client))
    }

    fn read(&mut self, session: SessionId, bytes: u64, has_results: bool) {
        self.delete_results.on_txn_read(bytes, has_results);
        if let Some(client) = self.sessions.client(session) {
            self.admission.reserve_reply_memory(client, bytes);
        }
    }

    fn took(&mut self, session: SessionId, _actor: Option<&Actor>, bytes: u64) {
        self.admission.on_txn_work(|| self.sessions.client(session), bytes);
    }

    fn awaits_receipts(&self, session: SessionId) -> bool {
        self.sessions.has_gateway(session)
    }

    fn receipt(&mut self, receipt: Receipt) {
        self.receipts.push(receipt);
    }

    fn audits(&self) -> bool {
        self.audits
    }

    fn audited(&mut self, session: SessionId, time_us: u64, revision: Revision, changed_keys: bool) {
        self.sessions.audit(session, AuditedWrite { time_us, revision: Some(revision), changed_keys });
    }

    fn lease_expired(&mut self) {
        *self.expired_leases += 1;
    }

    fn done(&mut self, results: TxnResults) {
        self.txn_results.extend(self.delete_results.on_txn_results(results));
    }
}
