//! Detects that healing needs a chosen value which is corrupt on all acceptors that hold it. The
//! leader can then run Phase 1 again, to recover the value from the votes of the other acceptors.
//!
//! An acceptor doesn't answer a Fetch that begins with a corrupt vote. A missing reply alone may be
//! due to a slow disk, and a report of corruption alone may concern another slot. So a value counts
//! as unreadable at an acceptor only if both occur.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::{AcceptorId, Slot};

/// The evidence about which acceptors can't read which slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Unreadable {
    /// The last slot of the corrupt segments that each acceptor has reported.
    corrupt_through: BTreeMap<AcceptorId, Slot>,
    /// The first slot of the latest Fetch that each corrupt acceptor has left unanswered.
    unanswered: BTreeMap<AcceptorId, Slot>,
    /// The holders of the slot that healing needs in this tick, if none of them can read it.
    /// Otherwise empty.
    failed_holders: BTreeSet<AcceptorId>,
}

impl Unreadable {
    pub(super) fn on_corruption(&mut self, acceptor: AcceptorId, last: Slot) {
        self.corrupt_through.insert(acceptor, last);
    }

    /// Records that a Fetch from `slot` on has timed out, if the acceptor has reported corruption
    /// that may include that slot.
    pub(super) fn on_timeout(&mut self, acceptor: AcceptorId, slot: Slot) {
        if self.corrupt_through.get(&acceptor).is_some_and(|last| slot <= *last) {
            self.unanswered.insert(acceptor, slot);
        }
    }

    /// Forgets the evidence about an acceptor, which may reconnect with another disk. If its
    /// journal is still corrupt, the acceptor reports that again.
    pub(super) fn on_disconnect(&mut self, acceptor: AcceptorId) {
        self.corrupt_through.remove(&acceptor);
        self.unanswered.remove(&acceptor);
    }

    pub(super) fn begin_tick(&mut self) {
        self.failed_holders.clear();
    }

    /// Marks `holders` as failed if every one of them has left a Fetch for `slot` unanswered.
    pub(super) fn on_needed(&mut self, slot: Slot, holders: &[AcceptorId]) {
        if holders.iter().all(|holder| self.unanswered.get(holder) == Some(&slot)) {
            self.failed_holders.extend(holders);
        }
    }

    pub(super) fn failed_holders(&self) -> &BTreeSet<AcceptorId> {
        &self.failed_holders
    }
}
