//! The router of a client's session chooses the peer for each message, and fails over when a peer
//! is lost.
//!
//! Proposals go to the presumed leader, or through a learner if the leader can't be reached. Reads
//! and queries go to the attached learner, which also sends the replies to writes. The client
//! subscribes to those replies with an `Attach` message. The submodules are:
//!
//! - `leader` and `attached_learner` choose those two peers.
//! - `links` tracks the connections.
//! - `latency_probe` occasionally times the same read at several learners, to find a faster one.
//! - `home` makes those probes favor a learner in the same process, which is the client's *home*.
//! - `frugality` handles *frugal* clients, which normally keep only one connection because their
//!   process may have thousands of clients.
//! - `diagnosis` builds error messages.
//!
//! Safety doesn't depend on the router: a proposer that doesn't lead refuses proposals, and all
//! learners give the same reply to a write. The router doesn't track requests. When it changes
//! peers, it returns a [`Failover`] that specifies which requests must be resent.

mod attached_learner;
mod diagnosis;
mod frugality;
mod home;
mod latency_probe;
mod leader;
mod links;

use std::time::Duration;

use synod_protocol::advice::Deployment;
use synod_protocol::command::SessionId;
use synod_protocol::message::{Attach, QueryReply, QueryResult, RangeQuery, ToLearner};
use synod_protocol::metamorphic::Cap;
use synod_protocol::random::Random;
use synod_protocol::rights::Actor;
use synod_protocol::transport::keepalive::KeepaliveAction;
use synod_protocol::{Cluster, LearnerId, NodeId, ProposerId, wire};

use super::down_reason::DownReason;
use super::effect::{Effect, Effects};
use crate::outcome::Failure;
use attached_learner::{AttachedLearner, Attachment};
use frugality::{DETOUR_DELAY, Frugality};
use latency_probe::{Action, LatencyProbe};
use leader::{LeaderTracker, Route};
use links::{Availability, Links};

/// The maximum number of sequence numbers in one `Attach`, so that the message fits in a frame. If
/// more writes are pending, the others get their replies when they are retried.
const MAX_ATTACH_SEQUENCES: Cap<usize> = Cap::size(wire::CAP_CLIENT / 16, 1..=4);

/// Specifies which requests must be resent after the router has lost or left a peer.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub(super) struct Failover {
    /// The node whose connection was closed. All proposals that were sent to it must be resent.
    pub(super) disconnected: Option<NodeId>,
    /// Whether all reads must be sent again.
    pub(super) resend_reads: bool,
    /// Whether all range queries and watches must be sent again.
    pub(super) resend_queries: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Router {
    links: Links,
    leader: LeaderTracker,
    learner: AttachedLearner,
    latency_probe: LatencyProbe,
    /// `Some` only for a frugal client, which tries to use a single connection.
    frugality: Option<Frugality>,
    /// The kind of deployment, which determines the advice in error messages.
    deployment: Deployment,
}

/// The learners that serve clients, observers included.
fn learners_of(cluster: &Cluster) -> Vec<LearnerId> {
    cluster.learners.keys().chain(cluster.observers.keys()).copied().collect()
}

fn proposers_of(cluster: &Cluster) -> Vec<ProposerId> {
    cluster.proposers.keys().copied().collect()
}

/// Methods that manage the connections.
impl Router {
    /// `start` selects the first proposer and learner to try. It is random, so that clients spread
    /// across the members.
    pub(super) fn new(cluster: &Cluster, start: usize) -> Router {
        Router {
            links: Links::new(&cluster.tuning),
            leader: LeaderTracker::new(proposers_of(cluster), start),
            learner: AttachedLearner::new(learners_of(cluster), start),
            latency_probe: LatencyProbe::new(),
            frugality: None,
            deployment: Deployment::of(&cluster.name),
        }
    }

    pub(super) fn make_frugal(&mut self, home: Option<LearnerId>) {
        self.frugality = Some(Frugality::default());
        self.set_home(home);
    }

    pub(super) fn set_home(&mut self, home: Option<LearnerId>) {
        let is_frugal = self.frugality.is_some();
        if is_frugal && let Some(home) = home {
            self.links.wait_longer_for(home.into(), DETOUR_DELAY);
        }
        self.latency_probe.set_home(home, is_frugal);
    }

    fn forwards(&self, now: Duration) -> bool {
        self.frugality.as_ref().is_some_and(|it| it.forwards(now))
    }

    /// Lets a frugal client connect directly to the leader, if the client has a backlog of writes.
    #[inline]
    pub(super) fn adapt_to_load(&mut self, has_backlog: impl FnOnce() -> bool, now: Duration) {
        if let Some(frugality) = &mut self.frugality
            && has_backlog()
        {
            frugality.go_direct(now);
        }
    }

    /// Closes the extra connections that a frugal client opened during a backlog or a failover. A
    /// proposal that is lost as a result times out and is retried.
    fn hang_up_on_unused<T>(&mut self, effects: &mut Effects<T>) {
        let learners = self.learner.all().iter().copied().filter(|it| !self.latency_probe.is_rival(*it));
        let nodes = learners.map(NodeId::from).chain(self.leader.all().iter().copied().map(NodeId::from));
        for node in Vec::from_iter(nodes.filter(|it| self.links.is_up(*it) && !self.learner.is(*it))) {
            self.hang_up(node, effects);
        }
    }

    fn dial<T>(&mut self, node: NodeId, now: Duration, effects: &mut Effects<T>) {
        self.links.on_dial(node, now);
        effects.push(Effect::Dial(node));
    }

    fn hang_up<T>(&mut self, node: NodeId, effects: &mut Effects<T>) {
        self.links.on_hang_up(node);
        effects.push(Effect::HangUp(node));
    }

    /// Starts to use a new connection. If the connection leads to a learner, and another learner is
    /// already attached and connected, there are three cases:
    ///
    /// - If the attached learner is failing, the new learner may take over (see
    ///   `AttachedLearner::gives_way_to`). The result then says what must be sent again.
    /// - If a latency probe needs the new learner, both connections are kept.
    /// - Otherwise, the new connection is closed.
    ///
    /// The first message to a learner names the user whose permissions apply, if there is one.
    pub(super) fn on_link_up<T>(
        &mut self,
        node: NodeId,
        actor: Option<&Actor>,
        now: Duration,
        effects: &mut Effects<T>,
    ) -> Option<Failover> {
        let NodeId::Learner(learner) = node else {
            self.links.on_up(node);
            return None;
        };

        let mut failover = None;
        match self.connected_learner().filter(|attached| *attached != learner) {
            None => {
                self.learner.on_connected(now);
                self.latency_probe.on_attached(now);
            }
            Some(attached) if self.learner.gives_way_to(learner, &self.links, now) => {
                self.hang_up(attached.into(), effects);
                self.learner.give_way_to(learner, now);
                self.latency_probe.on_attached(now);
                let disconnected = Some(attached.into());
                failover = Some(Failover { disconnected, resend_reads: true, resend_queries: true });
            }
            Some(_) if self.latency_probe.is_rival(learner) => {}
            Some(_) => {
                self.hang_up(node, effects);
                return None;
            }
        }

        self.links.on_up(node);
        if let Some(actor) = actor {
            effects.send_to_learner(learner, ToLearner::ActsFor(actor.clone()));
        }
        failover
    }

    pub(super) fn on_link_down(
        &mut self,
        node: NodeId,
        why: DownReason,
        now: Duration,
        random: &mut Random,
    ) -> Failover {
        if self.links.is_up(node) {
            self.leader.suspect(node, now);
        } else if self.links.has_failed(node) {
            self.leader.on_unreachable(node);
        }
        self.mark_down(node, why, now, random)
    }

    fn mark_down(&mut self, node: NodeId, why: DownReason, now: Duration, random: &mut Random) -> Failover {
        self.links.on_down(node, why, now, random);
        let was_attached = self.learner.is(node);
        if was_attached {
            self.learner.rotate();
        }
        Failover { disconnected: Some(node), resend_reads: was_attached, resend_queries: was_attached }
    }

    /// Sends the keepalives that are due, and hangs up on peers that haven't replied to an earlier
    /// keepalive. This detects a broken network that loses every message without an error.
    pub(super) fn check_keepalives<T>(
        &mut self,
        now: Duration,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) -> Vec<Failover> {
        let mut failovers = Vec::new();
        for (node, action) in self.links.poll_keepalives(now) {
            match action {
                KeepaliveAction::Wait => {}
                KeepaliveAction::Ask => effects.push(Effect::Ask(node)),
                KeepaliveAction::Silent => {
                    self.hang_up(node, effects);
                    self.leader.on_silent_link(node);
                    failovers.push(self.mark_down(
                        node,
                        DownReason::Other("connected, but not responding".into()),
                        now,
                        random,
                    ));
                }
            }
        }
        failovers
    }

    pub(super) fn on_keepalive_reply(&mut self, node: NodeId, now: Duration) {
        self.links.on_keepalive_reply(node, now);
    }

    /// Records progress of a transfer (a large message that is arriving slowly) to or from `node`.
    pub(super) fn on_transfer(&mut self, node: NodeId, now: Duration) {
        let round_trip = self.links.on_transfer(node, now);
        if self.learner.is(node) {
            self.latency_probe.on_transfer(round_trip);
        }
    }

    /// When [`Router::check_keepalives`] must run next.
    pub(super) fn next_keepalive(&self) -> Option<Duration> {
        self.links.next_keepalive()
    }

    /// The next time at which a dial starts to count as slow, or a node's reconnect backoff ends.
    pub(super) fn next_link_change(&self, now: Duration) -> Option<Duration> {
        self.links.next_change(now)
    }

    /// The round-trip time of the slowest connected peer.
    pub(super) fn max_round_trip(&self) -> Duration {
        self.links.max_round_trip()
    }

    /// Adopts the members of `cluster`, and leaves the attached learner if it isn't one of them.
    pub(super) fn reconfigure<T>(
        &mut self,
        cluster: &Cluster,
        now: Duration,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) -> Option<Failover> {
        let learners = learners_of(cluster);
        let removed = self.learner.current().filter(|learner| !learners.contains(learner));
        let failover = removed.map(|learner| {
            self.hang_up(learner.into(), effects);
            self.mark_down(learner.into(), DownReason::Other("removed from the cluster".into()), now, random)
        });

        self.learner.reconfigure(learners);
        self.leader.reconfigure(proposers_of(cluster));
        failover
    }

    pub(super) fn on_mismatch(&mut self, node: NodeId, why: String) {
        self.links.on_mismatch(node, why);
    }

    /// Whether the learners agree that this client's cluster file or certificate is wrong.
    pub(super) fn is_wrong_cluster(&self) -> bool {
        self.links.mismatch(self.learner.all()).is_some()
    }

    /// Forgets which learners have rejected this client, so that the next request tries them again.
    /// They may have restarted with a different cluster file.
    pub(super) fn clear_mismatches(&mut self) {
        self.links.clear_mismatches();
    }

    pub(super) fn set_cluster_unknown(&mut self, is_unknown: bool) {
        self.links.set_cluster_unknown(is_unknown);
    }

    pub(super) fn set_refusal(&mut self, why: Option<String>) {
        self.links.set_refusal(why);
    }

    /// The error for a request that no node has accepted.
    pub(super) fn failure(&self) -> Failure {
        match self.links.mismatch(self.learner.all()) {
            Some(why) => Failure::Mismatch { why: why.clone() },
            None => Failure::NoQuorum {
                trouble: diagnosis::diagnose(&self.links, &self.leader, &self.learner, self.deployment),
            },
        }
    }
}

/// Methods that route proposals.
impl Router {
    /// Returns the node to which proposals should be sent, or `None` if they must wait. Dials
    /// proposers as necessary.
    pub(super) fn route_proposal<T>(&mut self, now: Duration, effects: &mut Effects<T>) -> Option<NodeId> {
        let relay = self.connected_learner();
        if self.forwards(now) {
            return if now < self.paused_until() { None } else { relay.map(NodeId::from) };
        }

        loop {
            match self.leader.route(&self.links, relay, now) {
                Route::Send(node) => return Some(node),
                Route::Wait => return None,
                // Route again, because another node may be usable while this proposer is being
                // dialed.
                Route::Dial(proposer) => self.dial(proposer.into(), now, effects),
            }
        }
    }

    /// Whether `node` is the presumed leader, or the learner through which a frugal client sends
    /// its proposals.
    pub(super) fn is_leader(&self, node: NodeId) -> bool {
        self.leader.is_target(node) || self.frugality.is_some() && self.learner.is(node)
    }

    /// No proposal is sent before this time.
    pub(super) fn paused_until(&self) -> Duration {
        self.leader.paused_until()
    }

    pub(super) fn on_not_leader(
        &mut self,
        from: NodeId,
        hint: Option<ProposerId>,
        now: Duration,
        random: &mut Random,
    ) {
        self.frugality.iter_mut().for_each(|it| it.on_failure(now));
        self.leader.on_not_leader(from, hint, now, random);
    }

    pub(super) fn on_busy(&mut self, retry_after: Duration, now: Duration, random: &mut Random) {
        self.leader.on_busy(retry_after, now, random);
    }

    /// Handles a proposal to `to` that got no reply in time. `timeouts` is the highest number of
    /// timeouts among its commands.
    pub(super) fn on_proposal_timeout(&mut self, to: NodeId, timeouts: u32, now: Duration) {
        self.frugality.iter_mut().for_each(|it| it.on_failure(now));
        self.leader.on_silence(to);
        if timeouts > 1 {
            self.leader.suspect(to, now);
        }
        // Perhaps only the reply was lost. A new `Attach` makes the learner send it again.
        self.invalidate_attachment();
    }

    /// Records that `from` has replied to a write. This proves that the route of proposals works.
    pub(super) fn on_write_reply(&mut self, from: NodeId, now: Duration) {
        self.frugality.iter_mut().for_each(Frugality::on_progress);
        self.leader.on_progress(&self.links);
        self.on_read_reply(from, now);
    }
}

/// Methods that manage the attached learner.
impl Router {
    pub(super) fn attached_learner(&self) -> Option<LearnerId> {
        self.learner.current()
    }

    /// The attached learner, if its connection is up.
    pub(super) fn connected_learner(&self) -> Option<LearnerId> {
        self.learner.current().filter(|learner| self.links.is_up(*learner))
    }

    pub(super) fn is_attached_learner(&self, node: NodeId) -> bool {
        self.learner.is(node)
    }

    pub(super) fn learner_count(&self) -> usize {
        self.learner.all().len()
    }

    /// Dials a learner, unless the attached learner is connected or its dial is still worth waiting
    /// for.
    pub(super) fn dial_learner<T>(&mut self, now: Duration, effects: &mut Effects<T>) {
        if let Some(learner) = self.learner.next_to_dial(&self.links, now) {
            self.dial(learner.into(), now, effects);
        }
    }

    /// Fails over from the attached learner to the next learner.
    pub(super) fn switch_learner<T>(&mut self, now: Duration, effects: &mut Effects<T>) -> Failover {
        let previous = self.learner.abandon(&self.links, now);
        let disconnected = previous.map(NodeId::from).filter(|node| self.links.is_up(*node));
        if let Some(node) = disconnected {
            self.hang_up(node, effects);
        }
        // If the cluster has only one learner, `previous` is `None`. That learner stays attached
        // and still has the queries, so they aren't resent.
        Failover { disconnected, resend_reads: true, resend_queries: previous.is_some() }
    }

    /// Switches from the attached learner to `learner`. Does nothing if `learner` is already
    /// attached, or isn't a member.
    pub(super) fn move_to<T>(
        &mut self,
        learner: LearnerId,
        now: Duration,
        effects: &mut Effects<T>,
    ) -> Option<Failover> {
        if self.learner.is(learner.into()) || !self.learner.all().contains(&learner) {
            return None;
        }

        let disconnected = self.connected_learner().map(NodeId::from);
        if let Some(node) = disconnected {
            self.hang_up(node, effects);
        }
        self.learner.move_to(learner, now);
        Some(Failover { disconnected, resend_reads: true, resend_queries: true })
    }

    /// Records whether the client is waiting for a reply from a learner. The learner's timeout runs
    /// only during such a wait.
    pub(super) fn set_awaiting_reply(&mut self, is_awaiting: bool, now: Duration) {
        self.learner.set_awaiting_reply(is_awaiting, now);
    }

    /// When the attached learner times out. `reply_timeout` is how long a reply may take.
    pub(super) fn learner_deadline(&self, reply_timeout: impl FnOnce() -> Duration) -> Option<Duration> {
        self.learner.deadline(|| {
            let is_home = self.latency_probe.home().is_some_and(|home| self.learner.is(home.into()));
            if is_home && self.frugality.is_some() {
                reply_timeout().max(DETOUR_DELAY)
            } else {
                reply_timeout()
            }
        })
    }

    /// Starts the attached learner's timeout no earlier than `until`. Call this if its replies are
    /// known to be delayed.
    pub(super) fn postpone_learner_timeout(&mut self, until: Duration) {
        self.learner.postpone_timeout(until);
    }

    pub(super) fn on_joining(&mut self, from: NodeId) {
        self.learner.on_joining(from);
    }

    /// `from` has answered a read or a query.
    pub(super) fn on_read_reply(&mut self, from: NodeId, now: Duration) {
        self.links.reset_backoff(from);
        self.on_learner_progress(now);
    }

    /// A learner has replied, so the timeout of the attached learner starts over.
    pub(super) fn on_learner_progress(&mut self, now: Duration) {
        self.learner.on_progress(now);
    }

    /// Records that this client's queries are waiting for their turn in the attached learner's fair
    /// scheduling. They would have to wait at any other learner too. So neither the timeout nor a
    /// latency probe should switch learners because of that delay.
    pub(super) fn on_queued(&mut self, now: Duration) {
        self.learner.on_progress(now);
        self.latency_probe.on_transfer(Duration::ZERO);
    }

    /// `from` has replied to the request for a session: with the session, or with a refusal.
    pub(super) fn on_opened(&mut self, from: NodeId, session: Option<SessionId>, now: Duration) {
        self.on_write_reply(from, now);
        match session {
            // A learner that reports a new session also subscribes the client to that session's
            // replies, so no `Attach` is needed.
            Some(session) if self.learner.is(from) => _ = self.learner.attach(Attachment::Session(session)),
            Some(_) => {}
            None => self.invalidate_attachment(),
        }
    }

    /// Asks the connected learner to report when the session for `nonce` opens, unless the client
    /// has already requested that.
    pub(super) fn attach_nonce<T>(&mut self, nonce: u128, effects: &mut Effects<T>) {
        if self.learner.attach(Attachment::Nonce(nonce)) {
            self.send_attach(Attach::Nonce(nonce), effects);
        }
    }

    /// Subscribes to the session's replies at the connected learner, unless the client is already
    /// subscribed. The learner also resends any replies that it has for the `awaited` sequence
    /// numbers.
    pub(super) fn attach_session<T>(
        &mut self,
        session: SessionId,
        awaited: impl Iterator<Item = u64>,
        effects: &mut Effects<T>,
    ) {
        if self.learner.attach(Attachment::Session(session)) {
            let pending = awaited.take(MAX_ATTACH_SEQUENCES.get()).collect();
            self.send_attach(Attach::Session { session, pending }, effects);
        }
    }

    fn send_attach<T>(&self, attach: Attach, effects: &mut Effects<T>) {
        // Callers must check for a connection first. Otherwise the message would be lost, and the
        // client would wait for its replies forever.
        let Some(learner) = self.connected_learner() else {
            panic!("I15: {attach:?} needs a connected learner, but there is {:?}", self.learner);
        };
        effects.send_to_learner(learner, ToLearner::Attach(attach));
    }

    /// Makes the client send a new `Attach` when it next waits for a reply.
    pub(super) fn invalidate_attachment(&mut self) {
        self.learner.detach();
    }

    /// Cancels watches at the attached learner. A disconnected learner has already dropped them.
    pub(super) fn unwatch<T>(&self, ids: Vec<u64>, effects: &mut Effects<T>) {
        let Some(learner) = self.connected_learner() else { return };
        ids.into_iter().for_each(|id| effects.send_to_learner(learner, ToLearner::Unwatch { id }));
    }
}

/// Methods that run latency probes.
impl Router {
    #[inline]
    pub(super) fn is_latency_probe_due(&self, now: Duration) -> bool {
        self.latency_probe.is_due(now)
    }

    /// When a latency probe must take its next step.
    #[inline]
    pub(super) fn next_latency_probe_step(&self) -> Option<Duration> {
        self.latency_probe.next_wake(|| self.connected_learner())
    }

    /// Whether `node` is a *rival*: a learner that a latency probe is comparing with the attached
    /// learner. Its connection serves only that probe.
    pub(super) fn is_rival(&self, node: NodeId) -> bool {
        matches!(node, NodeId::Learner(id) if self.latency_probe.rivals().any(|rival| rival == id))
            && self.connected_learner().is_some_and(|attached| NodeId::from(attached) != node)
    }

    /// Takes the next step of a latency probe. A new probe begins only if the client `is_active`,
    /// which means that it has requests pending, or is away from its home. Returns a `Failover` if
    /// the client has switched to another learner.
    pub(super) fn latency_probe<T>(
        &mut self,
        is_active: bool,
        now: Duration,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) -> Option<Failover> {
        let attached = self.connected_learner();
        if attached.is_some() && self.forwards(now) {
            self.hang_up_on_unused(effects);
        }

        match self.latency_probe.poll((attached, self.learner.all()), is_active, now, random)? {
            Action::Probe(id) => {
                for learner in self
                    .latency_probe
                    .probe_rivals(|rival| self.links.is_up(rival))
                    .into_iter()
                    .chain(attached)
                {
                    effects.send_to_learner(learner, ToLearner::Look(RangeQuery::read_barrier(id)));
                }
                None
            }
            Action::Dial => {
                for rival in Vec::from_iter(self.latency_probe.rivals()) {
                    if self.links.availability(rival, now) == Availability::Dialable {
                        self.dial(rival.into(), now, effects);
                    }
                }
                None
            }
            Action::End(winner) => self.end_latency_probe(winner, now, effects),
        }
    }

    fn end_latency_probe<T>(
        &mut self,
        winner: Option<LearnerId>,
        now: Duration,
        effects: &mut Effects<T>,
    ) -> Option<Failover> {
        let mut failover = None;
        if let Some((previous, winner)) =
            self.learner.current().zip(winner.filter(|it| self.links.is_up(*it)))
        {
            tracing::debug!(from = %previous, to = %winner, "switched to a faster learner");
            self.hang_up(previous.into(), effects);
            self.learner.move_to(winner, now);
            failover = Some(Failover {
                disconnected: Some(previous.into()),
                resend_reads: true,
                resend_queries: true,
            });
        }

        for rival in Vec::from_iter(self.latency_probe.rivals().map(NodeId::from)) {
            if self.links.is_up(rival) && !self.learner.is(rival) {
                self.hang_up(rival, effects);
            }
        }
        failover
    }

    /// Returns whether `reply` answers one of the reads that a latency probe is timing. If so,
    /// passes the reply to the probe.
    pub(super) fn on_latency_probe_reply(&mut self, from: NodeId, reply: &QueryReply, now: Duration) -> bool {
        let is_barrier = LatencyProbe::is_barrier(reply.id);
        if let (true, NodeId::Learner(from), QueryResult::Part(_)) = (is_barrier, from, &reply.sight) {
            self.latency_probe.on_reply(from, reply.id, now);
        }
        is_barrier
    }
}
