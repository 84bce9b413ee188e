//! Detects a chosen value that none of its holders can read.
//!
//! An acceptor doesn't answer a Fetch that begins with a corrupt vote. Silence alone may be a slow
//! disk, and a report of corruption alone may concern another slot, so both are required.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::{AcceptorId, Slot};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Unreadable {
    /// The last slot of the corrupt segments that each acceptor has reported.
    corrupt_through: BTreeMap<AcceptorId, Slot>,
    /// The first slot of the latest Fetch that each corrupt acceptor has left unanswered.
    unanswered: BTreeMap<AcceptorId, Slot>,
    /// The holders of the slot that this tick needs, if none of them can read it.
    failed_holders: BTreeSet<AcceptorId>,
}

impl Unreadable {
    pub(super) fn on_corruption(&mut self, acceptor: AcceptorId, last: Slot) {
        self.corrupt_through.insert(acceptor, last);
    }

    pub(super) fn on_timeout(&mut self, acceptor: AcceptorId, slot: Slot) {
        if self.corrupt_through.get(&acceptor).is_some_and(|last| slot <= *last) {
            self.unanswered.insert(acceptor, slot);
        }
    }

    /// The acceptor may return with another disk. If it is still corrupt, it reports that again.
    pub(super) fn on_disconnect(&mut self, acceptor: AcceptorId) {
        self.corrupt_through.remove(&acceptor);
        self.unanswered.remove(&acceptor);
    }

    pub(super) fn begin_tick(&mut self) {
        self.failed_holders.clear();
    }

    pub(super) fn on_needed(&mut self, slot: Slot, holders: &[AcceptorId]) {
        if holders.iter().all(|holder| self.unanswered.get(holder) == Some(&slot)) {
            self.failed_holders.extend(holders);
        }
    }

    pub(super) fn failed_holders(&self) -> &BTreeSet<AcceptorId> {
        &self.failed_holders
    }
}
