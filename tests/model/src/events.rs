//! What can happen to a node, and what follows from it.

use std::cell::Cell as ThreadCell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use synod_protocol::message::{Message, StreamMode, Subscribe, ToAcceptor, ToLearner, ToProposer};
use synod_protocol::{Ballot, NodeId, ProposerId, Slot};

use crate::model::Node;
use crate::step::{Cell, Event, Fact, Outcome, Rule};
use crate::tables::{Step, Synod};
use crate::world::{Envelope, LISTENER};

/// What waits from one sender.
pub(crate) struct Waiting {
    /// Its last message.
    pub(crate) last: u32,
    /// All of it comes; nothing if that changes nothing.
    pub(crate) event: Option<Event>,
}

thread_local! {
    static EXPECTED: ThreadCell<bool> = const { ThreadCell::new(false) };
}

/// Whether a role is running on this thread: then a panic is a finding.
pub(crate) fn is_expected() -> bool {
    EXPECTED.get()
}

impl Synod {
    pub(crate) fn step(&self, index: u8, cell: u32, event: Event) -> Option<Rc<Step>> {
        self.steps.of((cell, event), |_| {
            if let Event::Run(number) = event {
                return self.run(index, cell, &self.runs.get(number));
            }
            let before = self.cells.get(cell);
            EXPECTED.set(true);
            let outcome = catch_unwind(AssertUnwindSafe(|| self.happen(&before, event)));
            EXPECTED.set(false);
            let outcome = outcome.unwrap_or_else(|panic| {
                let text = panic.downcast_ref::<String>().cloned();
                let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_string()));
                let mut outcome = Outcome::new((*before).clone());
                outcome.fail(Rule::Panic, || text.unwrap_or_else(|| "a panic without a text".into()));
                Some(outcome)
            })?;
            let step = self.number(index, &before, outcome)?;
            if !self.starts.borrow().contains(&step.cell) {
                self.origins.borrow_mut().entry(step.cell).or_insert((index, cell, event));
            }
            Some(step)
        })
    }

    /// Handles several events of one node as one step.
    fn run(&self, index: u8, cell: u32, events: &[Event]) -> Option<Rc<Step>> {
        let mut whole = Step { cell, ..Step::default() };
        let mut facts = Vec::new();
        for event in events {
            let step = self.step(index, whole.cell, *event)?;
            whole.cell = step.cell;
            whole.sends.extend(&step.sends);
            facts.extend(self.facts.get(step.facts).iter().cloned());
            whole.failure = if whole.failure == 0 { step.failure } else { whole.failure };
            whole.goals |= step.goals;
            whole.written |= step.written;
        }
        whole.facts = self.facts.number(facts);
        Some(Rc::new(whole))
    }

    /// Replaces an outcome by numbers; `None` if nothing follows, or it exceeds the bounds.
    fn number(&self, index: u8, before: &Cell, outcome: Outcome) -> Option<Rc<Step>> {
        let Outcome { cell, mut sends, mut facts, goals, failure } = outcome;
        if self.config.reports {
            let synced = sends.iter().filter_map(|(_, message)| match message {
                Message::Learner(ToLearner::Chosen(chosen)) => Some(chosen.prefix),
                Message::Learner(_) | Message::Acceptor(_) | Message::Proposer(_) | Message::Client(_) => {
                    None
                }
            });
            if let Some(synced) = synced.max().filter(|synced| *synced > Slot::ZERO) {
                facts.push(Fact::Synced { slot: synced });
                let report = ToProposer::Subscribe(Subscribe {
                    next: synced.next(),
                    synced,
                    pinned: None,
                    wants: StreamMode::AtOnce,
                    known: (1, Ballot::NONE),
                    rules: synod_protocol::command::BatchVersion::NEWEST,
                    is_full: false,
                    used: Default::default(),
                });
                let proposers = (1..=self.config.proposers).map(|id| NodeId::from(ProposerId(id)));
                sends.extend(proposers.map(|to| (to, Message::Proposer(report.clone()))));
            }
        }
        let beyond = |fact: &Fact| matches!(fact, Fact::Asked { slot, .. } if slot.0 > self.config.slots);
        if facts.iter().any(beyond) || (cell == *before && sends.is_empty() && failure.is_none()) {
            return None;
        }
        let written = match (before, &cell) {
            (Cell::Acceptor(before), Cell::Acceptor(after)) => before.durable != after.durable,
            _ => false,
        };
        let from = self.config.node(usize::from(index));
        let sends = sends.into_iter().flat_map(|(to, message)| self.sent(from, to, message)).collect();
        let failure = failure.map_or(0, |failure| self.failures.number(failure) + 1);
        let (cell, facts) = (self.cells.number(cell), self.facts.number(facts));
        Some(Rc::new(Step { cell, sends, facts, failure, goals, written }))
    }

    /// Where a message arrives. Messages for nobody here are dropped, and so are pre-votes
    /// ([`crate::proposer`] says why). What is sent to an acceptor reaches every process with its
    /// id.
    pub(crate) fn sent(&self, from: NodeId, to: NodeId, message: Message) -> Vec<(u8, u32)> {
        // Proposers send nothing to each other: this is the report of the learner that listens.
        let from = if matches!(to, NodeId::Proposer(_)) && matches!(from, NodeId::Proposer(_)) {
            LISTENER.into()
        } else {
            from
        };
        let probe = matches!(&message, Message::Acceptor(ToAcceptor::Probe { .. }));
        let others =
            self.config.others().filter(|(_, id, _)| to == NodeId::from(*id)).map(|(index, ..)| index);
        let own = self.config.index_of(to);
        let indexes: Vec<u8> = own.into_iter().chain(others).filter(|_| !probe).collect();
        if indexes.is_empty() {
            return Vec::new();
        }
        let number = self.envelopes.number(Envelope { from, to, message });
        indexes.into_iter().map(|index| (index, number)).collect()
    }

    fn happen(&self, cell: &Cell, event: Event) -> Option<Outcome> {
        let config = &self.config;
        match (cell.clone(), event) {
            (Cell::Acceptor(acceptor), Event::Deliver(number)) => {
                let (from, message) = self.acceptor_message(number);
                if config.batch == 0 {
                    let absorbed = acceptor.absorb(from, message);
                    let Cell::Acceptor(acceptor) = absorbed.cell else {
                        unreachable!("it stays an acceptor")
                    };
                    let mut outcome = acceptor.sync();
                    outcome.goals |= absorbed.goals;
                    return Some(outcome);
                }
                (acceptor.absorbed < config.batch).then(|| acceptor.absorb(from, message))
            }
            (Cell::Acceptor(acceptor), Event::DeliverThenCrash(number, kept)) => {
                let (from, message) = self.acceptor_message(number);
                let Cell::Acceptor(acceptor) = acceptor.absorb(from, message).cell else {
                    unreachable!("it stays an acceptor")
                };
                (kept <= acceptor.records()).then(|| acceptor.crash(config, kept))
            }
            (Cell::Acceptor(acceptor), Event::Sync) => (acceptor.absorbed > 0).then(|| acceptor.sync()),
            (Cell::Acceptor(acceptor), Event::Crash(kept)) => {
                (acceptor.absorbed > 0 && kept <= acceptor.records()).then(|| acceptor.crash(config, kept))
            }
            (Cell::Proposer(proposer), Event::Deliver(number)) => {
                let Envelope { from, message, .. } = (*self.envelopes.get(number)).clone();
                let Message::Proposer(message) = message else { unreachable!("{message:?} to a proposer") };
                Some(proposer.deliver(from, message))
            }
            (Cell::Proposer(proposer), Event::Campaign) => proposer.campaign(config),
            (Cell::Proposer(proposer), Event::StepDown) => Some(proposer.step_down()),
            (Cell::Proposer(proposer), Event::Change(next_roster)) => proposer.change(config, next_roster),
            (Cell::Proposer(proposer), Event::HandOver) => proposer.hand_over(),
            (Cell::Proposer(proposer), Event::TakeOver) => proposer.take_over(config),
            (Cell::Proposer(proposer), Event::Offer) => proposer.offer(config),
            (Cell::Proposer(proposer), Event::Fire(timer)) => proposer.fire(config, timer),
            (Cell::Proposer(proposer), Event::Restart) => proposer.restart(config),
            (Cell::Learner(learner), Event::Deliver(number)) => {
                let Envelope { from, message, .. } = (*self.envelopes.get(number)).clone();
                let Message::Learner(message) = message else { unreachable!("{message:?} to a learner") };
                Some(learner.deliver(from, message))
            }
            (Cell::Learner(learner), Event::FireLearner(timer)) => learner.fire(timer),
            (Cell::Learner(learner), Event::Read) => Some(learner.read()),
            (Cell::Learner(learner), Event::Restart) => learner.restart(config),
            (cell, event) => unreachable!("{event:?} at {cell:?}"),
        }
    }

    fn acceptor_message(&self, number: u32) -> (NodeId, ToAcceptor) {
        let Envelope { from, message, .. } = (*self.envelopes.get(number)).clone();
        let Message::Acceptor(message) = message else { unreachable!("{message:?} to an acceptor") };
        (from, message)
    }

    /// Every event that can happen to a node and would change something.
    pub(crate) fn events(&self, index: u8, node: Node) -> Rc<[Event]> {
        self.events.of((node.cell, node.inbox), |_| {
            if self.config.ordered {
                self.in_order(index, node)
            } else if self.config.lazy && self.config.voter_at(index).is_none() {
                self.lazily(index, node.cell, &self.candidates(node))
            } else {
                self.plain_events(index, node)
            }
            .into()
        })
    }

    /// What can happen to a node, one event at a time.
    pub(crate) fn plain_events(&self, index: u8, node: Node) -> Vec<Event> {
        let mut events = self.candidates(node);
        events.retain(|event| self.step(index, node.cell, *event).is_some());
        events
    }

    /// Where messages come in order: a node takes in everything that waits from a sender at once.
    fn in_order(&self, index: u8, node: Node) -> Vec<Event> {
        let mut events = self.plain_events(index, node);
        events.retain(|event| !matches!(event, Event::Deliver(_) | Event::DeliverThenCrash(..)));
        events.extend(self.waiting(index, node).into_iter().filter_map(|waits| waits.event));
        events
    }

    /// What waits from each sender, and what happens if all of it comes.
    pub(crate) fn waiting(&self, index: u8, node: Node) -> Vec<Waiting> {
        let inbox = self.inboxes.get(node.inbox);
        let from = |number: &u32| self.envelopes.get(*number).from;
        let senders = inbox.chunk_by(|one, other| from(one) == from(other));
        let all = senders.map(|messages| {
            let (mut cell, mut run) = (node.cell, Vec::new());
            for event in messages.iter().copied().map(Event::Deliver) {
                if let Some(step) = self.step(index, cell, event) {
                    cell = step.cell;
                    run.push(event);
                }
            }
            let event = match run.as_slice() {
                [] => None,
                [only] => Some(*only),
                _ => Some(Event::Run(self.runs.number(run))),
            };
            Waiting { last: *messages.last().expect("a sender has sent something"), event }
        });
        all.collect()
    }

    /// Every event that might happen to a node, whatever its state.
    fn candidates(&self, node: Node) -> Vec<Event> {
        let cell = self.cells.get(node.cell);
        let inbox = self.inboxes.get(node.inbox);
        let mut events: Vec<Event> = inbox.iter().copied().map(Event::Deliver).collect();
        match &*cell {
            Cell::Acceptor(acceptor) if acceptor.absorbed > 0 => {
                events.push(Event::Sync);
                events.extend((0..=acceptor.records()).map(Event::Crash));
            }
            Cell::Acceptor(_) if self.config.batch == 0 => {
                let crashes = |number| (0..=2).map(move |kept| Event::DeliverThenCrash(number, kept));
                events.extend(inbox.iter().copied().flat_map(crashes));
            }
            Cell::Acceptor(_) => {}
            Cell::Proposer(_) => {
                events.extend([Event::Campaign, Event::Offer, Event::Restart]);
                if self.config.hands_over {
                    events.extend([Event::HandOver, Event::TakeOver]);
                }
                events.extend(
                    (0..).zip(self.config.next_rosters).map(|(next_roster, _)| Event::Change(next_roster)),
                );
                events.extend(self.config.timers.iter().map(|(_, timer, _)| Event::Fire(*timer)));
            }
            Cell::Learner(_) => {
                events.extend([Event::Read, Event::Restart]);
                events.extend(self.config.learner_timers.iter().copied().map(Event::FireLearner));
            }
        }
        events
    }

    /// When a message is handled and nothing is sent, only the receiver knows, and the message
    /// stays available. So such events may wait until just before the step that shows their effect.
    /// Every step that shows something is combined here with each set of such events before it that
    /// changes what it shows.
    fn lazily(&self, index: u8, cell: u32, events: &[Event]) -> Vec<Event> {
        let receipts: Vec<(u32, Event)> = events
            .iter()
            .filter_map(
                |event| if let Event::Deliver(number) = event { Some((*number, *event)) } else { None },
            )
            .collect();
        let shows = |step: &Step| {
            !step.sends.is_empty() || !self.facts.get(step.facts).is_empty() || step.failure != 0
        };
        // Each set of events that show nothing, in a possible order, with the cell that they lead
        // to. Smaller sets come first.
        let mut hidden: Vec<(Vec<Event>, u32)> = vec![(Vec::new(), cell)];
        let mut known: BTreeSet<(BTreeSet<u32>, u32)> = BTreeSet::new();
        let mut at = 0;
        while let Some((order, cell)) = hidden.get(at).cloned() {
            for (number, event) in &receipts {
                let Some(step) = self.step(index, cell, *event).filter(|step| !shows(step)) else { continue };
                let order: Vec<Event> = order.iter().copied().chain([*event]).collect();
                let numbers =
                    receipts.iter().filter(|(_, event)| order.contains(event)).map(|(number, _)| *number);
                if known.insert((numbers.chain([*number]).collect(), step.cell)) {
                    hidden.push((order, step.cell));
                }
            }
            at += 1;
        }
        let mut runs: Vec<(Vec<Event>, Rc<Step>)> = Vec::new();
        for (set, cell) in hidden {
            for event in events {
                let Some(step) = self.step(index, cell, *event) else { continue };
                if matches!(event, Event::Deliver(_)) && !shows(&step) {
                    continue;
                }
                let run: Vec<Event> = set.iter().copied().chain([*event]).collect();
                let fewer = |(other, shown): &(Vec<Event>, Rc<Step>)| {
                    other.len() < run.len()
                        && other.iter().all(|member| run.contains(member))
                        && (shown.sends == step.sends && shown.facts == step.facts)
                        && shown.failure == step.failure
                };
                if !runs.iter().any(fewer) {
                    runs.push((run, step));
                }
            }
        }
        runs.into_iter()
            .map(|(run, _)| if run.len() == 1 { run[0] } else { Event::Run(self.runs.number(run)) })
            .collect()
    }
}
