//! The client's protocol logic as a state machine without I/O: calls and messages go in, and
//! [`Effect`]s come out.
//!
//! [`Session`] composes six components. Each owns its state, and none of them uses another:
//!
//! | component | what it owns |
//! |---|---|
//! | `lifecycle` | opening, renewing and closing the session in the cluster |
//! | `routing` | the connections, the presumed leader, and the attached learner |
//! | `writes` | sequence numbers that make retries idempotent, proposals in flight, congestion |
//! | `reads` | reads of single keys |
//! | `queries` | range queries and watches |
//! | `value_limit` | the cluster's limits, and the lookups of a raised one |
//!
//! The session upholds the client's half of S9, as do the client sessions of Ongaro's dissertation
//! (2014, section 6.3): a sequence number names one write, and a low-water mark says which writes
//! have ended. A write without a reply has failed for certain only if every proposal that carried
//! it was refused. Otherwise its outcome is unknown.
//!
//! [`Session::step`] checks everything that may be due, whichever events came before. The driver
//! passes the time, and all jitter is drawn from a seed. The session has no sockets, clocks or
//! tasks, and assumes nothing about the clocks of other machines.

mod dispatch;
mod down_reason;
mod effect;
mod latency;
mod lifecycle;
mod queries;
mod reads;
mod routing;
mod starvation;
#[cfg(test)]
mod tests;
mod value_limit;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use synod_protocol::command::{Operation, Refusal, check_lengths};
use synod_protocol::message::{Consistency, KeyRange, RangeQuery};
use synod_protocol::random::Random;
use synod_protocol::rights::Actor;
use synod_protocol::{Cluster, LearnerId, NodeId, Revision, Slot};

use crate::outcome::Failure;
pub(crate) use down_reason::DownReason;
pub use effect::Effect;
use effect::Effects;
use lifecycle::Lifecycle;
use queries::Queries;
pub use queries::QueryOptions;
pub use queries::QueryRequest;
use reads::Reads;
use routing::{Failover, Router};
use value_limit::KnownLimits;
use writes::{Destination, Writes};

/// The random numbers that the driver draws for a new client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Randomness {
    /// The seed of all jitter.
    pub seed: u64,
    /// The nonce of the first session. Each later session takes the next number.
    pub nonce: u128,
}

/// A client's session. `T` identifies a call to the driver: it is passed in as `reply_to`, and
/// comes back with the call's result in [`Effect::Ended`].
///
/// All times are counted from one fixed moment of the driver's choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session<T> {
    lifecycle: Lifecycle<T>,
    router: Router,
    writes: Writes<T>,
    reads: Reads<T>,
    queries: Queries<T>,
    /// The latest compaction that each learner has reported. It holds for one connection, since the
    /// next may lead to a restored cluster.
    compactions: BTreeMap<NodeId, Revision>,
    /// What slow disks add to a write, and when a peer has last said so.
    disk_delay: Duration,
    disk_delay_at: Duration,
    /// Whether that delay extends the deadlines of writes.
    waits_for_disks: bool,
    limits: KnownLimits,
    /// Whether a write above the known limit asks if that was raised.
    follows_value_limit: bool,
    /// The user whose permissions apply. Without one, the client may do everything.
    actor: Option<Actor>,
    random: Random,
    effects: Effects<T>,
}

impl<T> Session<T> {
    /// Creates a client of `cluster`. `deadline` is the default timeout of a call.
    pub fn new(cluster: &Cluster, deadline: Duration, randomness: Randomness) -> Session<T> {
        let mut random = Random::new(randomness.seed);
        let start = random.below(1 << 16) as usize;
        let ttl = Duration::from_millis(cluster.tuning.session_ttl_ms);
        Session {
            lifecycle: Lifecycle::new(randomness.nonce, ttl, deadline),
            router: Router::new(cluster, start),
            writes: Writes::new(cluster.limits.session_window, cluster.tuning.peer_queue_bytes),
            reads: Reads::new(),
            queries: Queries::new(),
            compactions: BTreeMap::new(),
            disk_delay: Duration::ZERO,
            disk_delay_at: Duration::ZERO,
            waits_for_disks: false,
            limits: KnownLimits::new(cluster.limits),
            follows_value_limit: false,
            actor: None,
            random,
            effects: Effects::new(),
        }
    }

    /// Restricts this client to the permissions of `actor`.
    pub fn acting_for(self, actor: Option<Actor>) -> Session<T> {
        Session { actor, ..self }
    }

    /// Lets writes use a limit of values that an operator has raised. Without this, a value above
    /// the limit of the cluster file is refused at once.
    #[must_use]
    pub fn following_value_limit(self) -> Session<T> {
        Session { follows_value_limit: true, ..self }
    }

    /// Begins a write that must end before `deadline`.
    pub fn call(&mut self, reply_to: T, operation: Operation<Bytes>, deadline: Duration) {
        let checked = operation.borrowed().check(&self.limits.get());
        let needs_lookup = matches!(checked, Err(Refusal::ValueTooLong { .. })) && self.follows_value_limit;
        let checked = if needs_lookup { Ok(()) } else { checked };
        let backpressure = || (self.write_credit() == 0).then_some(Failure::Busy);
        if let Some(failure) = self.early_failure(checked).or_else(backpressure) {
            return self.effects.fail(reply_to, failure);
        }

        if needs_lookup {
            self.look_up_value_limit(deadline);
        }
        self.writes.begin(operation, Some(reply_to), deadline);
    }

    /// Makes the next write wait until a learner has told the limit in force.
    #[cold]
    fn look_up_value_limit(&mut self, deadline: Duration) {
        let deadline = deadline.saturating_add(self.write_grace());
        let query = self.queries.begin(None, QueryRequest::Look(RangeQuery::raised_value_limit()), deadline);
        self.limits.begin_lookup(query, self.writes.next_id());
    }

    /// Holds writes back from the first one that waits for a watch's start or for a lookup.
    fn pause_writes(&mut self) {
        let for_lookup = self.limits.first_paused_write(|write| self.writes.contains(write));
        self.writes.pause_from(self.queries.first_paused_write().into_iter().chain(for_lookup).min());
    }

    /// Begins a read of one key that must end before `deadline`.
    pub fn read(&mut self, reply_to: T, key: Bytes, consistency: Consistency, deadline: Duration) {
        match self.early_failure(check_lengths(&self.limits.get(), &key, &[])) {
            Some(failure) => self.effects.fail(reply_to, failure),
            None => self.reads.begin(reply_to, key, consistency, deadline),
        }
    }

    /// Begins a range query that must end before `deadline`, or a watch, which has no deadline.
    /// The session overwrites the request's `id`.
    pub fn query(&mut self, reply_to: T, request: QueryRequest, options: QueryOptions, deadline: Duration) {
        if let Some(failure) = self.early_failure(Ok(())) {
            return self.effects.fail(reply_to, failure);
        }
        let id = self.queries.begin(Some(reply_to), request, deadline);
        self.queries.set_options(id, options);
    }

    /// The options of the range query or watch that is sent under this id.
    pub(crate) fn query_options(&self, id: u64) -> Option<&QueryOptions> {
        self.queries.options(id)
    }

    /// The number by which this client knows its next write.
    pub(crate) fn next_write(&self) -> u64 {
        self.writes.next_id()
    }

    /// The operation of the write with this number, unless that has ended.
    pub(crate) fn open_write(&self, number: u64) -> Option<Operation<&[u8]>> {
        self.writes.operation(number)
    }

    /// Asks for the revision after which a watch of these keys starts. Writes that begin later are
    /// sent only once it is known, or the watch is cancelled.
    pub(crate) fn start_watch(&mut self, reply_to: T, keys: KeyRange) {
        match self.early_failure(Ok(())) {
            Some(failure) => self.effects.fail(reply_to, failure),
            None => self.queries.begin_start(reply_to, keys, self.writes.next_id()),
        }
    }

    /// Begins a call that succeeds once no earlier write can take effect any more.
    pub(crate) fn settle(&mut self, reply_to: T, deadline: Duration) {
        match self.early_failure(Ok(())) {
            Some(failure) => self.effects.fail(reply_to, failure),
            None => self.writes.begin_fence(reply_to, deadline),
        }
    }

    /// Fails a call at once, as if nobody had taken it until its deadline.
    #[cold]
    pub(crate) fn diagnose(&mut self, reply_to: T) {
        self.effects.fail(reply_to, self.router.failure());
    }

    /// The reason to fail a call without sending it: the client is closing, or `checked` says that
    /// the call exceeds the cluster's limits.
    fn early_failure(&self, checked: Result<(), Refusal>) -> Option<Failure> {
        if self.lifecycle.accepts_calls() { checked.err().map(Into::into) } else { Some(Failure::Closed) }
    }

    /// How many more writes may wait to be sent. This is the session's backpressure: further writes
    /// fail at once as [`Failure::Busy`], because they would only fill memory until their deadline.
    /// While there is no leader, a whole session window of writes may wait. While the cluster is
    /// busy, fewer may.
    pub fn write_credit(&self) -> u64 {
        self.writes.credit()
    }

    /// Cancels each watch whose `reply_to` satisfies `is_abandoned`, and returns no result for it.
    pub fn cancel_watches(&mut self, is_abandoned: impl Fn(&T) -> bool) {
        let cancelled = self.queries.cancel_watches(is_abandoned);
        self.router.unwatch(cancelled, &mut self.effects);
    }

    /// Makes the watches of these keys return soon, even if nothing has changed.
    pub(crate) fn request_progress(&mut self, keys: &BTreeSet<KeyRange>) {
        let replaced = self.queries.request_progress(keys);
        self.router.unwatch(replaced, &mut self.effects);
    }

    /// See [`Client::wait_for_counts`](crate::Client::wait_for_counts).
    pub fn wait_for_counts(&mut self, longer: Duration) {
        self.queries.set_delete_count_grace(longer);
    }

    pub(crate) fn wait_for_disks(&mut self) {
        self.waits_for_disks = true;
    }

    /// By how much writes may outlast their deadlines.
    #[inline]
    fn write_grace(&self) -> Duration {
        if self.waits_for_disks { 3 * self.disk_delay } else { Duration::ZERO }
    }

    /// See [`Client::frugal`](crate::Client::frugal). `home` is the learner in this process.
    pub(crate) fn make_frugal(&mut self, home: Option<LearnerId>) {
        self.router.make_frugal(home);
        if home.is_some() {
            self.queries.probe_rarely();
        }
    }

    /// Sets the learner in this process, which the client prefers to the others.
    pub(crate) fn set_home(&mut self, home: Option<LearnerId>) {
        self.router.set_home(home);
    }

    pub(crate) fn leave_idle_sessions(&mut self) {
        self.lifecycle.leave_idle_sessions();
    }

    /// Refuses new calls, waits for the calls in flight, and then ends the session in the cluster.
    pub fn close(&mut self, reply_to: T, deadline: Duration) {
        if self.lifecycle.accepts_calls() {
            self.lifecycle.begin_draining(reply_to, deadline);
            self.queries.fail_watches(&Failure::Closed, &mut self.effects);
            self.queries.fail_starts(&Failure::Closed, &mut self.effects);
            self.writes.advance_fences(Duration::MAX, &Failure::Closed, &mut self.effects);
        } else {
            self.effects.fail(reply_to, Failure::Closed);
        }
    }

    /// Takes the effects that the driver must carry out, in order.
    pub fn take_effects(&mut self) -> Vec<Effect<T>> {
        self.effects.take()
    }

    /// Does everything that is due. Call it after each batch of events, and at
    /// [`Session::next_wake`].
    pub fn step(&mut self, now: Duration) {
        self.writes.expire_congestion(now);
        self.expire_calls(now);
        if self.writes.has_fences() {
            self.writes.advance_fences(now, &self.router.failure(), &mut self.effects);
        }
        if self.queries.has_starts() || self.limits.has_lookups() {
            self.pause_writes();
        }
        if self.queries.take_failover_request(now) {
            self.switch_learner(now);
        }
        self.queries.probe_progress_if_due(now);
        self.check_keepalives(now);
        self.close_if_drained(now);
        if let Some(deadline) = self.lifecycle.take_due_renewal(now) {
            self.renew(deadline, now);
        }
        self.retry_timed_out(now);
        if self.lifecycle.is_absent() && self.writes.has_ready() {
            self.lifecycle.begin_opening(now);
        }
        if self.router.is_latency_probe_due(now) {
            self.latency_probe(now);
        }
        self.select_learner(now);
        self.send_proposals(now);
        self.send_to_learner(now);
        let awaits_learner = self.awaits_learner(now);
        self.router.set_awaiting_reply(awaits_learner, now);
    }

    /// Renews the session, or leaves it. After that, a read takes the place of each renewal: a
    /// client that asks nothing would miss reconfigurations until all members that it knows are
    /// gone.
    #[cold]
    fn renew(&mut self, deadline: Duration, now: Duration) {
        let is_idle = self.writes.is_empty() && !self.writes.has_fences() && !self.queries.awaits_learner();
        if self.lifecycle.session().is_none() || is_idle && self.lifecycle.leave() {
            self.on_session_ended(now);
            self.queries.begin(None, QueryRequest::Look(RangeQuery::read_barrier(0)), deadline);
        } else {
            if self.writes.is_empty() {
                self.lifecycle.on_lone_renewal(self.writes.next_id());
            }
            self.writes.begin(Operation::KeepAlive, None, deadline);
        }
    }

    /// When [`Session::step`] must run next if no event comes first.
    pub fn next_wake(&mut self, now: Duration) -> Option<Duration> {
        let needs_leader = self.needs_leader();
        let needs_links = needs_leader || self.awaits_learner(now);
        // One of these times that has passed needs no wake-up: the last step has seen it, and is
        // waiting for an event.
        let conditional = [
            self.lifecycle.next_send(needs_leader),
            self.lifecycle.drain_deadline(),
            needs_leader.then(|| self.router.paused_until()),
            needs_links.then(|| self.router.next_link_change(now)).flatten(),
            needs_links.then(|| self.router.next_keepalive()).flatten(),
            self.learner_deadline(),
            self.router.next_latency_probe_step(),
        ];
        let conditional = conditional.into_iter().flatten().filter(|time| *time > now).min();
        let wakes = [
            self.writes.next_wake(self.write_grace()),
            self.reads.next_wake(),
            self.queries.next_wake(now),
            conditional,
        ];
        wakes.into_iter().flatten().min()
    }

    /// Whether a write waits for the session to open.
    fn awaits_session(&self) -> bool {
        self.lifecycle.is_opening() && !self.writes.is_empty()
    }

    /// Whether a read or a query needs a learner's reply soon.
    fn is_reading(&self) -> bool {
        !self.reads.is_empty() || self.queries.awaits_learner()
    }

    /// Whether there is something to propose.
    fn needs_leader(&mut self) -> bool {
        self.awaits_session() || self.writes.has_ready()
    }

    /// Whether the client waits for a reply from a learner.
    #[inline]
    fn awaits_learner(&mut self, now: Duration) -> bool {
        self.writes.awaits_replies() || self.is_reading() || self.writes_await_session(now)
    }

    /// Whether a write waits for the session to open, or to be confirmed.
    #[inline(never)]
    fn writes_await_session(&mut self, now: Duration) -> bool {
        self.awaits_session() || self.writes.has_ready() && self.lifecycle.may_have_expired(now)
    }

    /// Whether the client needs its connections. An idle client dials nobody and sends no
    /// keepalives.
    fn needs_links(&mut self, now: Duration) -> bool {
        self.awaits_learner(now) || self.needs_leader()
    }

    /// How long a reply may take before it counts as late.
    fn reply_timeout(&self) -> Duration {
        let estimate = self.writes.reply_timeout().max(self.reads.reply_timeout());
        let timeout = writes::cap_timeout(estimate, || self.router.max_round_trip());
        // A read may wait for the acceptors, and then for the write that they report.
        if self.disk_delay.is_zero() { timeout } else { timeout + 2 * self.disk_delay }
    }

    /// When the client gives up on its attached learner, unless a reply comes first.
    fn learner_deadline(&self) -> Option<Duration> {
        self.router.learner_deadline(|| self.reply_timeout())
    }

    /// Ends the calls whose deadline has come. If the cluster file is another cluster's, it ends
    /// all calls at once, because no learner will ever take them.
    fn expire_calls(&mut self, now: Duration) {
        let is_wrong_cluster = self.router.is_wrong_cluster();
        let until = if is_wrong_cluster { Duration::MAX } else { now };
        let cause = || self.router.failure();
        let write_cause = || self.lifecycle.open_failure().unwrap_or_else(cause);
        let writes_until = until.saturating_sub(self.write_grace());
        if self.writes.expire(writes_until, write_cause, &mut self.effects) {
            self.lifecycle.fence_unknown_writes(now);
        }
        self.reads.expire(until, cause, &mut self.effects);
        if is_wrong_cluster {
            self.queries.fail_all(cause, &mut self.effects);
            self.router.clear_mismatches();
        } else {
            self.queries.expire(now, cause, &mut self.effects);
        }
    }

    fn check_keepalives(&mut self, now: Duration) {
        if self.needs_links(now) {
            for failover in self.router.check_keepalives(now, &mut self.random, &mut self.effects) {
                self.fail_over(failover, now);
            }
        }
    }

    /// Finishes [`Session::close`] once the user's calls have ended, or its deadline has come.
    fn close_if_drained(&mut self, now: Duration) {
        let Some(deadline) = self.lifecycle.drain_deadline() else { return };
        if (self.writes.has_user_calls() || self.is_reading()) && now < deadline {
            return;
        }
        let reply_to = self.lifecycle.finish_draining();
        match self.lifecycle.session() {
            Some(_) => self.writes.begin(Operation::Close, Some(reply_to), deadline),
            None => self.effects.complete_close(reply_to, Slot::ZERO),
        }
    }

    /// Queues the proposals and reads whose reply is overdue for another attempt.
    fn retry_timed_out(&mut self, now: Duration) {
        while let Some((to, timeouts)) = self.writes.take_timeout(now, |node| self.router.is_leader(node)) {
            self.router.on_proposal_timeout(to, timeouts, now);
        }
        if !self.writes.is_empty()
            && let Some((to, timeouts)) = self.lifecycle.take_open_timeout(now)
        {
            self.router.on_proposal_timeout(to, timeouts, now);
        }
        if self.reads.resend_timed_out(now) {
            self.switch_learner(now);
        }
    }

    /// Leaves an attached learner that has been silent for too long, and dials one if necessary.
    fn select_learner(&mut self, now: Duration) {
        if !self.needs_links(now) {
            return;
        }
        if self.learner_deadline().is_some_and(|deadline| now >= deadline) {
            self.switch_learner(now);
        }
        self.router.dial_learner(now, &mut self.effects);
    }

    /// Looks for a quicker learner, and moves there.
    #[cold]
    fn latency_probe(&mut self, now: Duration) {
        let is_active = self.writes.has_user_calls() || self.is_reading();
        if let Some(failover) = self.router.latency_probe(is_active, now, &mut self.random, &mut self.effects)
        {
            self.fail_over(failover, now);
        }
    }

    fn switch_learner(&mut self, now: Duration) {
        let failover = self.router.switch_learner(now, &mut self.effects);
        self.fail_over(failover, now);
    }

    /// Queues everything for another attempt that the router's change of peers has left unanswered.
    fn fail_over(&mut self, failover: Failover, now: Duration) {
        if let Some(node) = failover.disconnected {
            self.writes.check_invariants();
            self.resend_proposals(node, now);
        }
        if failover.resend_reads {
            self.reads.resend_all();
        }
        if failover.resend_queries {
            self.queries.resend_all();
        }
    }

    /// `node` won't answer the proposals that it got, so they go elsewhere without a delay.
    fn resend_proposals(&mut self, node: NodeId, now: Duration) {
        self.writes.resend_proposals_to(node);
        self.lifecycle.resend_open_to(node, now);
    }

    /// Proposes the ready writes, or the opening of a session, if some node can take them.
    fn send_proposals(&mut self, now: Duration) {
        let session = self.lifecycle.session();
        let is_ready = match session {
            Some(_) if !self.writes.can_propose() => false,
            Some(_) if self.lifecycle.may_have_expired(now) => return self.confirm_session(now),
            Some(_) => true,
            None => self.lifecycle.is_open_due(now) && !self.writes.is_empty(),
        };
        if !is_ready {
            return;
        }
        self.router.adapt_to_load(|| self.writes.has_backlog(), now);
        let Some(node) = self.router.route_proposal(now, &mut self.effects) else { return };
        let to =
            Destination { node, max_round_trip: self.router.max_round_trip(), disk_delay: self.disk_delay };
        let (actor, random, effects) = (self.actor.as_ref(), &mut self.random, &mut self.effects);
        match session {
            Some(session) => {
                self.writes.propose_calls(session, actor, to, now, random, effects);
                self.lifecycle.postpone_renewal(now);
            }
            None => self.lifecycle.send_open(node, now, |nonce, timeouts| {
                self.writes.propose_open(nonce, timeouts, actor, to, random, effects)
            }),
        }
    }

    /// Writes wait to hear that their session is open, which only the reply to an `Attach` tells.
    /// A learner that answers reads never times out, so no failover would send one (I15).
    #[cold]
    fn confirm_session(&mut self, now: Duration) {
        if self.lifecycle.take_due_confirmation(now) {
            self.router.invalidate_attachment();
        }
    }

    /// Sends the attachment, the reads and the queries to the attached learner. The attachment goes
    /// out after the proposals and names their sequence numbers, so that no reply is missed.
    fn send_to_learner(&mut self, now: Duration) {
        let Some(learner) = self.router.connected_learner() else { return };
        if self.awaits_learner(now) {
            if let Some(session) = self.lifecycle.session() {
                self.router.attach_session(session, self.writes.awaited_sequences(), &mut self.effects);
            } else if let Some(nonce) = self.lifecycle.nonce() {
                self.router.attach_nonce(nonce, &mut self.effects);
            }
        }
        if self.reads.has_unsent() {
            self.reads.send(learner, self.reply_timeout(), now, &mut self.random, &mut self.effects);
        }
        if !self.queries.is_empty() {
            self.queries.send(learner, self.reply_timeout(), now, &mut self.effects);
        }
    }
}
