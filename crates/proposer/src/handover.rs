//! Handover: the leader passes the lead to another proposer, so that clients wait for no timeout.
//! This follows Raft's leadership transfer (Ongaro's dissertation, section 3.10).
//!
//! 1. The leader *offers* the lead, and serves on. So a successor that is gone costs no pause.
//! 2. The successor says that it is *ready*, and holds the proposals that reach it from then on.
//! 3. The leader redirects new proposals, finishes its slots in flight, and tells the successor to
//!    *take over*.
//! 4. The successor runs Phase 1 without a pre-vote, and then proposes what it has held.
//!
//! The leader learns of the higher ballot as of any other. If it doesn't in time, it serves again.
//! No safety rule depends on this file: it only decides when Phase 1 begins, and a proposal is
//! either held or refused, never both (S9). [`succession`] decides when to hand over unasked.
//!
//! A leader whose links are the [`bottleneck`] can't hand over, since its offer would wait behind
//! its values. It steps down, and leaves the election to the others.

mod bottleneck;
mod link_probe;
mod succession;

use synod_protocol::message::{Propose, ProposeRefusal};
use synod_protocol::role::{Delay, NamedTimer};
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, Control, Handicap, HandoverNote, MoveReply, NodeId, Pace, Placement,
    ProposerId, Rosters,
};
use tracing::{info, warn};

use crate::backpressure::refuse;
use crate::config::Config;
use crate::election::pre_vote::Precedence;
use crate::timer::Out;
pub(crate) use bottleneck::Backlog;
use link_probe::{LinkProbe, Targets};
use succession::{Reason, Succession};

/// Every proposer measures its delay, and the leader reviews the candidates.
pub(crate) const TICK: NamedTimer = NamedTimer::new("succession");
/// The other side of a handover hasn't done its step.
pub(crate) const TIMEOUT: NamedTimer = NamedTimer::new("handover");
/// A candidate reports to the leader once in this many ticks.
const REPORT_TICKS: u64 = 5;
/// A leader that has stepped down as the bottleneck doesn't campaign for this many ticks, and for
/// the round trips of its successor's election.
const ABSTAIN_TICKS: u64 = 20;

/// What the handover reads of the rest of the proposer.
#[derive(Clone, Debug)]
pub(crate) struct Situation {
    pub(crate) id: ProposerId,
    pub(crate) times: Timeouts,
    pub(crate) rosters: Rosters,
    /// The highest known ballot.
    pub(crate) ballot: Ballot,
    /// Whether this proposer leads that ballot.
    pub(crate) leads: bool,
    /// How many acceptors it reaches; `None` if they couldn't elect it now.
    pub(crate) acceptors: Option<usize>,
    /// How many of them hear another leader.
    pub(crate) acceptors_with_leader: usize,
    /// How many learners it reaches that could answer, and the handicap that the best one leaves.
    pub(crate) learners: usize,
    pub(crate) handicap: Handicap,
    pub(crate) is_reconfiguring: bool,
    pub(crate) backlog: Backlog,
}

impl Situation {
    /// How many acceptors and learners it reaches; `None` if it couldn't serve.
    fn peers(&self) -> Option<u32> {
        self.acceptors.filter(|_| self.learners > 0).map(|acceptors| (acceptors + self.learners) as u32)
    }

    /// Sends a note through every acceptor, so that none of them can delay it.
    fn send(&self, to: ProposerId, note: HandoverNote, effects: &mut Out) {
        for acceptor in self.rosters.now.quorums.acceptors() {
            effects.send_control(acceptor, Control::Relay(to, note));
        }
    }

    /// The proposer of the highest ballot, unless it is this one.
    fn other_leader(&self) -> Option<ProposerId> {
        Some(self.ballot.proposer).filter(|leader| *leader != self.id && !self.ballot.is_none())
    }
}

/// What the proposer must do after a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Action {
    None,
    /// Refuse the queued proposals, and name this successor.
    Redirect(ProposerId),
    /// Begin Phase 1.
    Campaign,
    /// Step down, and drop what waits to be sent.
    Abdicate,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Step {
    #[default]
    Idle,
    /// The leader waits for `to` to be ready. If it isn't, the `others` are asked in their order.
    Offering { to: ProposerId, others: Vec<ProposerId>, delay_ms: u64 },
    /// The leader waits for the ballot of `to`. If it doesn't come, the `others` are asked.
    Redirecting { to: ProposerId, others: Vec<ProposerId> },
    /// The successor holds these proposals, of so many bytes, until it leads.
    Holding(Vec<(NodeId, Propose)>, u64),
}

/// One proposer's part in handovers, as leader and as successor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Handover {
    step: Step,
    /// The operator that waits for the outcome.
    requester: Option<ClientId>,
    is_stopping: bool,
    placement: Placement,
    succession: Succession,
    link_probe: LinkProbe,
    /// The ticks for which this proposer doesn't campaign.
    abstain_ticks: u64,
    /// The ballot to whose leader this candidate has reported, and the ticks since.
    reported: Option<(Ballot, u64)>,
}

impl Handover {
    pub(crate) fn on_placement(&mut self, placement: &Placement) {
        (self.placement, self.reported) = (placement.clone(), self.reported.map(|it| (it.0, REPORT_TICKS)));
        self.succession.on_placement();
    }

    pub(crate) fn on_pace(&mut self, pace: Pace) {
        self.succession.on_pace(pace);
    }

    /// The handicap of this proposer, whose learners leave it the handicap `of_learners`.
    fn handicap(&self, of_learners: Handicap) -> Handicap {
        of_learners.max(if self.link_probe.is_narrow() { Handicap::NarrowLinks } else { Handicap::None })
    }

    /// The ticks that this proposer leaves to fitter ones before it campaigns: two backoffs for
    /// each degree of its handicap. If none is fit, one still leads, so that members can be
    /// replaced.
    pub(crate) fn head_start_ticks(&self, of_learners: Handicap, times: Timeouts) -> u64 {
        match self.handicap(of_learners) as u64 {
            _ if self.abstain_ticks > 0 => u64::MAX,
            0 => 0,
            degree => 1 + degree * (2 * times.election_jitter_ms).div_ceil(times.succession_tick_ms()),
        }
    }

    /// An acceptor says that the leader's messages trickle in.
    pub(crate) fn on_delayed(&mut self, from: AcceptorId) {
        self.link_probe.on_delayed(from);
    }

    pub(crate) fn on_link_probed(&mut self, from: AcceptorId, number: u64, bytes: u64, effects: &mut Out) {
        self.link_probe.on_reply(from, number, bytes, effects);
    }

    /// How soon `own` should campaign, now that the leader of the ballot `silent` is.
    pub(crate) fn precedence(&self, own: ProposerId, silent: Ballot, rosters: &Rosters) -> Precedence {
        let priority = |id| self.placement.priority(id);
        let rivals = rosters.now.proposers().filter(|id| *id != own && *id != silent.proposer);
        match rivals.map(priority).max() {
            _ if rosters.now.proposers().all(|id| priority(id) == priority(own)) => Precedence::Equal,
            Some(best) if best > priority(own) => Precedence::Last,
            Some(best) if best == priority(own) => Precedence::Equal,
            Some(_) | None => Precedence::First,
        }
    }

    /// The other proposers that reach as many members as this leader does.
    pub(crate) fn standbys(&self, now: &Situation) -> impl Iterator<Item = ProposerId> {
        self.succession.reaching(now.peers().unwrap_or(0))
    }

    /// All other proposers: first those that could take over, best first, then those that haven't
    /// said so.
    fn successors(&self, now: &Situation) -> Vec<ProposerId> {
        let known = self.succession.ranking(now.times);
        let unknown = now.rosters.now.proposers().filter(|id| *id != now.id && !known.contains(id));
        known.iter().copied().chain(unknown).collect()
    }

    /// Sets the timer of the next tick. Its length is random, because a fixed one could keep step
    /// with a CPU quota, and never be late.
    pub(crate) fn set_tick(times: Timeouts, effects: &mut Out) {
        effects.set_named_timer(
            TICK,
            Delay::between(times.succession_tick_ms() / 2, 3 * times.succession_tick_ms() / 2),
        );
    }

    pub(crate) fn on_tick(&mut self, now: &Situation, effects: &mut Out) -> Action {
        Handover::set_tick(now.times, effects);
        self.succession.measure(now.backlog.bytes, now.times);
        self.abstain_ticks = self.abstain_ticks.saturating_sub(1);
        if !now.leads {
            self.probe_links(now, effects);
            self.report(now, effects);
            return Action::None;
        }
        self.link_probe.cancel();
        let handicap = self.handicap(now.handicap);
        let own = self.succession.fitness(self.placement.priority(now.id), now.peers().unwrap_or(0));
        let Some((to, reason)) = self.succession.review(handicap, own, now.backlog, now.times) else {
            return Action::None;
        };
        // A reconfiguration that this leader can't finish must not keep the lead here.
        let is_urgent = matches!(reason, Reason::Handicap(_) | Reason::Bottleneck(_));
        if self.step != Step::Idle || (now.is_reconfiguring && !is_urgent) {
            return Action::None;
        }
        self.succession.on_gave_way(reason);
        match reason {
            Reason::Handicap(_) => warn!(%to, ?handicap, "can't serve well: gives way to a fitter proposer"),
            Reason::Slow => warn!(%to, delay_ms = own.delay_ms, "is slow: gives way to a quicker proposer"),
            Reason::Priority => info!(%to, "gives way to a healthy proposer with a higher priority"),
            Reason::Bottleneck(bytes_per_s) => {
                warn!(%to, bytes_per_s, "its links are the bottleneck: steps down for a proposer with wider ones");
                self.link_probe.on_bottleneck(bytes_per_s);
                self.abstain_ticks =
                    ABSTAIN_TICKS + 6 * self.distance_ms(to, now) / now.times.succession_tick_ms();
                return Action::Abdicate;
            }
        }
        self.offer(vec![to], if reason == Reason::Slow { own.delay_ms } else { 0 }, now, effects);
        Action::None
    }

    /// Measures this proposer's links if that is due, and tells the leader the result.
    fn probe_links(&mut self, now: &Situation, effects: &mut Out) {
        if now.acceptors.is_none() {
            return self.link_probe.cancel();
        }
        let quorums = &now.rosters.now.quorums;
        let targets = Targets {
            all: quorums.acceptors().collect(),
            with_leader: now.acceptors_with_leader,
            quorum: quorums.phase2(),
        };
        let tick_ms = now.times.succession_tick_ms();
        let distance_ticks = 2 * link_probe::ROUND_TRIPS * self.succession.usual_ms() / tick_ms;
        if let Some(bytes_per_s) = self.link_probe.on_tick(&targets, tick_ms, distance_ticks, effects)
            && let Some(leader) = now.other_leader()
        {
            now.send(leader, HandoverNote::Bandwidth(bytes_per_s), effects);
        }
    }

    /// Tells the leader whether this proposer could take over: on a change, and now and then.
    fn report(&mut self, now: &Situation, effects: &mut Out) {
        let Some(leader) = now.other_leader() else { return };
        match (now.peers().filter(|_| !self.is_stopping), self.reported.take()) {
            (None, None) => {}
            (None, Some(_)) => now.send(leader, HandoverNote::Withdraw, effects),
            (Some(_), Some((ballot, ticks))) if ballot == now.ballot && ticks < REPORT_TICKS => {
                self.reported = Some((ballot, ticks + 1));
            }
            (Some(peers), _) => {
                let fitness = self.succession.fitness(self.placement.priority(now.id), peers);
                let note = match self.handicap(now.handicap) {
                    Handicap::None => HandoverNote::Candidate(fitness),
                    handicap => HandoverNote::Fallback(handicap, fitness),
                };
                now.send(leader, note, effects);
                self.reported = Some((now.ballot, 1));
            }
        }
    }

    /// An operator wants `to` to lead, or else the best other proposer.
    pub(crate) fn on_request(
        &mut self,
        from: ClientId,
        to: Option<ProposerId>,
        now: &Situation,
        effects: &mut Out,
    ) {
        let reply = if !now.leads {
            MoveReply::NotLeading
        } else if self.step != Step::Idle || now.is_reconfiguring {
            MoveReply::Busy
        } else if to == Some(now.id) {
            MoveReply::Moved(now.id)
        } else {
            let mut all = self.successors(now);
            // A proposer with a greater handicap would only give the lead back.
            let handicap = self.handicap(now.handicap);
            all.retain(|id| to.is_none_or(|to| to == *id) && self.succession.handicap_of(*id) <= handicap);
            self.requester = Some(from);
            return self.offer(all, 0, now, effects);
        };
        effects.send_control(from, Control::LeaderMoved(reply));
    }

    /// The process is about to stop: a leader hands over first, and a candidate withdraws.
    pub(crate) fn on_stop(&mut self, now: &Situation, effects: &mut Out) {
        self.is_stopping = true;
        if !now.leads {
            self.refuse_held(now.other_leader(), effects);
            return self.report(now, effects);
        }
        // A new leader hasn't heard from the candidates yet.
        let successors = if self.succession.is_new_leader() {
            self.successors(now)
        } else {
            self.succession.ranking(now.times)
        };
        match &mut self.step {
            Step::Offering { to, others, .. } | Step::Redirecting { to, others } => {
                *others = successors.into_iter().filter(|id| id != to).collect();
            }
            Step::Idle => self.offer(successors, 0, now, effects),
            Step::Holding(..) => {}
        }
    }

    /// Whether this leader is handing over.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.successor().is_some()
    }

    /// The proposer to which this leader is handing over.
    fn successor(&self) -> Option<ProposerId> {
        match self.step {
            Step::Offering { to, .. } | Step::Redirecting { to, .. } => Some(to),
            Step::Idle | Step::Holding(..) => None,
        }
    }

    /// Offers the lead to the first of `successors`, or gives up if there is none.
    fn offer(&mut self, mut successors: Vec<ProposerId>, delay_ms: u64, now: &Situation, effects: &mut Out) {
        if successors.is_empty() {
            return self.finish(MoveReply::NoSuccessor, effects);
        }
        let to = successors.remove(0);
        now.send(to, HandoverNote::Offer(now.ballot), effects);
        self.await_successor(to, now, effects);
        self.step = Step::Offering { to, others: successors, delay_ms };
    }

    fn await_successor(&self, to: ProposerId, now: &Situation, effects: &mut Out) {
        // Its note and its Prepare each wait for the disks.
        let timeout_ms = now.times.patience_ms() + now.times.disk_delay_ms() + 2 * self.distance_ms(to, now);
        effects.set_named_timer(TIMEOUT, Delay::exactly(timeout_ms));
    }

    /// The usual round trip of a candidate to its quorum, as far as it is credible.
    fn distance_ms(&self, candidate: ProposerId, now: &Situation) -> u64 {
        self.succession.round_trip_ms(candidate).min(10 * now.times.patience_ms())
    }

    /// The successor has refused, or is silent. The leader serves again, and asks the next one.
    fn on_successor_failed(&mut self, now: &Situation, effects: &mut Out) {
        let (to, others, delay_ms) = match std::mem::take(&mut self.step) {
            Step::Offering { to, others, delay_ms } => (to, others, delay_ms),
            Step::Redirecting { to, others } => (to, others, 0),
            Step::Idle | Step::Holding(..) => return,
        };
        info!(%to, "the successor doesn't take over");
        self.succession.forget(to);
        self.offer(others, delay_ms, now, effects);
    }

    fn finish(&mut self, outcome: MoveReply, effects: &mut Out) {
        self.step = Step::Idle;
        if let Some(requester) = self.requester.take() {
            effects.send_control(requester, Control::LeaderMoved(outcome));
        }
    }

    /// The acceptor `via` has relayed a note.
    pub(crate) fn on_note(
        &mut self,
        (from, via): (ProposerId, AcceptorId),
        note: HandoverNote,
        now: &Situation,
        effects: &mut Out,
    ) -> Action {
        let is_successor = self.successor() == Some(from);
        // A note about any other ballot is stale, or a copy of one that has taken effect.
        let is_from_leader = |ballot: Ballot| ballot == now.ballot && now.other_leader() == Some(from);
        let can_lead = now.peers().is_some() && !self.is_stopping;
        let is_candidate = now.leads && now.rosters.now.contains(from);
        match (note, &mut self.step) {
            (HandoverNote::Candidate(fitness), _) if is_candidate => {
                self.succession.on_candidate(from, Handicap::None, fitness);
            }
            (HandoverNote::Fallback(handicap, fitness), _) if is_candidate => {
                self.succession.on_candidate(from, handicap, fitness);
            }
            (HandoverNote::Bandwidth(bytes_per_s), _) if is_candidate => {
                self.succession.on_bandwidth(from, bytes_per_s);
            }
            (HandoverNote::Withdraw, _) if is_successor => self.on_successor_failed(now, effects),
            (HandoverNote::Withdraw, _) => self.succession.forget(from),
            (HandoverNote::Offer(ballot), _) if is_from_leader(ballot) && !now.leads => {
                let reply = if can_lead { HandoverNote::Ready(ballot) } else { HandoverNote::Withdraw };
                effects.send_control(via, Control::Relay(from, reply));
                if can_lead {
                    self.hold(now, effects);
                }
            }
            (HandoverNote::Ready(ballot), Step::Offering { others, delay_ms, .. })
                if is_successor && ballot == now.ballot =>
            {
                let (to, others, delay_ms) = (from, std::mem::take(others), *delay_ms);
                info!(%ballot, %to, "hands over");
                now.send(to, HandoverNote::TakeOver { ballot, delay_ms }, effects);
                self.await_successor(to, now, effects);
                self.step = Step::Redirecting { to, others };
                return Action::Redirect(to);
            }
            (HandoverNote::TakeOver { ballot, delay_ms }, _)
                if is_from_leader(ballot) && can_lead && !now.leads =>
            {
                info!(%ballot, %from, "takes over");
                self.succession.inherit(delay_ms);
                self.hold(now, effects);
                return Action::Campaign;
            }
            _ => {}
        }
        Action::None
    }

    fn hold(&mut self, now: &Situation, effects: &mut Out) {
        if self.step == Step::Idle {
            self.step = Step::Holding(Vec::new(), 0);
        }
        effects.set_named_timer(TIMEOUT, Delay::exactly(now.times.patience_ms()));
    }

    /// [`TIMEOUT`] has fired. Nobody cancels it, so the handover may be over.
    pub(crate) fn on_timeout(&mut self, now: &Situation, effects: &mut Out) {
        self.refuse_held(now.other_leader(), effects);
        self.on_successor_failed(now, effects);
    }

    /// Whether a handover is under way, so that proposals must pass [`Handover::intercept`].
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        !matches!(self.step, Step::Idle)
    }

    /// Redirects or holds a proposal, if the step calls for that. False if it did neither.
    #[cold]
    pub(crate) fn intercept(
        &mut self,
        from: NodeId,
        propose: &Propose,
        config: &Config,
        effects: &mut Out,
    ) -> bool {
        match &mut self.step {
            Step::Redirecting { to, .. } => {
                refuse(from, propose.tag, ProposeRefusal::NotLeader { leader: Some(*to) }, effects);
            }
            Step::Holding(held, bytes)
                if *bytes + (propose.commands.len() as u64) < config.tuning.queue_bytes =>
            {
                // An empty proposal takes memory too (I14).
                *bytes += (propose.commands.len() + size_of::<(NodeId, Propose)>()) as u64;
                held.push((from, propose.clone()));
            }
            Step::Idle | Step::Offering { .. } | Step::Holding(..) => return false,
        }
        true
    }

    /// Ends the holding of proposals, and returns them.
    pub(crate) fn take_held(&mut self) -> Vec<(NodeId, Propose)> {
        let Step::Holding(held, _) = &mut self.step else { return Vec::new() };
        let held = std::mem::take(held);
        self.step = Step::Idle;
        held
    }

    fn refuse_held(&mut self, leader: Option<ProposerId>, effects: &mut Out) {
        for (from, propose) in self.take_held() {
            refuse(from, propose.tag, ProposeRefusal::NotLeader { leader }, effects);
        }
    }

    /// The proposer has given up its ballot, and presumes that `leader` leads.
    pub(crate) fn on_step_down(&mut self, leader: Option<ProposerId>, effects: &mut Out) {
        self.refuse_held(leader, effects);
        self.succession.on_step_down();
        let outcome = match self.step {
            Step::Redirecting { to, .. } if leader == Some(to) => MoveReply::Moved(to),
            _ => MoveReply::NotLeading,
        };
        self.finish(outcome, effects);
    }
}
