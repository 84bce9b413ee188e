//! The writes of a client's session: batching them into proposals, retrying them, and reporting
//! whether each succeeded, failed for certain, or has an unknown outcome.
//!
//! The writes that are ready share a proposal, up to a size limit. A proposal is retried after a
//! timeout with exponential backoff, and without waiting for the timeout if it is refused or its
//! connection is lost. Each retry sends another *copy* of a write under the same sequence number.
//! The cluster deduplicates the copies, so the write takes effect at most once (rule S9).
//!
//! A write with an unknown outcome is *fenced*, so that it can't take effect later. To do that, the
//! session sends a *renewal* (an empty write), which reports that the client has stopped waiting
//! for that write's sequence number. After the renewal, the cluster won't apply any copy of the
//! write.
//!
//! `calls` holds the pending writes, and `in_flight` the proposals. `congestion` limits the bytes
//! in flight.

mod calls;
mod congestion;
mod in_flight;

use std::time::Duration;

use bytes::Bytes;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Command, Operation, Outcome, Refusal, Reply, SessionId};
use synod_protocol::message::{Message, Propose, ProposeRefusal, ToLearner, ToProposer};
use synod_protocol::metamorphic::Cap;
use synod_protocol::random::Random;
use synod_protocol::rights::Actor;
use synod_protocol::{Backoff, NodeId, Value, wire};
use tracing::warn;

use super::effect::{Effect, Effects};
use super::latency::LatencyEstimator;
use crate::outcome::{At, CallError, Committed, Failure, Response, Results};
pub(super) use calls::CallId;
use calls::{Call, Calls};
use congestion::Congestion;
use in_flight::{InFlight, Proposal};

/// The smallest value of the limit on unsent writes. It applies while the cluster is busy. At other
/// times, the limit is the size of the session window, if that is larger.
pub(super) const MIN_UNSENT_LIMIT: u64 = 1_024;
/// A proposal is sent once its commands have this many bytes. The last command may exceed it.
const PROPOSAL_BYTES: Cap<usize> = Cap::size(wire::CAP_CLIENT / 4, 1..=200);
/// A proposal of at least this size counts as large. A large proposal isn't retried while a peer
/// reports a *transfer* (a large message that is arriving slowly), which may be delaying the
/// proposal or its replies.
const LARGE_PROPOSAL_BYTES: usize = 16 << 10;
/// The session has a backlog if it has more pending writes than this, or if their total size
/// exceeds `BACKLOG_BYTES`. A client that normally sends its proposals through a learner then sends
/// them directly to the leader.
const BACKLOG_CALLS: usize = 16;
const BACKLOG_BYTES: u64 = 64 << 10;
/// The shortest timeout of a proposal. The timeout is longer while replies are slow.
const MIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The timeout of a proposal doubles until it reaches this value plus four round trips.
const MAX_TIMEOUT: Duration = Duration::from_secs(1);

/// The upper limit of a timeout. Without a limit, the timeout would grow forever if replies kept
/// getting lost.
fn max_timeout(max_round_trip: Duration) -> Duration {
    MAX_TIMEOUT + max_round_trip * 4
}

/// Caps an estimated timeout at `max_timeout`.
pub(super) fn cap_timeout(estimate: Duration, max_round_trip: impl FnOnce() -> Duration) -> Duration {
    if estimate <= MAX_TIMEOUT { estimate } else { estimate.min(max_timeout(max_round_trip())) }
}

/// The node to which a proposal is sent, and the delays that affect the proposal's timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Destination {
    /// A proposer, or a learner that forwards the proposal to the leader.
    pub(super) node: NodeId,
    /// The round-trip time of the slowest connected peer.
    pub(super) max_round_trip: Duration,
    /// The latency that slow disks add to a write.
    pub(super) disk_delay: Duration,
}

/// The action that the session must take after the reply to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(super) enum FollowUp {
    None,
    /// An application's write has ended with an unknown outcome. It must be fenced, so that it
    /// can't take effect later.
    Fence,
    /// The write was the session's `Close`, and has succeeded.
    SessionClosed,
    /// The cluster doesn't have the session any more.
    SessionGone,
}

/// A pending `Client::settle` request, which fences all earlier writes. It waits until those writes
/// have completed, successfully or not, and is then sent as a renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fence<T> {
    /// The ID of the first write that began after this fence.
    next_id: CallId,
    reply_to: T,
    deadline: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Writes<T> {
    calls: Calls<T>,
    fences: Vec<Fence<T>>,
    in_flight: InFlight,
    congestion: Congestion,
    latency: LatencyEstimator,
    /// The tag of the latest proposal. Tags number the proposals from 1, and a refusal identifies
    /// its proposal by the tag.
    last_tag: u64,
    /// When the latest reply to a pending write arrived.
    last_reply_at: Option<Duration>,
}

impl<T> Writes<T> {
    /// `window` is the size of the *session window*: how many consecutive sequence numbers the
    /// cluster can deduplicate for one session. Further writes must wait. So must the writes that
    /// wouldn't fit into a send queue of `send_queue_bytes`.
    pub(super) fn new(window: u64, send_queue_bytes: u64) -> Writes<T> {
        Writes {
            calls: Calls::new(window),
            fences: Vec::new(),
            in_flight: InFlight::default(),
            congestion: Congestion::new(send_queue_bytes),
            latency: LatencyEstimator::default(),
            last_tag: 0,
            last_reply_at: None,
        }
    }

    /// Queues a write. `reply_to` is `None` for the session's automatic renewals.
    #[inline]
    pub(super) fn begin(&mut self, operation: Operation<Bytes>, reply_to: Option<T>, deadline: Duration) {
        self.calls.begin(operation, reply_to, deadline);
    }

    /// The id that the next write gets.
    pub(super) fn next_id(&self) -> CallId {
        self.calls.next_id()
    }

    /// Holds back the write `id` and all later writes, until the next call of this method. `None`
    /// releases all writes.
    pub(super) fn pause_from(&mut self, id: Option<CallId>) {
        self.calls.pause_from(id);
    }

    /// Whether this write is still pending.
    pub(super) fn contains(&self, id: CallId) -> bool {
        self.calls.contains(id)
    }

    pub(super) fn operation(&self, id: CallId) -> Option<Operation<&[u8]>> {
        self.calls.get(id).map(|call| call.operation.borrowed())
    }

    /// Fails a write that was held back if it exceeds these limits.
    pub(super) fn refuse_if_too_long(&mut self, id: CallId, limits: &Limits, effects: &mut Effects<T>) {
        if let Some(Err(refusal)) = self.calls.get(id).map(|call| call.operation.borrowed().check(limits))
            && let Some(reply_to) = self.calls.remove(id).and_then(|call| call.reply_to)
        {
            effects.fail(reply_to, Failure::Refused(refusal));
        }
    }

    /// Queues a fence for all writes that have begun.
    pub(super) fn begin_fence(&mut self, reply_to: T, deadline: Duration) {
        self.fences.push(Fence { next_id: self.calls.next_id(), reply_to, deadline });
    }

    pub(super) fn has_fences(&self) -> bool {
        !self.fences.is_empty()
    }

    /// Fails each fence whose deadline is at or before `until`, with the error `cause`. For each
    /// remaining fence, queues the renewal once all writes before the fence have completed.
    pub(super) fn advance_fences(&mut self, until: Duration, cause: &Failure, effects: &mut Effects<T>) {
        for fence in std::mem::take(&mut self.fences) {
            if fence.deadline <= until {
                effects.fail(fence.reply_to, cause.clone());
            } else if self.calls.have_ended_before(fence.next_id) {
                self.calls.begin(Operation::KeepAlive, Some(fence.reply_to), fence.deadline);
            } else {
                self.fences.push(fence);
            }
        }
    }

    /// How many more writes the application may queue before it gets backpressure.
    pub(super) fn credit(&self) -> u64 {
        let window = self.calls.window_size();
        let limit = if self.congestion.is_busy() { MIN_UNSENT_LIMIT } else { window.max(MIN_UNSENT_LIMIT) };
        limit.saturating_sub(self.unsent() as u64)
    }

    /// How many writes wait to be sent, for the first time or again.
    pub(super) fn unsent(&self) -> usize {
        self.calls.unsent()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.calls.iter().nth(BACKLOG_CALLS).is_some()
            || self.calls.iter().map(Call::bytes).sum::<u64>() > BACKLOG_BYTES
    }

    /// Whether any write from the application is pending. Renewals and `Close` don't count.
    pub(super) fn has_user_calls(&self) -> bool {
        self.calls.iter().any(Call::is_from_user)
    }

    /// Whether a write is *ready*: it is waiting to be sent, and fits in the session window.
    pub(super) fn has_ready(&mut self) -> bool {
        self.calls.has_ready()
    }

    /// Whether a write is ready, and fits the congestion window too.
    pub(super) fn can_propose(&mut self) -> bool {
        self.congestion.allows(self.calls.in_flight_bytes()) && self.calls.has_ready()
    }

    /// Whether any write that was sent is waiting for its reply.
    pub(super) fn awaits_replies(&self) -> bool {
        self.calls.awaits_replies()
    }

    /// The sequence numbers of the writes that are waiting for their replies, in order.
    pub(super) fn awaited_sequences(&self) -> impl Iterator<Item = u64> + '_ {
        self.calls.awaited().map(|(sequence, _)| sequence)
    }

    /// The write that waits for the reply to `sequence`.
    pub(super) fn call_of(&self, sequence: u64) -> Option<CallId> {
        self.calls.by_sequence(sequence)
    }

    /// How long the reply to a write may take, judging by the earlier ones.
    pub(super) fn reply_timeout(&self) -> Duration {
        self.latency.timeout()
    }

    /// The time of the next deadline or proposal timeout. `grace` is how long a write may continue
    /// beyond its deadline because the cluster's disks are slow.
    pub(super) fn next_wake(&self, grace: Duration) -> Option<Duration> {
        let deadline = self.calls.next_deadline().map(|deadline| deadline.saturating_add(grace));
        let wake = match (deadline, self.in_flight.next_due()) {
            (Some(deadline), Some(due)) => Some(deadline.min(due)),
            (deadline, due) => deadline.or(due),
        };
        if self.has_fences() {
            self.fences.iter().map(|fence| fence.deadline).chain(wake).min()
        } else {
            wake
        }
    }

    /// Panics if the bookkeeping is inconsistent. It visits every write, so it runs only when a
    /// connection or the session is lost.
    pub(super) fn check_invariants(&self) {
        self.calls.check_invariants();
        self.in_flight.check_invariants(self.last_tag);
    }

    /// Sends a proposal that opens a session. `timeouts` is the number of earlier attempts that got
    /// no reply. Returns the tag and the timeout of the proposal.
    pub(super) fn propose_open(
        &mut self,
        nonce: u128,
        timeouts: u32,
        actor: Option<&Actor>,
        to: Destination,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) -> (u64, Duration) {
        assert!(
            !self.awaits_replies(),
            "S9: no sequence number outlives its session, but {:?} wait while the next one opens",
            self.awaited_sequences().collect::<Vec<_>>()
        );
        let mut batch = BatchBuilder::default();
        push_command(&mut batch, &Command::Open { nonce }, actor);
        (self.send(to.node, batch.finish().0, effects), self.backoff(timeouts, to, random))
    }

    /// Proposes as many ready writes as the session window and the congestion window allow.
    pub(super) fn propose_calls(
        &mut self,
        session: SessionId,
        actor: Option<&Actor>,
        to: Destination,
        now: Duration,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) {
        let mut propose = |writes: &mut Self, batch: &mut BatchBuilder, calls: Vec<CallId>, timeouts: u32| {
            let timeout = writes.backoff(timeouts, to, random);
            let is_large = batch.len() >= LARGE_PROPOSAL_BYTES;
            // Extend the timeout of a large proposal by one microsecond per byte. On a slow link,
            // it could otherwise be resent before the peer first reports that it is arriving.
            let due = now + timeout + Duration::from_micros(if is_large { batch.len() as u64 } else { 0 });
            let tag = writes.send(to.node, batch.finish().0, effects);
            let proposal = Proposal { to: to.node, sent_at: now, timeout, due, is_large, calls };
            writes.in_flight.insert(tag, proposal);
        };

        let mut batch = BatchBuilder::default();
        let (mut calls, mut timeouts, max_bytes) = (Vec::new(), 0, PROPOSAL_BYTES.get());
        while self.congestion.allows(self.calls.in_flight_bytes())
            && let Some(id) = self.calls.next_ready()
        {
            if let Some(command) = self.calls.command(id, session) {
                push_command(&mut batch, &command, actor);
            }
            timeouts = timeouts.max(self.calls.on_sent(id, self.last_tag + 1, now));
            calls.push(id);
            if batch.len() >= max_bytes {
                propose(self, &mut batch, std::mem::take(&mut calls), timeouts);
            }
        }

        if !batch.is_empty() {
            propose(self, &mut batch, calls, timeouts);
        }
    }

    /// Sends one proposal, and returns its tag.
    fn send(&mut self, to: NodeId, commands: Value, effects: &mut Effects<T>) -> u64 {
        self.last_tag += 1;
        let propose = Propose { tag: self.last_tag, commands };
        let message = match to {
            NodeId::Learner(_) => Message::Learner(ToLearner::Forward(propose)),
            NodeId::Proposer(_) => Message::Proposer(ToProposer::Propose(propose)),
            NodeId::Acceptor(_) | NodeId::Client(_) => {
                unreachable!("proposals go to proposers and learners, not to {to}")
            }
        };
        effects.push(Effect::Send(to, message));
        self.last_tag
    }

    /// The timeout of a proposal whose writes have already timed out `timeouts` times. It grows
    /// exponentially, with jitter.
    fn backoff(&self, timeouts: u32, to: Destination, random: &mut Random) -> Duration {
        let min = MIN_TIMEOUT.max(self.latency.timeout());
        Backoff::new(min, max_timeout(to.max_round_trip)).jittered(timeouts, random) + to.disk_delay
    }

    /// Finds the next proposal that has timed out, and queues its writes for a retry. Returns the
    /// node to which it was sent, and the highest number of timeouts among those writes.
    pub(super) fn take_timeout(
        &mut self,
        now: Duration,
        is_leader: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, u32)> {
        while let Some((tag, mut proposal)) = self.in_flight.take_due(now) {
            proposal.calls.retain(|id| self.calls.contains(*id));
            if proposal.calls.is_empty() {
                continue;
            }

            let Proposal { to, sent_at, timeout, .. } = proposal;
            // If other writes get replies, the leader is only slow, and retries would make it
            // slower. So keep waiting, unless the proposal is older than `MAX_TIMEOUT`.
            let has_progress = self.last_reply_at.is_some_and(|at| at > sent_at && now < at + timeout);
            if has_progress && is_leader(to) && now < sent_at + MAX_TIMEOUT {
                self.in_flight.insert(tag, Proposal { due: now + timeout, ..proposal });
                continue;
            }

            let timeouts = proposal.calls.iter().filter_map(|id| self.calls.on_timeout(*id, tag)).max();
            // Keep tracking the proposal. A refusal may still arrive, and would prove that these
            // copies had no effect.
            self.in_flight.insert(tag, Proposal { due: now + MAX_TIMEOUT, ..proposal });
            return Some((to, timeouts.unwrap_or(0)));
        }
        None
    }

    /// Postpones to `until` the retries of all large proposals, and of all proposals that were sent
    /// to `node`. Returns whether any large proposal is unanswered.
    pub(super) fn postpone_retries(&mut self, node: Option<NodeId>, until: Duration) -> bool {
        let mut has_large = false;
        self.in_flight.postpone(until, |proposal| {
            let is_unanswered = proposal.calls.iter().any(|id| self.calls.contains(*id));
            has_large |= is_unanswered && proposal.is_large;
            is_unanswered && (proposal.is_large || Some(proposal.to) == node)
        });
        has_large
    }

    /// Queues a retry for every write whose latest copy was sent to `node`.
    pub(super) fn resend_proposals_to(&mut self, node: NodeId) {
        for (tag, proposal) in self.in_flight.sent_to(node) {
            for id in &proposal.calls {
                self.calls.requeue(*id, tag);
            }
        }
    }

    /// Queues the writes of a refused proposal for a retry. Returns when the proposal was sent, or
    /// nothing if the refusal is stale.
    pub(super) fn on_refused(&mut self, tag: u64, reason: ProposeRefusal) -> Option<Duration> {
        let proposal = self.in_flight.remove(tag)?;
        for id in proposal.calls {
            self.calls.on_refused(id, tag, matches!(reason, ProposeRefusal::Busy { .. }));
        }
        Some(proposal.sent_at)
    }

    /// Shrinks the congestion window, because a proposal sent at `sent_at` was refused with Busy.
    pub(super) fn on_busy(&mut self, sent_at: Duration, paused_until: Duration, now: Duration) {
        self.congestion.on_busy(sent_at, self.calls.in_flight_bytes(), paused_until, now);
    }

    /// Stops applying the congestion window if the last Busy refusal was long ago.
    pub(super) fn expire_congestion(&mut self, now: Duration) {
        self.congestion.expire(now);
    }

    /// Stores a transaction's results until its reply comes.
    pub(super) fn on_txn_results(&mut self, id: CallId, results: Results) {
        self.calls.set_txn_results(id, results);
    }

    /// Handles the reply to the write `id`.
    pub(super) fn on_reply(
        &mut self,
        id: CallId,
        reply: &Reply,
        now: Duration,
        effects: &mut Effects<T>,
    ) -> FollowUp {
        self.last_reply_at = Some(now);
        match reply.outcome {
            Outcome::Refused(Refusal::NoSession) => {
                self.calls.on_no_session(id);
                FollowUp::SessionGone
            }
            Outcome::Refused(refusal) => self.complete_refused(id, refusal, effects),
            _ => self.complete_applied(id, reply, now, effects),
        }
    }

    fn complete_applied(
        &mut self,
        id: CallId,
        reply: &Reply,
        now: Duration,
        effects: &mut Effects<T>,
    ) -> FollowUp {
        let Reply { outcome, slot, .. } = *reply;
        if !self.calls.can_end_as(id, outcome) {
            ignore_mismatched_reply(reply);
            return FollowUp::None;
        }

        let Some(call) = self.calls.remove(id) else { return FollowUp::None };
        self.congestion.on_reply(call.bytes());
        self.latency.record(now.saturating_sub(call.first_sent_at));

        if let Some(reply_to) = call.reply_to {
            let value = match outcome {
                Outcome::Txn { held, revision } => {
                    Response::Committed(Committed { held, revision, seen: call.txn_results })
                }
                outcome => Response::Outcome(outcome),
            };
            effects.complete(reply_to, Ok(At { value, slot }));
        }
        if matches!(outcome, Outcome::Closed) { FollowUp::SessionClosed } else { FollowUp::None }
    }

    /// Ends a write that the state machine has refused.
    fn complete_refused(&mut self, id: CallId, refusal: Refusal, effects: &mut Effects<T>) -> FollowUp {
        let Some(call) = self.calls.remove(id) else { return FollowUp::None };
        // The cluster records most refusals as the write's reply (`is_cached`), and gives that
        // reply to every copy of the write. A refusal that isn't recorded applies to one copy only.
        // If there are other copies, one of them may take effect or have done so, and the outcome
        // is unknown.
        if !refusal.is_cached() && call.unresolved_copies > 1 {
            let needs_fence = self.abandon(call, || refusal.into(), effects);
            return if needs_fence { FollowUp::Fence } else { FollowUp::None };
        }
        if let Some(reply_to) = call.reply_to {
            effects.fail(reply_to, refusal.into());
        }
        FollowUp::None
    }

    /// Removes a write that has been applied, without completing it. The caller takes over
    /// delivering the result. Returns the write's `reply_to` and its deadline.
    pub(super) fn hand_over(&mut self, id: CallId) -> Option<(T, Duration)> {
        let call = self.calls.remove(id)?;
        self.congestion.on_reply(call.bytes());
        Some((call.reply_to?, call.deadline))
    }

    /// Completes the writes whose deadline is at or before `until`. `cause` provides the error for
    /// a write that no node accepted. Returns whether an application's write has ended with an
    /// unknown outcome, and must be fenced.
    #[must_use]
    pub(super) fn expire(
        &mut self,
        until: Duration,
        cause: impl Fn() -> Failure,
        effects: &mut Effects<T>,
    ) -> bool {
        let mut needs_fence = false;
        while let Some(call) = self.calls.take_expired(until) {
            needs_fence |= self.abandon(call, &cause, effects);
        }
        needs_fence
    }

    /// Completes the writes that may have taken effect in `session`, and queues the others for the
    /// next session. `cause` and the return value have the same meaning as in [`Writes::expire`].
    #[must_use]
    pub(super) fn on_session_ended(
        &mut self,
        session: SessionId,
        cause: impl Fn() -> Failure,
        effects: &mut Effects<T>,
    ) -> bool {
        self.check_invariants();
        self.in_flight.clear();

        let mut needs_fence = false;
        for call in self.calls.reset() {
            match call {
                Call { operation: Operation::Close, reply_to: Some(reply_to), .. } => {
                    effects.complete_close(reply_to, session.slot);
                }
                call => needs_fence |= self.abandon(call, &cause, effects),
            }
        }
        needs_fence
    }

    /// Completes a write that has no conclusive reply. The write has failed for certain if all its
    /// copies were refused, and otherwise its outcome is unknown. Returns whether the write must be
    /// fenced.
    fn abandon(&self, call: Call<T>, cause: impl FnOnce() -> Failure, effects: &mut Effects<T>) -> bool {
        let error = if call.unresolved_copies > 0 {
            CallError::Unknown
        } else if call.was_busy || (call.sequence.is_none() && self.congestion.is_busy()) {
            Failure::Busy.into()
        } else {
            cause().into()
        };

        let needs_fence = error == CallError::Unknown && call.is_from_user();
        if let Some(reply_to) = call.reply_to {
            effects.complete(reply_to, Err(error));
        }
        needs_fence
    }
}

/// Adds a command to a proposal. The first command names the `actor` (the user on whose behalf the
/// client acts), so that the leader's fair scheduling can charge the proposal to that user.
#[inline]
fn push_command(batch: &mut BatchBuilder, command: &Command<'_>, actor: Option<&Actor>) {
    match actor {
        Some(actor) if batch.is_empty() => batch.push_signed(command, actor.borrowed()),
        Some(_) | None => batch.push(command),
    }
}

/// Logs a reply that doesn't match the operation of its write. This should never happen, because a
/// sequence number always identifies the same write.
fn ignore_mismatched_reply(reply: &Reply) {
    warn!(session = %reply.session, sequence = reply.sequence, outcome = ?reply.outcome, "ignored a reply that doesn't match the kind of its request (S9)");
}
