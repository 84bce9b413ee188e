//! Succession: which proposer should lead, and when the leader hands over by itself.
//!
//! Proposers are ranked by their [`Handicap`] first: a leader gives way to a candidate with a
//! lesser one, and never to one with a greater. Every proposer also measures its *delay*: what a
//! write would take beyond the usual, because its timers fire late or its round trips have grown.
//! Those that could lead report both to the leader. Among equal handicaps, it gives way to a
//! candidate that has been far quicker for a while, that has far wider links while its own are the
//! [bottleneck](super::bottleneck), or that has a higher priority and has been healthy for a while.
//! Three rules keep leaders from flapping:
//!
//! * Delays are compared with each other, so a load that slows all proposers moves nothing.
//! * If the successor of a slow leader is slow from the start, the work was the cause. It then
//!   keeps the lead, unless it becomes twice as slow.
//! * Each handover doubles the wait for the next one with the same reason, as in BGP's route flap
//!   damping (RFC 2439). The leader keeps that count, since a candidate that crashes would forget
//!   it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{Fitness, Handicap, Pace, ProposerId};

use super::bottleneck::{Backlog, Bottleneck};

// Times are counted in ticks, which last 100 ms with the default election timeout.
/// The delay is the mean over this many ticks.
const WINDOW_TICKS: usize = 10;
/// A candidate that hasn't reported for this long is forgotten.
const EXPIRY_TICKS: u64 = 15;
/// How long a candidate must have been far quicker than the leader.
const SLOW_TICKS: u64 = 20;
/// How long a candidate with a higher priority must have been healthy.
const HEALTHY_TICKS: u64 = 50;
/// How long the candidates may need to report to a new leader, or to report a new priority.
const NEWS_TICKS: u64 = 10;
/// How long the successor of a slow leader must be quick before a higher priority counts again.
const RELIEF_TICKS: u64 = 100;
/// The waits double up to this many times.
const MAX_DOUBLINGS: u32 = 7;
/// The waits halve after this long without a handover, or after eight times the longer wait.
const CALM_TICKS: u64 = 600;
/// With more bytes in flight, the leader's own messages may fill a narrow link, and lengthen its
/// round trips.
const BULK_BYTES: u64 = 16 << 10;

/// Differences of delay below this are noise: 30 ms with the default election timeout.
fn margin_ms(times: Timeouts) -> u64 {
    (3 * times.probe_ms / 5).max(10)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Candidate {
    handicap: Handicap,
    fitness: Fitness,
    /// Ticks for which its handicap has been less than the leader's.
    fitter_ticks: u64,
    /// Ticks since its last report.
    silent_ticks: u64,
    /// Ticks for which it has been about as quick and as well connected as the leader.
    healthy_ticks: u64,
    /// Ticks for which it has been far quicker than the leader.
    quicker_ticks: u64,
}

/// Why the leader hands over by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The leader has this handicap, and the candidate a lesser one.
    Handicap(Handicap),
    Slow,
    /// The leader's links carry no more than so many bytes a second.
    Bottleneck(u64),
    Priority,
}

/// How often the wait before a handover has doubled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Damping {
    doublings: u32,
    /// Ticks since `doublings` last changed.
    calm_ticks: u64,
}

impl Damping {
    fn on_tick(&mut self) {
        self.calm_ticks += 1;
        if self.calm_ticks >= CALM_TICKS.max((8 * HEALTHY_TICKS) << self.doublings.saturating_sub(1)) {
            *self = Damping { doublings: self.doublings.saturating_sub(1), calm_ticks: 0 };
        }
    }

    fn on_handover(&mut self) {
        *self = Damping { doublings: MAX_DOUBLINGS.min(self.doublings + 1), calm_ticks: 0 };
    }
}

/// A proposer's own delay, and as leader its view of the candidates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Succession {
    pace: Pace,
    /// The delay at each of the latest ticks, in milliseconds.
    delays: VecDeque<u64>,
    /// For the latest [`HEALTHY_TICKS`]: by how much round trips were longer than usual, or `None`
    /// if more than [`BULK_BYTES`] were in flight.
    network_delays: VecDeque<Option<u64>>,
    /// The greatest recent delay by slow disks, and the ticks for which it still counts.
    disk_ms: u64,
    disk_ticks: u64,
    bottleneck: Bottleneck,
    candidates: BTreeMap<ProposerId, Candidate>,
    /// The delay with which the previous leader gave way; 0 once this one has proved quicker.
    inherited_delay_ms: u64,
    /// Rises while this leader has less than half that delay, and falls faster otherwise.
    relief_ticks: u64,
    /// Whether it has been that quick for [`SLOW_TICKS`], so that a later delay has another cause.
    was_quick: bool,
    /// Ticks as leader, up to [`NEWS_TICKS`].
    led_ticks: u64,
    slow_damping: Damping,
    priority_damping: Damping,
}

impl Succession {
    pub(super) fn on_pace(&mut self, pace: Pace) {
        self.pace = pace;
    }

    /// Takes the measurements of one tick.
    pub(super) fn measure(&mut self, in_flight_bytes: u64, times: Timeouts) {
        // A restarted acceptor passes for quick until its first sync, though its pings are slow.
        self.disk_ticks = self.disk_ticks.saturating_sub(1);
        if times.disk_delay_ms() >= self.disk_ms || self.disk_ticks == 0 {
            self.disk_ms = times.disk_delay_ms();
            self.disk_ticks = self.disk_ms / times.succession_tick_ms().max(1);
        }

        let network_ms = times.round_trip_ms.saturating_sub(with_jitter(self.pace.usual_round_trip_ms));
        // Slow disks would delay any other leader as much, however pings happen to meet the syncs.
        let network_ms = network_ms.saturating_sub(self.disk_ms);
        self.network_delays.push_front((in_flight_bytes <= BULK_BYTES).then_some(network_ms));
        self.network_delays.truncate(HEALTHY_TICKS as usize);
        let bulk_ticks = self.network_delays.iter().filter(|delay| delay.is_none()).count() as u64;
        // A queue of its own bytes drains in the pauses between them. What stays has another cause.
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
        // A write waits for the leader twice: as a proposal, and as votes.
        self.delays.push_back(2 * self.pace.lag_ms + network_ms);
        self.slow_damping.on_tick();
        self.priority_damping.on_tick();
    }

    /// An operator has changed the placement. That is no flap, so it needn't wait for earlier ones.
    /// But the candidates' reports may still have their old priorities.
    pub(super) fn on_placement(&mut self) {
        self.priority_damping = Damping::default();
        for candidate in self.candidates.values_mut() {
            candidate.healthy_ticks = candidate.healthy_ticks.min(HEALTHY_TICKS - NEWS_TICKS);
        }
    }

    /// Whether this leader may not have heard from all candidates yet.
    pub(super) fn is_new_leader(&self) -> bool {
        self.led_ticks < NEWS_TICKS
    }

    /// The candidates without a handicap that reach at least so many peers.
    pub(super) fn reaching(&self, peers: u32) -> impl Iterator<Item = ProposerId> {
        let is_fit = move |it: &Candidate| it.handicap == Handicap::None && it.fitness.peers >= peers;
        self.candidates.iter().filter(move |(_, it)| is_fit(it)).map(|(id, _)| *id)
    }

    /// The fitness of this proposer, which has this priority and reaches so many peers.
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

    /// The handicap that a candidate has reported; none if it is unknown.
    pub(super) fn handicap_of(&self, candidate: ProposerId) -> Handicap {
        self.candidates.get(&candidate).map_or(Handicap::None, |candidate| candidate.handicap)
    }

    pub(super) fn forget(&mut self, candidate: ProposerId) {
        self.candidates.remove(&candidate);
    }

    /// This proposer takes over from a leader that had this delay.
    pub(super) fn inherit(&mut self, delay_ms: u64) {
        (self.inherited_delay_ms, self.relief_ticks, self.was_quick) = (delay_ms, 0, false);
    }

    pub(super) fn on_step_down(&mut self) {
        self.candidates.clear();
        self.bottleneck = Bottleneck::default();
        self.led_ticks = 0;
        self.inherit(0);
    }

    /// The usual round trip of a candidate; 0 if it is unknown.
    pub(super) fn round_trip_ms(&self, candidate: ProposerId) -> u64 {
        self.candidates.get(&candidate).map_or(0, |candidate| candidate.fitness.usual_ms)
    }

    /// The candidates, best first: by handicap, then those that aren't slow, by priority, and by
    /// speed.
    pub(super) fn ranking(&self, times: Timeouts) -> Vec<ProposerId> {
        let least_ms = self.candidates.values().map(|it| it.fitness.delay_ms).min().unwrap_or(0);
        let mut ranking: Vec<_> = self.candidates.iter().map(|(id, it)| (*id, it.fitness)).collect();
        ranking.sort_by_key(|(id, it)| {
            let is_slow = is_far_slower(it.delay_ms, least_ms, times);
            (self.handicap_of(*id), is_slow, Reverse((it.priority, it.peers)), total_ms(it))
        });
        ranking.into_iter().map(|(id, _)| id).collect()
    }

    /// One tick of the leader, which has this handicap and the fitness `own`. Returns the successor
    /// if it should give way.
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
        self.led_ticks = NEWS_TICKS.min(self.led_ticks + 1);
        // A starved leader has fewer ticks. The cap keeps one long pause from counting as many.
        let elapsed_ticks = 1
            + ((self.pace.lag_ms + times.succession_tick_ms() / 2) / times.succession_tick_ms().max(1))
                .min(2);
        if self.relief_ticks >= RELIEF_TICKS {
            self.inherit(0);
        }
        let disk_ticks = times.disk_delay_ms() / times.succession_tick_ms().max(1);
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
        // A leader that answers nobody loses nothing if the lead flaps.
        let unfit_ticks = if handicap == Handicap::NoLearner { NEWS_TICKS } else { slow_ticks };
        let overdue_ms = times.step_down_ms.min(times.patience_ms()) + 4 * own.usual_ms;
        let overdue_ticks = overdue_ms.div_ceil(times.succession_tick_ms()) as usize;
        let carried = self.bottleneck.measure(backlog, times.succession_tick_ms(), overdue_ticks, slow_ticks);
        let ranking = self.ranking(times).into_iter();
        ranking.filter(|id| self.handicap_of(*id) <= handicap).find_map(|id| {
            let Candidate { fitness, fitter_ticks, healthy_ticks, quicker_ticks, .. } = self.candidates[&id];
            let is_preferred = fitness.priority > own.priority && self.inherited_delay_ms == 0;
            if let Some(carried) = carried.filter(|carried| self.bottleneck.is_wider(id, *carried)) {
                Some((id, Reason::Bottleneck(carried)))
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

    /// The leader has followed the advice of [`Succession::review`].
    pub(super) fn on_gave_way(&mut self, reason: Reason) {
        match reason {
            Reason::Handicap(Handicap::NoLearner) => {}
            Reason::Handicap(_) | Reason::Slow | Reason::Bottleneck(_) => self.slow_damping.on_handover(),
            Reason::Priority => self.priority_damping.on_handover(),
        }
    }
}

/// Whether a delay exceeds three times the other by the margin.
fn is_far_slower(delay_ms: u64, other_ms: u64, times: Timeouts) -> bool {
    delay_ms > other_ms.saturating_mul(3).saturating_add(margin_ms(times))
}

/// The longest round trip that counts as no delay. The usual one is the shortest, so jitter comes
/// on top of it.
fn with_jitter(usual_ms: u64) -> u64 {
    usual_ms.saturating_add(usual_ms / 2)
}

/// How long a write may take at this proposer. Its delay leaves the jitter out, so without that a
/// distant proposer would seem quicker than it is (I27).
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
