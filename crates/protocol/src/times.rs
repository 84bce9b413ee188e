//! All waits for an answer. They follow from the round trips that a process measures.
//!
//! Roles have no clock. The shell measures how soon peers answer ([`crate::pulse`]), computes
//! [`Times`] and tells its role ([`crate::role::Role::on_times`]). So the same defaults work on one
//! host and across continents. Safety doesn't depend on any of these times.

use std::sync::Arc;
use std::time::Duration;

use crate::ids::NodeId;
use crate::roster::Roster;

/// Milliseconds that a round trip counts at most: a peer that hangs must not make the others wait.
const MOST_MS: u64 = 2_000;

/// How long peers take to answer, in whole milliseconds. 0 on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoundTrips {
    /// Until a quorum of acceptors has answered.
    pub quorum_ms: u64,
    /// Until the slowest peer has answered. A quorum may take that long: some acceptors may answer
    /// but not vote.
    pub farthest_ms: u64,
}

impl RoundTrips {
    /// The round trips of `own`, computed from the peers' answer times: the longest in any of these
    /// rosters, since votes count in each. An acceptor waits for proposers, a proposer for
    /// acceptors, and a learner for all of them.
    pub fn of<'a>(
        own: NodeId,
        rosters: impl Iterator<Item = &'a Arc<Roster>>,
        answer_time: impl Fn(NodeId) -> Option<Duration>,
    ) -> RoundTrips {
        let each = rosters.map(|members| RoundTrips::among(own, members, &answer_time));
        each.fold(RoundTrips::default(), |longest, trips| RoundTrips {
            quorum_ms: longest.quorum_ms.max(trips.quorum_ms),
            farthest_ms: longest.farthest_ms.max(trips.farthest_ms),
        })
    }

    fn among(own: NodeId, members: &Roster, answer_time: impl Fn(NodeId) -> Option<Duration>) -> RoundTrips {
        let known = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let mut known: Vec<u64> =
                nodes.filter_map(&answer_time).map(|time| (time.as_millis() as u64).min(MOST_MS)).collect();
            known.sort_unstable();
            known
        };
        let acceptors = known(&mut members.quorums.acceptors().map(NodeId::from));
        let farthest_ms = match own {
            NodeId::Acceptor(_) => known(&mut members.proposers().map(NodeId::from)).pop(),
            NodeId::Proposer(_) => acceptors.last().copied(),
            NodeId::Learner(_) | NodeId::Client(_) => known(&mut members.addresses.keys().copied()).pop(),
        };
        let quorum = members.quorums.phase1().max(members.quorums.phase2());
        let quorum_ms = acceptors.get(quorum - 1).or(acceptors.last()).copied();
        RoundTrips { quorum_ms: quorum_ms.unwrap_or(0), farthest_ms: farthest_ms.unwrap_or(0) }
    }
}

/// Waits, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Times {
    /// Between a leader's messages to the acceptors when it has nothing else to send.
    pub heartbeat_ms: u64,
    /// Until an acceptor calls its leader silent. A new leader has as long to hear from a quorum.
    pub election_timeout_ms: u64,
    /// Until a leader that a quorum has answered, but no longer does, steps down. A slow acceptor
    /// doesn't make it longer: clients would wait for a leader that is cut off.
    pub step_down_ms: u64,
    /// The longest random delay between finding the leader silent and running Phase 1.
    pub election_jitter_ms: u64,
    /// Between a waiting proposer's probes of the acceptors.
    pub probe_ms: u64,
    /// Until an unanswered Prepare, Accept, QuorumRead or SnapshotFetch is sent again.
    pub resend_ms: u64,
    /// Between two rounds of healing of acceptors that missed slots.
    pub heal_ms: u64,
    /// Between two subscriptions of a learner.
    pub subscribe_ms: u64,
    /// Until a learner asks for a missing slot, or asks another source if a Fetch isn't answered.
    pub catch_up_ms: u64,
    /// Until a learner whose reads wait for a slot sends Settle.
    pub settle_ms: u64,
    /// Until a client that was told Busy may try again.
    pub busy_retry_ms: u64,
    /// Until a quorum has answered.
    pub round_trip_ms: u64,
}

impl Times {
    /// The waits for an election timeout on one host, and for these round trips.
    pub fn new(election_timeout_ms: u64, trips: RoundTrips) -> Times {
        let RoundTrips { quorum_ms, farthest_ms } = trips;
        let part = |of: u64| (election_timeout_ms / of).max(1);
        Times {
            heartbeat_ms: part(6),
            // Acceptors hear a new leader only a round trip after their promises.
            election_timeout_ms: election_timeout_ms + 2 * farthest_ms,
            step_down_ms: election_timeout_ms + 2 * quorum_ms,
            // A proposer with a longer delay must notice in time that another has begun.
            election_jitter_ms: 2 * part(5) + 2 * quorum_ms,
            probe_ms: part(5),
            resend_ms: 2 * part(5) + quorum_ms,
            heal_ms: part(12) + farthest_ms,
            subscribe_ms: 2 * part(5),
            catch_up_ms: part(6) + farthest_ms,
            settle_ms: part(6) + quorum_ms,
            busy_retry_ms: part(12),
            round_trip_ms: quorum_ms,
        }
    }

    /// How many times more must be in flight with this round trip than on one host.
    pub fn stretch(&self) -> u64 {
        1 + self.round_trip_ms / 4
    }
}

impl Default for Times {
    /// For the default election timeout, on one host.
    fn default() -> Times {
        Times::new(250, RoundTrips::default())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::QuorumSystem;
    use crate::cluster::Cluster;
    use crate::ids::{AcceptorId, LearnerId, ProposerId};
    use crate::tuning::Tuning;

    fn members() -> Arc<Roster> {
        Arc::new(Roster::first(&Cluster::example((5, 3, 1), ""), BTreeMap::new()))
    }

    /// Acceptor n answers after n * 10 ms, and proposer n after n * 100 ms.
    fn answer_time(node: NodeId) -> Option<Duration> {
        match node {
            NodeId::Acceptor(id) => Some(Duration::from_millis(u64::from(id.0) * 10)),
            NodeId::Proposer(id) => Some(Duration::from_millis(u64::from(id.0) * 100)),
            NodeId::Learner(_) | NodeId::Client(_) => None,
        }
    }

    #[test]
    fn each_role_counts_the_peers_that_it_waits_for() {
        let trips = |own: NodeId| RoundTrips::of(own, [&members()].into_iter(), answer_time);
        assert_eq!(trips(ProposerId(1).into()), RoundTrips { quorum_ms: 30, farthest_ms: 50 });
        assert_eq!(trips(AcceptorId(1).into()).farthest_ms, 300);
        assert_eq!(trips(LearnerId(1).into()), RoundTrips { quorum_ms: 30, farthest_ms: 300 });
        let few = |node| (node == AcceptorId(2).into()).then_some(Duration::from_secs(60));
        let trips = RoundTrips::of(ProposerId(1).into(), [&members()].into_iter(), few);
        assert_eq!(trips, RoundTrips { quorum_ms: MOST_MS, farthest_ms: MOST_MS });
        let nobody = RoundTrips::of(AcceptorId(1).into(), [&members()].into_iter(), |_| None);
        assert_eq!(nobody, RoundTrips::default());
    }

    /// Otherwise a new leader would step down before acceptors that are to join could answer, again
    /// and again.
    #[test]
    fn the_farther_of_two_quorums_counts_while_members_change() {
        let quorums = QuorumSystem::majority([5, 6].map(AcceptorId)).unwrap();
        let (now, heir) = (members(), Arc::new(Roster { quorums, ..(*members()).clone() }));
        for rosters in [[&now, &heir], [&heir, &now]] {
            let trips = RoundTrips::of(ProposerId(1).into(), rosters.into_iter(), answer_time);
            assert_eq!(trips, RoundTrips { quorum_ms: 60, farthest_ms: 60 });
        }
    }

    #[test]
    fn every_wait_is_longer_than_a_round_trip() {
        for trip in [0, 1, 54, 100, 1_000] {
            let times = Times::new(250, RoundTrips { quorum_ms: trip, farthest_ms: trip });
            let waits = [
                times.election_timeout_ms,
                times.election_jitter_ms,
                times.resend_ms,
                times.heal_ms,
                times.catch_up_ms,
                times.settle_ms,
            ];
            assert!(waits.iter().all(|wait| *wait > trip), "{trip}: {times:?}");
            assert!(times.heartbeat_ms * 2 <= times.election_timeout_ms);
        }
    }

    #[test]
    fn the_window_grows_with_the_round_trip_within_bounds() {
        let usual = Tuning::default();
        assert_eq!(usual.times, Times::new(usual.election_timeout_ms, RoundTrips::default()));
        let at = |quorum_ms| {
            let times = Times::new(250, RoundTrips { quorum_ms, farthest_ms: quorum_ms });
            let tuning = Tuning { times, ..Tuning::default() };
            (tuning.slots_in_flight(), tuning.bytes_in_flight())
        };
        assert_eq!(at(0), (usual.window_slots, usual.window_bytes));
        assert!(at(100).0 >= 16 * usual.window_slots);
        assert_eq!(at(2_000).1, usual.retained_bytes / 4);
    }
}
