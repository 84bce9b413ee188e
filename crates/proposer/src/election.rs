//! Leader election: a pre-vote ([`pre_vote`]), then a [`campaign`] for a new ballot. The Paxos
//! rules are in [`ballots`], [`phase1`] and [`safe_value`].
//!
//! This file has the state that outlasts a single campaign.

mod ballots;
pub(crate) mod campaign;
pub(crate) mod phase1;
pub(crate) mod pre_vote;
pub mod safe_value;

use std::sync::Arc;

use synod_protocol::{Ballot, ProposerId, Roster, Rosters};
use tracing::info;

use crate::config::Config;
use ballots::Ballots;
use pre_vote::PreVote;

/// What one incarnation of a proposer knows of ballots and their leaders.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Election {
    /// The number of the latest probe that was sent.
    last_probe: u64,
    ballots: Ballots,
    /// The highest ballot that was used or seen, except one that has lost to a lower one.
    /// Clients are redirected to its proposer.
    highest_ballot: Ballot,
    /// Whether the leader of `highest_ballot` is thought to be alive.
    is_leader_alive: bool,
    /// The next roster that this proposer's last ballot needed, until another proposer leads.
    unfinished: Option<Arc<Roster>>,
}

impl Election {
    pub(crate) fn new() -> Election {
        Election {
            last_probe: 0,
            ballots: Ballots::default(),
            highest_ballot: Ballot::NONE,
            is_leader_alive: false,
            unfinished: None,
        }
    }

    pub(crate) fn highest_ballot(&self) -> Ballot {
        self.highest_ballot
    }

    /// Records a ballot that a message has named.
    pub(crate) fn observe(&mut self, ballot: Ballot) {
        self.ballots.observe(ballot);
        self.highest_ballot = self.highest_ballot.max(ballot);
    }

    /// Picks the ballot for a new campaign.
    pub(crate) fn next_ballot(&mut self, config: &Config) -> Ballot {
        let ballot = self.ballots.next(config.id, config.life);
        assert!(ballot > self.highest_ballot, "S5: {ballot:?} is not above {:?}", self.highest_ballot);
        self.observe(ballot);
        info!(%ballot, "starting an election (Phase 1)");
        ballot
    }

    pub(crate) fn record_probe(&mut self, probe: u64) {
        self.last_probe = probe;
    }

    #[cfg(test)]
    pub(crate) fn last_probe(&self) -> u64 {
        self.last_probe
    }

    /// A new pre-vote, in which replies to earlier probes don't count.
    pub(crate) fn next_pre_vote(&self) -> PreVote {
        PreVote::after(self.last_probe)
    }

    /// Forgets the highest ballot if its proposer is silent, and another proposer still leads at a
    /// lower one. That happens if the Prepares were lost, or reached only acceptors that are cut
    /// off from the leader. The lost ballot would hide the leader from handovers (I24, I26) and
    /// from clients. Its round stays used (S5).
    pub(crate) fn forget_lost_ballot(&mut self, own: ProposerId, pre_vote: &PreVote, rosters: &Rosters) {
        if let Some(ballot) = pre_vote.incumbent(rosters)
            && ballot.proposer != own
        {
            self.highest_ballot = ballot;
        }
    }

    /// Records the highest ballot whose leader some acceptor still hears.
    pub(crate) fn record_live_leader(&mut self, own: ProposerId, ballot: Option<Ballot>) {
        self.is_leader_alive = ballot == Some(self.highest_ballot);
        if self.other_leader(own).is_some() {
            self.unfinished = None;
        }
    }

    /// This proposer gives up a ballot that counted quorums in these rosters.
    pub(crate) fn on_ballot_ended(&mut self, rosters: &Rosters) {
        self.unfinished = rosters.next.as_ref().map(|(_, next)| Arc::clone(next));
    }

    /// The next roster that the next campaign will probably find again. It may differ from the one
    /// that the pre-vote hears of, since Phase 1 ends with the first quorum.
    #[inline]
    pub(crate) fn unfinished_roster(&self, in_force: &Roster) -> Option<&Arc<Roster>> {
        self.unfinished.as_ref().filter(|next| next.number > in_force.number)
    }

    /// This proposer has stopped leading `ballot`. If a higher ballot has deposed it, the proposer
    /// of that ballot is presumed alive.
    pub(crate) fn on_step_down(&mut self, ballot: Ballot) {
        self.is_leader_alive = self.highest_ballot > ballot;
    }

    /// The live leader to which clients are redirected, unless it is the proposer `own`.
    pub(crate) fn other_leader(&self, own: ProposerId) -> Option<ProposerId> {
        let is_other = self.highest_ballot.proposer != own && !self.highest_ballot.is_none();
        (self.is_leader_alive && is_other).then_some(self.highest_ballot.proposer)
    }
}
