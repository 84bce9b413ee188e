//! Removes from a state what can't matter any more, if the configuration says so. Refusals are lost
//! on their way, and so is everything that could only be refused or ignored. Each rule is about
//! messages that stay without effect for ever, because promises never fall (I3, checked at every
//! step of an acceptor).

use synod_protocol::message::{Message, ToAcceptor, ToProposer};
use synod_protocol::{Ballot, Rosters};

use crate::events::Waiting;
use crate::model::{Action, Node, State};
use crate::step::{Cell, Event};
use crate::tables::Synod;
use crate::world::{Envelope, NODES};

/// Each acceptor's promise by node index, as a number of [`Synod::ballots`].
pub(crate) type Promises = [u8; NODES];

impl Synod {
    /// Removes from the state what can't matter any more.
    pub(crate) fn settle(&self, state: &mut State) {
        let acceptors = usize::from(self.config.acceptors);
        let proposers = usize::from(self.config.proposers);
        let others = self.config.nodes() - self.config.joins.len();
        let mut promises: Promises = [0; NODES];
        for index in (0..acceptors).chain(others..self.config.nodes()) {
            let node = &mut state.nodes[index];
            (node.inbox, promises[index]) = self.unrefused.of((node.cell, node.inbox), |_| {
                let promised = self.promise_of(node.cell);
                let node = Node { inbox: self.drop_refused(*node, promised), ..*node };
                let index = u8::try_from(index).unwrap();
                (self.hurry(index, node).inbox, u8::try_from(self.ballots.number(promised)).unwrap())
            });
        }
        for index in acceptors..acceptors + proposers {
            let node = &mut state.nodes[index];
            *node = self.settled.of((node.cell, node.inbox, promises), |_| {
                let mut node = *node;
                if self.is_overtaken(node, &promises) {
                    let index = u8::try_from(index).unwrap();
                    node.cell =
                        self.step(index, node.cell, Event::StepDown).map_or(node.cell, |step| step.cell);
                }
                self.drop_spent(&mut node);
                self.hurry(u8::try_from(index).unwrap(), node)
            });
        }
        for node in &mut state.nodes[acceptors + proposers..others] {
            let mut learner = *node;
            node.inbox = self.unspent.of((node.cell, node.inbox), |_| {
                self.drop_spent(&mut learner);
                learner.inbox
            });
        }
        state.history = self.pruned.of((state.history, promises), |_| {
            let history = (*self.histories.get(state.history)).clone();
            let phase2 = self.config.next_rosters().map(|(_, quorums)| quorums.phase2()).min();
            let min = phase2.unwrap_or(self.config.phase2).min(self.config.phase2);
            self.histories.number(history.pruned(&self.promised(&promises), min))
        });
    }

    /// A step that needn't wait, where messages come in order. Once no proposer campaigns any more,
    /// an acceptor that has promised the last ballot votes at that ballot alone. An older leader
    /// may still send it a roster, but that never follows from what the last one says. So it
    /// doesn't matter how long messages take to such an acceptor.
    pub(crate) fn urgent(&self, state: &State) -> Option<Action> {
        let acceptors = usize::from(self.config.acceptors);
        let proposers = &state.nodes[acceptors..acceptors + usize::from(self.config.proposers)];
        if !self.config.ordered || self.config.crashes != Some(0) || self.config.learners > 0 {
            return None;
        }
        let mut last = Ballot::NONE;
        for node in proposers {
            let Cell::Proposer(proposer) = &*self.cells.get(node.cell) else { unreachable!("a proposer") };
            if proposer.may_campaign(&self.config) {
                return None;
            }
            last = last.max(proposer.ballot().map_or(Ballot::NONE, |(ballot, _)| ballot));
        }
        (0u8..).zip(state.nodes.iter().take(self.config.nodes())).find_map(|(index, node)| {
            self.config.voter_at(index)?;
            if last.is_none() || self.promise_of(node.cell) < last {
                return None;
            }
            let event = self
                .events(index, *node)
                .iter()
                .copied()
                .find(|event| matches!(event, Event::Deliver(_) | Event::Run(_)))?;
            Some(Action { index, event })
        })
    }

    /// Where messages come in order: lets those come at once that change nothing, and those that a
    /// proposer only counts. What it sends depends on them only with the message that completes a
    /// quorum, and that one may take its time.
    fn hurry(&self, index: u8, mut node: Node) -> Node {
        if !self.config.ordered {
            return node;
        }
        loop {
            let next = self.waiting(index, node).into_iter().find_map(|Waiting { last, event }| {
                let Some(event) = event else { return Some((last, node.cell)) };
                let step = self.step(index, node.cell, event).expect("it changes something");
                let is_quiet = step.sends.is_empty()
                    && self.facts.get(step.facts).is_empty()
                    && step.failure == 0
                    && self.shows_alike(node.cell, step.cell);
                is_quiet.then_some((last, step.cell))
            });
            let Some((last, cell)) = next else { return node };
            node.cell = cell;
            self.forget_upto(&mut node, last);
        }
    }

    /// Whether a proposer has the same status in both cells.
    fn shows_alike(&self, before: u32, after: u32) -> bool {
        match (&*self.cells.get(before), &*self.cells.get(after)) {
            (Cell::Proposer(before), Cell::Proposer(after)) => {
                let (before, after) = (before.status(), after.status());
                (before.phase, before.ballot, before.chosen, before.floor, before.next_roster)
                    == (after.phase, after.ballot, after.chosen, after.floor, after.next_roster)
            }
            _ => false,
        }
    }

    /// The promise of each acceptor, with its node index.
    fn promised(&self, promises: &Promises) -> Vec<(usize, Ballot)> {
        let is_acceptor = |(index, _): &(usize, &u8)| self.config.voter_at(*index as u8).is_some();
        let acceptors = promises.iter().enumerate().take(self.config.nodes()).filter(is_acceptor);
        acceptors.map(|(index, number)| (index, *self.ballots.get(u32::from(*number)))).collect()
    }

    /// The promise on its disk. One that is only in memory may still be lost.
    fn promise_of(&self, cell: u32) -> Ballot {
        let Cell::Acceptor(acceptor) = &*self.cells.get(cell) else { unreachable!("acceptors come first") };
        acceptor.durable.head().promised
    }

    /// Whether an acceptor will never use these rosters: it knows newer ones, or refuses to vote
    /// for the next roster.
    fn is_known(&self, cell: u32, reported: &Rosters, promised: Ballot) -> bool {
        let Cell::Acceptor(acceptor) = &*self.cells.get(cell) else { unreachable!("it is an acceptor") };
        let refused = reported.next.as_ref().is_some_and(|(ballot, _)| *ballot < promised);
        refused || reported.version() <= acceptor.durable.head().rosters.version()
    }

    /// An acceptor's messages, without those at ballots below its promise.
    fn drop_refused(&self, node: Node, promised: Ballot) -> u32 {
        let mut messages = (*self.inboxes.get(node.inbox)).clone();
        messages.retain(|number| match &self.envelopes.get(*number).message {
            Message::Acceptor(ToAcceptor::Prepare { ballot, .. }) => *ballot >= promised,
            Message::Acceptor(ToAcceptor::Accept(accept)) => accept.ballot >= promised,
            Message::Acceptor(ToAcceptor::Rosters(reported)) => !self.is_known(node.cell, reported, promised),
            Message::Acceptor(_) | Message::Proposer(_) | Message::Learner(_) | Message::Client(_) => true,
        });
        self.inboxes.number(messages)
    }

    /// Whether a proposer's ballot can't show anything more. Either every acceptor has promised a
    /// higher one, or it is in Phase 1 and too few acceptors have promised it or still can.
    fn is_overtaken(&self, node: Node, promises: &Promises) -> bool {
        let Cell::Proposer(proposer) = &*self.cells.get(node.cell) else { unreachable!("it is a proposer") };
        let Some((ballot, leads)) = proposer.ballot() else { return false };
        let promises = self.promised(promises);
        if promises.iter().all(|(_, promised)| *promised > ballot) && leads {
            // It may still learn that the next roster is in force, and announce that.
            return proposer.status().next_roster.is_none();
        }
        let inbox = self.inboxes.get(node.inbox);
        let promised_to_it = |index: usize| {
            inbox.iter().any(|number| {
                let envelope = self.envelopes.get(*number);
                envelope.from == self.config.node(index)
                    && matches!(&envelope.message, Message::Proposer(ToProposer::Promise(promise))
                        if promise.ballot == ballot)
            })
        };
        let may = |(index, promised): &&(usize, Ballot)| *promised <= ballot || promised_to_it(*index);
        // Chunks may have been received before and removed, so this can't be judged here.
        !leads && self.config.is_unchunked() && promises.iter().filter(may).count() < self.config.phase1
    }

    /// Removes messages that a proposer or learner will never use again.
    fn drop_spent(&self, node: &mut Node) {
        let cell = self.cells.get(node.cell);
        let spent = |envelope: &Envelope| match (&*cell, &envelope.message) {
            (Cell::Proposer(proposer), Message::Proposer(message)) => {
                proposer.is_spent(&self.config, envelope.from, message)
            }
            (Cell::Learner(learner), Message::Learner(message)) => learner.is_spent(envelope.from, message),
            (cell, message) => unreachable!("{message:?} came to {cell:?}"),
        };
        let mut messages = (*self.inboxes.get(node.inbox)).clone();
        messages.retain(|number| !spent(&self.envelopes.get(*number)));
        node.inbox = self.inboxes.number(messages);
    }
}
