//! The three phases of a proposer, and what depends on the phase alone.

use synod_protocol::message::{Propose, ProposeRefusal};
use synod_protocol::{NodeId, Rosters};

use crate::backpressure::{busy, refuse};
use crate::config::Config;
use crate::election::Election;
use crate::election::phase1::Phase1;
use crate::election::pre_vote::PreVote;
use crate::handover::Situation;
use crate::leader::Leader;
use crate::subscribers::Subscribers;
use crate::timer::Out;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    PreVote(PreVote),
    Preparing(Phase1),
    Leading(Box<Leader>),
}

impl Phase {
    /// The rosters in which this phase counts quorums. A pre-vote has none of its own, and uses the
    /// `known` ones.
    pub(crate) fn rosters<'a>(&'a self, known: &'a Rosters) -> &'a Rosters {
        match self {
            Phase::PreVote(_) => known,
            Phase::Preparing(phase1) => &phase1.rosters,
            Phase::Leading(leader) => leader.rosters(),
        }
    }

    /// Queues a proposal's commands for a slot, or refuses the proposal.
    #[inline]
    pub(crate) fn enqueue(
        &mut self,
        (from, propose): (NodeId, &Propose),
        subscribers: &Subscribers,
        election: &Election,
        config: &Config,
        effects: &mut Out,
    ) {
        let queued = match self {
            Phase::Leading(leader) if is_full(leader, subscribers) => Err(busy(&config.tuning)),
            Phase::Leading(leader) => {
                leader.pipeline.enqueue(from, propose.tag, &propose.commands, &config.tuning)
            }
            Phase::PreVote(_) | Phase::Preparing(_) => {
                Err(ProposeRefusal::NotLeader { leader: election.other_leader(config.id) })
            }
        };
        if let Err(reason) = queued {
            refuse(from, propose.tag, reason, effects);
        }
    }

    /// What a handover needs to know of a proposer in this phase.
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
        let rosters = self.rosters(known).clone();
        let learners = subscribers.all().filter(|id| rosters.now.contains(*id)).count();
        Situation {
            id: config.id,
            times: config.tuning.times,
            rosters,
            ballot: leader.map_or(election.highest_ballot(), |leader| leader.ballot),
            leads: leader.is_some(),
            peers: acceptors.filter(|_| learners > 0).map(|acceptors| (acceptors + learners) as u32),
            is_reconfiguring: leader.is_some_and(|leader| leader.is_reconfiguring()),
            in_flight_bytes: leader.map_or(0, |leader| leader.pipeline.in_flight_bytes()),
        }
    }
}

/// Whether the acceptors or the learners can take no more commands.
#[inline]
pub(crate) fn is_full(leader: &Leader, subscribers: &Subscribers) -> bool {
    !leader.has_free_space() || subscribers.are_full(leader.rosters())
}
