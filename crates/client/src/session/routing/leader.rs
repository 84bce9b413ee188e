//! Leader discovery: how a client finds the proposer that leads.
//!
//! The client sends its proposals to one proposer, the *target*. A proposer that doesn't lead
//! refuses them, and may name the leader in a *hint*. The client follows hints, and tries the
//! proposers round-robin when there is no hint. It also *suspects* a target that stays silent: it
//! moves on, and briefly ignores hints that name that proposer.
//!
//! A wrong guess is safe, because it only leads to a refusal. The pauses between attempts are
//! short, since a cluster elects a leader in about half a second. They grow with each *round*,
//! which is as many refusals as there are proposers.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_protocol::random::Random;
use synod_protocol::{LearnerId, NodeId, ProposerId};

use super::links::{Availability, Links};

/// The range of the random pause after a refusal without a useful hint.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(30));
/// The pause grows with each round of refusals, up to this multiple of `PAUSE`.
const MAX_PAUSE_FACTOR: u32 = 5;
/// How long the client ignores hints that name a proposer, after that proposer timed out or its
/// connection broke.
const SUSPICION: Duration = Duration::from_secs(1);

/// What to do with a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Send it to this proposer, or forward it through this learner.
    Send(NodeId),
    /// Dial this proposer first.
    Dial(ProposerId),
    /// Hold the proposal until a pause ends or a connection is established.
    Wait,
}

/// Whether to follow hints after `rounds` rounds of refusals. Two partitioned proposers may name
/// each other as the leader forever. So in every second round, the client ignores hints and tries
/// all proposers.
fn follows_hints(rounds: u32) -> bool {
    rounds.is_multiple_of(2)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LeaderTracker {
    proposers: Vec<ProposerId>,
    /// The index in `proposers` of the target: the proposer that gets the proposals.
    index: usize,
    /// Whether there is evidence, such as a hint, that the target leads.
    is_presumed_leader: bool,
    /// The suspected proposer, and the time until which hints that name it are ignored.
    suspect: Option<(ProposerId, Duration)>,
    /// A suspected proposer that may have been deposed without knowing it, because a write then
    /// succeeded through a learner. Until this time, its proposals go through the learner too.
    bypassed: Option<(ProposerId, Duration)>,
    /// How many proposals were refused since a command was last applied.
    refusals: u32,
    /// How often a proposer was suspected since a command was last applied.
    suspicions: u32,
    /// The proposers whose latest reaction to a proposal was a refusal. Only for error messages.
    refusers: BTreeSet<NodeId>,
    /// No proposal is sent before this time.
    paused_until: Duration,
}

impl LeaderTracker {
    /// Creates a tracker whose first target has the index `start`, modulo the number of proposers.
    pub(super) fn new(proposers: Vec<ProposerId>, start: usize) -> LeaderTracker {
        LeaderTracker {
            index: start % proposers.len().max(1),
            proposers,
            is_presumed_leader: false,
            suspect: None,
            bypassed: None,
            refusals: 0,
            suspicions: 0,
            refusers: BTreeSet::new(),
            paused_until: Duration::ZERO,
        }
    }

    /// Replaces the list of proposers. The target stays the same if it is in the new list.
    pub(super) fn reconfigure(&mut self, proposers: Vec<ProposerId>) {
        let target = self.target();
        let index = proposers.iter().position(|proposer| Some(*proposer) == target);
        self.index = index.unwrap_or_default();
        self.is_presumed_leader &= index.is_some();
        self.proposers = proposers;
    }

    fn target(&self) -> Option<ProposerId> {
        self.proposers.get(self.index).copied()
    }

    pub(super) fn all(&self) -> &[ProposerId] {
        &self.proposers
    }

    /// Whether there have been more consecutive refusals than there are proposers, which suggests
    /// that none of them leads.
    pub(super) fn have_all_refused(&self) -> bool {
        self.refusals as usize > self.proposers.len()
    }

    /// Whether a reachable proposer has been silent, and hasn't refused since. It may be the
    /// leader, because the leader sends no reply when it accepts a proposal. The replies to writes
    /// come from a learner. A leader that loses its quorum is silent at first, and refuses later.
    pub(super) fn may_have_accepted(&self, links: &Links) -> bool {
        let may_lead = |node| links.error(node).is_none() && !self.refusers.contains(&node);
        self.suspicions > 0 && self.proposers.iter().copied().map(NodeId::from).any(may_lead)
    }

    /// Records that a proposal to `node` got no reply in time.
    pub(super) fn on_silence(&mut self, node: NodeId) {
        self.refusers.remove(&node);
    }

    pub(super) fn is_target(&self, node: NodeId) -> bool {
        self.target().map(NodeId::from) == Some(node)
    }

    pub(super) fn paused_until(&self) -> Duration {
        self.paused_until
    }

    /// After as many failures as there are proposers, one attempt goes through the learner. The
    /// learner may reach a leader that this client can't reach.
    fn is_learners_turn(&self) -> bool {
        let count = self.proposers.len() as u32;
        (self.refusals + self.suspicions) % (count + 1) == count
    }

    fn is_bypassed(&self, proposer: ProposerId, now: Duration) -> bool {
        self.bypassed.is_some_and(|(bypassed, until)| bypassed == proposer && now < until)
    }

    /// Routes a proposal to the leader, or through the learner `relay` if the leader can't be
    /// reached.
    pub(super) fn route(&mut self, links: &Links, relay: Option<LearnerId>, now: Duration) -> Route {
        if now < self.paused_until {
            return Route::Wait;
        }

        if let Some(learner) = relay.filter(|_| self.is_learners_turn()) {
            return Route::Send(learner.into());
        }

        for _ in 0..self.proposers.len() {
            let Some(target) = self.target() else { break };
            match links.availability(target, now) {
                Availability::Connected if relay.is_some() && self.is_bypassed(target, now) => break,
                Availability::Connected => return Route::Send(target.into()),
                // The presumed leader's previous connection attempt failed, so this dial may fail
                // too. Use the learner instead of waiting.
                Availability::Connecting
                    if self.is_presumed_leader && links.has_failed(target) && relay.is_some() =>
                {
                    break;
                }
                Availability::Connecting => return Route::Wait,
                Availability::Dialable => return Route::Dial(target),
                Availability::Unavailable if self.is_presumed_leader => break,
                Availability::Unavailable => self.rotate(),
            }
        }
        relay.map_or(Route::Wait, |learner| Route::Send(learner.into()))
    }

    fn rotate(&mut self) {
        self.index = (self.index + 1) % self.proposers.len().max(1);
        self.is_presumed_leader = false;
    }

    /// Handles a proposal that `from` refused because it doesn't lead. Follows the hint if it is
    /// usable, and otherwise moves on to the next proposer.
    pub(super) fn on_not_leader(
        &mut self,
        from: NodeId,
        hint: Option<ProposerId>,
        now: Duration,
        random: &mut Random,
    ) {
        self.refusers.insert(from);
        let was_relayed = matches!(from, NodeId::Learner(_));
        if !self.is_target(from) && !was_relayed {
            return tracing::trace!(target = ?self.target(), "ignored a refusal from a proposer that is no longer the presumed leader");
        }

        self.refusals += 1;
        let is_suspected = |id| self.suspect.is_some_and(|(suspect, until)| suspect == id && now < until);
        let rounds = self.refusals / self.proposers.len().max(1) as u32;
        let hint = hint.filter(|id| NodeId::from(*id) != from && !is_suspected(*id) && follows_hints(rounds));
        let hinted = hint.and_then(|id| self.proposers.iter().position(|proposer| *proposer == id));
        match hinted {
            Some(index) => (self.index, self.is_presumed_leader) = (index, true),
            None => self.rotate(),
        }

        // Pause before the next attempt. The only exception is a usable hint that came directly
        // from a proposer during the first round.
        if hinted.is_none() || rounds > 0 || was_relayed {
            self.paused_until = now + backoff(rounds, random);
        }
    }

    /// The leader is busy, so nothing is proposed for `retry_after`, or up to twice as long.
    pub(super) fn on_busy(&mut self, retry_after: Duration, now: Duration, random: &mut Random) {
        self.paused_until = now + random.between(retry_after, retry_after * 2);
    }

    /// Handles a proposer whose connection broke, or whose proposals timed out. If it is the
    /// target, suspects it and moves on to the next proposer without a pause.
    pub(super) fn suspect(&mut self, node: NodeId, now: Duration) {
        if let Some(target) = self.target().filter(|target| NodeId::from(*target) == node) {
            self.suspect = Some((target, now + SUSPICION));
            self.suspicions += 1;
            self.rotate();
        }
    }

    /// Handles a proposer's connection that has gone silent, so that even keepalives get no reply.
    /// The client may already suspect that proposer, because its proposals have timed out. But the
    /// fault may lie in this connection alone, and the proposer may still lead and be reachable
    /// through a learner. So the client stops suspecting the proposer.
    pub(super) fn on_silent_link(&mut self, node: NodeId) {
        self.is_presumed_leader |= self.is_target(node);
        self.suspect.take_if(|(suspect, _)| NodeId::from(*suspect) == node);
    }

    /// A dial to a proposer has failed again. If it is the target, moves on to the next proposer,
    /// which may know a newer leader.
    pub(super) fn on_unreachable(&mut self, node: NodeId) {
        if self.is_target(node) {
            self.rotate();
        }
    }

    /// A command was applied, so there is a leader.
    pub(super) fn on_progress(&mut self, links: &Links) {
        // A deposed leader neither refuses nor answers, so going back to it would cost a whole
        // timeout. That doesn't apply to a cluster's only proposer, or to one that is suspected
        // because its connection broke.
        if self.is_learners_turn() && self.proposers.len() > 1 {
            self.bypassed = self.suspect.filter(|(suspect, _)| links.is_up(*suspect));
        }
        (self.refusals, self.suspicions) = (0, 0);
        self.refusers.clear();
    }
}

/// The pause after `rounds` rounds in which all proposers refused: linear backoff with jitter.
fn backoff(rounds: u32, random: &mut Random) -> Duration {
    let factor = (rounds + 1).min(MAX_PAUSE_FACTOR);
    random.between(PAUSE.0 * factor, PAUSE.1 * factor)
}
