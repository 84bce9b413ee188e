//! The timers of all roles, derived in one place.
//!
//! Roles have no clock. The host measures round trips ([`super::keepalive`]), acceptors report
//! slow syncs, and the host passes the resulting [`Timeouts`] to its role
//! ([`crate::role::Role::on_times`]). Safety doesn't depend on any of them.
//!
//! | timers | follow | because |
//! |---|---|---|
//! | election timeout, quorum check | the setting | they say when a silent leader is dead |
//! | heartbeats, retries, ticks | its first second, the *pace* | they must fit into it |
//! | waits for a reply | round trips too | one default must serve across continents |
//! | waits for a vote or promise | slow syncs too | an acceptor is silent while it syncs |
//! | the constants | nothing | other processes and people count on them |

use std::sync::Arc;
use std::time::Duration;

use crate::ids::NodeId;
use crate::membership::roster::Roster;

/// Round trips are capped at this, so that one hanging peer can't inflate all timeouts.
const MAX_ROUND_TRIP_MS: u64 = 2_000;

/// A longer election timeout than this is no reason to do anything else more slowly.
const MAX_PACE_MS: u64 = 1_000;
/// The longest time between two checks of a leader, which are a reconfiguration's clock.
const MAX_CHECK_MS: u64 = 500;
/// The shortest time for which a leader keeps a change: a requester has to connect again.
const MIN_UNREQUESTED_MS: u64 = 1_250;

/// The most that slow disks add to a timeout.
#[doc(hidden)]
pub const MAX_DISK_DELAY: Duration = Duration::from_millis(2 * MAX_ROUND_TRIP_MS);
/// The longest time for which a leader keeps a revocable change that nobody requests.
#[doc(hidden)]
pub const UNREQUESTED_CHANGE: Duration = Duration::from_secs(3);
/// The pause of a joiner that wasn't admitted. Other changes get their turn in it.
#[doc(hidden)]
pub const JOIN_RETRY: Duration = Duration::from_secs(6);
/// How long a role may be stuck, or a vote not count, while its member is healthy. Neither an
/// election nor a slow sync is a trouble.
#[doc(hidden)]
pub const HEALTH_GRACE: Duration = Duration::from_secs(3);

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
        Timeouts::on_disks(election_timeout_ms, trips, RoundTrips::default())
    }

    /// The same, where `syncs` has what a sync takes at a quorum and at the slowest acceptor.
    #[doc(hidden)]
    pub fn on_disks(election_timeout_ms: u64, trips: RoundTrips, syncs: RoundTrips) -> Timeouts {
        let RoundTrips { quorum_ms, farthest_ms } = trips;
        let pace = |of: u64| (election_timeout_ms.min(MAX_PACE_MS) / of).max(1);

        // A request waits for the sync that is under way, and then for its own. Acceptors hear a
        // new leader only a second round trip after their promises.
        let silence = |trip_ms: u64, sync_ms: u64| election_timeout_ms + trip_ms + trip_ms.max(2 * sync_ms);

        Timeouts {
            heartbeat_ms: pace(6),
            election_timeout_ms: silence(farthest_ms, syncs.farthest_ms),
            step_down_ms: silence(quorum_ms, syncs.quorum_ms),
            // A proposer with a longer delay must notice in time that another has begun. Syncs
            // lengthen pings, but end with the leader.
            election_jitter_ms: 2 * pace(5) + 2 * quorum_ms.saturating_sub(syncs.quorum_ms),
            probe_ms: pace(5),
            resend_ms: 2 * pace(5) + quorum_ms + 2 * syncs.quorum_ms,
            heal_ms: pace(12) + farthest_ms,
            subscribe_ms: 2 * pace(5),
            catch_up_ms: pace(6) + farthest_ms,
            settle_ms: pace(6) + quorum_ms,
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

/// Further timers. The fields are frozen, so these work the measurements out of them.
#[doc(hidden)]
impl Timeouts {
    /// Until an unanswered quorum read is repeated and relayed. The way around a cut waits for
    /// slow disks too, so it begins before a whole sync has passed.
    #[inline]
    pub fn read_retry_ms(&self) -> u64 {
        let delay_ms = self.disk_delay_ms();
        if delay_ms == 0 { self.resend_ms } else { (self.resend_ms - delay_ms).min(MAX_PACE_MS / 2) }
    }

    /// What slow disks add to a quorum's votes; 0 if a quorum has quick ones.
    #[inline]
    pub fn disk_delay_ms(&self) -> u64 {
        let quorum_ms = self.settle_ms.saturating_sub(self.heartbeat_ms);
        self.resend_ms.saturating_sub(self.subscribe_ms + quorum_ms)
    }

    /// The round-trip time to the slowest peer.
    pub fn farthest_round_trip_ms(&self) -> u64 {
        self.catch_up_ms.saturating_sub(self.heartbeat_ms)
    }

    /// How long anybody but a leader may take for a step: a successor, a new member, a learner.
    /// Giving up on them costs no election.
    pub fn patience_ms(&self) -> u64 {
        let farthest_ms = self.farthest_round_trip_ms();
        self.election_timeout_ms.min(MAX_PACE_MS + 2 * farthest_ms + self.disk_delay_ms())
    }

    /// Into how many checks a leader divides a period of its quorum check.
    pub fn checks_in(period_ms: u64) -> u64 {
        period_ms.div_ceil(MAX_CHECK_MS).max(1)
    }

    /// A leader drops a revocable change at the first check that comes later than this after its
    /// last request. Where members are far, the requester may be too.
    pub fn unrequested_ms(&self) -> u64 {
        let most_ms = UNREQUESTED_CHANGE.as_millis() as u64 - MAX_CHECK_MS;
        (MIN_UNREQUESTED_MS + 10 * self.round_trip_ms + self.disk_delay_ms()).min(most_ms)
    }

    /// The mean time between two ticks of the succession, each of which needs a new probe.
    pub fn succession_tick_ms(&self) -> u64 {
        2 * self.probe_ms
    }

    /// From here on a sync is slow: the shortest timeouts of leaders or clients would notice it.
    pub fn slow_sync_ms(&self) -> u64 {
        self.subscribe_ms.min(100)
    }

    /// Until changes get a checkpoint, however few they are. It bounds what a restart replays.
    pub fn checkpoint_ms(&self) -> u64 {
        (200 * self.probe_ms).min(10_000)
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
    fn the_timers_keep_their_order_at_every_setting() {
        let ms = |time: Duration| time.as_millis() as u64;
        let all_at = |ms| RoundTrips { quorum_ms: ms, farthest_ms: ms };
        let delays = [0, 1, 100, 700, MAX_ROUND_TRIP_MS];
        assert!(2 * UNREQUESTED_CHANGE <= JOIN_RETRY, "a joiner leaves other changes no turn");
        assert!(MAX_ROUND_TRIP_MS < ms(HEALTH_GRACE), "a slow sync counts as a stuck role");

        for setting in 50..=10_000 {
            for (trip, sync) in delays.into_iter().flat_map(|trip| delays.map(|sync| (trip, sync))) {
                let it = Timeouts::on_disks(setting, all_at(trip), all_at(sync));
                let check_ms = it.step_down_ms.div_ceil(Timeouts::checks_in(it.step_down_ms));
                let chains: [&[u64]; 7] = [
                    &[2 * it.heartbeat_ms, it.subscribe_ms, setting / 2],
                    &[trip + 2 * sync + 1, it.resend_ms, it.patience_ms(), it.election_timeout_ms],
                    &[it.resend_ms + it.heartbeat_ms, it.step_down_ms],
                    &[it.slow_sync_ms(), it.read_retry_ms(), 400 + trip],
                    &[it.disk_delay_ms(), 2 * sync, it.disk_delay_ms(), ms(MAX_DISK_DELAY)],
                    &[1_000 + check_ms, it.unrequested_ms() + check_ms, ms(UNREQUESTED_CHANGE)],
                    &[it.probe_ms + it.election_jitter_ms, ms(HEALTH_GRACE) / 4 + 2 * trip],
                ];
                for chain in chains {
                    assert!(chain.is_sorted(), "{chain:?} is out of order, with syncs of {sync} ms: {it:?}");
                }
            }
        }
    }

    #[test]
    fn a_long_election_timeout_lengthens_only_the_wait_for_a_leader() {
        let [usual, long] = [1_000, 10_000].map(|ms| Timeouts::new(ms, RoundTrips::default()));
        assert_eq!(long, Timeouts { election_timeout_ms: 10_000, step_down_ms: 10_000, ..usual });
        assert_eq!(long.patience_ms(), usual.patience_ms());
        assert_eq!(long.checkpoint_ms(), Timeouts::default().checkpoint_ms());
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
