//! Which connections are up and answer, and when a broken one may be dialed again. The delay has
//! jitter and doubles with each failure.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::pulse::{Beat, Pulse};
use synod_protocol::random::Random;
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, LearnerId, NodeId};

/// If a dial takes longer than this, the next candidate is dialed too.
const DIAL_PATIENCE: Duration = Duration::from_millis(150);
/// The same for learners. It is shorter, because the client can take whichever learner answers
/// first.
const LEARNER_HEAD_START: Duration = Duration::from_millis(5);

fn dial_patience(node: NodeId) -> Duration {
    match node {
        NodeId::Learner(_) => LEARNER_HEAD_START,
        NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Client(_) => DIAL_PATIENCE,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down { not_before: Duration },
    Dialing { since: Duration },
    Up,
}

/// What can be done with a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usable {
    /// Send.
    Up,
    /// Wait: it is being dialed.
    Soon,
    /// Dial it.
    Dial,
    /// Try another.
    No,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Links {
    links: BTreeMap<NodeId, Link>,
    /// How soon peers answer.
    pulses: BTreeMap<NodeId, Pulse>,
    /// Failures in a row.
    fails: BTreeMap<NodeId, u32>,
    min: Duration,
    max: Duration,
    /// What went wrong last.
    pub(crate) trouble: Option<String>,
    /// Nodes that refuse this client because the cluster files differ, with their words.
    mismatches: BTreeMap<NodeId, String>,
}

impl Links {
    pub(crate) fn new(tuning: &Tuning) -> Links {
        Links {
            links: BTreeMap::new(),
            pulses: BTreeMap::new(),
            fails: BTreeMap::new(),
            min: Duration::from_millis(tuning.reconnect_min_ms),
            max: Duration::from_millis(tuning.reconnect_max_ms),
            trouble: None,
            mismatches: BTreeMap::new(),
        }
    }

    pub(crate) fn usable(&self, node: impl Into<NodeId>, now: Duration) -> Usable {
        let node = node.into();
        match self.links.get(&node) {
            Some(Link::Up) => Usable::Up,
            Some(Link::Dialing { since }) if now < *since + dial_patience(node) => Usable::Soon,
            Some(Link::Dialing { .. }) => Usable::No,
            Some(Link::Down { not_before }) if now < *not_before => Usable::No,
            Some(Link::Down { .. }) | None => Usable::Dial,
        }
    }

    pub(crate) fn is_up(&self, node: impl Into<NodeId>) -> bool {
        self.links.get(&node.into()) == Some(&Link::Up)
    }

    pub(crate) fn is_dialing(&self, node: impl Into<NodeId>) -> bool {
        matches!(self.links.get(&node.into()), Some(Link::Dialing { .. }))
    }

    pub(crate) fn dialing(&mut self, node: NodeId, now: Duration) {
        self.links.insert(node, Link::Dialing { since: now });
    }

    pub(crate) fn up(&mut self, node: NodeId) {
        self.mismatches.remove(&node);
        self.links.insert(node, Link::Up);
        // A pulse doesn't use the client's number.
        self.pulses.entry(node).or_insert_with(|| Pulse::new(ClientId(0).into(), node)).connected();
    }

    /// Whether the last dial to `node` failed or its connection broke, and it has answered nothing
    /// since.
    pub(crate) fn has_failed(&self, node: impl Into<NodeId>) -> bool {
        self.fails.contains_key(&node.into())
    }

    /// Connected peers that must be asked whether they are there, or whose silent connection must
    /// be closed.
    pub(crate) fn beat(&mut self, now: Duration) -> Vec<(NodeId, Beat)> {
        let due = self.pulses.iter_mut().filter(|(_, pulse)| pulse.next_beat() <= now);
        let up = due.filter(|(node, _)| self.links.get(node) == Some(&Link::Up));
        up.map(|(node, pulse)| (*node, pulse.beat(now))).filter(|(_, beat)| *beat != Beat::Wait).collect()
    }

    /// When [`Links::beat`] must run next.
    pub(crate) fn next_beat(&self) -> Option<Duration> {
        let up = self.pulses.iter().filter(|(node, _)| self.links.get(node) == Some(&Link::Up));
        up.map(|(_, pulse)| pulse.next_beat()).min()
    }

    /// How long the slowest connected peer takes to answer.
    pub(crate) fn answer_time(&self) -> Duration {
        let up = self.pulses.iter().filter(|(node, _)| self.links.get(node) == Some(&Link::Up));
        up.filter_map(|(_, pulse)| pulse.answer_time()).max().unwrap_or_default()
    }

    /// `node` has answered that it is there.
    pub(crate) fn answered(&mut self, node: NodeId, now: Duration) {
        if let Some(pulse) = self.pulses.get_mut(&node) {
            pulse.answered(now);
        }
    }

    /// A connection is down. After a first failure it may be dialed soon, since the process may
    /// have restarted. Each further failure doubles the delay.
    pub(crate) fn down(&mut self, node: NodeId, why: String, now: Duration, random: &mut Random) {
        self.trouble = Some(format!("{node}: {why}"));
        let fails = self.fails.entry(node).or_default();
        let delay = random.backoff(self.min, self.max, *fails);
        *fails += 1;
        self.links.insert(node, Link::Down { not_before: now + delay });
    }

    /// A node refuses this client because its cluster file doesn't match.
    pub(crate) fn mismatched(&mut self, node: NodeId, why: String) {
        self.mismatches.insert(node, why);
    }

    /// A learner's words, if this client's cluster file is wrong: more than half of the learners
    /// say so, and the others can't be reached. One learner alone may have a wrong file itself.
    pub(crate) fn mismatch(&self, learners: &[LearnerId]) -> Option<&String> {
        let nodes = || learners.iter().map(|learner| NodeId::from(*learner));
        let mut refusals = nodes().filter_map(|node| self.mismatches.get(&node));
        let is_most = refusals.clone().count() * 2 > learners.len();
        let is_wrong = is_most && nodes().all(|node| self.has_failed(node));
        refusals.next().filter(|_| is_wrong)
    }

    /// The next call asks the learners again.
    pub(crate) fn forget_mismatches(&mut self) {
        self.mismatches.clear();
    }

    /// This client has closed the connection.
    pub(crate) fn hung_up(&mut self, node: NodeId) {
        self.links.remove(&node);
    }

    /// A peer has answered: its failures are forgotten.
    pub(crate) fn praise(&mut self, node: NodeId) {
        self.fails.remove(&node);
    }

    /// When the answer of [`Links::usable`] changes next without an event.
    pub(crate) fn next_change(&self, now: Duration) -> Option<Duration> {
        let times = self.links.iter().map(|(node, link)| match link {
            Link::Down { not_before } => *not_before,
            Link::Dialing { since } => *since + dial_patience(*node),
            Link::Up => Duration::ZERO,
        });
        times.filter(|time| *time > now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::LearnerId;

    #[test]
    fn a_node_that_has_answered_is_dialed_again_as_soon_as_after_its_first_failure() {
        let mut links = Links::new(&Tuning::default());
        let (l1, mut random) = (NodeId::from(LearnerId(1)), Random::new(1));
        let mut fail = |links: &mut Links| {
            links.down(l1, "it is down".into(), Duration::ZERO, &mut random);
            links.next_change(Duration::ZERO).unwrap()
        };
        let first = fail(&mut links);
        let last = (0..4).map(|_| fail(&mut links)).last().unwrap();
        assert!(links.has_failed(l1) && last > 4 * first, "{first:?}, then {last:?}");
        links.praise(l1);
        assert!(!links.has_failed(l1) && fail(&mut links) < 2 * first);
    }

    #[test]
    fn only_connected_peers_count_for_how_long_answers_take() {
        let mut links = Links::new(&Tuning::default());
        let (far, near) = (NodeId::from(LearnerId(1)), NodeId::from(LearnerId(2)));
        for (node, ms) in [(far, 300), (near, 20)] {
            links.up(node);
            assert_eq!(links.beat(Duration::ZERO), [(node, Beat::Ask)]);
            links.answered(node, Duration::from_millis(ms));
        }
        assert_eq!(links.answer_time(), Duration::from_millis(300));
        links.hung_up(far);
        assert_eq!(links.answer_time(), Duration::from_millis(20));
    }
}
