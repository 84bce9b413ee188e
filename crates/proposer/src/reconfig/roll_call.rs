//! The roll call before the vote for a next roster: one round trip to a quorum of both rosters.
//!
//! After the first vote, every leader needs a quorum of both rosters until the vote is complete
//! (M5). A leader notices a lost quorum only after an election timeout, and a vote that it began
//! meanwhile could never be completed. The roll call shortens that window to a round trip, as
//! Raft's pre-vote does for an election. Safety doesn't depend on it.
//!
//! It uses the pre-vote's probe, whose reply repeats its number. So no earlier reply counts.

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

    /// Returns whether the reply is news.
    pub(crate) fn record_reply(&mut self, voter: Voter, probe: u64) -> bool {
        let is_news = probe == self.probe && !self.present.contains(&voter);
        if is_news {
            self.present.push(voter);
        }
        is_news
    }

    pub(crate) fn on_disconnect(&mut self, acceptor: AcceptorId) {
        self.present.retain(|(id, _)| *id != acceptor);
    }

    pub(crate) fn has_quorum(&self, rosters: &Rosters) -> bool {
        rosters.is_phase2(&self.present)
    }
}
