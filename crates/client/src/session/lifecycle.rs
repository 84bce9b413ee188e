//! The lifecycle of a client's session in the cluster: opening, renewing and closing the session.
//!
//! ```text
//! Absent --first write--> Opening --Opened--> Open --expired or closed--> Absent
//! ```
//!
//! Reads need no session. A nonce makes the `Open` command idempotent: however often the command is
//! proposed, the cluster opens one session for that nonce. Each new session uses a new nonce, so
//! the sequence numbers of two sessions never mix. Deduplication relies on that (rule S9: a command
//! takes effect at most once).
//!
//! Every write carries the session's *low-water mark*, the lowest sequence number for which the
//! client still waits. Once the cluster has applied a write, it won't apply any command with a
//! sequence number below that write's mark.
//!
//! A *renewal* is an empty write that keeps an idle session from expiring. A renewal can also
//! *fence* a write whose outcome is unknown. For example, the client gives up on write 7, and sends
//! a renewal with the mark 8. If write 7 hasn't taken effect before that renewal, it never will.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::command::{Opened, Outcome, SessionId};

use crate::outcome::Failure;

/// The delay before the next attempt to open a session, if the cluster is at its session limit.
const SESSION_LIMIT_RETRY: Duration = Duration::from_millis(500);
/// How long writes wait for a learner to confirm that their session is open, before the client
/// repeats the request.
const CONFIRMATION_RETRY: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// There is no session. The next write opens one.
    Absent,
    Opening(Opening),
    Open(SessionId),
}

/// The request for a new session.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Opening {
    nonce: u128,
    /// While a proposal with the request is in flight, the proposal's tag (its ID) and the node to
    /// which it was sent.
    in_flight: Option<(u64, NodeId)>,
    /// When to send the request or, if it is in flight, when it times out.
    due: Duration,
    /// How many proposals in a row have timed out.
    timeouts: u32,
}

/// The progress of the application's `close`. This is independent of [`State`], because `close`
/// waits for pending writes, and those may still have to open a session.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Shutdown<T> {
    /// `close` wasn't called.
    Running,
    /// `close` is waiting for the requests in flight, at most until its deadline.
    Draining {
        reply_to: T,
        deadline: Duration,
    },
    Drained,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lifecycle<T> {
    state: State,
    shutdown: Shutdown<T>,
    next_nonce: u128,
    /// When the cluster last confirmed that the session is open.
    confirmed_at: Duration,
    /// When the client last repeated its request to confirm that the session is open.
    confirmation_requested_at: Duration,
    /// When to renew the session next.
    renew_at: Duration,
    /// The time between two renewals of an idle session: a third of its time to live.
    renew_interval: Duration,
    /// How long a renewal is retried. This equals the default deadline of a request. It isn't
    /// longer because the low-water mark can't advance past a pending renewal, so no later write
    /// can be fenced in the meantime.
    renew_timeout: Duration,
    /// Whether the cluster refused the latest request for a session because it is at its session
    /// limit.
    is_at_session_limit: bool,
    /// Whether the client abandons an idle session to let it expire, instead of renewing it.
    leaves_idle_sessions: bool,
    /// Whether the client has ever abandoned an idle session. If so, the renewal timer keeps
    /// running without a session, and triggers a read instead of a renewal. A client that sent
    /// nothing at all would miss membership changes, until all members that it knows are gone.
    has_left_idle_session: bool,
    /// The session that has a write with an unknown outcome, until that write is fenced. The client
    /// must not abandon this session, because a write can be fenced only in its own session.
    unfenced_session: Option<SessionId>,
    /// The ID of a renewal that fences all writes with an unknown outcome. A successful reply to
    /// this renewal clears `unfenced_session`.
    fence: Option<u64>,
}

impl<T> Lifecycle<T> {
    /// `ttl` is how long the cluster keeps an idle session.
    pub(super) fn new(first_nonce: u128, ttl: Duration, renew_timeout: Duration) -> Lifecycle<T> {
        Lifecycle {
            state: State::Absent,
            shutdown: Shutdown::Running,
            next_nonce: first_nonce,
            confirmed_at: Duration::ZERO,
            confirmation_requested_at: Duration::ZERO,
            renew_at: Duration::ZERO,
            renew_interval: ttl / 3,
            renew_timeout,
            is_at_session_limit: false,
            leaves_idle_sessions: false,
            has_left_idle_session: false,
            unfenced_session: None,
            fence: None,
        }
    }

    pub(super) fn is_absent(&self) -> bool {
        matches!(self.state, State::Absent)
    }

    pub(super) fn is_opening(&self) -> bool {
        matches!(self.state, State::Opening(_))
    }

    /// The nonce of the session that is being opened.
    pub(super) fn nonce(&self) -> Option<u128> {
        if let State::Opening(opening) = &self.state { Some(opening.nonce) } else { None }
    }

    /// The session, if it is open.
    pub(super) fn session(&self) -> Option<SessionId> {
        if let State::Open(session) = self.state { Some(session) } else { None }
    }

    /// The nonce of the latest request for a session, even if that request has completed.
    #[cfg(test)]
    pub(super) fn last_nonce(&self) -> u128 {
        self.next_nonce - 1
    }

    /// Begins to open a session under a new nonce.
    pub(super) fn begin_opening(&mut self, now: Duration) {
        assert!(
            self.is_absent(),
            "S9: a client has one session at a time, but opens another in {:?}",
            self.state
        );
        let nonce = self.next_nonce;
        self.next_nonce = nonce.wrapping_add(1);
        self.state = State::Opening(Opening { nonce, in_flight: None, due: now, timeouts: 0 });
    }

    /// Whether the request for a session should be proposed.
    pub(super) fn is_open_due(&self, now: Duration) -> bool {
        matches!(self.state, State::Opening(Opening { in_flight: None, due, .. }) if now >= due)
    }

    /// Sends the request for a session to `to`. `propose` gets the nonce and the number of timeouts
    /// so far, and returns the tag and the timeout of its proposal.
    pub(super) fn send_open(
        &mut self,
        to: NodeId,
        now: Duration,
        propose: impl FnOnce(u128, u32) -> (u64, Duration),
    ) {
        let State::Opening(opening @ Opening { in_flight: None, .. }) = &mut self.state else {
            panic!("S9: a session is requested only while it is opening, not in {:?}", self.state);
        };
        let (tag, timeout) = propose(opening.nonce, opening.timeouts);
        (opening.in_flight, opening.due) = (Some((tag, to)), now + timeout);
    }

    /// If the request for a session has timed out, schedules it to be sent again. Returns the node
    /// to which it was sent, and the number of consecutive timeouts.
    pub(super) fn take_open_timeout(&mut self, now: Duration) -> Option<(NodeId, u32)> {
        let State::Opening(opening) = &mut self.state else { return None };
        let (_, to) = opening.in_flight.take_if(|_| now >= opening.due)?;
        opening.timeouts += 1;
        Some((to, opening.timeouts))
    }

    /// If the request for a session was sent to `node`, makes it due again immediately. Call this
    /// when `node` won't reply.
    pub(super) fn resend_open_to(&mut self, node: NodeId, now: Duration) {
        if let State::Opening(opening) = &mut self.state
            && opening.in_flight.take_if(|(_, to)| *to == node).is_some()
        {
            opening.due = now;
        }
    }

    /// Handles a refusal of the proposal `tag`. Returns whether that proposal carried the pending
    /// request for a session.
    pub(super) fn on_open_refused(&mut self, tag: u64, from: NodeId, now: Duration) -> bool {
        match &mut self.state {
            // Reset the count of timeouts, because the proposer has responded and mustn't be
            // suspected of being down.
            //
            // The retry needs no delay of its own. If the refusal calls for a pause, `Router`
            // pauses all proposals, including this request.
            State::Opening(opening) if opening.in_flight == Some((tag, from)) => {
                (opening.in_flight, opening.due, opening.timeouts) = (None, now, 0);
                true
            }
            State::Absent | State::Opening(_) | State::Open(_) => false,
        }
    }

    /// Handles the cluster's reply to a request for a session. Returns false if the reply is stale.
    pub(super) fn on_opened(&mut self, opened: &Opened, now: Duration) -> bool {
        let State::Opening(opening) = &mut self.state else { return false };
        if opening.nonce != opened.nonce {
            return false;
        }

        self.is_at_session_limit = opened.session.is_none();
        match opened.session {
            Some(session) => {
                self.state = State::Open(session);
                self.confirm_open(now);
                self.postpone_renewal(now);
            }
            None => (opening.in_flight, opening.due) = (None, now + SESSION_LIMIT_RETRY),
        }
        true
    }

    /// Returns `TooManySessions` if the cluster has refused to open a session. This is the error
    /// for the writes that couldn't be sent as a result.
    pub(super) fn open_failure(&self) -> Option<Failure> {
        self.is_at_session_limit.then_some(Failure::TooManySessions)
    }

    /// Records evidence from the cluster that the session is open.
    pub(super) fn confirm_open(&mut self, now: Duration) {
        self.confirmed_at = now;
    }

    /// Whether the session has been unconfirmed for so long that it may have expired. If so, the
    /// client holds back its writes, and asks a learner whether the session is open. A write that
    /// wasn't sent can move to a new session. A write that was sent in an expired session could end
    /// with an unknown outcome.
    pub(super) fn may_have_expired(&self, now: Duration) -> bool {
        self.session().is_some() && now > self.trusted_until()
    }

    fn trusted_until(&self) -> Duration {
        self.confirmed_at + self.renew_interval * 2
    }

    /// Whether it is time to repeat the request to confirm a session that may have expired. If so,
    /// restarts the retry timer.
    pub(super) fn take_due_confirmation(&mut self, now: Duration) -> bool {
        let is_due = now >= self.confirmation_requested_at.max(self.trusted_until()) + CONFIRMATION_RETRY;
        if is_due {
            self.confirmation_requested_at = now;
        }
        is_due
    }

    /// Restarts the renewal interval. Every write renews the session.
    pub(super) fn postpone_renewal(&mut self, now: Duration) {
        self.renew_at = now + self.renew_interval;
    }

    /// Schedules an immediate renewal, because a write has ended with an unknown outcome. The
    /// renewal carries the new low-water mark. Once the cluster has applied the renewal, the write
    /// can't take effect any more.
    pub(super) fn fence_unknown_writes(&mut self, now: Duration) {
        self.renew_at = self.renew_at.min(now);
        self.unfenced_session = self.session();
        self.fence = None;
    }

    /// Records that the renewal `id` begins while no other write is pending. Its low-water mark is
    /// therefore above all earlier writes, and it fences them.
    pub(super) fn on_lone_renewal(&mut self, id: u64) {
        self.fence = Some(id);
    }

    /// Handles the reply to the write `id`.
    pub(super) fn on_reply(&mut self, id: u64, outcome: &Outcome, now: Duration) {
        self.confirm_open(now);
        if self.fence == Some(id) && matches!(outcome, Outcome::Renewed) {
            self.unfenced_session = None;
        }
    }

    pub(super) fn leave_idle_sessions(&mut self) {
        self.leaves_idle_sessions = true;
    }

    /// Decides whether to abandon an idle session instead of renewing it, and records the decision.
    /// A session is never abandoned while one of its writes still has to be fenced.
    pub(super) fn leave(&mut self) -> bool {
        let leaves = self.leaves_idle_sessions && self.unfenced_session != self.session();
        self.has_left_idle_session |= leaves;
        leaves
    }

    /// If a renewal is due, schedules the next one and returns the deadline of this one.
    pub(super) fn take_due_renewal(&mut self, now: Duration) -> Option<Duration> {
        if (self.session().is_none() && !self.has_left_idle_session)
            || !self.accepts_calls()
            || now < self.renew_at
        {
            return None;
        }
        self.postpone_renewal(now);
        Some(now.saturating_add(self.renew_timeout))
    }

    /// The time at which the next renewal is due.
    ///
    /// While a session is opening, this is instead the time at which the `Open` command is due. The
    /// client sends `Open` only while a write is waiting for the session (`needs_leader`), so the
    /// result is `None` if no write is waiting.
    pub(super) fn next_send(&self, needs_leader: bool) -> Option<Duration> {
        match &self.state {
            State::Absent if self.has_left_idle_session => Some(self.renew_at),
            State::Absent => None,
            State::Opening(opening) => needs_leader.then_some(opening.due),
            State::Open(_) => Some(self.renew_at),
        }
    }

    /// Records that the session has ended in the cluster. Returns its ID, if a session was open.
    pub(super) fn end(&mut self) -> Option<SessionId> {
        let session = self.session()?;
        self.state = State::Absent;
        Some(session)
    }

    /// Whether the client accepts new requests, which it does until `close` is called.
    pub(super) fn accepts_calls(&self) -> bool {
        matches!(self.shutdown, Shutdown::Running)
    }

    /// Begins the user's `close`.
    pub(super) fn begin_draining(&mut self, reply_to: T, deadline: Duration) {
        assert!(self.accepts_calls(), "S9: a client is closed once, but closes again in {:?}", self.state);
        self.shutdown = Shutdown::Draining { reply_to, deadline };
    }

    /// The deadline of `close`, while `close` is waiting for the requests in flight.
    pub(super) fn drain_deadline(&self) -> Option<Duration> {
        if let Shutdown::Draining { deadline, .. } = self.shutdown { Some(deadline) } else { None }
    }

    /// Stops waiting for the requests in flight, and returns the `reply_to` of `close`.
    pub(super) fn finish_draining(&mut self) -> T {
        match std::mem::replace(&mut self.shutdown, Shutdown::Drained) {
            Shutdown::Draining { reply_to, .. } => reply_to,
            Shutdown::Running | Shutdown::Drained => {
                panic!("S9: a call ends once, but no `close` is waiting in {:?}", self.state)
            }
        }
    }
}
