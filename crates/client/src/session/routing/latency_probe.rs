//! Latency probes: how a client finds a learner that is clearly quicker than the attached one.
//!
//! A learner that is short of CPU or far away still answers, so it never times out. A client that
//! makes calls therefore times a read barrier at its learner every few seconds. If that takes long
//! enough for another to be clearly quicker, it connects to the others, and sends all of them the
//! same barrier in several rounds. A learner that is quicker in nearly all rounds takes over. A
//! barrier is a whole linearizable read, so a learner that is near but behind never wins.
//!
//! Latency probes back off while they find nothing. They also back off while each leads to a move,
//! since it is then the client's own load that slows its learner. This is a pure state machine.
//!
//! A client with a [home](super::frugality) probes only while it is away. Its home is then the only
//! rival, and wins unless it is much slower.

use std::time::Duration;

use synod_protocol::random::Random;
use synod_protocol::{Backoff, LearnerId};

/// The time between two latency probes, while they find no quicker learner.
const INTERVAL: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(8));
/// The time between two latency probes, while each finds one.
const HOLD_DOWN: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(256));
/// The range of the random pause before a round, so that rounds don't fall in step with a learner
/// that runs in bursts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(80));
/// How long a round waits for the attached learner.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// A learner is clearly quicker if it saves a quarter of the latency, and this much more.
const MARGIN: Duration = Duration::from_millis(4);
/// By how much a home may be slower, and still win.
const HOME_ADVANTAGE: Duration = Duration::from_millis(100);
/// The rounds that a learner must win.
const WINS: u8 = 4;
/// The rounds that it may lose.
const LOSSES: u8 = 1;
/// The ids of barriers begin here, far above those of queries.
const FIRST_ID: u64 = 1 << 63;

/// What the router must do for a latency probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Send the barrier with this id to the attached learner, and to the connected rivals.
    Probe(u64),
    /// Dial the rivals.
    Dial,
    /// Hang up on the rivals, except for the winner, which becomes the attached learner.
    End(Option<LearnerId>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rival {
    learner: LearnerId,
    /// Whether it was sent this round's barrier, and how long its reply took.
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
    /// Its round-trip time, if a transfer has delayed its reply. The transfer would delay any other
    /// learner's too, so the rivals must beat this instead.
    round_trip: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LatencyProbe {
    /// When [`LatencyProbe::poll`] has work next.
    due: Duration,
    /// The attached learner, while a latency probe runs.
    incumbent: Option<LearnerId>,
    /// Empty in the first round, which times only the attached learner.
    rivals: Vec<Rival>,
    round: Option<Round>,
    /// The rounds since the rivals were dialed.
    rounds: u8,
    /// The id of the latest barrier.
    id: u64,
    /// Latency probes in a row that found nothing, and that led to a move.
    misses: u32,
    moves: u32,
    home: Option<LearnerId>,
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

    pub(super) fn set_home(&mut self, home: LearnerId) {
        self.home = Some(home);
    }

    #[inline]
    pub(super) fn home(&self) -> Option<LearnerId> {
        self.home
    }

    #[inline]
    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.due
    }

    /// When to poll next even if no call is made. An idle client begins no latency probe.
    #[inline]
    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.incumbent.map(|_| self.due)
    }

    pub(super) fn rivals(&self) -> impl Iterator<Item = LearnerId> {
        self.rivals.iter().map(|rival| rival.learner)
    }

    /// A connection to the attached learner is up. It has won the race of dials, so the next
    /// latency probe can wait.
    pub(super) fn on_attached(&mut self, now: Duration) {
        if self.incumbent.is_none() {
            (self.misses, self.due) = (0, now + HOLD_DOWN.delay(self.moves));
        }
    }

    /// Does what is due. `attached` is the connected learner. A latency probe begins only while the
    /// client `is_active`.
    pub(super) fn poll(
        &mut self,
        (attached, learners): (Option<LearnerId>, &[LearnerId]),
        is_active: bool,
        now: Duration,
        random: &mut Random,
    ) -> Option<Action> {
        let home = self.home.filter(|home| learners.contains(home));
        if self.incumbent.is_none() {
            if home.is_some() && attached == home {
                self.moves = 0;
                self.due = now + INTERVAL.delay(0);
                return None;
            }
            if learners.len() < 2 {
                self.due = now + INTERVAL.delay(0);
                return None;
            }
            self.incumbent = Some(attached.filter(|_| is_active)?);
            self.rivals.clear();
        }
        if attached != self.incumbent {
            return Some(self.end(None, INTERVAL.jittered(0, random), now));
        }
        let Some(Round { latency, round_trip, .. }) = self.round.take() else {
            self.round = Some(Round { began_at: now, latency: None, round_trip: None });
            (self.id, self.due) = (self.id + 1, now + ROUND_TIMEOUT);
            return Some(Action::Probe(self.id));
        };
        let latency = latency.unwrap_or(ROUND_TIMEOUT).min(round_trip.unwrap_or(Duration::MAX));
        let to_beat =
            if home.is_some() { latency + HOME_ADVANTAGE } else { (latency * 3 / 4).saturating_sub(MARGIN) };
        self.due = now + random.between(PAUSE.0, PAUSE.1);
        if !self.rivals.is_empty() {
            return self.judge(to_beat, learners, now, random);
        }
        if to_beat.is_zero() {
            (self.misses, self.moves) = (0, 0);
            return Some(self.end(None, INTERVAL.jittered(0, random), now));
        }
        let others = learners.iter().copied().filter(|learner| Some(*learner) != attached);
        let others = others.filter(|learner| home.is_none_or(|home| home == *learner));
        self.rivals.extend(others.map(|learner| Rival {
            learner,
            is_probed: false,
            latency: None,
            wins: 0,
            losses: 0,
        }));
        // A rival that is quicker needs no longer than this for a few round trips of its handshake.
        (self.rounds, self.due) = (0, self.due + (to_beat * 3).min(ROUND_TIMEOUT));
        Some(Action::Dial)
    }

    /// Counts a round, in which a rival had to reply within `to_beat`.
    fn judge(
        &mut self,
        to_beat: Duration,
        learners: &[LearnerId],
        now: Duration,
        random: &mut Random,
    ) -> Option<Action> {
        self.rounds += 1;
        for rival in &mut self.rivals {
            let has_won = rival.latency.is_some_and(|latency| latency < to_beat);
            // A rival that is still connecting isn't judged in the first rounds.
            let is_judged = std::mem::take(&mut rival.is_probed) || self.rounds > WINS;
            rival.wins += u8::from(has_won);
            rival.losses += u8::from(is_judged && !has_won);
        }
        let is_running = |rival: &&Rival| rival.losses <= LOSSES && learners.contains(&rival.learner);
        let running = || self.rivals.iter().filter(is_running);
        let winner = running().filter(|rival| rival.wins >= WINS).min_by_key(|rival| rival.latency);
        let (winner, is_lost) = (winner.map(|rival| rival.learner), running().next().is_none());
        self.rivals.iter_mut().for_each(|rival| rival.latency = None);
        let delay = if winner.is_some() {
            (self.misses, self.moves) = (0, self.moves.saturating_add(1));
            HOLD_DOWN.jittered(self.moves, random)
        } else if is_lost {
            (self.misses, self.moves) = (self.misses.saturating_add(1), 0);
            INTERVAL.jittered(self.misses, random)
        } else {
            return None;
        };
        Some(self.end(winner, delay, now))
    }

    /// The rivals stay listed until the next latency probe, so that the router can hang up on them.
    fn end(&mut self, winner: Option<LearnerId>, delay: Duration, now: Duration) -> Action {
        (self.incumbent, self.round, self.due) = (None, None, now + delay);
        Action::End(winner)
    }

    /// Whether a latency probe is running, and compares `learner` with the attached one.
    pub(super) fn is_rival(&self, learner: LearnerId) -> bool {
        self.incumbent.is_some() && self.rivals().any(|rival| rival == learner)
    }

    /// This round's barrier goes to the rivals that are connected. Returns them.
    pub(super) fn probe_rivals(&mut self, is_connected: impl Fn(LearnerId) -> bool) -> Vec<LearnerId> {
        self.rivals.iter_mut().for_each(|rival| rival.is_probed = is_connected(rival.learner));
        self.rivals.iter().filter(|rival| rival.is_probed).map(|rival| rival.learner).collect()
    }

    /// Whether this is the id of a latency probe's barrier.
    pub(super) fn is_barrier(id: u64) -> bool {
        id >= FIRST_ID
    }

    /// A learner has served the barrier `id`. The reply of the attached learner ends the round.
    pub(super) fn on_reply(&mut self, from: LearnerId, id: u64, now: Duration) {
        let Some(round) = self.round.as_mut().filter(|_| id == self.id) else { return };
        let latency = Some(now.saturating_sub(round.began_at));
        if self.incumbent == Some(from) {
            round.latency = latency;
            self.due = if self.home.is_some() { now + HOME_ADVANTAGE } else { now };
        } else if let Some(rival) = self.rivals.iter_mut().find(|rival| rival.learner == from) {
            rival.latency = latency;
        }
    }

    /// A transfer to or from the attached learner is under way, which is this far away.
    pub(super) fn on_transfer(&mut self, round_trip: Duration) {
        if let Some(round) = &mut self.round {
            round.round_trip = Some(round_trip);
        }
    }
}
