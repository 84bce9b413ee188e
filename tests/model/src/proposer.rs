//! A proposer with its timers. Everything that leads to Phase 1 is one step: its timers fire until
//! it gives up what it does, and every acceptor twice calls the leader silent. Each of these can
//! happen at any time, so the step is always possible. A pre-vote reports only rounds, and here
//! refusals report those. So the one step loses nothing.

use std::collections::{BTreeMap, BTreeSet};

use synod_proposer::{Proposer, Timer};
use synod_protocol::message::{
    Message, PhaseName, Propose, ProposerStatus, ReconfigRequest, Status, StreamMode, Subscribe, ToAcceptor,
    ToClient, ToLearner, ToProposer,
};
use synod_protocol::role::{Effects, Never, NothingToPersist, Role, TimerCommand};
use synod_protocol::{
    AcceptorId, Ballot, Control, Fitness, HandoverNote, LearnerId, NodeId, ProposerId, Rosters, Slot,
    SlotRange,
};

use crate::control::leave_out;
use crate::step::{Cell, Fact, Goal, Outcome};
use crate::world::{ANY, CLIENT, Config, LISTENER, Origin, Start, origin_of, value_of};

type Out = Effects<Never, Timer>;

/// The number of the value that a successor holds before it leads.
const HELD: u8 = 15;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ProposerCell {
    id: ProposerId,
    pub(crate) role: Proposer,
    pub(crate) timers: BTreeSet<Timer>,
    /// Its incarnation, from 1.
    incarnation: u64,
    /// Phase 1s begun in all its incarnations.
    campaigns: u8,
    /// The number of its last pre-vote.
    probe: u64,
    /// How often each limited timer has fired.
    fired: BTreeMap<Timer, u8>,
    /// The ballot that it leads, and how many values clients have offered in it.
    offered: (Ballot, u8),
    /// The ballot that it leads, and in which rosters it counts votes, if not only in the first
    /// ones.
    counts: Option<(Ballot, Rosters)>,
}

impl ProposerCell {
    pub(crate) fn new(config: &Config, id: ProposerId, incarnation: u64, campaigns: u8) -> ProposerCell {
        let mut cell = ProposerCell {
            id,
            role: Proposer::new(config.proposer(id, incarnation)),
            timers: BTreeSet::new(),
            incarnation,
            campaigns,
            probe: 0,
            fired: BTreeMap::new(),
            offered: (Ballot::NONE, 0),
            counts: None,
        };
        let mut effects = Out::default();
        cell.role.on_rosters(&config.first(), &mut effects);
        cell.role.on_start(&mut effects);
        for learner in listeners(config) {
            let subscribe = ToProposer::Subscribe(Subscribe {
                next: Slot::FIRST,
                synced: Slot::ZERO,
                pinned: None,
                wants: StreamMode::AtOnce,
                known: (1, Ballot::NONE),
                rules: synod_protocol::command::BatchVersion::NEWEST,
                is_full: false,
                used: Default::default(),
            });
            cell.role.on_message(learner.into(), subscribe, &mut effects).expect("learners subscribe");
        }
        cell.take(effects);
        cell
    }

    /// Phase, ballot and prefix, from the role's status.
    pub(crate) fn status(&self) -> ProposerStatus {
        let mut effects = Out::default();
        let ask = ToProposer::Status { request: 0 };
        self.role.clone().on_message(CLIENT.into(), ask, &mut effects).expect("clients ask");
        let Ok(released) = effects.release(&mut NothingToPersist).map(leave_out);
        let [(_, Message::Client(ToClient::Status { status: Status::Proposer(status), .. }))] =
            released.messages.as_slice()
        else {
            panic!("a status is one message: {:?}", released.messages);
        };
        status.clone()
    }

    /// Ends a batch of events: sets its timers, and returns its messages.
    fn take(&mut self, mut effects: Out) -> Vec<(NodeId, Message)> {
        self.role.end_of_batch(&mut effects);
        let Ok(released) = effects.release(&mut NothingToPersist).map(leave_out);
        for order in released.timers {
            match order {
                TimerCommand::Set(timer, _) => self.timers.insert(timer),
                TimerCommand::Cancel(timer) => self.timers.remove(&timer),
            };
        }

        let mut messages = released.messages;
        let probe_of = |(_, message): &(NodeId, Message)| {
            let Message::Acceptor(ToAcceptor::Probe { probe, .. }) = message else { return None };
            Some(*probe)
        };
        match messages.iter().rev().find_map(probe_of) {
            Some(probe) if self.role.leadership().is_some() => {
                messages.retain(|sent| probe_of(sent).is_none());
                messages.extend(self.answer_roll_call(probe));
            }
            Some(probe) => self.probe = probe,
            None => {}
        }
        messages
    }

    /// Like a pre-vote, a roll call always succeeds here: safety must not depend on it.
    fn answer_roll_call(&mut self, probe: u64) -> Vec<(NodeId, Message)> {
        let mut effects = Out::default();
        let rosters = self.role.rosters().clone();
        for (&acceptor, &disk) in rosters.all().flat_map(|roster| &roster.disks) {
            let reply =
                ToProposer::ProbeReply { probe, promised: Ballot::NONE, silent: false, disk, news: None };
            self.role.on_message(acceptor.into(), reply, &mut effects).expect("acceptors answer");
        }
        self.take(effects)
    }

    fn on_timer(&mut self, timer: Timer, sends: &mut Vec<(NodeId, Message)>) {
        let mut effects = Out::default();
        self.timers.remove(&timer);
        self.role.on_timer(timer, &mut effects);
        sends.extend(self.take(effects));
    }

    fn outcome(mut self, sends: Vec<(NodeId, Message)>) -> Outcome {
        let status = self.status();
        if status.phase != PhaseName::Leading || status.ballot != self.offered.0 {
            let leads = status.phase == PhaseName::Leading;
            self.offered = (if leads { status.ballot } else { Ballot::NONE }, 0);
        }
        let leads = self.role.leadership().map(|(ballot, rosters)| (ballot, rosters.clone()));
        let counts = leads.clone().filter(|(_, rosters)| rosters.version() != (1, Ballot::NONE));
        let before = std::mem::replace(&mut self.counts, counts);
        let is_news =
            self.counts.is_some() || leads.as_ref().map(|(at, _)| at) == before.as_ref().map(|(at, _)| at);
        let counts = leads.filter(|_| is_news && before != self.counts);
        let id = self.id;
        let mut outcome = Outcome::new(Cell::Proposer(Box::new(self)));
        outcome.facts.extend(counts.map(|(ballot, rosters)| Fact::Counts { ballot, rosters }));
        for (to, message) in sends {
            note(id, &message, &mut outcome);
            outcome.sends.push((to, message));
        }
        outcome
    }

    pub(crate) fn deliver(mut self, from: NodeId, message: ToProposer) -> Outcome {
        let before = self.status();
        let fetched = matches!(&message, ToProposer::Fetched(fetched) if !fetched.values.is_empty());
        let mut effects = Out::default();
        self.role.on_message(from, message, &mut effects).expect("roles send only what is theirs");
        let sends = self.take(effects);
        let after = self.status();
        let found = self.role.leadership().is_some_and(|(_, rosters)| rosters.next.is_some());
        let restarted = self.incarnation > 1;
        let mut outcome = self.outcome(sends);
        match (before.phase, after.phase) {
            (PhaseName::Leading, PhaseName::Probing) => outcome.reach(Goal::NackedLeaderStepsDown),
            (PhaseName::Preparing, PhaseName::Leading) if found => outcome.reach(Goal::NextRosterFound),
            (PhaseName::Preparing, PhaseName::Leading) if restarted => {
                outcome.reach(Goal::RestartedProposerLeads);
            }
            (PhaseName::Probing | PhaseName::Preparing | PhaseName::Leading, _) => {}
        }
        if fetched && after.phase == PhaseName::Leading {
            outcome.reach(Goal::ValueFetched);
        }
        outcome
    }

    /// A timer fires, if it is set and its limit isn't reached.
    pub(crate) fn fire(mut self, config: &Config, timer: Timer) -> Option<Outcome> {
        let max = config.fires(self.id, timer);
        let fired = self.fired.get(&timer).copied().unwrap_or_default();
        if !self.timers.contains(&timer) || fired >= max {
            return None;
        }
        if max < ANY {
            self.fired.insert(timer, fired + 1);
        }
        let (mut sends, before) = (Vec::new(), self.status().phase);
        self.on_timer(timer, &mut sends);
        let prepares_again = before == PhaseName::Leading && self.status().phase == PhaseName::Preparing;
        if prepares_again {
            if !self.may_campaign(config) {
                return None;
            }
            self.campaigns += 1;
        }
        let again = timer == Timer::Resend && !sends.is_empty();
        let spared = timer == Timer::Thrifty && !sends.is_empty();
        let mut outcome = self.outcome(sends);
        if again {
            outcome.reach(Goal::SentAgain);
        }
        if spared {
            outcome.reach(Goal::SparesAsked);
        }
        if prepares_again {
            outcome.reach(Goal::PreparedAgain);
        }
        Some(outcome)
    }

    /// The admin command asks for a reconfiguration. `None` if the proposer doesn't lead, is
    /// reconfiguring already, or another roster is in force. Only p2 is asked for the second of the
    /// next rosters.
    pub(crate) fn change(mut self, config: &Config, next_roster: u8) -> Option<Outcome> {
        let now = self.role.leadership()?.1.now.clone();
        let is_theirs = next_roster == 0 || self.id.0 > 1;
        if !is_theirs || now.number > 1 || self.status().next_roster.is_some() {
            return None;
        }
        let (disks, quorums) = config.next_rosters().nth(next_roster.into())?;
        let request =
            ReconfigRequest { next: config.roster(now.number + 1, disks, quorums), without: BTreeSet::new() };
        let mut effects = Out::default();
        let ask = ToProposer::Change { request: 0, wish: Box::new(request) };
        self.role.on_message(CLIENT.into(), ask, &mut effects).expect("the admin command asks");
        let mut sends = self.take(effects);
        sends.retain(|(to, _)| *to != NodeId::from(CLIENT));
        // A heartbeat may come at any time. This one reaches the new acceptors.
        self.on_timer(Timer::Heartbeat, &mut sends);
        Some(self.outcome(sends))
    }

    pub(crate) fn may_campaign(&self, config: &Config) -> bool {
        self.campaigns < config.ballots[usize::from(self.id.0) - 1]
    }

    /// Begins Phase 1, whatever it is doing. `None` if its limit is reached.
    pub(crate) fn campaign(mut self, config: &Config) -> Option<Outcome> {
        if !self.may_campaign(config) {
            return None;
        }
        self.campaigns += 1;
        let mut sends = Vec::new();
        self.give_up(&mut sends);
        if self.probe == 0 {
            self.on_timer(Timer::Probe, &mut sends);
        }
        for step in 0..2 {
            for (acceptor, disk) in self.role.rosters().now.disks.clone() {
                if self.status().phase == PhaseName::Probing {
                    let (probe, promised) = (self.probe, Ballot::NONE);
                    let reply = ToProposer::ProbeReply { probe, promised, silent: true, disk, news: None };
                    let mut effects = Out::default();
                    self.role.on_message(acceptor.into(), reply, &mut effects).expect("acceptors answer");
                    sends.extend(self.take(effects));
                }
            }
            if step == 0 && self.timers.contains(&Timer::Stand) {
                self.on_timer(Timer::Stand, &mut sends);
            }
        }
        let phase = self.status().phase;
        assert!(phase == PhaseName::Preparing, "a proposer that may stand is {phase:?}");
        Some(self.outcome(sends))
    }

    /// An acceptor relays a note of the other proposer. Returns the messages that follow.
    fn on_note(&mut self, note: HandoverNote) -> Vec<(NodeId, Message)> {
        let (mut effects, relay) = (Out::default(), Control::Relay(ProposerId(3 - self.id.0), note));
        self.role.on_control(AcceptorId(1).into(), relay, &mut effects).expect("acceptors relay");
        self.take(effects)
    }

    /// p1 hears of a higher priority until it offers the lead, and is told that p2 is ready. Notes
    /// aren't among the model's messages: they may arrive at any time, whatever was sent.
    pub(crate) fn hand_over(mut self) -> Option<Outcome> {
        let (ballot, _) =
            self.role.leadership().filter(|_| self.id.0 == 1 && !self.role.report().delays_stop)?;
        let mut fitness = Fitness::default();
        (fitness.priority, fitness.peers) = (1, u32::MAX);
        for _ in 0..100 {
            if !self.role.report().delays_stop {
                self.on_note(HandoverNote::Candidate(fitness));
                self.role.on_timer(Timer::Succession, &mut Out::default());
            }
        }
        assert!(self.role.report().delays_stop, "a leader ignores a higher priority");
        let sends = self.on_note(HandoverNote::Ready(ballot));
        let mut outcome = self.outcome(sends);
        outcome.reach(Goal::HandedOver);
        Some(outcome)
    }

    /// p2 begins Phase 1 although every acceptor hears p1, with a client's value in hand.
    pub(crate) fn take_over(mut self, config: &Config) -> Option<Outcome> {
        if self.id.0 != 2 || !self.may_campaign(config) || self.ballot().is_some() {
            return None;
        }
        self.campaigns += 1;
        let (ballot, mut sends) = (Ballot { round: 1, proposer: ProposerId(1), life: 1 }, Vec::new());
        self.on_timer(Timer::Probe, &mut sends);
        let mut effects = Out::default();
        for (acceptor, disk) in self.role.rosters().now.disks.clone() {
            let (probe, promised) = (self.probe, ballot);
            let reply = ToProposer::ProbeReply { probe, promised, silent: false, disk, news: None };
            self.role.on_message(acceptor.into(), reply, &mut effects).expect("acceptors answer");
        }
        self.on_note(HandoverNote::Offer(ballot));
        let commands = value_of(Origin { proposer: self.id.0, lead: self.campaigns, number: HELD });
        let propose = ToProposer::Propose(Propose { tag: 0, commands });
        self.role.on_message(CLIENT.into(), propose, &mut effects).expect("clients propose");
        sends.extend(self.take(effects));
        sends.extend(self.on_note(HandoverNote::TakeOver { ballot, delay_ms: 0 }));
        assert_eq!(self.status().phase, PhaseName::Preparing, "a successor doesn't take over");
        Some(self.outcome(sends))
    }

    /// Its timers fire until it neither prepares nor leads.
    fn give_up(&mut self, sends: &mut Vec<(NodeId, Message)>) {
        // Two checks without an answer in between end a lead. One timeout ends Phase 1.
        for _ in 0..2 {
            match self.status().phase {
                PhaseName::Probing => {}
                PhaseName::Preparing => self.on_timer(Timer::PrepareTimeout, sends),
                PhaseName::Leading => self.on_timer(Timer::Check, sends),
            }
        }

        // A new connection ends the suspension. The model has a leader that resumes as a slow one.
        if self.status().phase == PhaseName::Probing {
            self.role.on_link(AcceptorId(1).into(), true, &mut Out::default());
        }
    }

    pub(crate) fn step_down(mut self) -> Outcome {
        let mut sends = Vec::new();
        self.give_up(&mut sends);
        self.outcome(sends)
    }

    /// The ballot that it prepares or leads, and whether it leads.
    pub(crate) fn ballot(&self) -> Option<(Ballot, bool)> {
        let status = self.status();
        match status.phase {
            PhaseName::Probing => None,
            PhaseName::Preparing => Some((status.ballot, false)),
            PhaseName::Leading => Some((status.ballot, true)),
        }
    }

    /// A client offers a new value. `None` if it doesn't lead, or the limit is reached.
    pub(crate) fn offer(mut self, config: &Config) -> Option<Outcome> {
        let (ballot, number) = self.offered;
        let quiet = config.start == Start::Succeeded && ballot.round == 1;
        if ballot.is_none() || number >= config.offers || quiet {
            return None;
        }
        self.offered.1 += 1;
        let commands = value_of(Origin { proposer: self.id.0, lead: self.campaigns, number });
        let propose = ToProposer::Propose(Propose { tag: 0, commands });
        let mut effects = Out::default();
        self.role.on_message(CLIENT.into(), propose, &mut effects).expect("clients propose");
        let sends = self.take(effects);
        let tail = AcceptorId(config.acceptors).into();
        let promoted = sends.len() < usize::from(config.acceptors) && sends.iter().any(|(to, _)| *to == tail);
        let mut outcome = self.outcome(sends);
        if promoted {
            outcome.reach(Goal::SpareAskedAtOnce);
        }
        Some(outcome)
    }

    /// The process dies and starts again. `None` if the limit is reached.
    pub(crate) fn restart(self, config: &Config) -> Option<Outcome> {
        (self.incarnation <= u64::from(config.restarts)).then(|| {
            Outcome::new(Cell::Proposer(Box::new(ProposerCell::new(
                config,
                self.id,
                self.incarnation + 1,
                self.campaigns,
            ))))
        })
    }

    /// Whether the message will never again change what this proposer shows. Its ballot's Phase 1
    /// or lead is over for good (S5), or the message reports no higher round, or only votes that
    /// don't count. A refusal only ends a lead, which makes nothing new possible. What acceptors
    /// hold matters only for catch-up.
    pub(crate) fn is_spent(&self, config: &Config, from: NodeId, message: &ToProposer) -> bool {
        let status = self.status();
        let (preparing, leading) = match status.phase {
            PhaseName::Probing => (None, None),
            PhaseName::Preparing => (Some(status.ballot), None),
            PhaseName::Leading => (None, Some(status.ballot)),
        };
        let resends = config.resends();
        let over = match message {
            ToProposer::Promise(promise) => preparing != Some(promise.ballot),
            ToProposer::Accepted(accepted) => {
                let counted = |range: &SlotRange| range.last <= status.chosen;
                let announces_floor = accepted.floor > status.floor;
                let matters = resends || announces_floor || !config.next_rosters.is_empty();
                let nothing_new = !matters && accepted.slots.iter().all(counted);
                if leading == Some(accepted.ballot) && nothing_new {
                    return true;
                }
                // During a reconfiguration, all that the message reports may matter. Once all of it
                // is known, it can be sent again if need be.
                ![preparing, leading].contains(&Some(accepted.ballot)) || !config.next_rosters.is_empty()
            }
            ToProposer::Nack { promised, .. } => {
                return promised.round <= status.ballot.round || !self.may_campaign(config);
            }
            ToProposer::ProbeReply { .. }
            | ToProposer::Fetched(_)
            | ToProposer::Propose(_)
            | ToProposer::Subscribe(_)
            | ToProposer::Settle { .. }
            | ToProposer::Took(_)
            | ToProposer::Change { .. }
            | ToProposer::Status { .. } => false,
        };
        over && {
            let (mut role, mut effects) = (self.role.clone(), Out::default());
            role.on_message(from, message.clone(), &mut effects).expect("roles send only what is theirs");
            role == self.role && effects.is_empty()
        }
    }
}

/// The learners that leaders stream to.
fn listeners(config: &Config) -> Vec<LearnerId> {
    let learners: Vec<_> = (1..=config.learners).map(LearnerId).collect();
    if learners.is_empty() { vec![LISTENER] } else { learners }
}

/// Notes what a proposer's message claims.
fn note(id: ProposerId, message: &Message, outcome: &mut Outcome) {
    let who = NodeId::from(id);
    match message {
        Message::Acceptor(ToAcceptor::Accept(accept)) => {
            outcome.facts.push(Fact::CalledPrefix { who, slot: accept.chosen });
            for entry in &accept.entries {
                let (slot, value) = (entry.slot, entry.value.clone());
                if origin_of(&value).is_some_and(|origin| origin.number == HELD) {
                    outcome.reach(Goal::HeldValueProposed);
                }
                outcome.facts.push(Fact::Asked { slot, ballot: accept.ballot, value });
            }
        }
        Message::Learner(ToLearner::Chosen(chosen)) => {
            outcome.facts.push(Fact::CalledPrefix { who, slot: chosen.prefix });
            for (offset, value) in (0..).zip(&chosen.values) {
                let slot = chosen.first.plus(offset);
                outcome.facts.push(Fact::CalledChosen { who, slot, value: value.clone() });
            }
        }
        Message::Acceptor(_) | Message::Learner(_) | Message::Proposer(_) | Message::Client(_) => {}
    }
}
