//! The client's connections: one record per peer, with its state, its keepalives and its failures.
//!
//! A failed connection is dialed again after an exponential backoff with jitter. Each dial gets a
//! *head start*, as in Happy Eyeballs (RFC 8305). If the connection isn't up by the end of that
//! time, the client dials the next candidate in parallel.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::random::Random;
use synod_protocol::transport::keepalive::{Keepalive, KeepaliveAction};
use synod_protocol::tuning::Tuning;
use synod_protocol::{Backoff, ClientId, LearnerId, NodeId};

use crate::session::down_reason::DownReason;

/// If a dial to a proposer takes longer than this, the next proposer is dialed too.
const PROPOSER_HEAD_START: Duration = Duration::from_millis(150);
/// If a dial to a learner takes longer than this, the next learner is dialed too. This is shorter
/// than for proposers, because the client can use whichever learner connects first.
const LEARNER_HEAD_START: Duration = Duration::from_millis(5);
/// The time that an intercontinental connection needs to be established, including the TLS
/// handshake.
pub(super) const LONGEST_DIAL: Duration = Duration::from_millis(1_500);

fn head_start(node: NodeId) -> Duration {
    match node {
        NodeId::Learner(_) => LEARNER_HEAD_START,
        NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Client(_) => PROPOSER_HEAD_START,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The peer was never dialed, or the client has hung up.
    Idle,
    Dialing {
        since: Duration,
    },
    Up,
    Backoff {
        until: Duration,
    },
}

/// Whether messages can be sent to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Availability {
    /// Messages can be sent.
    Connected,
    /// A dial is within its head start, and worth waiting for.
    Connecting,
    /// The peer may be dialed.
    Dialable,
    /// The peer is in backoff, or its dial is slow. Another peer should be tried.
    Unavailable,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Link {
    node: NodeId,
    state: State,
    /// How long the client waits for a dial to this peer before it also dials another peer.
    head_start: Duration,
    /// The peer's keepalive state and round-trip time, which are kept across reconnects.
    keepalive: Keepalive,
    /// How many dials or connections have failed since the peer's last reply.
    failures: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Links {
    /// The records, sorted by node. A client has few peers and scans all of them very often, which
    /// is cheaper in a vector than in a map.
    links: Vec<Link>,
    /// The delay before a peer is dialed again.
    backoff: Backoff,
    /// The latest connection error of each peer that hasn't reconnected since. This is used in
    /// error messages.
    errors: BTreeMap<NodeId, DownReason>,
    /// Whether peers have responded, but none of them has a cluster ID yet. This is used in error
    /// messages.
    is_cluster_unknown: bool,
    /// Why this client doesn't use the members that respond at its configured addresses. For
    /// example, they may belong to an unrelated cluster. This is used in error messages.
    refusal: Option<String>,
    /// The nodes that reject this client's cluster file or certificate, with their reasons.
    mismatches: BTreeMap<NodeId, String>,
}

impl Links {
    pub(super) fn new(tuning: &Tuning) -> Links {
        Links {
            links: Vec::new(),
            backoff: Backoff::new(
                Duration::from_millis(tuning.reconnect_min_ms),
                Duration::from_millis(tuning.reconnect_max_ms),
            ),
            errors: BTreeMap::new(),
            is_cluster_unknown: false,
            refusal: None,
            mismatches: BTreeMap::new(),
        }
    }

    fn get(&self, node: NodeId) -> Option<&Link> {
        self.links.iter().find(|link| link.node == node)
    }

    fn get_mut(&mut self, node: NodeId) -> Option<&mut Link> {
        self.links.iter_mut().find(|link| link.node == node)
    }

    fn get_or_insert(&mut self, node: NodeId) -> &mut Link {
        let index = self.links.binary_search_by_key(&node, |link| link.node).unwrap_or_else(|index| {
            // `Keepalive` only needs to know that this end is a client, so any client ID will do.
            let keepalive = Keepalive::new(ClientId(0).into(), node);
            self.links.insert(
                index,
                Link { node, state: State::Idle, head_start: head_start(node), keepalive, failures: 0 },
            );
            index
        });
        &mut self.links[index]
    }

    /// Sets the head start of dials to `node` to `time`, and allows at least that long for its
    /// keepalive replies.
    pub(super) fn wait_longer_for(&mut self, node: NodeId, time: Duration) {
        let link = self.get_or_insert(node);
        link.head_start = time;
        link.keepalive = link.keepalive.at_least(time);
    }

    fn state(&self, node: NodeId) -> State {
        self.get(node).map_or(State::Idle, |link| link.state)
    }

    fn connected(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().filter(|link| matches!(link.state, State::Up))
    }

    pub(super) fn availability(&self, node: impl Into<NodeId>, now: Duration) -> Availability {
        let Some(link) = self.get(node.into()) else { return Availability::Dialable };
        match link.state {
            State::Up => Availability::Connected,
            State::Dialing { since } if now < since + link.head_start => Availability::Connecting,
            State::Dialing { .. } => Availability::Unavailable,
            State::Backoff { until } if now < until => Availability::Unavailable,
            State::Backoff { .. } | State::Idle => Availability::Dialable,
        }
    }

    /// The next time at which a timer changes [`Links::availability`], or a dial to a learner
    /// reaches `LONGEST_DIAL`.
    pub(super) fn next_change(&self, now: Duration) -> Option<Duration> {
        let times = self.links.iter().filter_map(|link| match link.state {
            State::Backoff { until } => Some(until),
            State::Dialing { since } if now < since + link.head_start => Some(since + link.head_start),
            State::Dialing { since } => matches!(link.node, NodeId::Learner(_)).then(|| since + LONGEST_DIAL),
            State::Idle | State::Up => None,
        });
        times.filter(|time| *time > now).min()
    }

    pub(super) fn is_up(&self, node: impl Into<NodeId>) -> bool {
        matches!(self.state(node.into()), State::Up)
    }

    pub(super) fn is_dialing(&self, node: impl Into<NodeId>) -> bool {
        matches!(self.state(node.into()), State::Dialing { .. })
    }

    /// Whether a dial to `node` has been under way for at least `time`.
    pub(super) fn has_dialed_for(&self, node: impl Into<NodeId>, time: Duration, now: Duration) -> bool {
        matches!(self.state(node.into()), State::Dialing { since } if since + time <= now)
    }

    /// Whether a dial or a connection to `node` has failed since its last reply.
    pub(super) fn has_failed(&self, node: impl Into<NodeId>) -> bool {
        self.get(node.into()).is_some_and(|link| link.failures > 0)
    }

    pub(super) fn on_dial(&mut self, node: NodeId, now: Duration) {
        assert_eq!(
            self.availability(node, now),
            Availability::Dialable,
            "I14: a peer has one connection, and isn't dialed in its backoff, but at {now:?} there is {:?}",
            self.get(node)
        );
        self.get_or_insert(node).state = State::Dialing { since: now };
    }

    pub(super) fn on_up(&mut self, node: NodeId) {
        self.mismatches.remove(&node);
        self.errors.remove(&node);
        let link = self.get_or_insert(node);
        link.state = State::Up;
        link.keepalive.on_connected();
    }

    /// The client has closed the connection itself, so no backoff applies.
    pub(super) fn on_hang_up(&mut self, node: NodeId) {
        self.get_or_insert(node).state = State::Idle;
    }

    /// Records that a dial or a connection has failed. After the first failure, the peer may soon
    /// be dialed again, since its process may just have restarted. Each further failure doubles the
    /// delay, up to a limit.
    pub(super) fn on_down(&mut self, node: NodeId, why: DownReason, now: Duration, random: &mut Random) {
        self.errors.insert(node, why);
        let backoff = self.backoff;
        let link = self.get_or_insert(node);
        link.state = State::Backoff { until: now + backoff.jittered(link.failures, random) };
        link.failures += 1;
    }

    /// Forgets the failures of a peer that has replied.
    pub(super) fn reset_backoff(&mut self, node: NodeId) {
        if let Some(link) = self.get_mut(node) {
            link.failures = 0;
        }
    }

    pub(super) fn error(&self, node: NodeId) -> Option<&DownReason> {
        self.errors.get(&node)
    }

    /// Whether a dial to `node` began before `time` and is still in progress.
    pub(super) fn was_dialing_before(&self, node: NodeId, time: Duration) -> bool {
        matches!(self.state(node), State::Dialing { since } if since < time)
    }

    pub(super) fn set_cluster_unknown(&mut self, is_unknown: bool) {
        self.is_cluster_unknown = is_unknown;
    }

    pub(super) fn set_refusal(&mut self, why: Option<String>) {
        self.refusal = why;
    }

    pub(super) fn refusal(&self) -> Option<&String> {
        self.refusal.as_ref()
    }

    pub(super) fn is_cluster_unknown(&self) -> bool {
        self.is_cluster_unknown
    }

    /// Returns the connected peers that are due to get a keepalive, and those that haven't replied
    /// to a keepalive in time.
    pub(super) fn poll_keepalives(&mut self, now: Duration) -> Vec<(NodeId, KeepaliveAction)> {
        let mut due = Vec::new();
        for link in &mut self.links {
            if matches!(link.state, State::Up) && link.keepalive.next_poll() <= now {
                match link.keepalive.poll(now) {
                    KeepaliveAction::Wait => {}
                    action => due.push((link.node, action)),
                }
            }
        }
        due
    }

    /// When [`Links::poll_keepalives`] must run next.
    pub(super) fn next_keepalive(&self) -> Option<Duration> {
        self.connected().map(|link| link.keepalive.next_poll()).min()
    }

    pub(super) fn on_keepalive_reply(&mut self, node: NodeId, now: Duration) {
        if let Some(link) = self.get_mut(node) {
            link.keepalive.on_pong(now);
        }
    }

    /// Records progress of a transfer (a large message that is arriving slowly) to or from `node`.
    /// Returns the round-trip time to that node.
    pub(super) fn on_transfer(&mut self, node: NodeId, now: Duration) -> Duration {
        let Some(link) = self.get_mut(node) else { return Duration::ZERO };
        link.keepalive.on_transfer(now);
        link.keepalive.round_trip_time().unwrap_or_default()
    }

    /// The round-trip time of the slowest connected peer.
    pub(super) fn max_round_trip(&self) -> Duration {
        self.connected().filter_map(|link| link.keepalive.round_trip_time()).max().unwrap_or_default()
    }

    /// Records that `node` has rejected this client's cluster file or certificate.
    pub(super) fn on_mismatch(&mut self, node: NodeId, why: String) {
        self.mismatches.insert(node, why);
    }

    /// If this client's cluster file or certificate must be wrong, returns one learner's reason for
    /// rejecting it.
    ///
    /// The client concludes this only if a majority of the learners reject it, and the others can't
    /// be reached. One rejection isn't enough, because that learner's own cluster file may be
    /// wrong.
    pub(super) fn mismatch(&self, learners: &[LearnerId]) -> Option<&String> {
        // Fast path: this function is called in every step of the client's event loop.
        if self.mismatches.is_empty() {
            return None;
        }

        let nodes = || learners.iter().map(|learner| NodeId::from(*learner));
        let mut reasons = nodes().filter_map(|node| self.mismatches.get(&node));
        let is_majority = reasons.clone().count() * 2 > learners.len();
        let is_wrong = is_majority && nodes().all(|node| self.has_failed(node));
        reasons.next().filter(|_| is_wrong)
    }

    pub(super) fn clear_mismatches(&mut self) {
        self.mismatches.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_resets_the_reconnect_backoff() {
        let mut links = Links::new(&Tuning::default());
        let (l1, mut random) = (NodeId::from(LearnerId(1)), Random::new(1));
        let mut fail = |links: &mut Links| {
            links.on_down(l1, DownReason::Other("it is down".into()), Duration::ZERO, &mut random);
            links.next_change(Duration::ZERO).unwrap()
        };
        let first = fail(&mut links);
        let last = (0..4).map(|_| fail(&mut links)).last().unwrap();
        assert!(links.has_failed(l1) && last > 4 * first, "{first:?}, then {last:?}");
        links.reset_backoff(l1);
        assert!(!links.has_failed(l1) && fail(&mut links) < 2 * first);
    }

    #[test]
    fn only_connected_peers_count_for_the_round_trip_time() {
        let mut links = Links::new(&Tuning::default());
        let (far, near) = (NodeId::from(LearnerId(1)), NodeId::from(LearnerId(2)));
        for (node, ms) in [(far, 300), (near, 20)] {
            links.on_up(node);
            assert_eq!(links.poll_keepalives(Duration::ZERO), [(node, KeepaliveAction::Ask)]);
            links.on_keepalive_reply(node, Duration::from_millis(ms));
        }
        assert_eq!(links.max_round_trip(), Duration::from_millis(300));
        links.on_hang_up(far);
        assert_eq!(links.max_round_trip(), Duration::from_millis(20));
    }
}
