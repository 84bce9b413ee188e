//! The home: the learner that the session is attached to and reads from. If it is gone or doesn't
//! answer, the session takes another.
//!
//! A client can't tell whether a learner is behind, cut off or paused: in each case no answer
//! comes, or only Busy. Replies are equal at all learners, so a change costs one Attach and loses
//! no answer.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_protocol::command::SessionId;
use synod_protocol::{Cluster, LearnerId, NodeId};

use super::Session;
use super::links::{Links, Usable};

/// How long the session waits for a silent learner. Doubles with each learner that stays silent.
const PATIENCE: Duration = Duration::from_millis(300);
/// Longest wait for a silent learner.
const PATIENCE_MOST: Duration = Duration::from_millis(2_400);
/// How many times shorter the wait is for a learner that says that it joins.
const JOINING: u32 = 32;

/// What the session has attached at its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attached {
    Nonce(u128),
    Session(SessionId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Home {
    learners: Vec<LearnerId>,
    at: usize,
    pub(crate) attached: Option<Attached>,
    /// Since when the session waits without any answer.
    waiting_since: Option<Duration>,
    /// How many learners in a row were left because they were silent.
    fruitless: u32,
    /// Whether the home has said that it joins, and answered nothing since.
    is_joining: bool,
    /// These learners. They have another turn after the others: one that is near, but far behind,
    /// would always be the first to be reached.
    left: BTreeSet<LearnerId>,
}

impl Home {
    /// Begins with the learner at `start`, so that clients spread.
    pub(crate) fn new(learners: Vec<LearnerId>, start: usize) -> Home {
        let at = start % learners.len().max(1);
        Home {
            learners,
            at,
            attached: None,
            waiting_since: None,
            fruitless: 0,
            is_joining: false,
            left: BTreeSet::new(),
        }
    }

    /// These are the learners from here on.
    pub(crate) fn regroup(&mut self, learners: Vec<LearnerId>) {
        let home = self.learner();
        self.at = learners.iter().position(|learner| Some(*learner) == home).unwrap_or_default();
        self.learners = learners;
    }

    pub(crate) fn learners(&self) -> &[LearnerId] {
        &self.learners
    }

    pub(crate) fn learner(&self) -> Option<LearnerId> {
        self.learners.get(self.at).copied()
    }

    pub(crate) fn is(&self, node: NodeId) -> bool {
        self.learner().map(NodeId::from) == Some(node)
    }

    /// The learner to dial, if one must be dialed. Skips learners that can't be reached.
    pub(crate) fn candidate(&mut self, links: &Links, now: Duration) -> Option<LearnerId> {
        let may_come =
            |learner: &LearnerId| links.usable(*learner, now) != Usable::No || links.is_dialing(*learner);
        if !self.learners.iter().any(|learner| !self.left.contains(learner) && may_come(learner)) {
            self.left.clear();
        }
        for _ in 0..self.learners.len() {
            let learner = self.learner()?;
            match links.usable(learner, now) {
                Usable::Up => return None,
                _ if self.left.contains(&learner) => self.turn(),
                Usable::Soon => return None,
                Usable::Dial => return Some(learner),
                Usable::No => self.turn(),
            }
        }
        None
    }

    /// A learner says that it joins.
    pub(crate) fn note_joining(&mut self, from: NodeId) {
        self.is_joining |= self.is(from) && self.learners.len() > 1;
    }

    /// The home has answered.
    pub(crate) fn praise(&mut self, now: Duration) {
        (self.fruitless, self.is_joining) = (0, false);
        // Clearing costs time even if it is empty, and each answer comes here.
        if !self.left.is_empty() {
            self.left.clear();
        }
        self.connected(now);
    }

    /// A learner can be asked only now: the time that it took to get there isn't held against it.
    pub(crate) fn connected(&mut self, now: Duration) {
        if self.waiting_since.is_some() {
            self.waiting_since = Some(now);
        }
    }

    /// Notes whether the session waits for an answer.
    pub(crate) fn wait(&mut self, waiting: bool, now: Duration) {
        match (waiting, self.waiting_since) {
            (false, _) => self.waiting_since = None,
            (true, None) => self.waiting_since = Some(now),
            (true, Some(_)) => {}
        }
    }

    /// When the session leaves a silent home. `usual` is how long a reply may take.
    pub(crate) fn patience_ends(&self, usual: Duration) -> Option<Duration> {
        let patience = PATIENCE.saturating_mul(1 << self.fruitless.min(16)).min(PATIENCE_MOST);
        Some(self.waiting_since? + if self.is_joining { patience / JOINING } else { patience.max(usual) })
    }

    /// Leaves a silent learner. Returns it if there is another.
    pub(crate) fn leave(&mut self, now: Duration) -> Option<LearnerId> {
        let left = self.learner();
        self.left.extend(left);
        self.fruitless += 1;
        self.waiting_since = Some(now);
        self.turn();
        left.filter(|left| self.learner() != Some(*left))
    }

    /// The home's connection is gone.
    pub(crate) fn lost(&mut self) {
        self.turn();
    }

    fn turn(&mut self) {
        self.at = (self.at + 1) % self.learners.len().max(1);
        (self.attached, self.is_joining) = (None, false);
    }
}

impl<T> Session<T> {
    /// These are the members from here on.
    pub fn on_members(&mut self, cluster: &Cluster, now: Duration) {
        let learners: Vec<_> = cluster.learners.keys().chain(cluster.observers.keys()).copied().collect();
        if let Some(home) = self.home.learner().filter(|home| !learners.contains(home)) {
            self.hang_up(home.into());
            self.lose(home.into(), "it is no member any more".into(), now);
        }
        self.home.regroup(learners);
        self.leader.regroup(cluster.proposers.keys().copied().collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_members_leave_the_home_where_it_is() {
        let mut home = Home::new([1, 2, 3].map(LearnerId).into(), 2);
        home.regroup([2, 3].map(LearnerId).into());
        assert_eq!(home.learner(), Some(LearnerId(3)));
        home.regroup([1].map(LearnerId).into());
        assert_eq!(home.learner(), Some(LearnerId(1)), "another if it is no member any more");
    }

    #[test]
    fn each_silent_learner_in_a_row_is_given_longer_and_an_answer_ends_the_row() {
        let mut home = Home::new([1, 2, 3].map(LearnerId).into(), 0);
        home.wait(true, Duration::ZERO);
        let patience = |home: &Home| home.patience_ends(Duration::ZERO);
        let first = patience(&home);
        assert!(home.leave(Duration::ZERO).is_some() && home.leave(Duration::ZERO).is_some());
        assert_eq!(patience(&home), first.map(|first| 4 * first));
        home.praise(Duration::ZERO);
        home.wait(true, Duration::ZERO);
        assert_eq!(patience(&home), first);
    }
}
