//! Detects that catch-up needs a chosen value which is corrupt on all of its *holders*, the
//! acceptors whose held prefix includes the slot. Other acceptors may have voted for the value
//! without being holders, for example because they lack an earlier slot. So the leader can run
//! Phase 1 again, to recover the value from their votes.
//!
//! A value counts as unreadable at an acceptor only if both of these signs are present:
//!
//! - The acceptor hasn't answered a Fetch that begins with this value. An acceptor stays silent if
//!   its vote is corrupt. This sign alone isn't enough, because the cause could be a slow disk.
//! - The acceptor has reported corruption. This sign alone isn't enough, because the report doesn't
//!   say exactly which slots are affected.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::{AcceptorId, Slot};

/// The evidence about which acceptors can't read which slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Unreadable {
    /// For each acceptor that has reported corruption, the highest slot that may be affected.
    corrupt_through: BTreeMap<AcceptorId, Slot>,
    /// For each of those acceptors, the first slot of the latest Fetch that it hasn't answered.
    unanswered: BTreeMap<AcceptorId, Slot>,
    /// The holders of the slot that catch-up needs in this tick, if none of them can read it.
    /// Otherwise empty.
    failed_holders: BTreeSet<AcceptorId>,
}

impl Unreadable {
    pub(super) fn on_corruption(&mut self, acceptor: AcceptorId, last: Slot) {
        self.corrupt_through.insert(acceptor, last);
    }

    /// Records that a Fetch beginning at `slot` has timed out. The timeout is ignored unless the
    /// acceptor has reported corruption that may affect that slot.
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
