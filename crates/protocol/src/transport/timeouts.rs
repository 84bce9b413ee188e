//! Derives the timeouts and intervals of all roles from the configured election timeout, the
//! measured round trips, and the duration of disk syncs.
//!
//! Roles have no clock. A daemon measures round trips ([`super::keepalive`]), receives the
//! acceptors' reports of slow syncs, and passes the resulting [`Timeouts`] to its role
//! ([`crate::role::Event::Timeouts`]). Safety doesn't depend on any timeout.
//!
//! - Two timeouts determine when a silent leader counts as dead: the election timeout, and the time
//!   after which a leader without a quorum steps down. Both follow the `election_timeout_ms`
//!   setting.
//! - The intervals of heartbeats, retries and periodic timers are fractions of the *pace*, so that
//!   several of them fit into an election timeout. The pace is `election_timeout_ms`, capped at one
//!   second. For example, heartbeats are 41 ms apart at the default of 250 ms, and 166 ms apart at
//!   any setting from one second on.
//! - Timeouts for a reply also grow with the round trips, so that one default works even across
//!   continents.
//! - Timeouts for a vote or a promise also grow with slow syncs, because an acceptor is silent
//!   while it syncs.
//! - The constants in this file don't adapt to measurements, because other processes and operators
//!   rely on their values.

use std::sync::Arc;
use std::time::Duration;

use crate::ids::NodeId;
use crate::membership::roster::Roster;

/// Round trips are capped at this, so that one hanging peer can't inflate all timeouts.
const MAX_ROUND_TRIP_MS: u64 = 2_000;

/// The maximum pace. An election timeout above this value doesn't slow down heartbeats, retries or
/// periodic timers any further.
const MAX_PACE_MS: u64 = 1_000;
/// The longest time between two of a leader's periodic checks. These checks also drive the timeouts
/// of a reconfiguration.
const MAX_CHECK_MS: u64 = 500;
/// The process that wants a membership change keeps repeating its request. If the requests stop,
/// the leader waits at least this long before it aborts the change, so that this process can
/// reconnect.
const MIN_UNREQUESTED_MS: u64 = 1_250;

/// The maximum time that slow disks add to a timeout.
pub const MAX_DISK_DELAY: Duration = Duration::from_millis(2 * MAX_ROUND_TRIP_MS);
/// The longest time for which a leader continues a membership change after the requests for it have
/// stopped. This doesn't apply to a change that can no longer be aborted.
pub(crate) const UNREQUESTED_CHANGE: Duration = Duration::from_secs(3);
/// How long a member waits after it has failed to join, or to replace its disk. Other membership
/// changes can proceed during this pause.
pub const JOIN_RETRY: Duration = Duration::from_secs(6);
/// A stuck role, or an acceptor whose vote doesn't count, makes its member unhealthy only after
/// this long. The grace period keeps an election or a slow sync from being reported as a health
/// problem.
pub const HEALTH_GRACE: Duration = Duration::from_secs(3);

/// Round-trip times to a process's peers, rounded down to whole milliseconds. So they are normally
/// 0 if all peers are on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoundTrips {
    /// The time until a quorum of acceptors has answered.
    pub quorum_ms: u64,
    /// The time until the slowest peer has answered. Collecting a quorum of votes may take this
    /// long, because a nearer acceptor may be unable to vote, for example if its disk is full.
    pub farthest_ms: u64,
}

impl RoundTrips {
    /// Calculates the round trips of the node `own` from its round-trip time to each peer. The
    /// result is the maximum over `rosters`, because a membership change needs a quorum in each
    /// roster.
    ///
    /// The peers that count for `farthest_ms` depend on the role of `own`. An acceptor considers
    /// the proposers, a proposer considers the acceptors, and a learner or client considers all
    /// members.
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
        let sorted_trips_ms = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let mut sorted_trips_ms: Vec<u64> = nodes
                .filter_map(&round_trip_time)
                .map(|time| (time.as_millis() as u64).min(MAX_ROUND_TRIP_MS))
                .collect();
            sorted_trips_ms.sort_unstable();
            sorted_trips_ms
        };

        let acceptors = sorted_trips_ms(&mut members.quorums.acceptors().map(NodeId::from));
        let farthest_ms = match own {
            NodeId::Acceptor(_) => sorted_trips_ms(&mut members.proposers().map(NodeId::from)).pop(),
            NodeId::Proposer(_) => acceptors.last().copied(),
            NodeId::Learner(_) | NodeId::Client(_) => {
                sorted_trips_ms(&mut members.addresses.keys().copied()).pop()
            }
        };

        let quorum = members.quorums.phase1().max(members.quorums.phase2());
        let quorum_ms = acceptors.get(quorum - 1).or(acceptors.last()).copied();
        RoundTrips { quorum_ms: quorum_ms.unwrap_or(0), farthest_ms: farthest_ms.unwrap_or(0) }
    }
}

/// Timeouts and intervals, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timeouts {
    /// The interval between a leader's heartbeats to the acceptors.
    pub heartbeat_ms: u64,
    /// The time without a message after which an acceptor considers its leader silent. A new leader
    /// has the same time to hear from a quorum.
    pub election_timeout_ms: u64,
    /// The time after which a leader that doesn't hear from a quorum steps down. This is called the
    /// quorum check. The time depends on the fastest quorum and not on the slowest acceptor,
    /// because a longer time keeps clients waiting for a partitioned leader.
    pub step_down_ms: u64,
    /// The longest random delay between finding the leader silent and running Phase 1.
    pub election_jitter_ms: u64,
    /// The interval between two pre-vote rounds of a proposer that isn't the leader. A quiescent
    /// proposer waits longer.
    pub probe_ms: u64,
    /// The time after which an unanswered `Prepare`, `Accept`, `QuorumRead` or `SnapshotFetch` is
    /// sent again.
    pub resend_ms: u64,
    /// The interval between two rounds of catch-up, in which the leader sends acceptors the slots
    /// that they missed.
    pub heal_ms: u64,
    /// The interval at which a learner repeats its subscription. A quiescent learner waits longer.
    pub subscribe_ms: u64,
    /// The time after which a learner asks for a missing slot, or asks another source if a `Fetch`
    /// isn't answered.
    pub catch_up_ms: u64,
    /// The time after which a learner whose reads are waiting for a slot sends `Settle`, which asks
    /// the leader to get that slot chosen.
    pub settle_ms: u64,
    /// The time after which a client that was refused as `Busy` may try again.
    pub busy_retry_ms: u64,
    /// The round-trip time to a quorum of acceptors.
    pub round_trip_ms: u64,
    /// The round-trip time to the slowest peer.
    pub farthest_round_trip_ms: u64,
    /// The time that slow disks add to a quorum's votes. It is 0 if a quorum of acceptors has fast
    /// disks.
    pub disk_delay_ms: u64,
}

impl Timeouts {
    /// Derives the timeouts from the measured round trips and the configured election timeout,
    /// which applies unchanged when the round trips are 0.
    pub fn new(election_timeout_ms: u64, trips: RoundTrips) -> Timeouts {
        Timeouts::on_disks(election_timeout_ms, trips, RoundTrips::default())
    }

    /// Like `new`, but also allows for slow disks. `syncs` reuses the type `RoundTrips` for the
    /// duration of a sync: `quorum_ms` at a quorum of acceptors, and `farthest_ms` at the slowest
    /// acceptor.
    #[doc(hidden)]
    pub fn on_disks(election_timeout_ms: u64, trips: RoundTrips, syncs: RoundTrips) -> Timeouts {
        let RoundTrips { quorum_ms, farthest_ms } = trips;
        let pace = |of: u64| (election_timeout_ms.min(MAX_PACE_MS) / of).max(1);

        // How long a healthy peer may seem silent: the configured timeout, plus a round trip, plus
        // the longer of these two delays:
        // - A second round trip. After its promise, an acceptor needs that long to hear from the
        //   new leader.
        // - Two syncs. On a slow disk, a request waits for the sync that is in progress, and then
        //   for its own.
        let silence = |trip_ms: u64, sync_ms: u64| election_timeout_ms + trip_ms + trip_ms.max(2 * sync_ms);

        Timeouts {
            heartbeat_ms: pace(6),
            election_timeout_ms: silence(farthest_ms, syncs.farthest_ms),
            step_down_ms: silence(quorum_ms, syncs.quorum_ms),
            // The jitter grows with the round trip, so that a proposer that draws a longer delay
            // can notice in time that another proposer has begun Phase 1. The measured round trip
            // includes waiting for the acceptors' syncs. That time is subtracted, because the
            // acceptors have no writes to sync once the leader has failed.
            election_jitter_ms: 2 * pace(5) + 2 * quorum_ms.saturating_sub(syncs.quorum_ms),
            probe_ms: pace(5),
            resend_ms: 2 * pace(5) + quorum_ms + 2 * syncs.quorum_ms,
            heal_ms: pace(12) + farthest_ms,
            subscribe_ms: 2 * pace(5),
            catch_up_ms: pace(6) + farthest_ms,
            settle_ms: pace(6) + quorum_ms,
            busy_retry_ms: pace(12),
            round_trip_ms: quorum_ms,
            farthest_round_trip_ms: farthest_ms,
            disk_delay_ms: 2 * syncs.quorum_ms,
        }
    }

    /// The factor by which windows of pipelined requests, such as a learner's quorum reads, grow
    /// with the round trip. A longer round trip needs more requests in flight for the same
    /// throughput. The factor is 1 on one host, and 11 at a round trip of 40 ms.
    pub fn window_factor(&self) -> u64 {
        1 + self.round_trip_ms / 4
    }

    /// The time after which a learner repeats an unanswered quorum read, and also asks other
    /// learners to perform it, in case of a partition. With fast disks, this is `resend_ms`.
    ///
    /// With slow disks, the time for syncs is left out, and the result is at most 500 ms. The other
    /// learners' reads must wait for the slow disks too, so they should begin early.
    #[inline]
    pub fn read_retry_ms(&self) -> u64 {
        let delay_ms = self.disk_delay_ms;
        if delay_ms == 0 { self.resend_ms } else { (self.resend_ms - delay_ms).min(MAX_PACE_MS / 2) }
    }

    /// The basic timeout for waiting on a process other than the leader, such as the target of a
    /// handover, a new member or a learner. It is the election timeout, but at most one second plus
    /// the time for round trips and slow syncs. It can be shorter than the election timeout,
    /// because giving up on such a process causes no election.
    pub fn patience_ms(&self) -> u64 {
        self.election_timeout_ms.min(MAX_PACE_MS + 2 * self.farthest_round_trip_ms + self.disk_delay_ms)
    }

    /// How many times a leader runs its periodic checks during `period_ms`, so that they are at
    /// most `MAX_CHECK_MS` apart.
    pub fn checks_in(period_ms: u64) -> u64 {
        period_ms.div_ceil(MAX_CHECK_MS).max(1)
    }

    /// If the requests for a membership change stop for this long, the leader aborts the change at
    /// its next periodic check, unless the change is already irrevocable. The time grows with the
    /// round trip, because if the members are far apart, the requester may be far away too.
    pub fn unrequested_ms(&self) -> u64 {
        let most_ms = UNREQUESTED_CHANGE.as_millis() as u64 - MAX_CHECK_MS;
        (MIN_UNREQUESTED_MS + 10 * self.round_trip_ms + self.disk_delay_ms).min(most_ms)
    }

    /// The mean interval at which proposers compare their fitness to lead. It is twice the interval
    /// of the pre-vote probes, because each comparison needs a new probe.
    pub fn succession_tick_ms(&self) -> u64 {
        2 * self.probe_ms
    }

    /// A sync counts as slow if it takes at least this long. An acceptor reports slow syncs,
    /// because they could otherwise make the shortest timeouts of leaders or clients expire.
    pub fn slow_sync_ms(&self) -> u64 {
        self.subscribe_ms.min(100)
    }

    /// The time after which a learner writes a checkpoint of its changes, however few they are.
    /// This limits how much a restart has to replay.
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
                    &[it.disk_delay_ms, 2 * sync, it.disk_delay_ms, ms(MAX_DISK_DELAY)],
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
