//! Handover: the leader transfers leadership to another proposer, its *successor*, so that clients
//! don't have to wait for an election timeout. This follows Raft's leadership transfer (Ongaro's
//! dissertation, section 3.10). Proposers have no connections to each other, so the acceptors relay
//! their messages, which are called *notes*.
//!
//! 1. The leader *offers* leadership to a successor, and keeps serving. So an offer to a dead
//!    successor causes no pause.
//! 2. The successor replies that it is *ready*. From then on, it holds (buffers) the proposals that
//!    reach it.
//! 3. The leader redirects new proposals, finishes its slots in flight, and asks the successor to
//!    *take over*.
//! 4. The successor runs Phase 1 without a pre-vote, and then processes the proposals that it has
//!    held.
//!
//! The leader learns of the successor's ballot like any other higher ballot, and steps down. If
//! that doesn't happen in time, the leader resumes serving. A handover can't violate safety,
//! because it only determines when Phase 1 begins. A proposer that refuses a proposal keeps no copy
//! of it. So the refused proposal can't take effect later, and the client can safely retry it.
//!
//! The leader may also hand over without an operator's request. For this purpose, each proposer
//! that could take over (a *candidate*) sends the leader regular reports. They contain its
//! priority, its *delay* (the extra time that it would add to a write), and its *handicap* (a
//! condition that keeps it from serving well, such as having no learner). [`succession`] compares
//! these reports.
//!
//! A leader whose network links are the [`bottleneck`] can't hand over, because its offer would be
//! queued behind the values that it is sending. That leader steps down instead, and the other
//! proposers hold an election.

mod bottleneck;
mod link_probe;
mod succession;

use synod_protocol::message::{Propose, ProposeRefusal};
use synod_protocol::role::Delay;
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, Control, Handicap, HandoverNote, MoveReply, NodeId, Pace, Placement,
    ProposerId, Rosters,
};
use tracing::{info, warn};

use crate::backpressure::refuse;
use crate::config::Config;
use crate::election::pre_vote::Precedence;
use crate::timer::{Out, Timer};
pub(crate) use bottleneck::Backlog;
use link_probe::{LinkProbe, Targets};
use succession::{Reason, Succession};

/// A candidate reports to the leader once in this many ticks.
const REPORT_TICKS: u64 = 5;
/// After a leader has stepped down because its links were the bottleneck, it doesn't campaign for
/// this many ticks, so that another proposer is elected. The time for that election's round trips
/// is added.
const ABSTAIN_TICKS: u64 = 20;

/// The facts about the rest of the proposer that the handover needs.
#[derive(Clone, Debug)]
pub(crate) struct Situation {
    pub(crate) id: ProposerId,
    pub(crate) times: Timeouts,
    pub(crate) rosters: Rosters,
    /// The highest known ballot.
    pub(crate) ballot: Ballot,
    /// Whether this proposer is the leader of `ballot`.
    pub(crate) leads: bool,
    /// The number of acceptors that this proposer reaches. It is `None` during Phase 1. During a
    /// pre-vote, it is `None` unless those acceptors form both a Phase-1 and a Phase-2 quorum.
    pub(crate) acceptors: Option<usize>,
    /// The number of acceptors that report another proposer as the live leader.
    pub(crate) acceptors_with_leader: usize,
    /// The number of member learners that are connected to this proposer and able to answer
    /// clients.
    pub(crate) learners: usize,
    /// The handicap that results from the state of the connected learners. The healthiest of those
    /// learners determines it.
    pub(crate) handicap: Handicap,
    pub(crate) is_reconfiguring: bool,
    pub(crate) backlog: Backlog,
}

impl Situation {
    /// The number of acceptors and learners that this proposer reaches; `None` if it couldn't serve
    /// clients.
    fn peers(&self) -> Option<u32> {
        self.acceptors.filter(|_| self.learners > 0).map(|acceptors| (acceptors + self.learners) as u32)
    }

    /// Sends a note through every acceptor, so that no single acceptor can delay the note.
    fn send(&self, to: ProposerId, note: HandoverNote, effects: &mut Out) {
        for acceptor in self.rosters.now.quorums.acceptors() {
            effects.send_control(acceptor, Control::Relay(to, note));
        }
    }

    /// The proposer of the highest known ballot, if that is another proposer.
    fn other_leader(&self) -> Option<ProposerId> {
        Some(self.ballot.proposer).filter(|leader| *leader != self.id && !self.ballot.is_none())
    }
}

/// What the proposer must do after a note or a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Action {
    None,
    /// Refuse the queued proposals, and redirect their clients to this successor.
    Redirect(ProposerId),
    /// Begin Phase 1.
    Campaign,
    /// Step down, and drop the messages that are waiting to be sent.
    Abdicate,
}

/// This proposer's step in the current handover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Step {
    #[default]
    Idle,
    /// The leader waits for `to` to reply that it is ready. If that fails, the leader tries the
    /// `others` in order. `delay_ms` is sent to the successor, which uses it to check whether the
    /// handover has helped. It is the leader's delay if the leader hands over because it is slow,
    /// and otherwise 0.
    Offering { to: ProposerId, others: Vec<ProposerId>, delay_ms: u64 },
    /// The leader redirects proposals to `to`, and waits for that proposer's ballot. If the ballot
    /// doesn't arrive, the leader tries the `others`.
    Redirecting { to: ProposerId, others: Vec<ProposerId> },
    /// The successor holds these proposals until it leads. The `u64` is their total size in bytes.
    Holding(Vec<(NodeId, Propose)>, u64),
}

/// One proposer's handover state, both as leader and as successor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Handover {
    step: Step,
    /// The operator's client that has requested the handover, and waits for the outcome.
    requester: Option<ClientId>,
    is_stopping: bool,
    placement: Placement,
    succession: Succession,
    link_probe: LinkProbe,
    /// The remaining ticks during which this proposer doesn't campaign.
    abstain_ticks: u64,
    /// This proposer's last report as a candidate: the ballot of the leader that received it, and
    /// the ticks since then.
    reported: Option<(Ballot, u64)>,
}

impl Handover {
    /// Adopts new sites and priorities. A candidate reports its priority at the next tick.
    pub(crate) fn on_placement(&mut self, placement: &Placement) {
        (self.placement, self.reported) = (placement.clone(), self.reported.map(|it| (it.0, REPORT_TICKS)));
        self.succession.on_placement();
    }

    pub(crate) fn on_pace(&mut self, pace: Pace) {
        self.succession.on_pace(pace);
    }

    /// The handicap of this proposer. This is `of_learners`, the handicap due to its learners, or
    /// `NarrowLinks` if that is worse and its links are known to have low bandwidth.
    fn handicap(&self, of_learners: Handicap) -> Handicap {
        of_learners.max(if self.link_probe.is_narrow() { Handicap::NarrowLinks } else { Handicap::None })
    }

    /// The ticks that this proposer waits before it campaigns, to give fitter proposers a head
    /// start. Each `degree` of its handicap adds twice the maximum election backoff. With the
    /// default timeouts, the wait is 3 ticks for low-bandwidth links, and 7 ticks without a
    /// learner. The result is `u64::MAX` until `abstain_ticks` has run out.
    ///
    /// A handicap delays the campaign, but doesn't prevent it. Even if no proposer is fit, the
    /// cluster needs a leader so that members can be replaced.
    pub(crate) fn head_start_ticks(&self, of_learners: Handicap, times: Timeouts) -> u64 {
        match self.handicap(of_learners) as u64 {
            _ if self.abstain_ticks > 0 => u64::MAX,
            0 => 0,
            degree => 1 + degree * (2 * times.election_jitter_ms).div_ceil(times.succession_tick_ms()),
        }
    }

    /// Handles an acceptor's report that the leader's messages are arriving slowly.
    pub(crate) fn on_delayed(&mut self, from: AcceptorId) {
        self.link_probe.on_delayed(from);
    }

    pub(crate) fn on_link_probed(&mut self, from: AcceptorId, number: u64, bytes: u64, effects: &mut Out) {
        self.link_probe.on_reply(from, number, bytes, effects);
    }

    /// How early this proposer should campaign after the leader has fallen silent. `own` is this
    /// proposer's id, and `silent` is that leader's ballot. The result depends on how this
    /// proposer's priority compares with the priorities of the other proposers, not counting that
    /// leader.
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

    /// The other proposers that have no handicap, and reach at least as many members as this
    /// leader.
    pub(crate) fn standbys(&self, situation: &Situation) -> impl Iterator<Item = ProposerId> {
        self.succession.reaching(situation.peers().unwrap_or(0))
    }

    /// All other proposers, in the order in which to offer them leadership: first the known
    /// candidates, best first, and then the proposers that haven't reported as candidates.
    fn successors(&self, situation: &Situation) -> Vec<ProposerId> {
        let known = self.succession.ranking(situation.times);
        let unknown =
            situation.rosters.now.proposers().filter(|id| *id != situation.id && !known.contains(id));
        known.iter().copied().chain(unknown).collect()
    }

    /// Sets the timer of the next tick. The interval is random, so that CPU throttling is noticed.
    /// A proposer detects throttling by this timer firing late. A fixed interval could fall in step
    /// with the period of a CPU quota, and would then never be late.
    pub(crate) fn set_tick(times: Timeouts, effects: &mut Out) {
        effects.set_timer(
            Timer::Succession,
            Delay::between(times.succession_tick_ms() / 2, 3 * times.succession_tick_ms() / 2),
        );
    }

    /// Runs one tick. A proposer that doesn't lead reports to the leader. The leader checks whether
    /// it should hand over.
    pub(crate) fn on_tick(&mut self, situation: &Situation, effects: &mut Out) -> Action {
        Handover::set_tick(situation.times, effects);
        self.succession.measure(situation.backlog.bytes, situation.times);
        self.abstain_ticks = self.abstain_ticks.saturating_sub(1);

        if !situation.leads {
            self.probe_links(situation, effects);
            self.report(situation, effects);
            return Action::None;
        }

        self.link_probe.cancel();
        let handicap = self.handicap(situation.handicap);
        let own =
            self.succession.fitness(self.placement.priority(situation.id), situation.peers().unwrap_or(0));
        let Some((to, reason)) = self.succession.review(handicap, own, situation.backlog, situation.times)
        else {
            return Action::None;
        };

        // A handover usually waits for a reconfiguration to end. An urgent handover doesn't,
        // because this leader may be unable to finish the reconfiguration.
        let is_urgent = matches!(reason, Reason::Handicap(_) | Reason::Bottleneck(_));
        if self.step != Step::Idle || (situation.is_reconfiguring && !is_urgent) {
            return Action::None;
        }

        self.succession.on_gave_way(reason);
        match reason {
            Reason::Handicap(_) => {
                warn!(%to, ?handicap, "this leader can't serve clients properly; handing over to a healthier proposer")
            }
            Reason::Slow => {
                warn!(%to, delay_ms = own.delay_ms, "this leader is slow; handing over to a faster proposer")
            }
            Reason::Priority => info!(%to, "handing over to a healthy proposer with a higher priority"),
            Reason::Bottleneck(bytes_per_s) => {
                warn!(%to, bytes_per_s, "this leader's network links are the bottleneck; handing over to a proposer with more \
                    bandwidth");
                self.link_probe.on_bottleneck(bytes_per_s);
                self.abstain_ticks = ABSTAIN_TICKS
                    + 6 * self.distance_ms(to, situation) / situation.times.succession_tick_ms();
                return Action::Abdicate;
            }
        }

        self.offer(vec![to], if reason == Reason::Slow { own.delay_ms } else { 0 }, situation, effects);
        Action::None
    }

    /// Measures this proposer's bandwidth if a measurement is due, and sends the result to the
    /// leader.
    fn probe_links(&mut self, situation: &Situation, effects: &mut Out) {
        if situation.acceptors.is_none() {
            return self.link_probe.cancel();
        }

        let quorums = &situation.rosters.now.quorums;
        let targets = Targets {
            all: quorums.acceptors().collect(),
            with_leader: situation.acceptors_with_leader,
            quorum: quorums.phase2(),
        };

        let tick_ms = situation.times.succession_tick_ms();
        let distance_ticks = 2 * link_probe::ROUND_TRIPS * self.succession.usual_ms() / tick_ms;
        if let Some(bytes_per_s) = self.link_probe.on_tick(&targets, tick_ms, distance_ticks, effects)
            && let Some(leader) = situation.other_leader()
        {
            situation.send(leader, HandoverNote::Bandwidth(bytes_per_s), effects);
        }
    }

    /// Reports to the leader whether this proposer could take over. A report is sent when that
    /// answer changes, and when there is a new ballot. A candidate also repeats its report every
    /// `REPORT_TICKS` ticks.
    fn report(&mut self, situation: &Situation, effects: &mut Out) {
        let Some(leader) = situation.other_leader() else { return };
        match (situation.peers().filter(|_| !self.is_stopping), self.reported.take()) {
            (None, None) => {}
            (None, Some(_)) => situation.send(leader, HandoverNote::Withdraw, effects),
            (Some(_), Some((ballot, ticks))) if ballot == situation.ballot && ticks < REPORT_TICKS => {
                self.reported = Some((ballot, ticks + 1));
            }
            (Some(peers), _) => {
                let fitness = self.succession.fitness(self.placement.priority(situation.id), peers);
                let note = match self.handicap(situation.handicap) {
                    Handicap::None => HandoverNote::Candidate(fitness),
                    handicap => HandoverNote::Fallback(handicap, fitness),
                };
                situation.send(leader, note, effects);
                self.reported = Some((situation.ballot, 1));
            }
        }
    }

    /// Handles an operator's request to transfer leadership to `to`, or to the best other proposer
    /// if `to` is `None`.
    pub(crate) fn on_request(
        &mut self,
        from: ClientId,
        to: Option<ProposerId>,
        situation: &Situation,
        effects: &mut Out,
    ) {
        let reply = if !situation.leads {
            MoveReply::NotLeading
        } else if self.step != Step::Idle || situation.is_reconfiguring {
            MoveReply::Busy
        } else if to == Some(situation.id) {
            MoveReply::Moved(situation.id)
        } else {
            let mut all = self.successors(situation);
            // Skip the proposers whose handicap is worse than this leader's, because they would
            // soon hand leadership back.
            let handicap = self.handicap(situation.handicap);
            all.retain(|id| to.is_none_or(|to| to == *id) && self.succession.handicap_of(*id) <= handicap);
            self.requester = Some(from);
            return self.offer(all, 0, situation, effects);
        };
        effects.send_control(from, Control::LeaderMoved(reply));
    }

    /// Prepares for the process to stop: a leader hands over first, and a candidate withdraws.
    pub(crate) fn on_stop(&mut self, situation: &Situation, effects: &mut Out) {
        self.is_stopping = true;
        if !situation.leads {
            self.refuse_held(situation.other_leader(), effects);
            return self.report(situation, effects);
        }

        // A new leader may not have received the candidates' reports yet. So it tries all
        // proposers, and not only the known candidates.
        let successors = if self.succession.is_new_leader() {
            self.successors(situation)
        } else {
            self.succession.ranking(situation.times)
        };

        match &mut self.step {
            Step::Offering { to, others, .. } | Step::Redirecting { to, others } => {
                *others = successors.into_iter().filter(|id| id != to).collect();
            }
            Step::Idle => self.offer(successors, 0, situation, effects),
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

    /// Offers leadership to the first of `successors`. Ends the handover if the list is empty.
    fn offer(
        &mut self,
        mut successors: Vec<ProposerId>,
        delay_ms: u64,
        situation: &Situation,
        effects: &mut Out,
    ) {
        if successors.is_empty() {
            return self.finish(MoveReply::NoSuccessor, effects);
        }
        let to = successors.remove(0);
        situation.send(to, HandoverNote::Offer(situation.ballot), effects);
        self.await_successor(to, situation, effects);
        self.step = Step::Offering { to, others: successors, delay_ms };
    }

    fn await_successor(&self, to: ProposerId, situation: &Situation, effects: &mut Out) {
        // The successor's note and its Prepare may each be delayed by the acceptors' slow disks.
        let timeout_ms = situation.times.patience_ms()
            + situation.times.disk_delay_ms
            + 2 * self.distance_ms(to, situation);
        effects.set_timer(Timer::Handover, Delay::exactly(timeout_ms));
    }

    /// The usual round-trip time from a candidate to a quorum of acceptors, as the candidate has
    /// reported it. The time is capped, so that an implausible report can't cause a very long wait.
    fn distance_ms(&self, candidate: ProposerId, situation: &Situation) -> u64 {
        self.succession.round_trip_ms(candidate).min(10 * situation.times.patience_ms())
    }

    /// Handles a successor that has refused or timed out. The leader resumes serving, and offers
    /// leadership to the next successor.
    fn on_successor_failed(&mut self, situation: &Situation, effects: &mut Out) {
        let (to, others, delay_ms) = match std::mem::take(&mut self.step) {
            Step::Offering { to, others, delay_ms } => (to, others, delay_ms),
            Step::Redirecting { to, others } => (to, others, 0),
            Step::Idle | Step::Holding(..) => return,
        };
        info!(%to, "the chosen proposer didn't take over the leadership");
        self.succession.forget(to);
        self.offer(others, delay_ms, situation, effects);
    }

    /// Ends the handover, and reports the outcome to the operator who requested it, if any.
    fn finish(&mut self, outcome: MoveReply, effects: &mut Out) {
        self.step = Step::Idle;
        if let Some(requester) = self.requester.take() {
            effects.send_control(requester, Control::LeaderMoved(outcome));
        }
    }

    /// Handles a note from the proposer `from`, which the acceptor `via` has relayed.
    pub(crate) fn on_note(
        &mut self,
        (from, via): (ProposerId, AcceptorId),
        note: HandoverNote,
        situation: &Situation,
        effects: &mut Out,
    ) -> Action {
        let is_successor = self.successor() == Some(from);
        // Accept the leader's notes only for the highest known ballot. A note for any other ballot
        // is stale, or repeats a note that has already taken effect.
        let is_from_leader =
            |ballot: Ballot| ballot == situation.ballot && situation.other_leader() == Some(from);
        let can_lead = situation.peers().is_some() && !self.is_stopping;
        let is_candidate = situation.leads && situation.rosters.now.contains(from);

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
            (HandoverNote::Withdraw, _) if is_successor => self.on_successor_failed(situation, effects),
            (HandoverNote::Withdraw, _) => self.succession.forget(from),
            (HandoverNote::Offer(ballot), _) if is_from_leader(ballot) && !situation.leads => {
                let reply = if can_lead { HandoverNote::Ready(ballot) } else { HandoverNote::Withdraw };
                effects.send_control(via, Control::Relay(from, reply));
                if can_lead {
                    self.hold(situation, effects);
                }
            }
            (HandoverNote::Ready(ballot), Step::Offering { others, delay_ms, .. })
                if is_successor && ballot == situation.ballot =>
            {
                let (to, others, delay_ms) = (from, std::mem::take(others), *delay_ms);
                info!(%ballot, %to, "handing over the leadership");
                situation.send(to, HandoverNote::TakeOver { ballot, delay_ms }, effects);
                self.await_successor(to, situation, effects);
                self.step = Step::Redirecting { to, others };
                return Action::Redirect(to);
            }
            (HandoverNote::TakeOver { ballot, delay_ms }, _)
                if is_from_leader(ballot) && can_lead && !situation.leads =>
            {
                info!(%ballot, %from, "taking over the leadership");
                self.succession.inherit(delay_ms);
                self.hold(situation, effects);
                return Action::Campaign;
            }
            _ => {}
        }
        Action::None
    }

    /// Starts to hold proposals as the successor, and restarts the timeout that ends the holding.
    fn hold(&mut self, situation: &Situation, effects: &mut Out) {
        if self.step == Step::Idle {
            self.step = Step::Holding(Vec::new(), 0);
        }
        effects.set_timer(Timer::Handover, Delay::exactly(situation.times.patience_ms()));
    }

    /// Handles [`Timer::Handover`]. It is never cancelled, so the handover may already be over.
    pub(crate) fn on_timeout(&mut self, situation: &Situation, effects: &mut Out) {
        self.refuse_held(situation.other_leader(), effects);
        self.on_successor_failed(situation, effects);
    }

    /// Whether a handover is in progress, so that proposals must pass [`Handover::intercept`].
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        !matches!(self.step, Step::Idle)
    }

    /// Redirects or holds a proposal, if the current step requires that. Returns false if the
    /// caller must handle the proposal as usual.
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
                // Count the entry's overhead too. Otherwise empty proposals could take unlimited
                // memory.
                *bytes += (propose.commands.len() + size_of::<(NodeId, Propose)>()) as u64;
                held.push((from, propose.clone()));
            }
            Step::Idle | Step::Offering { .. } | Step::Holding(..) => return false,
        }
        true
    }

    /// Stops holding proposals, and returns the proposals that were held.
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

    /// Ends any handover after this proposer has given up its ballot. `leader` is the presumed new
    /// leader.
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
