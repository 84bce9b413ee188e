//! Who leads, as far as a client can tell. It follows hints, turns to the next proposer after a
//! refusal, and suspects a silent leader.
//!
//! Safety doesn't depend on this: a proposer that doesn't lead refuses the command. Pauses are
//! short, because a cluster elects a leader in about half a second. They grow while nobody leads.

use std::time::Duration;

use synod_protocol::random::Random;
use synod_protocol::{LearnerId, NodeId, ProposerId};

use super::links::{Links, Usable};

/// Pause after a refusal without a useful hint.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(30));
/// The pause grows with each round in which all proposers refused, up to this factor.
const PAUSE_GROWTH: u32 = 5;
/// After a proposer was silent, or its connection broke: how long hints to it are ignored.
const SUSPICION: Duration = Duration::from_secs(1);

/// Where ready commands go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Propose to this proposer, or forward through this learner.
    Send(NodeId),
    /// Dial this proposer and wait.
    Dial(ProposerId),
    /// Wait.
    Wait,
}

/// Whether to follow hints after `rounds` rounds in which all proposers refused.
fn follows(rounds: u32) -> bool {
    rounds.is_multiple_of(2)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    proposers: Vec<ProposerId>,
    at: usize,
    /// Whether a hint says that `at` leads.
    believed: bool,
    suspect: Option<(ProposerId, Duration)>,
    /// Refusals in a row.
    refusals: u32,
    /// How often a proposer was suspected since a command was last applied.
    silences: u32,
    pub(crate) pause_until: Duration,
}

impl Leader {
    /// Begins with the proposer at `start`, so that clients spread.
    pub(crate) fn new(proposers: Vec<ProposerId>, start: usize) -> Leader {
        let at = start % proposers.len().max(1);
        Leader {
            proposers,
            at,
            believed: false,
            suspect: None,
            refusals: 0,
            silences: 0,
            pause_until: Duration::ZERO,
        }
    }

    /// These are the proposers from here on.
    pub(crate) fn regroup(&mut self, proposers: Vec<ProposerId>) {
        let target = self.target();
        let at = proposers.iter().position(|proposer| Some(*proposer) == target);
        (self.at, self.believed) = (at.unwrap_or_default(), self.believed && at.is_some());
        self.proposers = proposers;
    }

    fn target(&self) -> Option<ProposerId> {
        self.proposers.get(self.at).copied()
    }

    /// Whether `node` is the proposer that gets the commands.
    pub(crate) fn is_target(&self, node: NodeId) -> bool {
        self.target().map(NodeId::from) == Some(node)
    }

    /// Where commands go: to the leader, or through the learner if the leader can't be reached.
    pub(crate) fn route(&mut self, links: &Links, through: Option<LearnerId>, now: Duration) -> Route {
        if now < self.pause_until {
            return Route::Wait;
        }
        // All proposers have refused or were silent. The leader may be out of reach for this
        // client, but not for a learner.
        let all = self.proposers.len() as u32;
        if let Some(learner) = through.filter(|_| (self.refusals + self.silences) % (all + 1) == all) {
            return Route::Send(learner.into());
        }
        for _ in 0..self.proposers.len() {
            let Some(target) = self.target() else { break };
            match links.usable(target, now) {
                Usable::Up => return Route::Send(target.into()),
                // The dial failed before. The learner may reach this leader.
                Usable::Soon if self.believed && links.has_failed(target) && through.is_some() => break,
                Usable::Soon => return Route::Wait,
                Usable::Dial => return Route::Dial(target),
                Usable::No if self.believed => break,
                Usable::No => self.rotate(),
            }
        }
        through.map_or(Route::Wait, |learner| Route::Send(learner.into()))
    }

    fn rotate(&mut self) {
        self.at = (self.at + 1) % self.proposers.len().max(1);
        self.believed = false;
    }

    /// `from` refused because it doesn't lead. Follows its hint, or pauses and turns to the next.
    pub(crate) fn refused(
        &mut self,
        from: NodeId,
        hint: Option<ProposerId>,
        now: Duration,
        random: &mut Random,
    ) {
        let through = matches!(from, NodeId::Learner(_));
        if !self.is_target(from) && !through {
            return self.ignore_refusal_of_another();
        }
        self.refusals += 1;
        let suspected = |id| self.suspect.is_some_and(|(suspect, until)| suspect == id && now < until);
        let rounds = self.refusals / self.proposers.len().max(1) as u32;
        // Two proposers that are cut off may name each other as leader for ever. So in every other
        // round the client ignores hints and asks all proposers in turn.
        let useful = hint.filter(|id| NodeId::from(*id) != from && !suspected(*id) && follows(rounds));
        let hinted = useful.and_then(|id| self.proposers.iter().position(|proposer| *proposer == id));
        match hinted {
            Some(at) if rounds == 0 && !through => (self.at, self.believed) = (at, true),
            Some(at) => {
                (self.at, self.believed) = (at, true);
                self.pause(rounds, now, random);
            }
            None => {
                self.rotate();
                self.pause(rounds, now, random);
            }
        }
    }

    fn pause(&mut self, rounds: u32, now: Duration, random: &mut Random) {
        let growth = (rounds + 1).min(PAUSE_GROWTH);
        self.pause_until = now + random.between(PAUSE.0 * growth, PAUSE.1 * growth);
    }

    /// The leader is busy: sends nothing for `retry`, or up to twice as long.
    pub(crate) fn busy(&mut self, retry: Duration, now: Duration, random: &mut Random) {
        self.pause_until = now + random.between(retry, retry * 2);
    }

    /// A proposer's connection broke, or it took commands and didn't answer. Turns to the next at
    /// once.
    pub(crate) fn suspect(&mut self, node: NodeId, now: Duration) {
        if let Some(target) = self.target().filter(|target| NodeId::from(*target) == node) {
            self.suspect = Some((target, now + SUSPICION));
            self.silences += 1;
            self.rotate();
        }
    }

    /// The connection to a proposer loses every message. The proposer may still lead, and a learner
    /// may reach it: so hints to it count again.
    pub(crate) fn silent(&mut self, node: NodeId) {
        self.believed |= self.is_target(node);
        self.suspect.take_if(|(suspect, _)| NodeId::from(*suspect) == node);
    }

    /// A dial to a proposer failed again. Turns to the next proposer, which may know a newer
    /// leader.
    pub(crate) fn unreachable(&mut self, node: NodeId) {
        if self.is_target(node) {
            self.rotate();
        }
    }

    /// A command was applied, so somebody leads.
    pub(crate) fn praise(&mut self) {
        (self.refusals, self.silences) = (0, 0);
    }

    /// The client asked this proposer earlier, and has since turned to another.
    fn ignore_refusal_of_another(&self) {
        tracing::trace!(target = ?self.target(), "ignores a refusal from a proposer that isn't the target any more");
    }
}
