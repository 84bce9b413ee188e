//! The proposer's part of [quiescence](synod_protocol::transport#quiescence): a mode in which two
//! connected processes report changes at once, and repeat their routine messages only rarely. It
//! affects two kinds of messages:
//!
//! - While all acceptors report that another leader is alive, a proposer sends its pre-vote probes
//!   rarely. The acceptors notify it if that leader falls silent.
//! - A learner's *subscription* is its regular request for the chosen values. A learner that has
//!   the whole log repeats this request rarely. So the leader stores that learner's latest
//!   subscription, and answers it again when there is something new to report.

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

/// A quiescent proposer probes once in this many intervals of `probe_ms`. That is often enough,
/// because an acceptor counts as reachable for about 20 intervals after its reply.
const PROBE_INTERVALS: u64 = 10;

/// How often the proposer probes the acceptors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Probing {
    #[default]
    Often,
    /// Since the last probe, an acceptor has reported that the leader's messages are arriving
    /// slowly. The next probe must follow at the normal interval. Acceptors send these reports only
    /// with their replies to probes, and `link_probe.rs` needs frequent reports to detect that the
    /// slowness persists.
    Delayed,
    Seldom,
}

/// A proposer's quiescence state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Quiescence {
    /// The peers whose connections allow quiescence.
    allowed: BTreeSet<NodeId>,
    /// The latest subscription of each learner in `allowed`.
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

    /// Whether the cluster is *calm*, so that probes may be rare. All of these must be true:
    ///
    /// - The connections to all acceptors allow quiescence.
    /// - All acceptors report the same live leader, which is another proposer.
    /// - No reconfiguration is pending.
    /// - A quorum of acceptors has fast disks.
    fn is_calm(&self, pre_vote: &PreVote, rosters: &Rosters, config: &Config) -> bool {
        !self.allowed.is_empty()
            && rosters.next.is_none()
            && config.tuning.times.disk_delay_ms == 0
            && rosters.now.quorums.acceptors().all(|id| self.allowed.contains(&id.into()))
            && pre_vote.unanimous_leader(&rosters.now).is_some_and(|leader| leader != config.id)
    }

    /// Called after a probe was sent. Postpones the next probe if the cluster is calm.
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

    /// Brings a postponed probe forward if the cluster isn't calm any more.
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

    /// Handles an acceptor's report that the leader's messages are arriving slowly.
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

    /// Sends newer rosters and checkpoint requests to the quiescent learners that have the whole
    /// log. A learner normally gets these in the reply to its subscription, but quiescent learners
    /// subscribe only rarely.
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
