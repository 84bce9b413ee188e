//! Whether the other end of a connection still answers, and how soon.
//!
//! A broken network may lose every message, and TCP reports no error for many seconds. So a process
//! that waits for a peer regularly asks whether it is there ([`crate::wire::QUESTION`]). The peer's
//! shell answers at once, without its role. The answers measure the round trip, on which all waits
//! depend ([`crate::times`]). If a peer doesn't answer for too long, it is silent: its connection
//! is closed and dialed again. The caller passes the time, counted from any fixed moment.

use std::time::Duration;

use crate::ids::NodeId;

/// Time between an answer and the next question.
const PAUSE: Duration = Duration::from_millis(250);
/// The same between servers, while their latest answers differ by less than `STEADY`. Servers have
/// many connections, and each question wakes two processes.
const STEADY_PAUSE: Duration = Duration::from_secs(1);
const STEADY: Duration = Duration::from_millis(10);
/// A client calls a server silent after this time, plus the usual time for an answer.
const CLIENT_PATIENCE: Duration = Duration::from_millis(400);
/// The same between servers.
const SERVER_PATIENCE: Duration = Duration::from_secs(2);
/// The same for an acceptor, which can't answer while its disk syncs.
const DISK_PATIENCE: Duration = Duration::from_secs(10);
/// The longest of these times for any peer.
const MOST_PATIENCE: Duration = Duration::from_secs(20);
/// The expected time for an answer before the first one comes.
const UNKNOWN: Duration = Duration::from_millis(500);
/// After so many answers in a row, an earlier silence no longer counts: a minute or a few.
const FORGIVING_ANSWERS: u32 = 240;

/// What to do about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Beat {
    /// Nothing.
    Wait,
    /// Send it a question. The pulse counts it as sent.
    Ask,
    /// It is silent: close its connection.
    Silent,
}

/// How soon one peer answers, over all its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pulse {
    /// How long an answer may take beyond the usual time.
    first_patience: Duration,
    /// The same at the moment: longer after a silence that was only a busy time.
    patience: Duration,
    /// When the peer was found silent. Absent once it is asked again.
    silent_at: Option<Duration>,
    /// Answers since the last silence.
    answers_in_a_row: u32,
    /// How long the latest answers took, the latest first.
    answers: [Option<Duration>; 4],
    /// How long an answer usually takes.
    usual: Option<Duration>,
    /// When the open question was asked.
    asked: Option<Duration>,
    /// When the next question is due.
    next: Duration,
}

impl Pulse {
    /// For the node `own`, which watches `peer`. No connection is up yet.
    pub fn new(own: NodeId, peer: NodeId) -> Pulse {
        let patience = match (own, peer) {
            (NodeId::Client(_), _) => CLIENT_PATIENCE,
            (_, NodeId::Acceptor(_)) => DISK_PATIENCE,
            (_, NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_)) => SERVER_PATIENCE,
        };
        Pulse {
            first_patience: patience,
            patience,
            silent_at: None,
            answers_in_a_row: 0,
            answers: [None; 4],
            usual: None,
            asked: None,
            next: Duration::ZERO,
        }
    }

    /// A new connection is up. No question was sent on it yet.
    pub fn connected(&mut self) {
        (self.asked, self.next) = (None, Duration::ZERO);
    }

    /// What to do at `now`. A silent peer that is back at once was only busy: from then on it has
    /// twice the time.
    pub fn beat(&mut self, now: Duration) -> Beat {
        match self.asked {
            Some(asked) if now < asked + self.limit() => Beat::Wait,
            Some(_) => {
                (self.asked, self.silent_at, self.answers_in_a_row) = (None, Some(now), 0);
                Beat::Silent
            }
            None if now < self.next => Beat::Wait,
            None => {
                if let Some(silent_at) = self.silent_at.take() {
                    let is_back_at_once = now < silent_at + self.limit();
                    let longer = (self.patience * 2).min(MOST_PATIENCE);
                    self.patience = if is_back_at_once { longer } else { self.first_patience };
                }
                self.asked = Some(now);
                Beat::Ask
            }
        }
    }

    /// When to call [`Pulse::beat`] next.
    pub fn next_beat(&self) -> Duration {
        self.asked.map_or(self.next, |asked| asked + self.limit())
    }

    /// An answer came.
    pub fn answered(&mut self, now: Duration) {
        let Some(asked) = self.asked.take() else { return };
        self.answers_in_a_row += 1;
        if self.answers_in_a_row == FORGIVING_ANSWERS {
            self.patience = self.first_patience;
        }
        self.answers.rotate_right(1);
        self.answers[0] = Some(now.saturating_sub(asked));
        let mut times = self.answers;
        // Absent ones come first.
        times.sort_unstable();
        self.usual = times[2].or(times[3]);
        let is_steady = times[0].zip(times[3]).is_some_and(|(least, most)| most - least < STEADY);
        self.next =
            now + if is_steady && self.first_patience > CLIENT_PATIENCE { STEADY_PAUSE } else { PAUSE };
    }

    /// How long an answer usually takes: the second longest of the latest times, so that a single
    /// late one doesn't count. Absent before the first answer.
    pub fn answer_time(&self) -> Option<Duration> {
        self.usual
    }

    fn limit(&self) -> Duration {
        self.patience + self.answer_time().unwrap_or(UNKNOWN) * 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{AcceptorId, ClientId, ProposerId};

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn pulse() -> Pulse {
        Pulse::new(ClientId(1).into(), ProposerId(1).into())
    }

    #[test]
    fn one_question_is_open_at_a_time_and_answers_tell_the_round_trip() {
        let mut pulse = pulse();
        let mut now = ms(5);
        assert_eq!(pulse.answer_time(), None);
        for _ in 0..50 {
            assert_eq!(pulse.beat(now), Beat::Ask);
            assert_eq!(pulse.beat(now + ms(50)), Beat::Wait);
            pulse.answered(now + ms(100));
            assert_eq!(pulse.beat(now + ms(101)), Beat::Wait, "a pause between questions");
            now = pulse.next_beat();
        }
        let answer_time = pulse.answer_time().unwrap();
        assert!((ms(100)..ms(101)).contains(&answer_time), "{answer_time:?}");
    }

    #[test]
    fn servers_ask_seldom_until_the_round_trip_changes() {
        let mut pulse = Pulse::new(ProposerId(1).into(), AcceptorId(1).into());
        let pauses = [1, 1, 2, 1, 1, 80, 80, 81, 80].map(|took| {
            let now = pulse.next_beat();
            assert_eq!(pulse.beat(now), Beat::Ask);
            pulse.answered(now + ms(took));
            (pulse.next_beat() - now - ms(took)).as_millis()
        });
        assert_eq!(pauses, [250, 250, 250, 1_000, 1_000, 250, 250, 250, 1_000]);
    }

    #[test]
    fn one_late_answer_makes_nobody_wait_longer() {
        let mut pulse = pulse();
        for (took, expected) in [(20, 20), (1_700, 20), (30, 30), (25, 30), (90, 90), (95, 90)] {
            let now = pulse.next_beat();
            assert_eq!(pulse.beat(now), Beat::Ask);
            pulse.answered(now + ms(took));
            assert_eq!(pulse.answer_time(), Some(ms(expected)), "after {took} ms");
        }
    }

    #[test]
    fn a_peer_that_does_not_answer_is_silent_and_has_longer_if_it_is_back_at_once() {
        let mut pulse = pulse();
        assert_eq!(pulse.beat(ms(0)), Beat::Ask);
        let first = CLIENT_PATIENCE + UNKNOWN * 2;
        assert_eq!(pulse.next_beat(), first);
        assert_eq!(pulse.beat(first - ms(1)), Beat::Wait);
        assert_eq!(pulse.beat(first), Beat::Silent);
        pulse.connected();
        assert_eq!(pulse.beat(ms(9_000)), Beat::Ask);
        assert_eq!(pulse.beat(ms(9_000) + first), Beat::Silent, "no longer after a true silence");
        pulse.connected();
        let mut now = ms(9_500) + first;
        assert_eq!(pulse.beat(now), Beat::Ask);
        assert_eq!(pulse.next_beat(), now + first + CLIENT_PATIENCE);
        for _ in 0..FORGIVING_ANSWERS {
            pulse.answered(now + ms(1));
            now = pulse.next_beat();
            assert_eq!(pulse.beat(now), Beat::Ask);
        }
        assert_eq!(pulse.next_beat(), now + CLIENT_PATIENCE + ms(2), "after a minute it is forgiven");
    }

    #[test]
    fn an_answer_from_an_earlier_connection_does_not_count() {
        let mut pulse = pulse();
        assert_eq!(pulse.beat(ms(0)), Beat::Ask);
        pulse.connected();
        pulse.answered(ms(9));
        assert_eq!(pulse.answer_time(), None);
        assert_eq!(pulse.beat(ms(9)), Beat::Ask, "a new connection is asked at once");
    }

    #[test]
    fn an_acceptor_may_be_busy_with_its_disk() {
        let patience = |own: NodeId, peer: NodeId| Pulse::new(own, peer).patience;
        let proposer: NodeId = ProposerId(1).into();
        assert!(patience(proposer, AcceptorId(1).into()) > patience(proposer, ProposerId(2).into()));
    }
}
