//! The proposer orders commands. It is Multi-Paxos without I/O, and keeps nothing on disk.
//!
//! A proposer runs a pre-vote until a Phase-1 quorum reports the leader silent, runs Phase 1 once,
//! and then leads: it assigns slots to batches of commands, counts votes, streams chosen values to
//! the learners, and sends acceptors the slots that they missed. It never executes commands, and
//! has no connection to other proposers. This file moves between the phases, and routes each event:
//!
//! | module | what it does | rules |
//! |---|---|---|
//! | `election` | ballots, pre-vote, Phase 1, [`safe_value`] | S4, S5, M5, M7 |
//! | `leader` | Phase 2, the chosen stream, catch-up, the quorum check | S6 |
//! | `handover`, `suspension` | passing the lead to a better proposer; keeping it while all acceptors are slow | I26, I15 |
//! | `progress` | the leader's record of each acceptor | S12, M1 |
//! | `reconfig` | reconfiguration | M2 to M4, M6, M10 |
//! | `truncation` | log truncation | S11, M9 |
//! | `intake`, `fair_queue`, `renewals` | which proposals wait, or are refused | A8, I14, D24 |
//! | `subscribers`, `cluster_version` | what learners want and allow | S7 |

mod backpressure;
mod cluster_version;
mod config;
mod election;
mod fair_queue;
mod handover;
mod intake;
mod leader;
mod phases;
mod progress;
mod quiescence;
mod reconfig;
mod renewals;
mod subscribers;
mod suspension;
mod timer;
mod truncation;

use std::sync::Arc;

pub use config::Config;
pub use election::campaign::Phase1;
pub use election::phase1::{Phase1Result, Phase1Step};
use election::pre_vote::PreVote;
pub use election::safe_value;
pub use leader::Leader;
pub use leader::catch_up::{CatchUp, CatchUpAction, CatchUpInput};
pub use leader::pipeline::Pipeline;
pub use leader::thrifty::Thrifty;
use synod_protocol::fair_scheduling::CallerId;
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{
    Accepted, Fetched, Promise, Propose, ProposeRefusal, Status, StreamMode, Subscribe, ToClient, ToLearner,
    ToProposer,
};
use synod_protocol::role::{Delay, Event, Never, ProtocolViolation, Role, RoleState, TimerKind};
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{
    AcceptorId, Ballot, ClusterVersion, Control, HandoverNote, LearnerId, NodeId, ProposerId, Roster,
    Rosters, Voter,
};
pub use timer::Timer;
use tracing::{debug, info};
pub use truncation::reports::LearnerReports;

use backpressure::{busy, refuse};
use cluster_version::HeaderVersion;
use election::Election;
use election::campaign::Rerun;
use handover::{Action, Handover, Situation};
use intake::Intake;
use phases::{Phase, is_full};
use quiescence::Quiescence;
use subscribers::Subscribers;
use suspension::Suspension;
use timer::Out;

/// A proposer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposer {
    config: Config,
    phase: Phase,
    election: Election,
    handover: Handover,
    subscribers: Subscribers,
    version: HeaderVersion,
    intake: Intake,
    quiescence: Quiescence,
    /// During a pre-vote: the leadership that may still resume.
    suspension: Option<Suspension>,
    reports: LearnerReports,
    /// The rosters that the pre-vote uses. Phase 1 and the leader have their own.
    rosters: Rosters,
    /// The highest known position of each acceptor's disk (S12).
    positions: DiskPositions,
    /// The time for batch headers, in microseconds since 1970. Without a clock, batches have no
    /// header.
    time_us: Option<u64>,
}

impl Proposer {
    /// A proposer that knows nothing yet.
    pub fn new(config: Config) -> Proposer {
        Proposer {
            phase: Phase::PreVote(PreVote::after(0)),
            election: Election::new(),
            handover: Handover::default(),
            subscribers: Subscribers::default(),
            version: HeaderVersion::default(),
            intake: Intake::new(&config.tuning),
            quiescence: Quiescence::default(),
            suspension: None,
            reports: LearnerReports::default(),
            rosters: Rosters::default(),
            positions: DiskPositions::default(),
            time_us: None,
            config,
        }
    }

    /// If this proposer leads: its ballot, and the rosters in which it counts votes.
    pub fn leadership(&self) -> Option<(Ballot, &Rosters)> {
        match &self.phase {
            Phase::Leading(leader) => Some((leader.ballot(), leader.rosters())),
            Phase::PreVote(_) | Phase::Preparing(_) => None,
        }
    }

    // Pre-vote.

    fn probe(&mut self, effects: &mut Out) {
        let Phase::PreVote(pre_vote) = &mut self.phase else { return };
        pre_vote.review_backoff(&self.rosters, self.config.tuning.times, effects);
        self.send_probe(effects);
    }

    fn on_campaign_timer(&mut self, effects: &mut Out) {
        if let Phase::PreVote(pre_vote) = &mut self.phase
            && pre_vote.on_campaign_timer(self.config.tuning.times, effects)
        {
            self.send_probe(effects);
        }
    }

    fn send_probe(&mut self, effects: &mut Out) {
        let Phase::PreVote(pre_vote) = &self.phase else { return };
        self.election.record_probe(pre_vote.probe);
        pre_vote.send_probe(&self.rosters, self.config.tuning.times, effects);
        self.quiescence.on_probe(pre_vote, &self.rosters, &self.config, effects);
    }

    fn on_probe_reply(
        &mut self,
        voter: Voter,
        probe: u64,
        promised: Ballot,
        silent: bool,
        effects: &mut Out,
    ) {
        self.election.observe(promised);
        self.resume_with(voter, effects);
        if let Phase::Leading(leader) = &mut self.phase
            && leader.record_presence(voter, probe, promised)
        {
            return leader.advance_reconfig(&self.reports, &self.subscribers, &self.config.tuning, effects);
        }
        let Phase::PreVote(pre_vote) = &mut self.phase else {
            return ignore_stale(voter.0, "a reply to a probe from before Phase 1");
        };
        if pre_vote.probe != probe {
            return ignore_stale(voter.0, "a reply to an earlier probe");
        }
        pre_vote.record_reply(voter, promised, silent);
        self.election.forget_lost_ballot(self.config.id, pre_vote, &self.rosters);
        self.election.record_live_leader(self.config.id, pre_vote.live_leader());
        let precedence =
            || self.handover.precedence(self.config.id, self.election.highest_ballot(), &self.rosters);
        let times = self.config.tuning.times;
        let head_start =
            || self.handover.head_start_ticks(self.subscribers.handicap(&self.rosters.now), times);
        if pre_vote.may_campaign(&self.rosters)
            && pre_vote.has_waited(head_start())
            && pre_vote.on_leader_silent(times, precedence(), effects)
        {
            self.campaign(Rerun::NONE, effects);
        }
    }

    // Phase 1.

    /// Begins Phase 1 of a new ballot. `floor` is the highest floor that acceptors have reported.
    fn campaign(&mut self, Rerun { floor, excluded }: Rerun, effects: &mut Out) {
        self.suspension = None;
        let ballot = self.election.next_ballot(&self.config);
        let times = self.config.tuning.times;
        let phase1 = Phase1::new(ballot, &self.rosters, self.positions.clone(), floor).without(excluded);
        let timers =
            [Timer::Probe, Timer::Stand, Timer::Heartbeat, Timer::Heal, Timer::Check, Timer::Thrifty];
        timers.into_iter().for_each(|timer| effects.cancel_timer(timer));
        effects.set_timer(Timer::PrepareTimeout, Delay::exactly(times.election_timeout_ms));
        phase1.send_prepares(times, effects);
        phase1.heartbeat(times, effects);
        self.phase = Phase::Preparing(phase1);
    }

    fn on_promise(&mut self, from: AcceptorId, promise: Promise, effects: &mut Out) {
        let (ballot, times) = (promise.ballot, self.config.tuning.times);
        if let Phase::Leading(leader) = &mut self.phase
            && leader.ballot() == ballot
        {
            leader.on_late_promise(&promise.positions);
        }
        let Phase::Preparing(phase1) = &mut self.phase else {
            return ignore_stale(from, "a promise outside Phase 1");
        };
        if phase1.ballot != ballot {
            return ignore_stale(from, "a promise of another ballot");
        }
        // The reply to a heartbeat brings the quorum no closer.
        if phase1.next_chunk_after(from).is_some() {
            effects.set_timer(Timer::PrepareTimeout, Delay::exactly(times.election_timeout_ms));
        }
        self.positions.merge(&promise.positions);
        let rosters_before = phase1.rosters.version();
        match phase1.on_promise(from, promise) {
            Phase1Step::Older => {
                ignore_stale(from, "a promise from a disk that was rolled back (S12)");
                // The positions show the acceptor that it must stop.
                phase1.send_positions(from, effects);
            }
            Phase1Step::AskMore(after) => phase1.send_prepare(from, after, effects),
            Phase1Step::Gap(after) => {
                ignore_stale(from, "part of a promise whose previous part was lost");
                phase1.send_prepare(from, after, effects);
            }
            // The promise has named other rosters, whose acceptors must promise too (M5).
            Phase1Step::Waiting if phase1.rosters.version() != rosters_before => {
                phase1.send_prepares(times, effects);
            }
            Phase1Step::Waiting => {}
            Phase1Step::Overtaken => {
                info!(%ballot, "abandoning this ballot, because the membership changed at a higher ballot");
                self.step_down(effects);
            }
            Phase1Step::Done(result) => self.become_leader(ballot, *result, effects),
        }
    }

    fn on_nack(&mut self, from: AcceptorId, ballot: Ballot, promised: Ballot, effects: &mut Out) {
        self.election.observe(promised);
        let current = match &self.phase {
            Phase::PreVote(_) => None,
            Phase::Preparing(phase1) => Some(phase1.ballot),
            Phase::Leading(leader) => Some(leader.ballot()),
        };
        if current != Some(ballot) || promised <= ballot {
            return ignore_stale(from, "a refusal of another ballot");
        }
        info!(%ballot, %promised, %from, "abandoning this ballot, because an acceptor has promised a higher one");
        self.step_down(effects);
    }

    fn become_leader(&mut self, ballot: Ballot, mut result: Phase1Result, effects: &mut Out) {
        if self.version.known() >= Some(ClusterVersion::V4)
            && synod_protocol::is_formed_for_load(&result.rosters.now)
        {
            result.inheritance.fill_first_slot(synod_protocol::first_value());
        }
        let leader = Box::new(Leader::new(ballot, result, &self.config.tuning));
        leader.log_elected();
        self.intake.write_stall.on_elected(ballot, self.config.tuning.times);
        self.lead(leader, effects);
    }

    fn lead(&mut self, leader: Box<Leader>, effects: &mut Out) {
        self.phase = Phase::Leading(leader);
        let times = self.config.tuning.times;
        effects.cancel_timer(Timer::PrepareTimeout);
        effects.set_timer(Timer::Resend, Delay::exactly(times.resend_ms));
        effects.set_timer(Timer::Heal, Delay::exactly(times.heal_ms));
        self.heartbeat(effects);
        for (from, propose) in self.handover.take_held() {
            self.on_propose(from, &propose, effects);
        }
    }

    /// Gives up the ballot, and returns to the pre-vote. Queued proposals are refused. Those in
    /// flight aren't, because they may still be chosen (S9).
    fn step_down(&mut self, effects: &mut Out) {
        self.leave_phase(effects);
    }

    /// Steps down, and returns the phase that has ended.
    fn leave_phase(&mut self, effects: &mut Out) -> Phase {
        use Timer::{Check, Heal, Heartbeat, PrepareTimeout, Resend, Thrifty};
        self.election.on_ballot_ended(self.phase.rosters(&self.rosters));
        self.rosters = self.rosters().in_force();
        let mut old = std::mem::replace(&mut self.phase, Phase::PreVote(self.election.next_pre_vote()));
        let timers = [Resend, PrepareTimeout, Heartbeat, Heal, Check, Thrifty];
        timers.into_iter().for_each(|timer| effects.cancel_timer(timer));
        if let Phase::Leading(leader) = &mut old {
            self.election.on_step_down(leader.ballot());
            self.positions.merge(leader.collect_positions());
            let reason = ProposeRefusal::NotLeader { leader: self.election.other_leader(self.config.id) };
            self.intake.refuse_all(&mut leader.pipeline, reason, effects);
        }
        self.handover.on_step_down(self.election.other_leader(self.config.id), effects);
        self.probe(effects);
        old
    }

    /// This disk has answered. A suspended leadership resumes once a quorum has.
    fn resume_with(&mut self, voter: Voter, effects: &mut Out) {
        self.suspension.take_if(|it| it.is_overtaken(self.election.highest_ballot(), &self.rosters));
        let Some(suspension) = self.suspension.take_if(|it| it.record_presence(voter)) else { return };

        let (mut leader, votes) = suspension.end();
        [Timer::Probe, Timer::Stand].into_iter().for_each(|timer| effects.cancel_timer(timer));
        leader.resume(&self.config.tuning, effects);
        self.lead(leader, effects);
        votes.iter().for_each(|(from, accepted)| self.on_accepted(*from, accepted, effects));

        // The suspension cancelled the resend timer. Unless that round ends here, a lost Accept
        // waits for up to three rounds (I15). The votes count first, so that less is sent again.
        if let Phase::Leading(resumed) = &mut self.phase {
            resumed.resend(effects);
        }
    }

    // Handover.

    fn situation(&self) -> Situation {
        self.phase.situation(&self.rosters, &self.subscribers, &self.election, &self.config)
    }

    fn on_note(&mut self, route: (ProposerId, AcceptorId), note: HandoverNote, effects: &mut Out) {
        if let HandoverNote::Offer(ballot) | HandoverNote::TakeOver { ballot, .. } = note {
            self.election.observe(ballot);
        }
        let action = self.handover.on_note(route, note, &self.situation(), effects);
        self.act(action, effects);
    }

    fn act(&mut self, action: Action, effects: &mut Out) {
        match (action, &mut self.phase) {
            (Action::Redirect(to), Phase::Leading(leader)) => {
                let reason = ProposeRefusal::NotLeader { leader: Some(to) };
                self.intake.refuse_all(&mut leader.pipeline, reason, effects);
                // The more the acceptors know to be chosen, the less the successor proposes again.
                self.heartbeat(effects);
            }
            (Action::Campaign, _) => {
                self.campaign(Rerun::NONE, effects);
                self.intake.write_stall.on_handover(self.election.highest_ballot());
            }
            (Action::Abdicate, _) => {
                // Its trickle would pass for a sign of life, and fill the link for nothing.
                self.rosters().acceptors().into_iter().for_each(|acceptor| effects.hang_up(acceptor));
                let learners = self.subscribers.all().filter(|id| self.subscribers.has_transfer(*id));
                learners.for_each(|learner| effects.hang_up(learner));
                self.step_down(effects);
            }
            (Action::None | Action::Redirect(_), _) => {}
        }
    }

    // Phase 2.

    fn on_propose(&mut self, from: NodeId, propose: &Propose, effects: &mut Out) {
        if self.handover.is_active() && self.handover.intercept(from, propose, &self.config, effects) {
            return;
        }
        if let Err(reason) = self.enqueue(from, propose) {
            refuse(from, propose.tag, reason, effects);
        }
    }

    /// Queues a proposal's commands for a slot, or says why not.
    #[inline]
    fn enqueue(&mut self, from: NodeId, propose: &Propose) -> Result<(), ProposeRefusal> {
        let tuning = &self.config.tuning;
        let Phase::Leading(leader) = &mut self.phase else {
            return Err(ProposeRefusal::NotLeader { leader: self.election.other_leader(self.config.id) });
        };
        // A full cluster refuses at once. Later the proposal may be split, and can't be refused.
        if is_full(leader, &self.subscribers) {
            return Err(busy(tuning));
        }
        self.intake.enqueue(from, propose, &mut leader.pipeline, tuning)
    }

    fn on_accepted(&mut self, from: AcceptorId, accepted: &Accepted, effects: &mut Out) {
        match &mut self.phase {
            Phase::Leading(leader) if leader.ballot() == accepted.ballot => {
                leader.on_accepted(from, accepted, &self.config.tuning);
                if accepted.known.0 > leader.rosters().now.number {
                    info!(ballot = %leader.ballot(), members = accepted.known.0, "stepping down as the leader, because a newer membership is in effect");
                    return self.step_down(effects);
                }
                leader.advance_reconfig(&self.reports, &self.subscribers, &self.config.tuning, effects);
            }
            Phase::PreVote(_) | Phase::Preparing(_) | Phase::Leading(_) => {
                let Some(suspension) = &mut self.suspension else {
                    return ignore_stale(from, "votes of another ballot (S6: they never count)");
                };
                suspension.on_accepted(from, accepted);
                self.resume_with((from, accepted.disk.id), effects);
            }
        }
    }

    fn on_subscribe(&mut self, from: LearnerId, subscribe: Subscribe, effects: &mut Out) {
        let Subscribe { next, synced, pinned, wants, known, rules, is_full, used } = subscribe;
        if let Some(newer) = self.rosters().in_force().if_newer_than(known) {
            effects.send(from, ToLearner::Rosters(newer));
        }
        // A learner that leaves the late stream first gets the values that were deferred for it.
        if let Phase::Leading(leader) = &mut self.phase
            && wants == StreamMode::AtOnce
            && self.subscribers.late().any(|late| late == from)
        {
            leader.stream_late(&self.subscribers, effects);
        }
        if self.subscribers.subscribe(from, wants) {
            debug!(learner = %from, %next, %synced, ?wants, "a learner subscribed to chosen slots");
        }
        let rosters = self.phase.rosters(&self.rosters);
        self.version.on_subscribe(from, (rules, used), rosters, self.subscribers.all());
        self.subscribers.set_full(from, is_full);
        self.reports.record(from, synced, pinned);
        self.quiescence.on_subscribe(from, subscribe);
        if let Phase::Leading(leader) = &mut self.phase {
            leader.raise_floor(&self.reports, &self.subscribers, &self.config.tuning);
            let chosen =
                leader.subscription_reply(from, next, synced, &self.subscribers, &self.config.tuning);
            effects.send(from, ToLearner::Chosen(chosen));
        }
    }

    // The leader's timers.

    fn heartbeat(&mut self, effects: &mut Out) {
        if let Phase::Leading(leader) = &mut self.phase {
            leader.raise_floor(&self.reports, &self.subscribers, &self.config.tuning);
            leader.assert_invariants();
            self.positions.merge(leader.collect_positions());
            leader.heartbeat(&self.subscribers, &self.config.tuning, effects);
            self.quiescence.send_news(leader, &self.subscribers, &self.config.tuning, effects);
            effects.set_timer(Timer::Heartbeat, Delay::exactly(self.config.tuning.times.heartbeat_ms));
        } else if let Phase::Preparing(phase1) = &self.phase {
            phase1.heartbeat(self.config.tuning.times, effects);
        }
    }

    /// One tick of catch-up. It may show that Phase 1 must run again.
    fn on_catch_up_timer(&mut self, effects: &mut Out) {
        let Phase::Leading(leader) = &mut self.phase else { return };
        effects.set_timer(Timer::Heal, Delay::exactly(self.config.tuning.times.heal_ms));
        if leader.catch_up_acceptors(&self.config.tuning, effects) {
            let rerun = leader.plan_rerun();
            self.step_down(effects);
            return self.campaign(rerun, effects);
        }
        leader.advance_reconfig(&self.reports, &self.subscribers, &self.config.tuning, effects);
    }

    fn on_fetched(&mut self, from: AcceptorId, fetched: Fetched) {
        match &mut self.phase {
            Phase::Leading(leader) => {
                leader.catch_up.on_fetched(from, fetched);
            }
            Phase::PreVote(_) | Phase::Preparing(_) => ignore_stale(from, "values for an earlier ballot"),
        }
    }

    fn on_check_timer(&mut self, effects: &mut Out) {
        let Phase::Leading(leader) = &mut self.phase else { return };
        leader.tick_reconfig(&self.config.tuning, effects);
        self.intake.write_stall.on_check(leader, &self.subscribers, self.config.tuning.times, effects);
        // Without a learner it leads on, until a fitter proposer can take over.
        if let Err(reason) = leader.check_quorum(&self.config.tuning, effects) {
            info!(ballot = %leader.ballot(), chosen = %leader.pipeline.chosen(), ?reason, "stepping down as the leader");
            if let Phase::Leading(leader) = self.leave_phase(effects) {
                self.suspension = Suspension::of(leader);
            }
        }
    }

    fn on_times(&mut self, mut times: Timeouts) {
        // The window grows with the round trip. While a link is the bottleneck, that would only
        // lengthen the queue which no renewal can overtake, and so the round trip again.
        if matches!(&self.phase, Phase::Leading(leader) if leader.awaits_transfer()) {
            times.round_trip_ms = times.round_trip_ms.min(self.config.tuning.times.round_trip_ms);
        }
        self.config.tuning.times = times;
    }

    fn on_transfer(&mut self, peer: NodeId, is_under_way: bool, effects: &mut Out) {
        match (peer, &mut self.phase) {
            (NodeId::Learner(learner), _) => self.subscribers.on_transfer(learner, is_under_way),
            (NodeId::Acceptor(acceptor), Phase::Preparing(phase1)) => {
                phase1.on_transfer(acceptor, is_under_way, self.config.tuning.times, effects);
            }
            (NodeId::Acceptor(acceptor), Phase::Leading(leader)) => {
                leader.on_transfer(acceptor, is_under_way)
            }
            (NodeId::Acceptor(acceptor), Phase::PreVote(_)) => {
                self.suspension.iter_mut().for_each(|it| it.on_transfer(acceptor, is_under_way));
            }
            (NodeId::Proposer(_) | NodeId::Client(_), _) => {}
        }
    }
}

fn ignore_stale(from: AcceptorId, what: &str) {
    debug!(%from, what, "ignored a stale message");
}

impl Role for Proposer {
    type Message = ToProposer;
    type Record = Never;
    type Timer = Timer;

    fn names_session(message: &ToProposer) -> bool {
        matches!(message, ToProposer::Propose(_))
    }

    fn on_start(&mut self, effects: &mut Out) {
        effects.set_timer(Timer::Probe, Delay::between(1, self.config.tuning.times.probe_ms));
        Handover::set_tick(self.config.tuning.times, effects);
    }

    fn on_message(
        &mut self,
        from: NodeId,
        message: ToProposer,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        match (message, from) {
            (ToProposer::ProbeReply { probe, promised, silent, disk, news }, NodeId::Acceptor(from)) => {
                news.iter().for_each(|newer| self.on_rosters(newer, effects));
                self.on_probe_reply((from, disk), probe, promised, silent, effects);
            }
            (ToProposer::Promise(promise), NodeId::Acceptor(from)) => self.on_promise(from, promise, effects),
            (ToProposer::Nack { ballot, promised }, NodeId::Acceptor(from)) => {
                self.on_nack(from, ballot, promised, effects);
            }
            (ToProposer::Propose(propose), NodeId::Client(_) | NodeId::Learner(_)) => {
                self.on_propose(from, &propose, effects);
            }
            (ToProposer::Settle { slot }, NodeId::Learner(_)) => self.phase.on_settle(slot, &self.config),
            (ToProposer::Accepted(accepted), NodeId::Acceptor(from)) => {
                self.on_accepted(from, &accepted, effects);
            }
            (ToProposer::Subscribe(subscribe), NodeId::Learner(from)) => {
                self.on_subscribe(from, subscribe, effects);
            }
            (ToProposer::Fetched(fetched), NodeId::Acceptor(from)) => self.on_fetched(from, fetched),
            (ToProposer::Took(_), NodeId::Learner(_)) => {}
            (ToProposer::Change { request, wish }, NodeId::Client(from)) => {
                let change = self.phase.on_reconfig_request(
                    *wish,
                    &self.election,
                    &self.reports,
                    &self.config,
                    effects,
                );
                effects.send(from, ToClient::Change { request, change });
            }
            (ToProposer::Status { request }, NodeId::Client(from)) => {
                let waiting_bytes = self.intake.fair_queue.queued_bytes();
                let status = self.phase.status(&self.subscribers, &self.election, waiting_bytes);
                effects.send(from, ToClient::Status { request, status: Status::Proposer(status) });
            }
            (
                ToProposer::Promise(_)
                | ToProposer::Nack { .. }
                | ToProposer::Accepted(_)
                | ToProposer::ProbeReply { .. }
                | ToProposer::Fetched(_)
                | ToProposer::Propose(_)
                | ToProposer::Subscribe(_)
                | ToProposer::Settle { .. }
                | ToProposer::Took(_)
                | ToProposer::Change { .. }
                | ToProposer::Status { .. },
                from,
            ) => return Err(ProtocolViolation::new(from, "its role may not send this type of message")),
        }
        Ok(())
    }

    fn on_control(
        &mut self,
        from: NodeId,
        control: Control,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        match (control, from) {
            (Control::TxnCosts(applied, costs), NodeId::Learner(_)) if self.leadership().is_some() => {
                self.intake.fair_queue.on_txn_costs(applied, &costs, &self.config.tuning);
            }
            (Control::Relay(from, note), NodeId::Acceptor(via)) => self.on_note((from, via), note, effects),
            (Control::Handicap(handicap), NodeId::Learner(from)) => {
                self.subscribers.set_handicap(from, handicap);
            }
            (Control::Settle(slot), NodeId::Acceptor(_)) => self.phase.on_settle(slot, &self.config),
            (Control::AskTruncation(slot), NodeId::Acceptor(id)) => self.phase.on_ask_truncation(id, slot),
            (Control::Delayed, NodeId::Acceptor(from)) => {
                self.handover.on_delayed(from);
                self.quiescence.on_delayed(&self.config.tuning, effects);
            }
            (Control::LinkProbed(number, bytes), NodeId::Acceptor(from)) => {
                self.handover.on_link_probed(from, number, bytes, effects);
            }
            (Control::MoveLeader(to), NodeId::Client(from)) => {
                self.handover.on_request(from, to, &self.situation(), effects);
            }
            _ => {}
        }
        Ok(())
    }

    /// Only the pre-vote adopts these rosters. Phase 1 and the leader learn of newer ones from the
    /// acceptors' replies.
    fn on_rosters(&mut self, rosters: &Rosters, _effects: &mut Out) {
        self.election.observe(rosters.since);
        if let Phase::PreVote(_) = self.phase {
            self.rosters.merge(rosters);
        }
    }

    fn on_timer(&mut self, timer: Timer, effects: &mut Out) {
        match timer {
            Timer::Probe => self.probe(effects),
            Timer::Stand => self.on_campaign_timer(effects),
            Timer::Resend => match &mut self.phase {
                Phase::PreVote(_) => {}
                Phase::Preparing(phase1) => phase1.send_prepares(self.config.tuning.times, effects),
                Phase::Leading(leader) => {
                    leader.resend(effects);
                    self.intake.on_resend_round();
                    effects.set_timer(Timer::Resend, Delay::exactly(self.config.tuning.times.resend_ms));
                }
            },
            Timer::PrepareTimeout => {
                if let Phase::Preparing(phase1) = &self.phase {
                    info!(ballot = %phase1.ballot, "abandoning this ballot, because no quorum of acceptors promised it in time");
                    self.step_down(effects);
                }
            }
            Timer::Heartbeat => self.heartbeat(effects),
            Timer::Heal => self.on_catch_up_timer(effects),
            Timer::Check => self.on_check_timer(effects),
            Timer::Succession => {
                if let Phase::PreVote(pre_vote) = &mut self.phase {
                    pre_vote.on_tick(&self.rosters, self.config.tuning.times);
                }
                let action = self.handover.on_tick(&self.situation(), effects);
                self.act(action, effects);
            }
            Timer::Handover => self.handover.on_timeout(&self.situation(), effects),
            Timer::Thrifty => {
                if let Phase::Leading(leader) = &mut self.phase {
                    leader.on_flush_timer(&self.subscribers, &self.config.tuning, effects);
                }
            }
        }
    }

    fn on_link(&mut self, peer: NodeId, up: bool, effects: &mut Out) {
        match (peer, up) {
            (NodeId::Learner(learner), false) => {
                self.subscribers.remove(learner);
                self.reports.unpin(learner);
                self.quiescence.allow(peer, false);
            }
            (NodeId::Client(client), false) => self.intake.fair_queue.on_disconnect(client),
            (NodeId::Acceptor(acceptor), up) => match &mut self.phase {
                Phase::PreVote(pre_vote) => {
                    // More has happened than a slow sync, and the acceptor may have restarted.
                    self.suspension = None;
                    pre_vote.on_link(acceptor, up);
                }
                Phase::Preparing(phase1) => {
                    if let Some(after) = phase1.next_chunk_after(acceptor).filter(|_| up) {
                        phase1.send_prepare(acceptor, after, effects);
                    }
                }
                Phase::Leading(leader) => {
                    // The acceptor's next hello must show all that it has acknowledged (S12).
                    self.positions.merge(leader.collect_positions());
                    leader.on_link(acceptor, up, effects);
                }
            },
            (NodeId::Learner(_) | NodeId::Client(_), true) | (NodeId::Proposer(_), _) => {}
        }
    }

    #[inline]
    fn cluster_version(&self) -> Option<ClusterVersion> {
        self.version.known()
    }

    fn on_event(&mut self, event: Event<'_>, effects: &mut Out) {
        match event {
            Event::Cluster(_) => {}
            Event::ClusterVersion(version) => self.version.raise(version),
            Event::Client(client, address) => {
                self.intake.fair_queue.on_caller(client, CallerId::of_address(address.ip()));
            }
            Event::Transfer { peer, is_under_way } => self.on_transfer(peer, is_under_way, effects),
            Event::Quiescence { peer, is_allowed } => self.quiescence.allow(peer, is_allowed),
            Event::Placement(placement) => self.handover.on_placement(placement),
            Event::Timeouts(times) => self.on_times(times),
            Event::Pace(pace) => self.handover.on_pace(pace),
            Event::Clock(now_us) => self.time_us = Some(now_us()),
            Event::Stop => self.handover.on_stop(&self.situation(), effects),
        }
    }

    fn end_of_batch(&mut self, effects: &mut Out) {
        if let Phase::Leading(leader) = &mut self.phase {
            if !self.intake.fair_queue.is_idle() {
                let is_full = is_full(leader, &self.subscribers);
                self.intake.dispatch(&mut leader.pipeline, is_full, &self.config, effects);
            }
            leader.pipeline.set_header(self.time_us, self.version.header());
            leader.send_ready(&mut self.subscribers, &self.config.tuning, effects);
        } else if let Phase::PreVote(pre_vote) = &self.phase {
            self.quiescence.review(pre_vote, &self.rosters, &self.config, effects);
        }
    }

    #[inline]
    fn rosters(&self) -> &Rosters {
        self.phase.rosters(&self.rosters)
    }

    #[inline]
    fn extra_roster(&self) -> Option<&Arc<Roster>> {
        self.phase.extra_roster(&self.rosters, &self.election)
    }

    fn timer_kind(&self, timer: Timer) -> TimerKind {
        match timer {
            Timer::Succession | Timer::Handover => TimerKind::Measured,
            _ if self.phase.is_routine(timer) => TimerKind::Routine,
            _ => TimerKind::Plain,
        }
    }

    fn report(&self) -> RoleState {
        let delays_stop = self.handover.is_handing_over();
        let Phase::Leading(leader) = &self.phase else {
            return RoleState { delays_stop, ..RoleState::default() };
        };

        let mut usable = leader.usable_members(&self.reports, &self.subscribers);
        usable.extend(self.handover.standbys(&self.situation()).chain([self.config.id]).map(NodeId::from));
        RoleState {
            delays_stop,
            spare_disks: Some(leader.spare_disks(&self.reports, &self.subscribers)),
            usable_members: Some(usable),
            ..RoleState::default()
        }
    }

    #[inline]
    fn positions(&self) -> Option<&DiskPositions> {
        Some(&self.positions)
    }
}

#[cfg(test)]
mod tests;
