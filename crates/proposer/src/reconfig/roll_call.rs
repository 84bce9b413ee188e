//! The roll call of a reconfiguration. Before acceptors vote for the next roster, the leader checks
//! with one round trip that a quorum of both rosters is reachable.
//!
//! Once an acceptor has voted for the next roster, every leader needs a quorum of both rosters
//! until the reconfiguration is complete (rule M5 of the specification). So the vote must not begin
//! if one of those quorums is down. But a leader normally notices a lost quorum only after an
//! election timeout. The roll call shortens that risky period to one round trip. It protects
//! availability, and safety doesn't depend on it.
//!
//! The roll call uses the pre-vote's `Probe` message. A reply repeats the probe's number, so
//! replies to earlier probes don't count.

use synod_protocol::{AcceptorId, Rosters, Voter};

/// One roll call, and the replies to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RollCall {
    probe: u64,
    /// The disks that have replied on connections that are still open.
    present: Vec<Voter>,
}

impl RollCall {
    /// `probe` must differ from the number of each earlier probe.
    pub(crate) fn new(probe: u64) -> RollCall {
        RollCall { probe, present: Vec::new() }
    }

    pub(crate) fn probe(&self) -> u64 {
        self.probe
    }

    /// Records a reply. Returns true if it answers this roll call, and isn't a duplicate.
    pub(crate) fn record_reply(&mut self, voter: Voter, probe: u64) -> bool {
        let is_new = probe == self.probe && !self.present.contains(&voter);
        if is_new {
            self.present.push(voter);
        }
        is_new
    }

    pub(crate) fn on_disconnect(&mut self, acceptor: AcceptorId) {
        self.present.retain(|(id, _)| *id != acceptor);
    }

    pub(crate) fn has_quorum(&self, rosters: &Rosters) -> bool {
        rosters.is_phase2(&self.present)
    }
}
