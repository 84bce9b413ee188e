//! The world as it is explored: the nodes, all messages ever sent, the ghost, and how often
//! each limited event has happened.
//!
//! The network is a set of messages for each node, which only grows. So a message can be delivered
//! again (repeated) or never (lost), and in any order. In `ordered` worlds it is a queue from each
//! node to each other one, as a connection is.

use crate::step::Event;
use crate::tables::Synod;
use crate::world::{NODES, Start};

/// A node: its cell, and the messages sent to it, by number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Node {
    pub(crate) cell: u32,
    pub(crate) inbox: u32,
}

/// A global state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct State {
    pub(crate) nodes: [Node; NODES],
    pub(crate) history: u32,
    pub(crate) spent: Spent,
    /// The number of the failure in the last step, from 1. Nothing follows after it.
    pub(crate) failure: u32,
}

/// How often each limited event has happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Spent {
    crashes: u8,
    reads: u8,
}

/// One event at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Action {
    pub(crate) index: u8,
    pub(crate) event: Event,
}

impl Synod {
    /// Adds a message to those sent to a node.
    pub(crate) fn arrive(&self, state: &mut State, index: u8, number: u32) {
        let node = &mut state.nodes[usize::from(index)];
        node.inbox = self.arrivals.of((node.inbox, number), |_| {
            let mut inbox = (*self.inboxes.get(node.inbox)).clone();
            if self.config.ordered && !inbox.contains(&number) {
                let from = self.envelopes.get(number).from;
                let at = inbox.partition_point(|earlier| self.envelopes.get(*earlier).from <= from);
                inbox.insert(at, number);
            } else if let (false, Err(at)) = (self.config.ordered, inbox.binary_search(&number)) {
                inbox.insert(at, number);
            }
            self.inboxes.number(inbox)
        });
    }

    /// Where messages come in order, those up to the last one of this event are gone.
    fn consume(&self, node: &mut Node, event: Event) {
        let last = match event {
            Event::Run(number) => self.runs.get(number).last().copied(),
            other => Some(other),
        };
        if let (true, Some(Event::Deliver(last) | Event::DeliverThenCrash(last, _))) =
            (self.config.ordered, last)
        {
            self.forget_upto(node, last);
        }
    }

    /// Removes a message from a queue, and those before it.
    pub(crate) fn forget_upto(&self, node: &mut Node, last: u32) {
        node.inbox = self.departures.of((node.inbox, last), |_| {
            let mut inbox = (*self.inboxes.get(node.inbox)).clone();
            let from = |number: u32| self.envelopes.get(number).from;
            let end = inbox.iter().position(|number| *number == last).expect("it was sent") + 1;
            let begin = inbox.iter().position(|number| from(*number) == from(last)).expect("it was sent");
            inbox.drain(begin..end);
            self.inboxes.number(inbox)
        });
    }

    /// Counts an event that is limited for the whole world. False if the limit is reached.
    fn spend(&self, spent: &mut Spent, event: Event) -> bool {
        let config = &self.config;
        let (used, max) = match event {
            Event::Run(number) => {
                let last = *self.runs.get(number).last().expect("a run has events");
                return self.spend(spent, last);
            }
            Event::Deliver(_)
            | Event::Sync
            | Event::Campaign
            | Event::StepDown
            | Event::HandOver
            | Event::TakeOver
            | Event::Offer
            | Event::Change(_)
            | Event::Fire(_)
            | Event::FireLearner(_)
            | Event::Restart => return true,
            Event::DeliverThenCrash(..) | Event::Crash(_) => match config.crashes {
                Some(max) => (&mut spent.crashes, max),
                None => return true,
            },
            Event::Read => (&mut spent.reads, config.reads),
        };
        *used += 1;
        *used <= max
    }

    /// The state after an action, before the removal of what can't matter any more.
    pub(crate) fn next_plainly(&self, state: &State, Action { index, event }: Action) -> Option<State> {
        let mut next = *state;
        if !self.spend(&mut next.spent, event) {
            return None;
        }
        let cell = state.nodes[usize::from(index)].cell;
        let step = self.step(index, cell, event)?;
        next.nodes[usize::from(index)].cell = step.cell;
        self.consume(&mut next.nodes[usize::from(index)], event);
        for (to, number) in &step.sends {
            self.arrive(&mut next, *to, *number);
        }
        let (history, failure, goals) = self.extensions.of((state.history, step.facts), |_| {
            let facts = self.facts.get(step.facts);
            let extended = self.histories.get(state.history).extended(&facts, &self.config);
            let failure = extended.failure.map_or(0, |failure| self.failures.number(failure) + 1);
            (self.histories.number(extended.history), failure, extended.goals)
        });
        next.history = history;
        next.failure = if step.failure == 0 { failure } else { step.failure };
        if next.failure == 0 && (step.written || history != state.history) {
            next.failure = self.loss(&next);
        }
        self.goals.set(self.goals() | goals | step.goals);
        (next != *state).then_some(next)
    }

    pub(crate) fn first_state(&self) -> State {
        match self.config.start {
            Start::Fresh => self.fresh(),
            Start::Led => self.led(),
            Start::Counting => self.counting(),
            Start::Filled => self.filled(),
            Start::Succeeded => self.succeeded(),
            Start::Overruled => self.overruled(),
        }
    }

    pub(crate) fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if let Some(action) = self.urgent(state) {
            return actions.push(action);
        }
        for (index, node) in (0u8..).zip(state.nodes.iter().take(self.config.nodes())) {
            let events = self.events(index, *node);
            if self.config.lazy && events.contains(&Event::Sync) {
                // Nobody sees what the acceptor has handled until it syncs or crashes, so the other
                // nodes may wait.
                actions.clear();
                actions.extend(events.iter().map(|event| Action { index, event: *event }));
                return;
            }
            actions.extend(events.iter().map(|event| Action { index, event: *event }));
        }
    }

    pub(crate) fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = self.next_plainly(state, action)?;
        if next.failure == 0 {
            if self.config.forget {
                self.settle(&mut next);
            }
            if !self.renamings.is_empty() {
                next = self.representative(&next);
            }
        }
        (next != *state).then_some(next)
    }
}
