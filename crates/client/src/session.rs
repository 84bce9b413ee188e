//! A client's session as a plain state machine: calls and messages in, messages and outcomes out.
//! No I/O.
//!
//! Numbers calls, sends them until they are answered or their deadline comes, opens and renews the
//! session, and finds the leader and a learner. Upholds the client's half of S9: a sequence names
//! one call, and the mark tells which calls have ended. A call without an answer has failed for
//! certain only if every message with it was refused; otherwise it is unknown. [`Session::step`]
//! checks everything that may be due, whatever happened before. The caller passes the time; delays
//! are drawn from a seed. Absent on purpose: sockets, clocks and tasks (the `driver` module has
//! them), and any assumption about other machines' clocks.

mod calls;
mod congestion;
mod connections;
mod counting;
mod expiry;
mod flights;
mod home;
mod leader;
mod links;
mod messages;
mod questions;
mod reads;
mod reply_time;
mod retry;
mod sending;
#[cfg(test)]
mod tests;
mod watches;

use std::time::Duration;

use bytes::Bytes;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{Operation, Outcome, Refusal, SessionId, check_lengths};
use synod_protocol::message::{Consistency, Message};
use synod_protocol::random::Random;
use synod_protocol::rights::Actor;
use synod_protocol::{Cluster, NodeId, Slot};

use crate::outcome::{At, CallError, Ended, Failure, Told};
use calls::Calls;
use congestion::Congestion;
use flights::Flights;
use home::Home;
use leader::Leader;
use links::Links;
pub use questions::Question;
use questions::{Pending, Questions};
use reads::Reads;
use reply_time::ReplyTime;

/// When the cluster holds too many sessions: delay before this client asks for one again.
const TOO_MANY_RETRY: Duration = Duration::from_millis(500);

/// So many unsent writes may wait even while the cluster is busy.
const UNSENT_LEAST: u64 = 1_024;

/// What the driver must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect<T> {
    /// Connect, then call [`Session::on_link_up`] or [`Session::on_link_down`].
    Dial(NodeId),
    /// Close the connection. No call back.
    HangUp(NodeId),
    /// Send over an established connection.
    Send(NodeId, Message),
    /// Ask the peer of an established connection whether it is there. When it answers, call
    /// [`Session::on_answer`].
    Ask(NodeId),
    /// A call has ended.
    Ended(T, Ended),
}

/// What the driver draws at random for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Randomness {
    /// Seed of the jitter.
    pub seed: u64,
    /// The nonce of the first session. Each later session takes the next number.
    pub nonce: u128,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Life {
    /// No session. The next write opens one.
    None,
    Opening(Opening),
    Open(SessionId),
}

/// The client asks for a session.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Opening {
    nonce: u128,
    /// The tag and the receiver of the message that asks. Absent until it is sent.
    asked: Option<(u64, NodeId)>,
    /// When to ask, or to ask again if no answer comes.
    due: Duration,
    /// How often nobody answered.
    attempts: u32,
}

/// A client's session. `T` is the caller's ticket for a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session<T> {
    life: Life,
    calls: Calls<T>,
    counting: Vec<counting::Counting<T>>,
    /// How long beyond its deadline a transaction waits until its keys are counted.
    counting_time: Duration,
    reads: Reads<T>,
    questions: Questions<T>,
    flights: Flights,
    links: Links,
    leader: Leader,
    home: Home,
    congestion: Congestion,
    random: Random,
    /// The tag of the latest proposal.
    tag: u64,
    next_nonce: u128,
    limits: Limits,
    /// When a reply last ended a call.
    replied: Option<Duration>,
    reply_time: ReplyTime,
    /// When the session was last known to be open.
    open_at: Duration,
    /// When to renew the session: soon after a call has ended as unknown.
    renew_at: Duration,
    renew_every: Duration,
    /// How long a renewal is tried: as long as a call by default. A longer renewal would hold the
    /// mark back.
    renew_deadline: Duration,
    /// Whether the cluster refused to open a session because it holds too many.
    too_many: bool,
    /// For whom it acts, if it may not do everything.
    actor: Option<Actor>,
    /// Set by `close`. The session then takes no new calls.
    closing: Option<Closing<T>>,
    effects: Vec<Effect<T>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Closing<T> {
    /// Waits for the calls under way, at most until this time.
    After(T, Duration),
    Closed,
}

impl<T> Session<T> {
    /// A new client of `cluster`. `deadline` is the default for calls.
    pub fn new(cluster: &Cluster, deadline: Duration, drawn: Randomness) -> Session<T> {
        let mut random = Random::new(drawn.seed);
        let start = random.below(1 << 16) as usize;
        Session {
            life: Life::None,
            calls: Calls::new(cluster.limits.session_window),
            counting: Vec::new(),
            counting_time: Duration::ZERO,
            reads: Reads::new(),
            questions: Questions::new(),
            flights: Flights::default(),
            links: Links::new(&cluster.tuning),
            leader: Leader::new(cluster.proposers.keys().copied().collect(), start),
            home: Home::new(
                cluster.learners.keys().chain(cluster.observers.keys()).copied().collect(),
                start,
            ),
            congestion: Congestion::new(),
            random,
            tag: 0,
            next_nonce: drawn.nonce,
            limits: cluster.limits,
            replied: None,
            reply_time: ReplyTime::default(),
            open_at: Duration::ZERO,
            renew_at: Duration::ZERO,
            renew_every: Duration::from_millis(cluster.tuning.session_ttl_ms) / 3,
            renew_deadline: deadline,
            too_many: false,
            actor: None,
            closing: None,
            effects: Vec::new(),
        }
    }

    /// The same client, but it only does what somebody may.
    pub fn acting_for(self, actor: Option<Actor>) -> Session<T> {
        Session { actor, ..self }
    }

    /// Begins a call that changes something and must end before `deadline`.
    pub fn call(&mut self, ticket: T, operation: Operation<Bytes>, deadline: Duration) {
        let too_many = || (self.room() == 0).then_some(Failure::Busy);
        match self.refuse_early(operation.borrowed().check(&self.limits)).or_else(too_many) {
            Some(failure) => self.end(ticket, Err(failure.into())),
            None => self.calls.begin(operation, Some(ticket), deadline),
        }
    }

    /// Begins a read that must end before `deadline`.
    pub fn read(&mut self, ticket: T, key: Bytes, consistency: Consistency, deadline: Duration) {
        match self.refuse_early(check_lengths(&self.limits, &key, &[])) {
            Some(failure) => self.end(ticket, Err(failure.into())),
            None => self.reads.begin(ticket, key, consistency, deadline),
        }
    }

    /// Asks about many keys. A look must end before `deadline`; a watch may take any time. The
    /// question's number is given here.
    pub fn ask(&mut self, ticket: T, question: Question, deadline: Duration) {
        match self.refuse_early(Ok(())) {
            Some(failure) => self.end(ticket, Err(failure.into())),
            None => _ = self.questions.begin(Some(ticket), question, deadline),
        }
    }

    fn is_reading(&self) -> bool {
        !self.reads.is_empty() || self.questions.is_looking()
    }

    /// Takes no new calls, waits for the calls under way, and ends the session in the cluster.
    pub fn close(&mut self, ticket: T, deadline: Duration) {
        match self.closing {
            None => {
                self.closing = Some(Closing::After(ticket, deadline));
                while let Some(watch) = self.questions.end_watch() {
                    self.end_question(watch, Err(Failure::Closed.into()));
                }
            }
            Some(_) => self.end(ticket, Err(Failure::Closed.into())),
        }
    }

    /// Takes the effects that the driver must carry out.
    pub fn take_effects(&mut self) -> Vec<Effect<T>> {
        std::mem::take(&mut self.effects)
    }

    /// Does everything that is due. Call it after each batch of events, and at
    /// [`Session::next_wake`].
    pub fn step(&mut self, now: Duration) {
        self.congestion.forget(now);
        self.expire(now);
        if self.questions.leaves(now) {
            self.leave_home(now);
        }
        self.questions.keep_level(now);
        self.listen(now);
        self.close_when_idle(now);
        self.renew(now);
        self.resend_overdue(now);
        self.reopen_overdue(now);
        self.reads.send_due_again(now);
        if matches!(self.life, Life::None) && self.calls.has_ready() {
            self.open(now);
        }
        self.find_home(now);
        self.send_commands(now);
        self.send_attach(now);
        self.send_reads(now);
        self.send_questions(now);
        let waits = self.is_waiting(now);
        self.home.wait(waits, now);
    }

    /// When [`Session::step`] must run next if no event comes first.
    pub fn next_wake(&mut self, now: Duration) -> Option<Duration> {
        let wants_leader = self.wants_leader();
        let life = match &self.life {
            Life::None => None,
            Life::Opening(opening) => wants_leader.then_some(opening.due),
            Life::Open(_) => Some(self.renew_at),
        };
        let leader = wants_leader.then_some(self.leader.pause_until);
        let closing = match &self.closing {
            Some(Closing::After(_, deadline)) => Some(*deadline),
            Some(Closing::Closed) | None => None,
        };
        let busy = wants_leader || self.is_waiting(now);
        let links = busy.then(|| self.links.next_change(now)).flatten();
        let beat = busy.then(|| self.links.next_beat()).flatten();
        let certain = [
            self.calls.next_deadline(),
            self.flights.next_due(),
            self.reads.next_wake(),
            self.questions.next_wake(now),
        ];
        let possible = [life, leader, closing, links, beat, self.home.patience_ends(self.reply_patience())];
        // A `possible` time that is past needs no wake-up: the last step has seen it, and waits for
        // an event.
        let possible = possible.into_iter().flatten().filter(|time| *time > now);
        certain.into_iter().flatten().chain(possible).min()
    }

    fn wants_leader(&mut self) -> bool {
        matches!(self.life, Life::Opening(_)) && !self.calls.is_empty() || self.calls.has_ready()
    }

    /// Whether the client waits for something that a learner tells.
    fn is_waiting(&mut self, now: Duration) -> bool {
        let opening = matches!(self.life, Life::Opening(_)) && !self.calls.is_empty();
        opening
            || self.calls.has_pending()
            || self.is_reading()
            || self.calls.has_ready() && self.is_doubtful(now)
    }

    /// Whether the session may have expired, since nothing was heard of it for long. Then the
    /// client asks a learner before it sends commands: commands in an expired session could end as
    /// unknown.
    fn is_doubtful(&self, now: Duration) -> bool {
        matches!(self.life, Life::Open(_)) && now > self.open_at + self.renew_every * 2
    }

    fn refuse_early(&self, checked: Result<(), Refusal>) -> Option<Failure> {
        if self.closing.is_some() { Some(Failure::Closed) } else { checked.err().map(Into::into) }
    }

    /// How many more writes may wait to be sent. Further writes are refused at once: they would
    /// only fill memory until their deadline. While nobody leads, a whole window may wait; while
    /// the cluster is busy, fewer.
    pub fn room(&self) -> u64 {
        let window = self.limits.session_window;
        let most = if self.congestion.is_busy() { UNSENT_LEAST } else { window.max(UNSENT_LEAST) };
        most.saturating_sub(self.calls.unsent() as u64)
    }

    fn end(&mut self, ticket: T, ended: Ended) {
        self.effects.push(Effect::Ended(ticket, ended));
    }

    fn end_question(&mut self, question: Pending<T>, ended: Ended) {
        if let Some(ticket) = question.ticket {
            self.end(ticket, ended);
        } else if let Question::Look(look) = question.question {
            self.end_counting(|it| it.question == look.id, None);
        }
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.effects.push(Effect::Send(to, message));
    }

    /// Ends a call without a reply: failed for certain if every message with it was refused,
    /// otherwise unknown.
    fn end_unanswered(&mut self, call: calls::Call<T>, now: Duration) {
        let error = if call.unresolved > 0 {
            CallError::Unknown
        } else if call.busy || (call.sequence.is_none() && self.congestion.is_busy()) {
            Failure::Busy.into()
        } else if self.too_many {
            Failure::TooManySessions.into()
        } else {
            self.nobody().into()
        };
        if error == CallError::Unknown && call.is_users() {
            // A renewal carries the new mark at once. After that the call can't happen any more.
            self.renew_at = self.renew_at.min(now);
        }
        if let Some(ticket) = call.ticket {
            self.end(ticket, Err(error));
        }
    }

    fn close_when_idle(&mut self, now: Duration) {
        let Some(Closing::After(_, deadline)) = &self.closing else { return };
        let users = self.calls.values().any(calls::Call::is_users);
        if (users || self.is_reading()) && now < *deadline {
            return;
        }
        if let Some(Closing::After(ticket, deadline)) = self.closing.replace(Closing::Closed) {
            match self.life {
                Life::Open(_) => self.calls.begin(Operation::Close, Some(ticket), deadline),
                Life::None | Life::Opening(_) => {
                    self.end(ticket, closed(Slot::ZERO));
                }
            }
        }
    }

    /// Keeps an idle session alive. The renewal's mark also fences calls that ended as unknown.
    fn renew(&mut self, now: Duration) {
        if matches!(self.life, Life::Open(_)) && self.closing.is_none() && now >= self.renew_at {
            self.renew_at = now + self.renew_every;
            self.calls.begin(Operation::KeepAlive, None, now + self.renew_deadline);
        }
    }

    fn open(&mut self, now: Duration) {
        let nonce = self.next_nonce;
        self.next_nonce = nonce.wrapping_add(1);
        self.life = Life::Opening(Opening { nonce, asked: None, due: now, attempts: 0 });
    }
}

fn closed(slot: Slot) -> Ended {
    Ok(At { value: Told::Outcome(Outcome::Closed), slot })
}
