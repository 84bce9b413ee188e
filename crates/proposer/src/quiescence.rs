//! The proposer's part of [quiescence](synod_protocol::transport#quiescence).
//!
//! While all acceptors hear another leader, a proposer probes seldom, because they report changes
//! by themselves. Likewise, a learner that has the whole log subscribes seldom, so the leader keeps
//! its latest subscription, and answers that again when it has news.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::message::{Subscribe, ToLearner};
use synod_protocol::role::Delay;
use synod_protocol::tuning::Tuning;
use synod_protocol::{LearnerId, NodeId, Rosters};

use crate::config::Config;
use crate::election::pre_vote::PreVote;
use crate::leader::Leader;
use crate::subscribers::Subscribers;
use crate::timer::{Out, Timer};

/// A quiescent proposer probes once in this many intervals. A reply shows that its acceptor is in
/// reach for about 20 of them.
const PROBE_INTERVALS: u64 = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Probing {
    #[default]
    Often,
    /// An acceptor has called the leader delayed since the last probe. Link probes count such
    /// reports at each tick, so the next probe must follow soon.
    Delayed,
    Seldom,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Quiescence {
    /// The peers whose connections allow it.
    allowed: BTreeSet<NodeId>,
    /// The latest subscriptions of the learners among them.
    subscriptions: BTreeMap<LearnerId, Subscribe>,
    probing: Probing,
}

impl Quiescence {
    pub(crate) fn allow(&mut self, peer: NodeId, is_allowed: bool) {
        if is_allowed {
            self.allowed.insert(peer);
        } else if self.allowed.remove(&peer)
            && let NodeId::Learner(learner) = peer
        {
            self.subscriptions.remove(&learner);
        }
    }

    fn is_calm(&self, pre_vote: &PreVote, rosters: &Rosters, config: &Config) -> bool {
        !self.allowed.is_empty()
            && rosters.heir.is_none()
            && config.tuning.times.disk_delay_ms() == 0
            && rosters.now.quorums.acceptors().all(|id| self.allowed.contains(&id.into()))
            && pre_vote.unanimous_leader(&rosters.now).is_some_and(|leader| leader != config.id)
    }

    /// A probe was sent. Postpones the next one if the leader is healthy.
    pub(crate) fn on_probe(
        &mut self,
        pre_vote: &PreVote,
        rosters: &Rosters,
        config: &Config,
        effects: &mut Out,
    ) {
        if self.probing != Probing::Delayed && self.is_calm(pre_vote, rosters, config) {
            self.probing = Probing::Seldom;
            effects.set_timer(Timer::Probe, Delay::exactly(PROBE_INTERVALS * config.tuning.times.probe_ms));
        } else {
            self.probing = Probing::Often;
        }
    }

    /// Brings a postponed probe forward if the leader isn't healthy any more.
    pub(crate) fn review(
        &mut self,
        pre_vote: &PreVote,
        rosters: &Rosters,
        config: &Config,
        effects: &mut Out,
    ) {
        if self.probing == Probing::Seldom && !self.is_calm(pre_vote, rosters, config) {
            self.probing = Probing::Often;
            effects.set_timer(Timer::Probe, Delay::exactly(config.tuning.times.probe_ms));
        }
    }

    /// An acceptor says that the leader's messages trickle in.
    pub(crate) fn on_delayed(&mut self, tuning: &Tuning, effects: &mut Out) {
        if self.probing == Probing::Seldom {
            effects.set_timer(Timer::Probe, Delay::exactly(tuning.times.probe_ms));
        }
        self.probing = Probing::Delayed;
    }

    pub(crate) fn on_subscribe(&mut self, from: LearnerId, subscribe: Subscribe) {
        if self.allowed.contains(&from.into()) {
            self.subscriptions.insert(from, subscribe);
        }
    }

    /// Sends learners that have the whole log what a heartbeat lacks: newer rosters, and the
    /// request for a checkpoint.
    pub(crate) fn send_news(
        &self,
        leader: &Leader,
        subscribers: &Subscribers,
        tuning: &Tuning,
        effects: &mut Out,
    ) {
        for (&learner, latest) in
            self.subscriptions.iter().filter(|(_, it)| it.next > leader.pipeline.chosen())
        {
            if let Some(newer) = leader.rosters().in_force().if_newer_than(latest.known) {
                effects.send(learner, ToLearner::Rosters(newer));
            }

            let reply = leader.subscription_reply(learner, latest.next, latest.synced, subscribers, tuning);
            if reply.requests_checkpoint() {
                effects.send(learner, ToLearner::Chosen(reply));
            }
        }
    }
}
