//! The router chooses the peer for each message, and fails over when a peer is lost.
//!
//! Proposals go to the presumed leader (`leader`), or through a learner if the leader can't be
//! reached. Reads and queries go to the attached learner (`attached_learner`), which also sends the
//! replies to writes. `links` tracks the connections to both, and `latency_probe` looks for a
//! quicker learner. `frugality` makes a client do with one connection.
//!
//! Safety doesn't depend on the router: a proposer that doesn't lead refuses proposals, and all
//! learners give the same reply to a write. The router knows nothing about calls. When it changes
//! peers, it returns a [`Failover`] that says what must be sent again.

mod attached_learner;
mod diagnosis;
mod frugality;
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

/// The most sequence numbers in one `Attach`, so that it fits a frame. The other writes get their
/// replies when they are retried.
const MAX_ATTACH_SEQUENCES: Cap<usize> = Cap::size(wire::CAP_CLIENT / 16, 1..=4);

/// What must be sent again after the router has lost or left a peer.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub(super) struct Failover {
    /// The node whose connection is gone, with all proposals that were sent over it.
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
    /// Only a frugal client has it.
    frugality: Option<Frugality>,
    /// For the advice in error messages.
    deployment: Deployment,
}

/// The learners that serve clients, observers included.
fn learners_of(cluster: &Cluster) -> Vec<LearnerId> {
    cluster.learners.keys().chain(cluster.observers.keys()).copied().collect()
}

fn proposers_of(cluster: &Cluster) -> Vec<ProposerId> {
    cluster.proposers.keys().copied().collect()
}

/// Connections.
impl Router {
    /// `start` picks the first proposer and learner. It is random, so that clients spread.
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
        if let Some(home) = home {
            self.links.wait_longer_for(home.into(), DETOUR_DELAY);
            self.latency_probe.set_home(home);
        }
    }

    fn forwards(&self, now: Duration) -> bool {
        self.frugality.as_ref().is_some_and(|it| it.forwards(now))
    }

    /// Lets a frugal client with a backlog of writes use a connection of its own.
    #[inline]
    pub(super) fn adapt_to_load(&mut self, has_backlog: impl FnOnce() -> bool, now: Duration) {
        if let Some(frugality) = &mut self.frugality
            && has_backlog()
        {
            frugality.go_direct(now);
        }
    }

    /// Closes what a backlog or a failover has left open. A proposal that is lost so times out.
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

    /// Takes a new connection into use, unless it leads to a second learner that no latency probe
    /// needs. A learner first learns whose permissions apply. Returns what must be sent again if
    /// the new learner replaces an attached one that is failing.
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

    /// Sends the keepalives that are due, and hangs up on peers that haven't replied to theirs: a
    /// broken network may lose every message without an error.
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
                        DownReason::Other("it is connected, but doesn't answer".into()),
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

    /// A transfer to or from `node` has made progress.
    pub(super) fn on_transfer(&mut self, node: NodeId, now: Duration) {
        let round_trip = self.links.on_transfer(node, now);
        if self.learner.is(node) {
            self.latency_probe.on_transfer(round_trip);
        }
    }

    /// When [`Router::check_keepalives`] has work next.
    pub(super) fn next_keepalive(&self) -> Option<Duration> {
        self.links.next_keepalive()
    }

    /// When a dial becomes slow, or a node may be dialed again.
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
            self.mark_down(learner.into(), DownReason::Other("it is no member any more".into()), now, random)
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

    /// Makes the next call try the learners again, which may have restarted with another file.
    pub(super) fn clear_mismatches(&mut self) {
        self.links.clear_mismatches();
    }

    pub(super) fn set_cluster_unknown(&mut self, is_unknown: bool) {
        self.links.set_cluster_unknown(is_unknown);
    }

    pub(super) fn set_refusal(&mut self, why: Option<String>) {
        self.links.set_refusal(why);
    }

    /// The failure of a call that no node has taken.
    pub(super) fn failure(&self) -> Failure {
        match self.links.mismatch(self.learner.all()) {
            Some(why) => Failure::Mismatch { why: why.clone() },
            None => Failure::NoQuorum {
                trouble: diagnosis::diagnose(&self.links, &self.leader, &self.learner, self.deployment),
            },
        }
    }
}

/// The route of proposals.
impl Router {
    /// The node that should get proposals, if one can take them now. Dials proposers as necessary.
    pub(super) fn route_proposal<T>(&mut self, now: Duration, effects: &mut Effects<T>) -> Option<NodeId> {
        let relay = self.connected_learner();
        if self.forwards(now) {
            return if now < self.paused_until() { None } else { relay.map(NodeId::from) };
        }
        loop {
            match self.leader.route(&self.links, relay, now) {
                Route::Send(node) => return Some(node),
                Route::Wait => return None,
                // While the proposer is being dialed, another node may take the proposal.
                Route::Dial(proposer) => self.dial(proposer.into(), now, effects),
            }
        }
    }

    /// Whether `node` is the presumed leader, or the usual way to it.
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

    /// A proposal to `to` got no reply in time. Its commands have timed out up to `timeouts` times.
    pub(super) fn on_proposal_timeout(&mut self, to: NodeId, timeouts: u32, now: Duration) {
        self.frugality.iter_mut().for_each(|it| it.on_failure(now));
        if timeouts > 1 {
            self.leader.suspect(to, now);
        }
        // Perhaps only the reply was lost. A new `Attach` makes the learner send it again.
        self.invalidate_attachment();
    }

    /// `from` has reported that a command was applied, so the whole route works.
    pub(super) fn on_write_reply(&mut self, from: NodeId, now: Duration) {
        self.frugality.iter_mut().for_each(Frugality::on_progress);
        self.leader.on_progress();
        self.on_read_reply(from, now);
    }
}

/// The attached learner.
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

    /// Dials a learner, unless the attached one is connected or is about to be.
    pub(super) fn dial_learner<T>(&mut self, now: Duration, effects: &mut Effects<T>) {
        if let Some(learner) = self.learner.next_to_dial(&self.links, now) {
            self.dial(learner.into(), now, effects);
        }
    }

    /// Leaves the attached learner for the next one.
    pub(super) fn switch_learner<T>(&mut self, now: Duration, effects: &mut Effects<T>) -> Failover {
        let previous = self.learner.abandon(&self.links, now);
        let disconnected = previous.map(NodeId::from).filter(|node| self.links.is_up(*node));
        if let Some(node) = disconnected {
            self.hang_up(node, effects);
        }
        // The only learner of a cluster stays attached, and still has all queries.
        Failover { disconnected, resend_reads: true, resend_queries: previous.is_some() }
    }

    /// Leaves the attached learner for `learner`, if that is another member.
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

    /// Records whether the client waits for a learner. Only then does the learner's timeout run.
    pub(super) fn set_awaiting_reply(&mut self, is_awaiting: bool, now: Duration) {
        self.learner.set_awaiting_reply(is_awaiting, now);
    }

    /// When the attached learner times out. `reply_timeout` is how long a reply may take.
    pub(super) fn learner_deadline(&self, reply_timeout: impl FnOnce() -> Duration) -> Option<Duration> {
        self.learner.deadline(|| {
            let is_home = self.latency_probe.home().is_some_and(|home| self.learner.is(home.into()));
            if is_home { reply_timeout().max(DETOUR_DELAY) } else { reply_timeout() }
        })
    }

    /// Replies are delayed, so the timeout of the attached learner begins only at `until`.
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

    /// The attached learner has a backlog with this client's queries. They would delay any
    /// other learner too, so their latency is no reason to move.
    pub(super) fn on_queued(&mut self, now: Duration) {
        self.learner.on_progress(now);
        self.latency_probe.on_transfer(Duration::ZERO);
    }

    /// `from` has replied to the request for a session: with the session, or with a refusal.
    pub(super) fn on_opened(&mut self, from: NodeId, session: Option<SessionId>, now: Duration) {
        self.on_write_reply(from, now);
        match session {
            // A learner that reports an opening attaches the new session by itself.
            Some(session) if self.learner.is(from) => _ = self.learner.attach(Attachment::Session(session)),
            Some(_) => {}
            None => self.invalidate_attachment(),
        }
    }

    /// Asks the connected learner to report the opening under `nonce`, unless it was asked already.
    pub(super) fn attach_nonce<T>(&mut self, nonce: u128, effects: &mut Effects<T>) {
        if self.learner.attach(Attachment::Nonce(nonce)) {
            self.send_attach(Attach::Nonce(nonce), effects);
        }
    }

    /// Asks the connected learner for the session's replies, unless it was asked already. The
    /// learner also repeats the replies that it has for the `awaited` sequence numbers.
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
        // Without a connection the message would be lost, and no reply would ever come.
        let Some(learner) = self.connected_learner() else {
            panic!("I15: {attach:?} needs a connected learner, but there is {:?}", self.learner);
        };
        effects.send_to_learner(learner, ToLearner::Attach(attach));
    }

    /// Makes the client send a new `Attach` when it next waits for a reply.
    pub(super) fn invalidate_attachment(&mut self) {
        self.learner.detach();
    }

    /// Cancels watches at the attached learner. If it isn't connected, it has dropped them already.
    pub(super) fn unwatch<T>(&self, ids: Vec<u64>, effects: &mut Effects<T>) {
        let Some(learner) = self.connected_learner() else { return };
        ids.into_iter().for_each(|id| effects.send_to_learner(learner, ToLearner::Unwatch { id }));
    }
}

/// The search for a quicker learner.
impl Router {
    #[inline]
    pub(super) fn is_latency_probe_due(&self, now: Duration) -> bool {
        self.latency_probe.is_due(now)
    }

    /// When the latency probe that is running has work next.
    #[inline]
    pub(super) fn next_latency_probe_step(&self) -> Option<Duration> {
        self.latency_probe.next_wake()
    }

    /// Whether the connection to `node` serves only a latency probe.
    pub(super) fn is_rival(&self, node: NodeId) -> bool {
        matches!(node, NodeId::Learner(id) if self.latency_probe.rivals().any(|rival| rival == id))
            && self.connected_learner().is_some_and(|attached| NodeId::from(attached) != node)
    }

    /// Takes the next step of a latency probe, or begins one if the client `is_active`. Returns
    /// what must be sent again if the client has moved.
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
            tracing::debug!(from = %previous, to = %winner, "moves to a quicker learner");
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

    /// Takes the reply if it is to a latency probe's barrier, and returns whether it was.
    pub(super) fn on_latency_probe_reply(&mut self, from: NodeId, reply: &QueryReply, now: Duration) -> bool {
        let is_barrier = LatencyProbe::is_barrier(reply.id);
        if let (true, NodeId::Learner(from), QueryResult::Part(_)) = (is_barrier, from, &reply.sight) {
            self.latency_probe.on_reply(from, reply.id, now);
        }
        is_barrier
    }
}
