//! The three phases of a proposer: the pre-vote, Phase 1 of Paxos, and leading. This file has the
//! requests and queries whose handling depends only on the current phase.

use std::sync::Arc;

use synod_protocol::message::{PhaseName, ProposerStatus, ReconfigReply, ReconfigRequest};
use synod_protocol::{AcceptorId, Handicap, Roster, Rosters, Slot};

use crate::config::Config;
use crate::election::Election;
use crate::election::campaign::Phase1;
use crate::election::pre_vote::PreVote;
use crate::handover::{Backlog, Situation};
use crate::leader::Leader;
use crate::subscribers::Subscribers;
use crate::timer::{Out, Timer};
use crate::truncation::reports::LearnerReports;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    PreVote(PreVote),
    Preparing(Phase1),
    Leading(Box<Leader>),
}

impl Phase {
    /// Handles a `Settle` request. A quorum read waits until the highest slot on which it saw a
    /// vote is chosen. If that vote is from an earlier leader, the current leader may have nothing
    /// to propose for the slot. So if this proposer leads, it fills the log with no-ops up to
    /// `slot`, as far as its window of slots in flight allows.
    pub(crate) fn on_settle(&mut self, slot: Slot, config: &Config) {
        if let Phase::Leading(leader) = self {
            leader.pipeline.settle(slot, &config.tuning);
        }
    }

    /// Handles an acceptor's request to truncate the log up to `last`. The acceptor needs to drop
    /// those slots, because their journal segments are corrupt.
    pub(crate) fn on_ask_truncation(&mut self, from: AcceptorId, last: Slot) {
        if let Phase::Leading(leader) = self {
            leader.catch_up.on_corruption(from, last);
            leader.hurry_truncation(last);
        }
    }

    /// Handles a request for a reconfiguration.
    pub(crate) fn on_reconfig_request(
        &mut self,
        wanted: ReconfigRequest,
        election: &Election,
        reports: &LearnerReports,
        config: &Config,
        effects: &mut Out,
    ) -> ReconfigReply {
        match self {
            Phase::PreVote(_) | Phase::Preparing(_) => {
                ReconfigReply::NotLeading { leader: election.other_leader(config.id) }
            }
            Phase::Leading(leader) => leader.on_reconfig_request(wanted, reports, &config.tuning, effects),
        }
    }

    /// The rosters in which this phase counts quorums. A pre-vote has no rosters of its own, and
    /// uses `known`.
    pub(crate) fn rosters<'a>(&'a self, known: &'a Rosters) -> &'a Rosters {
        match self {
            Phase::PreVote(_) => known,
            Phase::Preparing(phase1) => &phase1.rosters,
            Phase::Leading(leader) => leader.rosters(),
        }
    }

    /// During a reconfiguration, the next or the previous roster. This proposer needs connections
    /// to its members as well as to the current members.
    #[inline]
    pub(crate) fn extra_roster<'a>(
        &'a self,
        known: &'a Rosters,
        election: &'a Election,
    ) -> Option<&'a Arc<Roster>> {
        match self {
            Phase::Leading(leader) => leader.extra_roster(),
            // If an earlier campaign found a next roster, stay connected to its members, because
            // the next campaign will need their promises too. If that campaign had to connect to a
            // distant member first, its Phase 1 could time out.
            Phase::PreVote(_) | Phase::Preparing(_) => {
                election.unfinished_roster(&known.now).or(known.next.as_ref().map(|(_, next)| next))
            }
        }
    }

    /// Whether a timer only repeats routine work in this phase, so that the event loop may shift it
    /// to coincide with other timers.
    #[inline]
    pub(crate) fn is_routine(&self, timer: Timer) -> bool {
        match (self, timer) {
            (Phase::PreVote(_), Timer::Probe) | (Phase::Leading(_), Timer::Heartbeat) => true,
            (Phase::Leading(leader), Timer::Heal) => leader.is_at_rest(),
            (Phase::Leading(leader), Timer::Resend) => {
                leader.pipeline.in_flight() == 0 && leader.is_at_rest()
            }
            _ => false,
        }
    }

    /// The proposer's status. `waiting_bytes` is the size of the proposals in its fair queue.
    pub(crate) fn status(
        &self,
        subscribers: &Subscribers,
        election: &Election,
        waiting_bytes: u64,
    ) -> ProposerStatus {
        let learners = subscribers.all().collect();
        let not_leading = |phase, learners| ProposerStatus {
            phase,
            ballot: election.highest_ballot(),
            chosen: Slot::ZERO,
            floor: Slot::FIRST,
            in_flight: 0,
            queued_bytes: 0,
            retained_bytes: 0,
            learners,
            held: Vec::new(),
            full: Vec::new(),
            next_roster: None,
        };

        match self {
            Phase::PreVote(_) => not_leading(PhaseName::Probing, learners),
            Phase::Preparing(_) => not_leading(PhaseName::Preparing, learners),
            Phase::Leading(leader) => {
                let status = leader.status(learners);
                ProposerStatus { queued_bytes: status.queued_bytes + waiting_bytes, ..status }
            }
        }
    }

    /// Collects the state of the proposer that the handover needs.
    pub(crate) fn situation(
        &self,
        known: &Rosters,
        subscribers: &Subscribers,
        election: &Election,
        config: &Config,
    ) -> Situation {
        let (leader, acceptors) = match self {
            Phase::PreVote(pre_vote) => (None, pre_vote.acceptors_in_reach(known)),
            Phase::Preparing(_) => (None, None),
            Phase::Leading(leader) => (Some(leader), Some(leader.acceptors_in_reach())),
        };
        let acceptors_with_leader =
            if let Phase::PreVote(pre_vote) = self { pre_vote.acceptors_with_leader() } else { 0 };

        let rosters = self.rosters(known).clone();
        let learners = subscribers.handicaps(&rosters.now).filter(|it| *it < Handicap::NoLearner).count();
        let handicap = subscribers.handicap(&rosters.now);

        Situation {
            id: config.id,
            times: config.tuning.times,
            rosters,
            ballot: leader.map_or(election.highest_ballot(), |leader| leader.ballot()),
            leads: leader.is_some(),
            acceptors,
            acceptors_with_leader,
            learners,
            handicap,
            is_reconfiguring: leader.is_some_and(|leader| leader.is_reconfiguring()),
            backlog: leader.map_or(Backlog::default(), |leader| backlog(leader)),
        }
    }
}

fn backlog(leader: &Leader) -> Backlog {
    let pipeline = &leader.pipeline;
    Backlog {
        chosen: pipeline.chosen(),
        last_opened: pipeline.last_opened(),
        chosen_bytes: pipeline.chosen_bytes(),
        first_bytes: pipeline.first_in_flight_bytes(),
        bytes: pipeline.in_flight_bytes(),
        awaits_transfer: leader.awaits_transfer(),
    }
}

/// Whether the acceptors or the learners have no space for more commands.
#[inline(always)]
pub(crate) fn is_full(leader: &Leader, subscribers: &Subscribers) -> bool {
    !leader.has_free_space() || subscribers.are_full(leader.rosters())
}
