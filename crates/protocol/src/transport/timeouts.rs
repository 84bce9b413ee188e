//! Adaptive timeouts: every timeout of a role derives from the round trips that its process
//! measures.
//!
//! Roles have no clock. The host measures round trips ([`super::keepalive`]), computes [`Timeouts`]
//! and passes them to its role ([`crate::role::Role::on_times`]). So the same defaults work on one
//! host and across continents. Safety doesn't depend on any timeout.

use std::sync::Arc;
use std::time::Duration;

use crate::ids::NodeId;
use crate::membership::roster::Roster;

/// Round trips are capped at this, so that one hanging peer can't inflate all timeouts.
const MAX_ROUND_TRIP_MS: u64 = 2_000;

/// Round-trip times to a process's peers, in whole milliseconds. 0 on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoundTrips {
    /// Until a quorum of acceptors has answered.
    pub quorum_ms: u64,
    /// Until the slowest peer has answered. A quorum may take that long: some acceptors may answer
    /// but not vote.
    pub farthest_ms: u64,
}

impl RoundTrips {
    /// The round trips of `own`, from those to each peer: the maximum over these rosters, since a
    /// quorum is needed in each. An acceptor waits for proposers, a proposer for acceptors, and a
    /// learner for all members.
    pub fn of<'a>(
        own: NodeId,
        rosters: impl Iterator<Item = &'a Arc<Roster>>,
        round_trip_time: impl Fn(NodeId) -> Option<Duration>,
    ) -> RoundTrips {
        let each = rosters.map(|members| RoundTrips::in_roster(own, members, &round_trip_time));
        each.fold(RoundTrips::default(), |longest, trips| RoundTrips {
            quorum_ms: longest.quorum_ms.max(trips.quorum_ms),
            farthest_ms: longest.farthest_ms.max(trips.farthest_ms),
        })
    }

    fn in_roster(
        own: NodeId,
        members: &Roster,
        round_trip_time: impl Fn(NodeId) -> Option<Duration>,
    ) -> RoundTrips {
        let known = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let mut known: Vec<u64> = nodes
                .filter_map(&round_trip_time)
                .map(|time| (time.as_millis() as u64).min(MAX_ROUND_TRIP_MS))
                .collect();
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

/// Timeouts and intervals, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timeouts {
    /// Between a leader's messages to the acceptors when it has nothing else to send.
    pub heartbeat_ms: u64,
    /// Until an acceptor considers its leader silent. A new leader has as long to hear from a
    /// quorum.
    pub election_timeout_ms: u64,
    /// The quorum check: until a leader that no longer hears from a quorum steps down. A single
    /// slow acceptor doesn't lengthen it, since clients would then wait for a partitioned leader.
    pub step_down_ms: u64,
    /// The longest random delay between finding the leader silent and running Phase 1.
    pub election_jitter_ms: u64,
    /// Between two pre-vote rounds of a proposer that doesn't lead.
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
    /// Until a client that was refused as Busy may try again.
    pub busy_retry_ms: u64,
    /// Until a quorum has answered.
    pub round_trip_ms: u64,
}

impl Timeouts {
    /// The timeouts for a base election timeout, which applies on one host, and these round trips.
    pub fn new(election_timeout_ms: u64, trips: RoundTrips) -> Timeouts {
        let RoundTrips { quorum_ms, farthest_ms } = trips;
        let fraction = |of: u64| (election_timeout_ms / of).max(1);
        // More patience with a leader is no reason to work more slowly.
        let pace = |of: u64| fraction(of).min(1_000 / of);
        Timeouts {
            heartbeat_ms: pace(6),
            // Acceptors hear a new leader only a round trip after their promises.
            election_timeout_ms: election_timeout_ms + 2 * farthest_ms,
            step_down_ms: election_timeout_ms + 2 * quorum_ms,
            // A proposer with a longer delay must notice in time that another has begun.
            election_jitter_ms: 2 * fraction(5) + 2 * quorum_ms,
            probe_ms: fraction(5),
            resend_ms: 2 * fraction(5) + quorum_ms,
            heal_ms: pace(12) + farthest_ms,
            subscribe_ms: 2 * fraction(5),
            catch_up_ms: fraction(6) + farthest_ms,
            settle_ms: fraction(6) + quorum_ms,
            busy_retry_ms: pace(12),
            round_trip_ms: quorum_ms,
        }
    }

    /// The factor by which the pipeline window must grow for this round trip, compared with one
    /// host.
    pub fn window_factor(&self) -> u64 {
        1 + self.round_trip_ms / 4
    }
}

impl Default for Timeouts {
    /// For the default election timeout, on one host.
    fn default() -> Timeouts {
        Timeouts::new(250, RoundTrips::default())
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
    fn round_trip_time(node: NodeId) -> Option<Duration> {
        match node {
            NodeId::Acceptor(id) => Some(Duration::from_millis(u64::from(id.0) * 10)),
            NodeId::Proposer(id) => Some(Duration::from_millis(u64::from(id.0) * 100)),
            NodeId::Learner(_) | NodeId::Client(_) => None,
        }
    }

    #[test]
    fn each_role_counts_the_peers_that_it_waits_for() {
        let trips = |own: NodeId| RoundTrips::of(own, [&members()].into_iter(), round_trip_time);
        assert_eq!(trips(ProposerId(1).into()), RoundTrips { quorum_ms: 30, farthest_ms: 50 });
        assert_eq!(trips(AcceptorId(1).into()).farthest_ms, 300);
        assert_eq!(trips(LearnerId(1).into()), RoundTrips { quorum_ms: 30, farthest_ms: 300 });
        let few = |node| (node == AcceptorId(2).into()).then_some(Duration::from_secs(60));
        let trips = RoundTrips::of(ProposerId(1).into(), [&members()].into_iter(), few);
        assert_eq!(trips, RoundTrips { quorum_ms: MAX_ROUND_TRIP_MS, farthest_ms: MAX_ROUND_TRIP_MS });
        let unmeasured = RoundTrips::of(AcceptorId(1).into(), [&members()].into_iter(), |_| None);
        assert_eq!(unmeasured, RoundTrips::default());
    }

    /// Otherwise a new leader would step down again and again before joining acceptors could
    /// answer.
    #[test]
    fn the_farther_of_two_quorums_counts_during_a_reconfiguration() {
        let quorums = QuorumSystem::majority([5, 6].map(AcceptorId)).unwrap();
        let (now, next) = (members(), Arc::new(Roster { quorums, ..(*members()).clone() }));
        for rosters in [[&now, &next], [&next, &now]] {
            let trips = RoundTrips::of(ProposerId(1).into(), rosters.into_iter(), round_trip_time);
            assert_eq!(trips, RoundTrips { quorum_ms: 60, farthest_ms: 60 });
        }
    }

    #[test]
    fn every_timeout_is_longer_than_a_round_trip() {
        for trip in [0, 1, 54, 100, 1_000] {
            let times = Timeouts::new(250, RoundTrips { quorum_ms: trip, farthest_ms: trip });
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
        assert_eq!(usual.times, Timeouts::new(usual.election_timeout_ms, RoundTrips::default()));
        let at = |quorum_ms| {
            let times = Timeouts::new(250, RoundTrips { quorum_ms, farthest_ms: quorum_ms });
            let tuning = Tuning { times, ..Tuning::default() };
            (tuning.slots_in_flight(), tuning.bytes_in_flight())
        };
        assert_eq!(at(0), (usual.window_slots, usual.window_bytes));
        assert!(at(100).0 >= 16 * usual.window_slots);
        assert_eq!(at(2_000).1, usual.retained_bytes / 4);
    }
}
