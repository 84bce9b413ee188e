//! The event handlers of `Session`, the client's protocol state machine. They pass connection
//! events and server messages on to the session's components, and are arranged in protocol order.
//!
//! Any message may arrive late, twice, or from a node that the client has stopped using. Even then,
//! no request may be completed twice, or with another request's reply.

use std::time::Duration;

use synod_protocol::command::{Opened, Outcome, Reply, SessionId};
use synod_protocol::message::{AttachState, ProposeRefusal, QueryReply, ToClient};
use synod_protocol::transport::LINGER;
use synod_protocol::transport::timeouts::MAX_DISK_DELAY;
use synod_protocol::{Cluster, LearnerId, NodeId, Revision};
use tracing::{debug, trace, warn};

use super::Session;
use super::down_reason::DownReason;
use super::queries::Sender;
use super::writes::{CallId, FollowUp};
use crate::outcome::{At, Committed, Failure, Results};

impl<T> Session<T> {
    /// Handles a dialed connection that has come up. If several learners were dialed, the client
    /// normally attaches to the first one that is up, and hangs up on the others.
    pub fn on_link_up(&mut self, node: NodeId, now: Duration) {
        self.compactions.remove(&node);
        if let Some(failover) = self.router.on_link_up(node, self.actor.as_ref(), now, &mut self.effects) {
            self.fail_over(failover, now);
        }
    }

    /// Handles the reply to a keepalive, which [`Effect::Ask`](super::Effect::Ask) told the driver
    /// to send. Also resets the disk delay to zero if no peer has reported a delay within `LINGER`.
    pub fn on_keepalive_reply(&mut self, node: NodeId, now: Duration) {
        self.router.on_keepalive_reply(node, now);
        if now > self.disk_delay_at + LINGER {
            self.disk_delay = Duration::ZERO;
        }
    }

    /// Records the latency that slow disks add to a write. While this value isn't zero, peers send
    /// it before each reply to a keepalive.
    #[doc(hidden)]
    pub fn on_disk_delay(&mut self, delay: Duration, now: Duration) {
        self.disk_delay = delay.min(MAX_DISK_DELAY);
        self.disk_delay_at = now;
    }

    /// Handles progress of a transfer to or from `node`. A
    /// [transfer](synod_protocol::transport#transfers) is a large message that takes a long time to
    /// cross its connection. Other messages on that connection are delayed but not lost, so their
    /// retries are postponed.
    pub fn on_transfer(&mut self, node: NodeId, now: Duration) {
        self.router.on_transfer(node, now);
        let (until, is_attached) = (now + LINGER, self.router.is_attached_learner(node));

        // A rival is a learner to which the client has connected only to measure its latency. No
        // requests use that connection, so none are delayed.
        if self.router.is_rival(node) {
            return;
        }

        self.writes.postpone_retries(Some(node), until);
        if is_attached {
            self.postpone_reads(until);
        }

        // Don't fail over if the transfer explains why the attached learner is silent. There are
        // two such cases:
        //
        // - The transfer is on the learner's own connection.
        // - The client waits only for writes. The learner can't reply to a write that is still on
        //   its way to the leader.
        if is_attached || !self.is_reading() {
            self.router.postpone_learner_timeout(until);
        }
    }

    /// Handles a notice that the replies of `node` are delayed by a transfer between servers. The
    /// retries of large proposals are postponed, because they could overload a slow link. Small
    /// proposals are retried as usual.
    ///
    /// If `node` is the attached learner, the retries of reads are postponed too. But the client
    /// may still fail over, because another learner may be unaffected.
    pub fn on_delayed(&mut self, node: NodeId, now: Duration) {
        let until = now + LINGER;
        if self.router.is_rival(node) {
            return;
        }

        let has_large_write = self.writes.postpone_retries(None, until);
        let is_attached = self.router.is_attached_learner(node);
        if is_attached {
            self.postpone_reads(until);
        }

        // Don't fail over if there is no other learner. Also don't fail over if the client waits
        // only for writes and one of them is large, because that write may itself cause the delay.
        if (is_attached && self.router.learner_count() == 1) || (has_large_write && !self.is_reading()) {
            self.router.postpone_learner_timeout(until);
        }
    }

    /// Handles a notice that these range queries are queued at `learner`, and restarts their
    /// timeouts. The learner is busy but alive. Resending the queries, to it or to another learner,
    /// would only spread the overload.
    pub(crate) fn on_queued(&mut self, learner: NodeId, ids: &[u64], now: Duration) {
        if !self.router.is_attached_learner(learner) {
            return;
        }

        let mut is_awaited = false;
        for id in ids {
            is_awaited |= self.queries.on_queued(*id, now);
        }
        if is_awaited {
            self.router.on_queued(now);
        }
    }

    /// Handles a sign that the range query `id` is making progress at a learner, or waits in a
    /// queue that does. A query with a `progress_timeout` then gets more time, as long as its
    /// `reply_to` satisfies `is_awaited`.
    pub(crate) fn on_query_progress(&mut self, id: u64, now: Duration, is_awaited: impl Fn(&T) -> bool) {
        self.queries.extend_deadline(id, now, is_awaited);
    }

    fn postpone_reads(&mut self, until: Duration) {
        self.reads.postpone_retries(until);
        self.queries.postpone_retries(until);
    }

    /// Records, for error messages, whether the cluster's ID is unknown. True means that a
    /// connection has come up, but no peer has identified the cluster yet.
    pub(crate) fn set_cluster_unknown(&mut self, is_unknown: bool) {
        self.router.set_cluster_unknown(is_unknown);
    }

    /// Records, for error messages, why this client rejects the servers at its configured
    /// addresses. For example, they may belong to an unrelated cluster. `None` clears the reason.
    pub(crate) fn set_refusal(&mut self, why: Option<String>) {
        self.router.set_refusal(why);
    }

    /// Fails all pending watches with the message `why`. The application can resume them.
    pub(crate) fn interrupt_watches(&mut self, why: String) {
        self.queries.fail_watches(&Failure::NoQuorum { trouble: Some(why) }, &mut self.effects);
    }

    /// Records that `node` has rejected this client, because the client's cluster file or
    /// certificate doesn't match. [`Session::on_link_down`] must be called next.
    pub fn on_mismatch(&mut self, node: NodeId, why: String) {
        self.router.on_mismatch(node, why);
    }

    /// Handles a dial that has failed, or a connection that has ended.
    pub fn on_link_down(&mut self, node: NodeId, why: String, now: Duration) {
        self.on_down(node, DownReason::Other(why), now);
    }

    pub(crate) fn on_down(&mut self, node: NodeId, why: DownReason, now: Duration) {
        let failover = self.router.on_link_down(node, why, now, &mut self.random);
        self.fail_over(failover, now);
    }

    /// Handles a reconfiguration: the members of `cluster` replace those that the client knew.
    pub fn on_members(&mut self, cluster: &Cluster, now: Duration) {
        if let Some(failover) = self.router.reconfigure(cluster, now, &mut self.random, &mut self.effects) {
            self.fail_over(failover, now);
        }
    }

    pub(crate) fn attached_learner(&self) -> Option<LearnerId> {
        self.router.attached_learner()
    }

    /// Attaches to `learner`, if it is a member of the cluster.
    pub(crate) fn attach_to(&mut self, learner: LearnerId, now: Duration) {
        if let Some(failover) = self.router.move_to(learner, now, &mut self.effects) {
            self.fail_over(failover, now);
        }
    }

    /// Handles the client's move to a different cluster at the known addresses. Ends the session
    /// and the watches, because they belonged to the previous cluster.
    pub(crate) fn on_cluster_replaced(&mut self, now: Duration) {
        self.on_session_ended(now);
        self.queries.reset_progress();
        self.queries.fail_watches(&Failure::OTHER_HISTORY, &mut self.effects);
    }

    /// Handles a notice that `learner` can't serve a request yet. The request needs older history,
    /// which that learner is still fetching from other learners. The client fails over, because
    /// another learner may be able to serve the request immediately.
    pub(crate) fn on_try_peer(&mut self, learner: NodeId) {
        if self.router.is_attached_learner(learner) && self.router.learner_count() > 1 {
            self.queries.request_failover();
        }
    }

    /// Records that `learner` has reported a compaction of the history before `revision`.
    pub(crate) fn on_compacted(&mut self, learner: NodeId, revision: Revision) {
        let known = self.compactions.entry(learner).or_default();
        *known = revision.max(*known);
    }

    /// Handles a message from a proposer or a learner.
    pub fn on_message(&mut self, from: NodeId, message: ToClient, now: Duration) {
        match message {
            ToClient::Opened(opened) => self.on_opened(from, &opened, now),
            ToClient::Attached { session, state } => self.on_attached(session, state, now),
            ToClient::Joining => self.router.on_joining(from),
            ToClient::Refused { tag, reason } => self.on_refused(from, tag, reason, now),
            ToClient::Done { session, sequence, revision, steps } => {
                self.on_txn_results(session, sequence, Results { revision, steps });
            }
            ToClient::Replies(replies) => self.on_replies(from, &replies, now),
            ToClient::Counting(reply) => self.on_counting(&reply, now),
            ToClient::ReadReplies(replies) => {
                let mut has_progress = false;
                self.effects.reserve(replies.len());
                for reply in replies.iter() {
                    has_progress |=
                        self.reads.on_reply(from, reply, now, &mut self.random, &mut self.effects);
                }
                if has_progress {
                    self.router.on_read_reply(from, now);
                }
            }
            ToClient::Seen(reply) => self.on_query_reply(from, reply, now),
            // These answer administrative requests, which a session never sends.
            ToClient::SnapshotChunk(_)
            | ToClient::NoSnapshot(_)
            | ToClient::Recalled(_)
            | ToClient::Formed { .. }
            | ToClient::Change { .. }
            | ToClient::Status { .. } => {
                debug!(%from, "ignored a reply to a kind of request that clients never send")
            }
        }
    }

    fn on_opened(&mut self, from: NodeId, opened: &Opened, now: Duration) {
        if !self.lifecycle.on_opened(opened, now) {
            // The session was requested twice, and both requests were answered.
            return debug!(%from, "ignored a stale reply to a request for a new session");
        }
        if let Some(session) = opened.session {
            debug!(%session, learner = %from, "session opened");
        }
        self.router.on_opened(from, opened.session, now);
    }

    fn on_attached(&mut self, session: Option<SessionId>, state: AttachState, now: Duration) {
        let is_current = session.is_some() && session == self.lifecycle.session();
        match state {
            AttachState::Ended if is_current => self.on_session_ended(now),
            AttachState::Open if is_current => self.lifecycle.confirm_open(now),
            // `Behind` means that the learner hasn't yet applied the slot that opened the session.
            // The client just waits until the learner catches up or times out.
            AttachState::Open | AttachState::Behind | AttachState::Ended => {
                trace!(?session, ?state, "attached")
            }
        }
    }

    /// Handles the end of the session in the cluster. Writes that may have taken effect in that
    /// session complete with an unknown outcome, and the other writes move to a new session.
    pub(super) fn on_session_ended(&mut self, now: Duration) {
        let Some(session) = self.lifecycle.end() else { return };
        debug!(%session, "the client's session has ended");
        self.router.invalidate_attachment();

        let cause = || self.lifecycle.open_failure().unwrap_or_else(|| self.router.failure());
        if self.writes.on_session_ended(session, cause, &mut self.effects) {
            self.lifecycle.fence_unknown_writes(now);
        }
    }

    /// Handles the refusal of a proposal. `tag` is the proposal's ID. That proposal will never be
    /// chosen, although another proposal may carry the same commands.
    fn on_refused(&mut self, from: NodeId, tag: u64, reason: ProposeRefusal, now: Duration) {
        let was_open = self.lifecycle.on_open_refused(tag, from, now);
        let Some(sent_at) = was_open.then_some(now).or_else(|| self.writes.on_refused(tag, reason)) else {
            // The client has stopped tracking the proposal, because its writes have completed or
            // their session has ended.
            return trace!(%from, tag, "ignored a stale refusal of a proposal");
        };

        match reason {
            ProposeRefusal::Busy { retry_ms } => {
                self.router.on_busy(Duration::from_millis(retry_ms), now, &mut self.random);
                self.writes.on_busy(sent_at, self.router.paused_until(), now);
            }
            ProposeRefusal::NotLeader { leader } => {
                self.router.on_not_leader(from, leader, now, &mut self.random);
                self.resend_proposals(from, now);
            }
            ProposeRefusal::Malformed => {
                warn!(%from, "a member rejected a proposal as malformed, which indicates incompatible releases or \
                     a bug");
                self.router.on_not_leader(from, None, now, &mut self.random);
            }
        }
    }

    /// Returns the pending write with this sequence number, if `session` is the current session.
    pub(crate) fn awaiting_call(&self, session: SessionId, sequence: u64) -> Option<CallId> {
        if self.lifecycle.session() == Some(session) { self.writes.call_of(sequence) } else { None }
    }

    /// Handles the results of a transaction's steps, which a learner sends separately from the
    /// reply that completes the write. The results normally arrive before that reply. They arrive
    /// later if the learners first have to count the keys that the transaction deleted.
    fn on_txn_results(&mut self, session: SessionId, sequence: u64, results: Results) {
        match self.awaiting_call(session, sequence) {
            Some(id) => self.writes.on_txn_results(id, results),
            None => self.queries.on_delete_count((session, sequence), results, &mut self.effects),
        }
    }

    fn on_replies(&mut self, from: NodeId, replies: &[Reply], now: Duration) {
        let (mut has_progress, mut is_session_gone) = (false, false);
        self.effects.reserve(replies.len());

        for reply in replies {
            let Some(id) = self.awaiting_call(reply.session, reply.sequence) else {
                ignore_stale_reply(from, reply);
                continue;
            };
            if !std::mem::replace(&mut has_progress, true) {
                self.lifecycle.on_reply(id, &reply.outcome, now);
                self.router.on_write_reply(from, now);
            }
            match self.writes.on_reply(id, reply, now, &mut self.effects) {
                FollowUp::None => {}
                FollowUp::Fence => self.lifecycle.fence_unknown_writes(now),
                FollowUp::SessionClosed => self.on_session_ended(now),
                // Process the remaining replies before ending the session. They may refuse other
                // writes with `NoSession` too. A write whose only copy was refused had no effect,
                // so it can be retried in a new session, instead of ending with an unknown outcome.
                FollowUp::SessionGone => is_session_gone = true,
            }
        }

        if is_session_gone {
            self.on_session_ended(now);
        }
    }

    /// Handles a transaction that has committed, but whose results aren't ready because learners
    /// are still counting the keys that it deleted. From here on, the session tracks the
    /// transaction as a query for those results instead of as a write.
    fn on_counting(&mut self, &Reply { session, sequence, slot, outcome }: &Reply, now: Duration) {
        let Outcome::Txn { held, revision } = outcome else { return };
        let Some(id) = self.awaiting_call(session, sequence) else { return };
        self.router.on_learner_progress(now);
        if let Some((reply_to, deadline)) = self.writes.hand_over(id) {
            let committed = At { value: Committed { held, revision, seen: None }, slot };
            self.queries.await_delete_count((session, sequence), reply_to, committed, deadline);
        }
    }

    fn on_query_reply(&mut self, from: NodeId, reply: QueryReply, now: Duration) {
        if self.router.on_latency_probe_reply(from, &reply, now) {
            return;
        }

        // A Busy reply must not restart the learner's timeout. A learner that can't reach a quorum
        // piles up reads, and then replies Busy indefinitely. If each of those replies restarted
        // the timeout, the client would never fail over.
        if reply.sight.is_progress() {
            self.router.on_read_reply(from, now);
        }

        // A write that exceeds the known maximum value size is paused while a query reads the
        // current limit. If this is the reply to that query, either refuse the write or let it
        // proceed.
        if let Some(write) = self.limits.on_reply(&reply) {
            self.writes.refuse_if_too_long(write, &self.limits.get(), &mut self.effects);
            self.pause_writes();
        }

        let compacted = self.compactions.get(&from).copied().unwrap_or_default();
        let sender = Sender { is_attached: self.router.is_attached_learner(from), compacted };
        let learners = self.router.learner_count();
        self.queries.on_reply(reply, sender, learners, now, &mut self.random, &mut self.effects);
    }
}

/// Logs a reply whose write has already completed, or whose session has ended.
fn ignore_stale_reply(from: NodeId, reply: &Reply) {
    trace!(%from, session = %reply.session, sequence = reply.sequence, "ignored a stale reply to a write");
}
