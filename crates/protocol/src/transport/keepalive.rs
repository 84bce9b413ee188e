//! Keepalive pings: failure detection and round-trip measurement for one peer.
//!
//! A broken network may lose every message while TCP reports no error for many seconds. So a
//! process that depends on a peer pings it regularly ([`crate::wire::PING`]). The peer's event loop
//! replies immediately with a *pong*, without involving its role. The pongs measure the round trip,
//! from which all timeouts are derived ([`super::timeouts`]).
//!
//! A peer that doesn't reply in time is *silent*, and its connection is closed and dialed again. A
//! [transfer](crate::transport#transfers), which is a large message that is still arriving, delays
//! the pongs behind it. So the progress of a transfer also counts as a sign of life.
//!
//! This module reads no clock. Its methods take the current time, measured from any fixed moment.

use std::time::Duration;

use super::LINGER;
use crate::backoff::Backoff;
use crate::ids::NodeId;

/// Time between a pong and the next ping.
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// A longer time between pings, which daemons use while their latest round trips differ by less
/// than `STEADY_SPREAD`. It saves CPU, because daemons have many connections, and each ping wakes
/// two processes.
pub const STEADY_PING_INTERVAL: Duration = Duration::from_secs(1);
const STEADY_SPREAD: Duration = Duration::from_millis(10);
/// How long a client waits for a daemon's pong, in addition to twice the usual round trip (see
/// `Keepalive::round_trip_time`).
const CLIENT_TIMEOUT: Duration = Duration::from_millis(400);
/// Like `CLIENT_TIMEOUT`, for a ping between two daemons.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Like `SERVER_TIMEOUT`, for a ping to an acceptor. It is longer, because an acceptor can't reply
/// while its disk syncs.
const ACCEPTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// A timeout doubles when a silent peer turns out to have been only busy, but it never doubles
/// beyond this limit.
const MAX_TIMEOUT: Duration = Duration::from_secs(20);
/// The assumed round trip before the first pong.
const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(500);
/// After this many pongs in a row, a doubled timeout is reset. That takes one to four minutes.
const PONGS_TO_RESET: u32 = 240;

/// The action that the owner of a connection should take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepaliveAction {
    /// Do nothing yet.
    Wait,
    /// Send a ping. The keepalive counts it as sent.
    Ask,
    /// The peer is silent: close its connection.
    Silent,
}

/// The keepalive state of one peer, across all its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// The initial value of `timeout`.
    base_timeout: Duration,
    /// How long a pong may take beyond twice the usual round trip. This doubles when a peer that
    /// was declared silent turns out to have been only busy.
    timeout: Duration,
    /// When the peer was found silent. Cleared by the next ping.
    silent_at: Option<Duration>,
    /// Pongs since the last silence.
    consecutive_pongs: u32,
    /// The latest round trips, newest first.
    samples: [Option<Duration>; 4],
    /// The usual round trip.
    round_trip: Option<Duration>,
    /// When the outstanding ping was sent, which is when its timeout begins. Whenever a transfer
    /// makes progress, this is moved to `LINGER` after that moment.
    ping_sent_at: Option<Duration>,
    /// Whether a transfer delays the outstanding ping. Its pong then measures no round trip.
    is_ping_delayed: bool,
    /// When the next ping is due.
    next_ping_at: Duration,
}

impl Keepalive {
    /// The keepalive with which `own` monitors `peer`. No connection is up yet.
    pub fn new(own: NodeId, peer: NodeId) -> Keepalive {
        let timeout = match (own, peer) {
            (NodeId::Client(_), _) => CLIENT_TIMEOUT,
            (_, NodeId::Acceptor(_)) => ACCEPTOR_TIMEOUT,
            (_, NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_)) => SERVER_TIMEOUT,
        };
        Keepalive {
            base_timeout: timeout,
            timeout,
            silent_at: None,
            consecutive_pongs: 0,
            samples: [None; 4],
            round_trip: None,
            ping_sent_at: None,
            is_ping_delayed: false,
            next_ping_at: Duration::ZERO,
        }
    }

    /// Raises the timeout to at least `timeout`. Closing the connection to the leader starts an
    /// election, so the timeout for that connection must not be shorter than the election timeout.
    #[must_use]
    pub fn at_least(self, timeout: Duration) -> Keepalive {
        let timeout = self.timeout.max(timeout);
        Keepalive { base_timeout: timeout, timeout, ..self }
    }

    /// Resets the state for a new connection, on which no ping has been sent yet.
    pub fn on_connected(&mut self) {
        (self.ping_sent_at, self.next_ping_at) = (None, Duration::ZERO);
    }

    /// Returns the action that is due at `now`.
    ///
    /// The first ping after the peer was declared silent also adjusts the timeout. If the new
    /// connection came up within one timeout, the peer was only busy, and the timeout doubles.
    /// Otherwise the timeout returns to its initial value.
    pub fn poll(&mut self, now: Duration) -> KeepaliveAction {
        match self.ping_sent_at {
            Some(ping_sent_at) if now < ping_sent_at + self.pong_timeout() => KeepaliveAction::Wait,
            Some(_) => {
                (self.ping_sent_at, self.silent_at, self.consecutive_pongs) = (None, Some(now), 0);
                KeepaliveAction::Silent
            }
            None if now < self.next_ping_at => KeepaliveAction::Wait,
            None => {
                if let Some(silent_at) = self.silent_at.take() {
                    let is_back_at_once = now < silent_at + self.pong_timeout();
                    let longer = Backoff::new(self.base_timeout, MAX_TIMEOUT).double(self.timeout);
                    self.timeout = if is_back_at_once { longer } else { self.base_timeout };
                }
                (self.ping_sent_at, self.is_ping_delayed) = (Some(now), false);
                KeepaliveAction::Ask
            }
        }
    }

    /// When to call [`Keepalive::poll`] next.
    pub fn next_poll(&self) -> Duration {
        self.ping_sent_at.map_or(self.next_ping_at, |ping_sent_at| ping_sent_at + self.pong_timeout())
    }

    /// Reschedules the next ping. The timeout of an outstanding ping doesn't change.
    pub fn set_next_ping(&mut self, at: Duration) {
        self.next_ping_at = at;
    }

    /// Records that a transfer to or from the peer has made progress, which extends the timeout of
    /// an outstanding ping.
    pub fn on_transfer(&mut self, now: Duration) {
        if self.ping_sent_at.is_some() {
            (self.ping_sent_at, self.is_ping_delayed) = (Some(now + LINGER), true);
        }
    }

    /// Handles a pong: updates the round-trip time, and schedules the next ping.
    pub fn on_pong(&mut self, now: Duration) {
        let Some(ping_sent_at) = self.ping_sent_at.take() else { return };
        self.consecutive_pongs += 1;
        if self.consecutive_pongs == PONGS_TO_RESET {
            self.timeout = self.base_timeout;
        }

        if self.is_ping_delayed {
            self.next_ping_at = now + PING_INTERVAL;
            return;
        }

        self.samples.rotate_right(1);
        self.samples[0] = Some(now.saturating_sub(ping_sent_at));
        let mut sorted = self.samples;
        // `None` sorts first.
        sorted.sort_unstable();
        self.round_trip = sorted[2].or(sorted[3]);

        let is_steady = sorted[0].zip(sorted[3]).is_some_and(|(min, max)| max - min < STEADY_SPREAD);
        self.next_ping_at = now
            + if is_steady && self.base_timeout > CLIENT_TIMEOUT {
                STEADY_PING_INTERVAL
            } else {
                PING_INTERVAL
            };
    }

    /// The usual round trip: the second longest of the latest four, so that a single outlier
    /// doesn't count. `None` before the first pong.
    pub fn round_trip_time(&self) -> Option<Duration> {
        self.round_trip
    }

    fn pong_timeout(&self) -> Duration {
        self.timeout + self.round_trip_time().unwrap_or(INITIAL_ROUND_TRIP) * 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{AcceptorId, ClientId, ProposerId};

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn keepalive() -> Keepalive {
        Keepalive::new(ClientId(1).into(), ProposerId(1).into())
    }

    #[test]
    fn one_ping_is_outstanding_at_a_time_and_pongs_measure_the_round_trip() {
        let mut keepalive = keepalive();
        let mut now = ms(5);
        assert_eq!(keepalive.round_trip_time(), None);
        for _ in 0..50 {
            assert_eq!(keepalive.poll(now), KeepaliveAction::Ask);
            assert_eq!(keepalive.poll(now + ms(50)), KeepaliveAction::Wait);
            keepalive.on_pong(now + ms(100));
            assert_eq!(keepalive.poll(now + ms(101)), KeepaliveAction::Wait, "an interval between pings");
            now = keepalive.next_poll();
        }
        let round_trip_time = keepalive.round_trip_time().unwrap();
        assert!((ms(100)..ms(101)).contains(&round_trip_time), "{round_trip_time:?}");
    }

    #[test]
    fn servers_ping_seldom_until_the_round_trip_changes() {
        let mut keepalive = Keepalive::new(ProposerId(1).into(), AcceptorId(1).into());
        let intervals = [1, 1, 2, 1, 1, 80, 80, 81, 80].map(|took| {
            let now = keepalive.next_poll();
            assert_eq!(keepalive.poll(now), KeepaliveAction::Ask);
            keepalive.on_pong(now + ms(took));
            (keepalive.next_poll() - now - ms(took)).as_millis()
        });
        assert_eq!(intervals, [250, 250, 250, 1_000, 1_000, 250, 250, 250, 1_000]);
    }

    #[test]
    fn one_late_pong_lengthens_no_timeout() {
        let mut keepalive = keepalive();
        for (took, expected) in [(20, 20), (1_700, 20), (30, 30), (25, 30), (90, 90), (95, 90)] {
            let now = keepalive.next_poll();
            assert_eq!(keepalive.poll(now), KeepaliveAction::Ask);
            keepalive.on_pong(now + ms(took));
            assert_eq!(keepalive.round_trip_time(), Some(ms(expected)), "after {took} ms");
        }
    }

    #[test]
    fn a_silent_peer_gets_a_longer_timeout_if_it_reconnects_at_once() {
        let mut keepalive = keepalive();
        assert_eq!(keepalive.poll(ms(0)), KeepaliveAction::Ask);
        let first = CLIENT_TIMEOUT + INITIAL_ROUND_TRIP * 2;
        assert_eq!(keepalive.next_poll(), first);
        assert_eq!(keepalive.poll(first - ms(1)), KeepaliveAction::Wait);
        assert_eq!(keepalive.poll(first), KeepaliveAction::Silent);
        keepalive.on_connected();
        assert_eq!(keepalive.poll(ms(9_000)), KeepaliveAction::Ask);
        assert_eq!(
            keepalive.poll(ms(9_000) + first),
            KeepaliveAction::Silent,
            "no longer after a true silence"
        );
        keepalive.on_connected();
        let mut now = ms(9_500) + first;
        assert_eq!(keepalive.poll(now), KeepaliveAction::Ask);
        assert_eq!(keepalive.next_poll(), now + first + CLIENT_TIMEOUT);
        for _ in 0..PONGS_TO_RESET {
            keepalive.on_pong(now + ms(1));
            now = keepalive.next_poll();
            assert_eq!(keepalive.poll(now), KeepaliveAction::Ask);
        }
        assert_eq!(
            keepalive.next_poll(),
            now + CLIENT_TIMEOUT + ms(2),
            "after a minute the timeout is reset"
        );
    }

    #[test]
    fn a_transfer_is_a_sign_of_life_and_no_round_trip() {
        let mut keepalive = keepalive();
        assert_eq!(keepalive.poll(ms(0)), KeepaliveAction::Ask);
        for now in (0..60_000).step_by(500).map(ms) {
            keepalive.on_transfer(now);
            assert_eq!(keepalive.poll(now + ms(499)), KeepaliveAction::Wait);
        }
        let mut stalled = keepalive;
        assert_eq!(stalled.poll(ms(63_000)), KeepaliveAction::Silent);
        keepalive.on_pong(ms(60_000));
        assert_eq!(keepalive.round_trip_time(), None);
    }

    #[test]
    fn a_pong_from_an_earlier_connection_does_not_count() {
        let mut keepalive = keepalive();
        assert_eq!(keepalive.poll(ms(0)), KeepaliveAction::Ask);
        keepalive.on_connected();
        keepalive.on_pong(ms(9));
        assert_eq!(keepalive.round_trip_time(), None);
        assert_eq!(keepalive.poll(ms(9)), KeepaliveAction::Ask, "a new connection is pinged at once");
    }

    #[test]
    fn an_acceptor_may_be_busy_with_its_disk() {
        let timeout = |own: NodeId, peer: NodeId| Keepalive::new(own, peer).timeout;
        let proposer: NodeId = ProposerId(1).into();
        assert!(timeout(proposer, AcceptorId(1).into()) > timeout(proposer, ProposerId(2).into()));
    }
}
