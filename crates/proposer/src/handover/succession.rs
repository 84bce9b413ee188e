//! Succession: which proposer should lead, and when the leader hands over without being asked.
//!
//! The proposers that could take over are called *candidates*. They report two things to the
//! leader:
//!
//! * Their [`Handicap`]: a condition that keeps a proposer from serving well, such as having no
//!   learner.
//! * Their *delay*: the extra time that a write would take because the proposer's timers fire late,
//!   or its round trips have grown.
//!
//! A leader hands over to a candidate with a smaller handicap, and never to one with a greater
//! handicap. If the handicaps are equal, the leader yields in three cases:
//!
//! * The candidate has been far faster for a while.
//! * The candidate has far more bandwidth, and the leader's links are the
//!   [bottleneck](super::bottleneck).
//! * The candidate has a higher priority, and has been healthy for a while.
//!
//! Three rules keep leadership from flapping:
//!
//! * Delays are compared with each other, so a load that slows all proposers causes no handover.
//! * A slow leader tells its successor its delay, which the successor *inherits*. If the successor
//!   is slow from the start too, the cause is probably the workload, and another handover wouldn't
//!   help. So the successor doesn't hand over for slowness, unless its delay grows to twice the
//!   inherited delay.
//! * Each handover doubles the wait before the next handover of the same kind, as in BGP's route
//!   flap damping (RFC 2439). The exception is a handover by a leader that has no learner. The wait
//!   is stored by the proposer that hands over. A successor that keeps crashing would forget it at
//!   each restart.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{Fitness, Handicap, Pace, ProposerId};

use super::bottleneck::{Backlog, Bottleneck};

// Times are counted in ticks, which last 100 ms with the default election timeout.
/// A proposer's delay is the mean over this many ticks.
const WINDOW_TICKS: usize = 10;
/// A candidate that hasn't reported for this long is forgotten.
const EXPIRY_TICKS: u64 = 15;
/// How long a candidate must have been far faster than the leader before the leader hands over.
const SLOW_TICKS: u64 = 20;
/// How long a candidate with a higher priority must have been healthy before the leader hands over.
const HEALTHY_TICKS: u64 = 50;
/// How long the candidates may need to report to a new leader, or to report a new priority.
const REPORT_DELAY_TICKS: u64 = 10;
/// The successor of a slow leader forgets the inherited delay after it has been fast for this long.
/// Until then, it doesn't hand over for a higher priority, which could return leadership to the
/// slow proposer.
const RELIEF_TICKS: u64 = 100;
/// The wait before a handover doubles at most this many times.
const MAX_DOUBLINGS: u32 = 7;
/// The minimum time without a handover after which a doubled wait is halved again.
const CALM_TICKS: u64 = 600;
/// If the leader has more bytes than this in flight, its own messages may fill a low-bandwidth
/// link, and lengthen its round trips.
const BULK_BYTES: u64 = 16 << 10;

/// Two delays that differ by less than this margin count as equal. The margin is 30 ms with the
/// default election timeout.
fn margin_ms(times: Timeouts) -> u64 {
    (3 * times.probe_ms / 5).max(10)
}

/// The leader's record of a proposer that could take over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Candidate {
    handicap: Handicap,
    fitness: Fitness,
    /// Consecutive ticks in which the candidate's handicap was smaller than the leader's.
    fitter_ticks: u64,
    /// Ticks since the candidate's last report.
    silent_ticks: u64,
    /// Consecutive ticks in which the candidate was about as fast and as well connected as the
    /// leader.
    healthy_ticks: u64,
    /// Consecutive ticks in which the candidate was far faster than the leader.
    quicker_ticks: u64,
}

/// Why the leader hands over without being asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The leader has this handicap, and the candidate has a smaller one.
    Handicap(Handicap),
    /// The leader is far slower than the candidate.
    Slow,
    /// The leader's links are the bottleneck. They carry at most this many bytes per second.
    Bottleneck(u64),
    /// The candidate has a higher priority.
    Priority,
}

/// The state of flap damping: the number of times that the wait before a handover has doubled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Damping {
    doublings: u32,
    /// Ticks since `doublings` last changed.
    calm_ticks: u64,
}

impl Damping {
    fn on_tick(&mut self) {
        self.calm_ticks += 1;

        // The longer the wait, the more ticks must pass before it is halved: 600 after one
        // doubling, 800 after two, and 1,600 after three.
        if self.calm_ticks >= CALM_TICKS.max((8 * HEALTHY_TICKS) << self.doublings.saturating_sub(1)) {
            *self = Damping { doublings: self.doublings.saturating_sub(1), calm_ticks: 0 };
        }
    }

    fn on_handover(&mut self) {
        *self = Damping { doublings: MAX_DOUBLINGS.min(self.doublings + 1), calm_ticks: 0 };
    }
}

/// Measures a proposer's own delay. While the proposer leads, this also tracks the candidates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Succession {
    pace: Pace,
    /// The delay at each of the latest ticks, in milliseconds.
    delays: VecDeque<u64>,
    /// How much longer than usual the round trips took, in milliseconds. There is one entry for
    /// each of the last [`HEALTHY_TICKS`] ticks. An entry is `None` if more than [`BULK_BYTES`]
    /// were in flight.
    network_delays: VecDeque<Option<u64>>,
    /// The greatest recent delay that slow disks have caused.
    disk_ms: u64,
    /// The remaining ticks for which `disk_ms` is remembered.
    disk_ticks: u64,
    bottleneck: Bottleneck,
    candidates: BTreeMap<ProposerId, Candidate>,
    /// If the previous leader handed over because it was slow, this is its delay. Otherwise this is
    /// zero. It is reset to zero once this leader has proved to be faster.
    inherited_delay_ms: u64,
    /// Measures for how long this leader has been faster than its slow predecessor. It rises by 1
    /// in each tick in which this leader has less than half of the inherited delay, and falls by 4
    /// in any other tick.
    relief_ticks: u64,
    /// Whether `relief_ticks` has reached [`SLOW_TICKS`]. This leader has then shown that it can
    /// handle the workload. If it becomes slow later, the workload isn't the cause, so it may hand
    /// over.
    was_quick: bool,
    /// Ticks as leader, up to [`REPORT_DELAY_TICKS`].
    led_ticks: u64,
    /// The damping of handovers for a handicap, for slowness or for a bottleneck.
    slow_damping: Damping,
    /// The damping of handovers to a proposer with a higher priority.
    priority_damping: Damping,
}

impl Succession {
    pub(super) fn on_pace(&mut self, pace: Pace) {
        self.pace = pace;
    }

    /// Measures this proposer's delay in one tick, and advances the flap damping.
    pub(super) fn measure(&mut self, in_flight_bytes: u64, times: Timeouts) {
        // Slow disks also make the acceptors answer pings slowly, which is why the reported disk
        // delay is subtracted from the round trips below. But a restarted acceptor reports no disk
        // delay until its first sync, although its replies may already be slow. So remember the
        // reported delay for a while, or those replies would count as a network delay.
        self.disk_ticks = self.disk_ticks.saturating_sub(1);
        // The timeouts ignore short syncs, but a leader's ping may wait for the sync of the write
        // before it. Subtracting more than that sync would hide a slow network.
        let disk_ms = times.disk_delay_ms.max(self.pace.sync_ms);
        if disk_ms >= self.disk_ms || self.disk_ticks == 0 {
            self.disk_ms = disk_ms;
            self.disk_ticks = self.disk_ms / times.succession_tick_ms().max(1);
        }

        let network_ms = times.round_trip_ms.saturating_sub(with_jitter(self.pace.usual_round_trip_ms));
        // Subtract the delay of slow disks, because they would delay any other leader just as much.
        let network_ms = network_ms.saturating_sub(self.disk_ms);

        self.network_delays.push_front((in_flight_bytes <= BULK_BYTES).then_some(network_ms));
        self.network_delays.truncate(HEALTHY_TICKS as usize);
        let bulk_ticks = self.network_delays.iter().filter(|delay| delay.is_none()).count() as u64;

        // A leader that sends bulk data (more than `BULK_BYTES`) may lengthen its own round trips,
        // which must not count as a slow network. That effect disappears between bursts, whereas a
        // slow network stays slow. So if there was bulk data recently, use the smallest delay of
        // the ticks without bulk data. If at least half of the ticks had bulk data, ignore the
        // network delay altogether.
        let network_ms = match bulk_ticks {
            0 => network_ms,
            _ if 2 * bulk_ticks < self.network_delays.len() as u64 => {
                self.network_delays.iter().flatten().copied().min().unwrap_or(0)
            }
            _ => 0,
        };

        if self.delays.len() == WINDOW_TICKS {
            self.delays.pop_front();
        }
        // Count this process's scheduling lag twice, because the leader handles a write twice: when
        // the proposal arrives, and when the votes arrive.
        self.delays.push_back(2 * self.pace.lag_ms + network_ms);

        self.slow_damping.on_tick();
        self.priority_damping.on_tick();
    }

    /// Handles an operator's change of sites or priorities. A handover that results from this
    /// change isn't flapping, so `priority_damping` is reset. Such a handover still waits for at
    /// least `REPORT_DELAY_TICKS`, because the candidates' last reports may contain their old
    /// priorities.
    pub(super) fn on_placement(&mut self) {
        self.priority_damping = Damping::default();
        for candidate in self.candidates.values_mut() {
            candidate.healthy_ticks = candidate.healthy_ticks.min(HEALTHY_TICKS - REPORT_DELAY_TICKS);
        }
    }

    /// Whether this leader is so new that some candidates may not have reported to it yet.
    pub(super) fn is_new_leader(&self) -> bool {
        self.led_ticks < REPORT_DELAY_TICKS
    }

    /// The candidates that have no handicap, and reach at least `peers` acceptors and learners.
    pub(super) fn reaching(&self, peers: u32) -> impl Iterator<Item = ProposerId> {
        let is_fit = move |it: &Candidate| it.handicap == Handicap::None && it.fitness.peers >= peers;
        self.candidates.iter().filter(move |(_, it)| is_fit(it)).map(|(id, _)| *id)
    }

    /// The measurements by which this proposer is compared with the others. `peers` is the number
    /// of acceptors and learners that it reaches.
    pub(super) fn fitness(&self, priority: u32, peers: u32) -> Fitness {
        let mut fitness = Fitness::default();
        (fitness.priority, fitness.peers, fitness.usual_ms) =
            (priority, peers, self.pace.usual_round_trip_ms);
        fitness.delay_ms = self.delays.iter().sum::<u64>() / self.delays.len().max(1) as u64;
        fitness
    }

    /// The usual round trip of this proposer to a quorum.
    pub(super) fn usual_ms(&self) -> u64 {
        self.pace.usual_round_trip_ms
    }

    pub(super) fn on_candidate(&mut self, from: ProposerId, handicap: Handicap, fitness: Fitness) {
        let candidate = self.candidates.entry(from).or_default();
        (candidate.handicap, candidate.fitness, candidate.silent_ticks) = (handicap, fitness, 0);
    }

    pub(super) fn on_bandwidth(&mut self, from: ProposerId, bytes_per_s: u64) {
        self.bottleneck.on_bandwidth(from, bytes_per_s);
    }

    /// The handicap that a candidate has reported, or `Handicap::None` if the candidate is unknown.
    pub(super) fn handicap_of(&self, candidate: ProposerId) -> Handicap {
        self.candidates.get(&candidate).map_or(Handicap::None, |candidate| candidate.handicap)
    }

    pub(super) fn forget(&mut self, candidate: ProposerId) {
        self.candidates.remove(&candidate);
    }

    /// Records the delay of the slow leader from which this proposer takes over. A delay of 0
    /// clears the record.
    pub(super) fn inherit(&mut self, delay_ms: u64) {
        (self.inherited_delay_ms, self.relief_ticks, self.was_quick) = (delay_ms, 0, false);
    }

    pub(super) fn on_step_down(&mut self) {
        self.candidates.clear();
        self.bottleneck = Bottleneck::default();
        self.led_ticks = 0;
        self.inherit(0);
    }

    /// A candidate's usual round trip to a quorum; 0 if the candidate is unknown.
    pub(super) fn round_trip_ms(&self, candidate: ProposerId) -> u64 {
        self.candidates.get(&candidate).map_or(0, |candidate| candidate.fitness.usual_ms)
    }

    /// The candidates, best first. The criteria are, in this order:
    ///
    /// 1. a smaller handicap,
    /// 2. not being far slower than the fastest candidate,
    /// 3. a higher priority,
    /// 4. more reachable acceptors and learners,
    /// 5. a shorter time per write.
    pub(super) fn ranking(&self, times: Timeouts) -> Vec<ProposerId> {
        let least_ms = self.candidates.values().map(|it| it.fitness.delay_ms).min().unwrap_or(0);
        let mut ranking: Vec<_> = self.candidates.iter().map(|(id, it)| (*id, it.fitness)).collect();
        ranking.sort_by_key(|(id, it)| {
            let is_slow = is_far_slower(it.delay_ms, least_ms, times);
            (self.handicap_of(*id), is_slow, Reverse((it.priority, it.peers)), total_ms(it))
        });
        ranking.into_iter().map(|(id, _)| id).collect()
    }

    /// Runs one tick of the leader, whose handicap is `handicap` and whose fitness is `own`. If the
    /// leader should hand over, returns the successor and the reason.
    pub(super) fn review(
        &mut self,
        handicap: Handicap,
        own: Fitness,
        backlog: Backlog,
        times: Timeouts,
    ) -> Option<(ProposerId, Reason)> {
        let margin_ms = margin_ms(times);
        let is_relieved = 2 * own.delay_ms < self.inherited_delay_ms;
        self.relief_ticks =
            if is_relieved { self.relief_ticks + 1 } else { self.relief_ticks.saturating_sub(4) };
        self.was_quick |= self.relief_ticks >= SLOW_TICKS;
        self.led_ticks = REPORT_DELAY_TICKS.min(self.led_ticks + 1);

        // A leader that is starved of CPU runs fewer ticks, and would take too long to hand over.
        // So a late tick counts as several ticks. It counts as at most three, so that a single long
        // pause doesn't cause a handover.
        let elapsed_ticks = 1
            + ((self.pace.lag_ms + times.succession_tick_ms() / 2) / times.succession_tick_ms().max(1))
                .min(2);

        if self.relief_ticks >= RELIEF_TICKS {
            self.inherit(0);
        }

        // Forget the candidates that have stopped reporting, and compare the others with this
        // leader.
        let disk_ticks = times.disk_delay_ms / times.succession_tick_ms().max(1);
        self.candidates.retain(|_, candidate| candidate.silent_ticks < EXPIRY_TICKS + disk_ticks);
        for candidate in self.candidates.values_mut() {
            let other = candidate.fitness;
            let is_quicker = is_far_slower(own.delay_ms, other.delay_ms, times)
                && (self.was_quick || own.delay_ms / 2 > self.inherited_delay_ms)
                && total_ms(&own) > total_ms(&other).saturating_add(margin_ms);
            let is_healthy = candidate.handicap <= handicap
                && other.peers >= own.peers
                && other.delay_ms <= 2 * own.delay_ms + 2 * margin_ms / 3;
            candidate.silent_ticks += 1;
            candidate.fitter_ticks =
                if candidate.handicap < handicap { candidate.fitter_ticks + 1 } else { 0 };
            candidate.quicker_ticks = if is_quicker { candidate.quicker_ticks + elapsed_ticks } else { 0 };
            candidate.healthy_ticks = if is_healthy { candidate.healthy_ticks + 1 } else { 0 };
        }

        let slow_ticks = SLOW_TICKS << self.slow_damping.doublings;
        // A leader without a learner hands over after a short wait, which flap damping doesn't
        // lengthen. Such a leader can't answer any client, so a handover interrupts no service.
        let unfit_ticks = if handicap == Handicap::NoLearner { REPORT_DELAY_TICKS } else { slow_ticks };

        let overdue_ms = times.step_down_ms.min(times.patience_ms()) + 4 * own.usual_ms;
        let overdue_ticks = overdue_ms.div_ceil(times.succession_tick_ms()) as usize;
        let own_bytes_per_s =
            self.bottleneck.measure(backlog, times.succession_tick_ms(), overdue_ticks, slow_ticks);

        // Pick the best candidate for which there is a reason to hand over.
        let ranking = self.ranking(times).into_iter();
        ranking.filter(|id| self.handicap_of(*id) <= handicap).find_map(|id| {
            let Candidate { fitness, fitter_ticks, healthy_ticks, quicker_ticks, .. } = self.candidates[&id];
            let is_preferred = fitness.priority > own.priority && self.inherited_delay_ms == 0;
            if let Some(own_bytes_per_s) =
                own_bytes_per_s.filter(|own_bytes_per_s| self.bottleneck.is_wider(id, *own_bytes_per_s))
            {
                Some((id, Reason::Bottleneck(own_bytes_per_s)))
            } else if fitter_ticks >= unfit_ticks {
                Some((id, Reason::Handicap(handicap)))
            } else if quicker_ticks >= slow_ticks {
                Some((id, Reason::Slow))
            } else {
                (is_preferred && healthy_ticks >= HEALTHY_TICKS << self.priority_damping.doublings)
                    .then_some((id, Reason::Priority))
            }
        })
    }

    /// Updates the flap damping after the leader has acted on the result of [`Succession::review`].
    pub(super) fn on_gave_way(&mut self, reason: Reason) {
        match reason {
            Reason::Handicap(Handicap::NoLearner) => {}
            Reason::Handicap(_) | Reason::Slow | Reason::Bottleneck(_) => self.slow_damping.on_handover(),
            Reason::Priority => self.priority_damping.on_handover(),
        }
    }
}

/// Whether `delay_ms` is more than three times `other_ms`, plus the margin for noise.
fn is_far_slower(delay_ms: u64, other_ms: u64, times: Timeouts) -> bool {
    delay_ms > other_ms.saturating_mul(3).saturating_add(margin_ms(times))
}

/// The longest round trip that doesn't count as delayed. The "usual" round trip `usual_ms` is
/// really the shortest one that was measured, so 50 % is added for normal jitter.
fn with_jitter(usual_ms: u64) -> u64 {
    usual_ms.saturating_add(usual_ms / 2)
}

/// How long a write may take at a proposer with this fitness: its usual round trip, the allowance
/// for jitter, and its delay.
///
/// The allowance must be added here, because it was subtracted when the delay was measured. For
/// example, if round trips usually take 100 ms and now take 200 ms, the delay is only 50 ms. With a
/// total of 150 ms, that proposer would seem faster than it is, and could cause a useless handover.
fn total_ms(fitness: &Fitness) -> u64 {
    with_jitter(fitness.usual_ms).saturating_add(fitness.delay_ms)
}

/// Found by the simulator, with seed 99911665.
#[test]
fn i27_a_slow_leader_gives_way_only_to_a_candidate_with_shorter_round_trips() {
    use synod_protocol::transport::timeouts::RoundTrips;

    let times = |ms| Timeouts::new(250, RoundTrips { quorum_ms: ms, farthest_ms: ms });
    let measured = |usual_ms, round_trip_ms| {
        let mut succession = Succession::default();
        succession.on_pace(Pace::new(0, usual_ms));
        succession.measure(0, times(round_trip_ms));
        succession.fitness(0, 0)
    };

    for (own_ms, other_ms, should_give_way) in [(217, 212, false), (160, 170, false), (217, 116, true)] {
        let mut leader = Succession::default();
        let gives_way = (0..2 * SLOW_TICKS).any(|_| {
            leader.on_candidate(ProposerId(2), Handicap::None, measured(116, other_ms));
            leader.review(Handicap::None, measured(1, own_ms), Backlog::default(), times(own_ms)).is_some()
        });
        assert_eq!(gives_way, should_give_way, "I27: round trips of {own_ms} ms against {other_ms} ms");
    }
}

#[test]
fn i27_slow_disks_explain_slow_pings_until_a_while_after_their_last_report() {
    use synod_protocol::transport::timeouts::RoundTrips;

    let slow = RoundTrips { quorum_ms: 1_500, farthest_ms: 1_500 };
    let mut succession = Succession::default();
    succession.measure(0, Timeouts::on_disks(250, slow, slow));
    for delay_ms in [0, 1_500] {
        (0..25).for_each(|_| succession.measure(0, Timeouts::new(250, slow)));
        assert_eq!(succession.fitness(0, 0).delay_ms, delay_ms, "I27");
    }
}

/// Found by the simulator, with seed 20271001306.
#[test]
fn i27_syncs_that_extend_no_timeout_explain_slow_pings_too() {
    use synod_protocol::transport::timeouts::RoundTrips;

    for (sync_ms, trip_ms, delay_ms) in [(0, 61, 61), (50, 61, 11), (50, 100, 50)] {
        let mut pace = Pace::default();
        pace.sync_ms = sync_ms;
        let mut succession = Succession::default();
        succession.on_pace(pace);
        succession.measure(0, Timeouts::new(250, RoundTrips { quorum_ms: trip_ms, farthest_ms: trip_ms }));
        assert_eq!(succession.fitness(0, 0).delay_ms, delay_ms, "I27: syncs of {sync_ms} ms");
    }
}

#[test]
fn i26_a_congested_leader_gives_way_only_to_a_candidate_with_far_more_bandwidth() {
    // One value stays in flight for seconds, so the leader's links carry at most 5 kB/s.
    let backlog = Backlog {
        last_opened: synod_protocol::Slot(1),
        first_bytes: 10_000,
        bytes: 10_000,
        awaits_transfer: true,
        ..Backlog::default()
    };
    let advice = |candidate_bytes_per_s| {
        let mut leader = Succession::default();
        (0..2 * SLOW_TICKS).find_map(|_| {
            leader.on_candidate(ProposerId(2), Handicap::None, Fitness::default());
            leader.on_bandwidth(ProposerId(2), candidate_bytes_per_s);
            leader.review(Handicap::None, Fitness::default(), backlog, Timeouts::default())
        })
    };

    assert_eq!(
        advice(1_000_000),
        Some((ProposerId(2), Reason::Bottleneck(5_000))),
        "I26: the congested leader stays"
    );
    assert_eq!(advice(10_000), None, "I26: the successor is congested too");
}
