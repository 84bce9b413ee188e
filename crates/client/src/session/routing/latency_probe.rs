//! Latency probes, with which a client finds a learner that is clearly faster than its attached
//! learner. This is a state machine without I/O.
//!
//! A learner that is overloaded or far away still answers, so it never times out. An active client
//! therefore runs a *probe* every few seconds:
//!
//! 1. It measures the latency of a read barrier at the attached learner. A barrier is a complete
//!    linearizable read, so it is also slow at a nearby learner that lags.
//! 2. If the barrier is so slow that another learner could be clearly faster, the client connects
//!    to the other learners, called *rivals*.
//! 3. In each of several *rounds*, it sends a barrier to all of these learners at once. It moves to
//!    a rival that is faster in nearly all rounds.
//!
//! Probes become rarer while they find no faster learner. They also become rarer while every probe
//! leads to a move. In that case the client's own load slows whichever learner it uses, so moving
//! doesn't help.
//!
//! A client may have a [home](super::home): a learner that runs in the same process. While the
//! client is attached elsewhere, the home is always a rival, and wins unless it is clearly slower.
//! A [frugal](super::frugality) client has no other rivals, and doesn't probe while it is at home.

use std::time::Duration;

use synod_protocol::random::Random;
use synod_protocol::{Backoff, LearnerId};

use super::home::Home;

/// The interval between latency probes while they find no faster learner.
const INTERVAL: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(8));
/// The interval between latency probes while each of them leads to a move. It grows with each move,
/// so that the client doesn't keep switching between learners.
const HOLD_DOWN: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(256));
/// The range of the random pause before a round. If a learner runs in bursts, a fixed pause could
/// make every round hit the same part of its cycle.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(80));
/// How long a round waits for the attached learner.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// To win a round, a rival must be faster than the attached learner by 25 % plus this margin.
const MARGIN: Duration = Duration::from_millis(4);
/// The number of rounds that a rival must win to become the attached learner.
const WINS: u8 = 4;
/// The number of rounds that a rival may lose without being eliminated.
const LOSSES: u8 = 1;
/// The ids of barriers start here. This is far above the ids of ordinary queries, so their replies
/// can be told apart.
const FIRST_ID: u64 = 1 << 63;

/// The action that the router must perform for a latency probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Send the barrier with this id to the attached learner, and to the connected rivals.
    Probe(u64),
    /// Dial the rivals.
    Dial,
    /// Disconnect from the rivals, except for the winner, which becomes the attached learner.
    End(Option<LearnerId>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rival {
    learner: LearnerId,
    /// Whether the rival was sent this round's barrier.
    is_probed: bool,
    latency: Option<Duration>,
    wins: u8,
    losses: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Round {
    began_at: Duration,
    /// The latency of the attached learner, once it has replied.
    latency: Option<Duration>,
    /// The network round-trip time to the attached learner. It is set only if the client's own
    /// traffic, such as a large message, has delayed the reply in this round. `latency` is then too
    /// high for a fair comparison, because the rivals' connections don't carry that traffic. So the
    /// rivals must beat this time instead. It is zero if the delay is due to queued queries.
    round_trip: Option<Duration>,
}

/// The latencies that rivals must beat to win a round. Zero means that they can't win.
#[derive(Clone, Copy, Debug)]
struct Targets {
    for_home: Duration,
    for_others: Duration,
}

impl Targets {
    fn of(self, learner: LearnerId, home: Option<LearnerId>) -> Duration {
        if home == Some(learner) { self.for_home } else { self.for_others }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LatencyProbe {
    /// The time at which [`LatencyProbe::poll`] must run next.
    due: Duration,
    /// The attached learner, while a latency probe runs.
    incumbent: Option<LearnerId>,
    /// The learners that are compared with the attached learner. Empty in the first round, which
    /// times only the attached learner.
    rivals: Vec<Rival>,
    round: Option<Round>,
    /// The number of rounds since the rivals were dialed.
    rounds: u8,
    /// The id of the latest barrier.
    id: u64,
    /// The number of consecutive probes that found no faster learner.
    misses: u32,
    /// The number of consecutive probes that led to a move.
    moves: u32,
    home: Option<Home>,
}

impl LatencyProbe {
    pub(super) fn new() -> LatencyProbe {
        LatencyProbe {
            due: Duration::ZERO,
            incumbent: None,
            rivals: Vec::new(),
            round: None,
            rounds: 0,
            id: FIRST_ID,
            misses: 0,
            moves: 0,
            home: None,
        }
    }

    /// Sets or removes the home. If the home stays the same, so does its hold-down.
    pub(super) fn set_home(&mut self, learner: Option<LearnerId>, is_frugal: bool) {
        let same = self.home.filter(|home| Some(home.learner()) == learner && home.is_frugal() == is_frugal);
        self.home = same.or(learner.map(|learner| Home::new(learner, is_frugal)));
    }

    #[inline]
    pub(super) fn home(&self) -> Option<LearnerId> {
        self.home.as_ref().map(Home::learner)
    }

    /// Whether the client is away from its home, and should probe even if it is idle. A frugal
    /// client shouldn't, because its process may have thousands of idle clients.
    #[inline]
    fn seeks_home(&self, attached: impl FnOnce() -> Option<LearnerId>) -> bool {
        self.home.is_some_and(|home| !home.is_frugal() && attached().is_some_and(|it| it != home.learner()))
    }

    #[inline]
    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.due
    }

    /// When the next step of a probe is due. An idle client is woken up to start a probe only in
    /// order to return to its home. `attached` returns the attached learner, if it is connected.
    #[inline]
    pub(super) fn next_wake(&self, attached: impl FnOnce() -> Option<LearnerId>) -> Option<Duration> {
        (self.incumbent.is_some() || self.seeks_home(attached)).then_some(self.due)
    }

    pub(super) fn rivals(&self) -> impl Iterator<Item = LearnerId> {
        self.rivals.iter().map(|rival| rival.learner)
    }

    /// Postpones the next probe after the client has connected to a learner. That learner was
    /// usually the first to answer its dial, so it is unlikely to be slow.
    pub(super) fn on_attached(&mut self, now: Duration) {
        if self.incumbent.is_none() {
            (self.misses, self.due) = (0, now + HOLD_DOWN.delay(self.moves));
        }
    }

    /// Performs the next step of a probe. `attached` is the attached learner, if it is connected. A
    /// new probe starts only if the client is in use (`is_active`), or away from its home.
    pub(super) fn poll(
        &mut self,
        (attached, learners): (Option<LearnerId>, &[LearnerId]),
        is_active: bool,
        now: Duration,
        random: &mut Random,
    ) -> Option<Action> {
        if let (Some(home), Some(attached)) = (&mut self.home, attached) {
            home.observe(attached, now);
        }
        let home = self.home.filter(|home| learners.contains(&home.learner()));

        // If no probe is running, start one if it could be useful.
        if self.incumbent.is_none() {
            if home.is_some_and(|home| home.is_frugal() && attached == Some(home.learner())) {
                self.moves = 0;
                self.due = now + INTERVAL.delay(0);
                return None;
            }
            if learners.len() < 2 {
                self.due = now + INTERVAL.delay(0);
                return None;
            }
            if !is_active && !self.seeks_home(|| attached) {
                return None;
            }
            self.incumbent = Some(attached?);
            self.rivals.clear();
        }

        if attached != self.incumbent {
            return Some(self.end(None, INTERVAL.jittered(0, random), now));
        }

        // Between two rounds, begin the next round.
        let Some(round) = self.round.take() else {
            self.round = Some(Round { began_at: now, latency: None, round_trip: None });
            (self.id, self.due) = (self.id + 1, now + ROUND_TIMEOUT);
            return Some(Action::Probe(self.id));
        };

        // A round has ended.
        let targets = self.targets(round, home);
        self.due = now + random.between(PAUSE.0, PAUSE.1);
        if !self.rivals.is_empty() {
            return self.judge(targets, learners, now, random);
        }

        // This was the first round, without rivals. End the probe if the attached learner is too
        // fast to be beaten.
        let to_beat = targets.for_home.max(targets.for_others);
        if to_beat.is_zero() {
            (self.misses, self.moves) = (0, 0);
            return Some(self.end(None, INTERVAL.jittered(0, random), now));
        }

        let home = self.home();
        let others = learners.iter().copied().filter(|learner| Some(*learner) != attached);
        let others = others.filter(|learner| !targets.of(*learner, home).is_zero());
        self.rivals.extend(others.map(|learner| Rival {
            learner,
            is_probed: false,
            latency: None,
            wins: 0,
            losses: 0,
        }));
        // Wait a little longer before the next round, so that the rivals can connect. A few round
        // trips are enough for any rival that could win.
        (self.rounds, self.due) = (0, self.due + (to_beat * 3).min(ROUND_TIMEOUT));
        Some(Action::Dial)
    }

    /// Computes the latencies that the rivals had to beat in `round`.
    fn targets(&self, round: Round, home: Option<Home>) -> Targets {
        let latency = round.latency.unwrap_or(ROUND_TIMEOUT);
        let undelayed = latency.min(round.round_trip.unwrap_or(Duration::MAX));
        let for_others = (undelayed * 3 / 4).saturating_sub(MARGIN);

        let Some(home) = home else { return Targets { for_home: Duration::ZERO, for_others } };
        if self.incumbent == Some(home.learner()) {
            return Targets {
                for_home: Duration::ZERO,
                for_others: for_others.saturating_sub(home.advantage()),
            };
        }

        // The home's target includes the delay from the client's own traffic. Otherwise a client
        // that is busy with large lists might never return, although it has the most to gain.
        let for_others = if home.is_frugal() { Duration::ZERO } else { for_others };
        Targets { for_home: latency + home.advantage(), for_others }
    }

    /// Scores a round. Ends the probe if a rival has won, or if none can win any more.
    fn judge(
        &mut self,
        targets: Targets,
        learners: &[LearnerId],
        now: Duration,
        random: &mut Random,
    ) -> Option<Action> {
        let home = self.home();
        self.rounds += 1;
        for rival in &mut self.rivals {
            let has_won = rival.latency.is_some_and(|latency| latency < targets.of(rival.learner, home));
            // A rival that wasn't connected in time for this round doesn't lose the round. This
            // exemption ends after `WINS` rounds, so that a rival that never connects can't keep
            // the probe running forever.
            let is_judged = std::mem::take(&mut rival.is_probed) || self.rounds > WINS;
            rival.wins += u8::from(has_won);
            rival.losses += u8::from(is_judged && !has_won);
        }

        // A home that has won during its hold-down is healthy, but must stay so for longer.
        let mut held_home = None;
        if let Some(home) = &mut self.home
            && let Some(rival) = self.rivals.iter().find(|rival| rival.learner == home.learner())
        {
            if rival.losses > LOSSES {
                home.on_unhealthy(now);
            } else if rival.wins >= WINS && !home.allows_return(now) {
                held_home = Some(rival.learner);
            }
        }

        let is_running = |rival: &&Rival| {
            rival.losses <= LOSSES && learners.contains(&rival.learner) && Some(rival.learner) != held_home
        };
        let running = || self.rivals.iter().filter(is_running);
        let winners = running().filter(|rival| rival.wins >= WINS);
        let winner = winners.min_by_key(|rival| (Some(rival.learner) != home, rival.latency));
        let (winner, is_lost) = (winner.map(|rival| rival.learner), running().next().is_none());
        self.rivals.iter_mut().for_each(|rival| rival.latency = None);

        if let Some(home) = self.home.as_mut().filter(|home| winner == Some(home.learner())) {
            home.on_return(now);
        }
        let delay = if winner.is_some() {
            (self.misses, self.moves) = (0, self.moves.saturating_add(1));
            HOLD_DOWN.jittered(self.moves, random)
        } else if is_lost {
            self.misses = if held_home.is_some() { 0 } else { self.misses.saturating_add(1) };
            self.moves = 0;
            INTERVAL.jittered(self.misses, random)
        } else {
            return None;
        };
        Some(self.end(winner, delay, now))
    }

    /// Ends the probe. The rivals stay listed until the next probe, so that the router can
    /// disconnect from them.
    fn end(&mut self, winner: Option<LearnerId>, delay: Duration, now: Duration) -> Action {
        (self.incumbent, self.round, self.due) = (None, None, now + delay);
        Action::End(winner)
    }

    /// Whether a running probe compares `learner` with the attached learner.
    pub(super) fn is_rival(&self, learner: LearnerId) -> bool {
        self.incumbent.is_some() && self.rivals().any(|rival| rival == learner)
    }

    /// Marks the connected rivals as recipients of this round's barrier, and returns them.
    pub(super) fn probe_rivals(&mut self, is_connected: impl Fn(LearnerId) -> bool) -> Vec<LearnerId> {
        self.rivals.iter_mut().for_each(|rival| rival.is_probed = is_connected(rival.learner));
        self.rivals.iter().filter(|rival| rival.is_probed).map(|rival| rival.learner).collect()
    }

    /// Whether this is the id of a latency probe's barrier.
    pub(super) fn is_barrier(id: u64) -> bool {
        id >= FIRST_ID
    }

    /// Records a learner's reply to the barrier `id`. The attached learner's reply ends the round.
    /// If the client is away from its home, the round lasts as long as the home can still win.
    pub(super) fn on_reply(&mut self, from: LearnerId, id: u64, now: Duration) {
        let Some(round) = self.round.as_mut().filter(|_| id == self.id) else { return };
        let latency = Some(now.saturating_sub(round.began_at));
        if self.incumbent == Some(from) {
            round.latency = latency;
            let home = self.home.filter(|home| home.learner() != from);
            self.due = now + home.map_or(Duration::ZERO, |home| home.advantage());
        } else if let Some(rival) = self.rivals.iter_mut().find(|rival| rival.learner == from) {
            rival.latency = latency;
        }
    }

    /// Records that the client's own traffic to or from the attached learner, such as a large
    /// message, delays this round. `round_trip` is the round-trip time to that learner.
    pub(super) fn on_transfer(&mut self, round_trip: Duration) {
        if let Some(round) = &mut self.round {
            round.round_trip = Some(round_trip);
        }
    }
}
