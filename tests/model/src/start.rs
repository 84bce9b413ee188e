//! The states in which explorations begin.

use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};

use crate::acceptor::AcceptorCell;
use crate::history::History;
use crate::learner::LearnerCell;
use crate::model::{Action, Node, Spent, State};
use crate::proposer::ProposerCell;
use crate::step::{Cell, Event};
use crate::tables::Synod;
use crate::world::Envelope;

impl Synod {
    /// Nothing has happened yet.
    pub(crate) fn fresh(&self) -> State {
        let mut state = State { history: self.histories.number(History::default()), ..State::default() };
        let none = self.inboxes.number(Vec::new());
        let mut sends = Vec::new();
        for index in 0..self.config.nodes() {
            let cell = match self.config.node(index) {
                NodeId::Acceptor(AcceptorId(_)) => {
                    Cell::Acceptor(Box::new(AcceptorCell::new(&self.config, u8::try_from(index).unwrap())))
                }
                NodeId::Proposer(ProposerId(id)) => {
                    Cell::Proposer(Box::new(ProposerCell::new(&self.config, ProposerId(id), 1, 0)))
                }
                NodeId::Learner(id @ LearnerId(_)) => {
                    let (cell, sent) = LearnerCell::new(&self.config, id, 1);
                    sends.extend(sent.into_iter().map(|(to, message)| (index, to, message)));
                    Cell::Learner(Box::new(cell))
                }
                NodeId::Client(_) => unreachable!("clients have no node index"),
            };
            state.nodes[index] = Node { cell: self.cells.number(cell), inbox: none };
        }
        *self.starts.borrow_mut() =
            state.nodes.iter().take(self.config.nodes()).map(|node| node.cell).collect();
        for (index, to, message) in sends {
            for (to, number) in self.sent(self.config.node(index), to, message) {
                self.arrive(&mut state, to, number);
            }
        }
        state
    }

    /// p1 campaigns, and every message of its Phase 1 and its first heartbeat arrives.
    pub(crate) fn led(&self) -> State {
        let mut state = self.fresh();
        let leader = u8::try_from(self.config.acceptors).unwrap();
        self.happen_at(&mut state, leader, Event::Campaign);
        // Those that have joined come last. Nobody speaks to them yet.
        let everybody: Vec<u8> =
            (0..u8::try_from(self.config.nodes() - self.config.joins.len()).unwrap()).collect();
        while everybody.iter().any(|index| self.deliver_all(&mut state, *index, &|_| true)) {}
        state.spent = Spent::default();
        state
    }

    /// Then p1 brings the members of the next roster up to date, and counts in both rosters.
    pub(crate) fn counting(&self) -> State {
        let mut state = self.led();
        let leader = u8::try_from(self.config.acceptors).unwrap();
        self.happen_at(&mut state, leader, Event::Change(0));
        let everybody: Vec<u8> = (0..u8::try_from(self.config.nodes()).unwrap()).collect();
        let counts_in_both = |state: &State| match &*self.cells.get(state.nodes[usize::from(leader)].cell) {
            Cell::Proposer(proposer) => {
                proposer.role.leadership().is_some_and(|(_, rosters)| rosters.next.is_some())
            }
            Cell::Acceptor(_) | Cell::Learner(_) => unreachable!("it is p1's node index"),
        };
        while !counts_in_both(&state) {
            let next = everybody.iter().find_map(|index| {
                let waits = self.waiting(*index, state.nodes[usize::from(*index)]);
                let event = waits.into_iter().find_map(|waits| waits.event)?;
                self.next_plainly(&state, Action { index: *index, event })
            });
            state = next.expect("the next roster is up to date before anything else ends");
        }
        state
    }

    /// Then p1 puts the next roster in force.
    pub(crate) fn succeeded(&self) -> State {
        let mut state = self.led();
        let leader = u8::try_from(self.config.acceptors).unwrap();
        self.happen_at(&mut state, leader, Event::Change(0));
        let everybody: Vec<u8> = (0..u8::try_from(self.config.nodes()).unwrap()).collect();
        while everybody.iter().any(|index| self.deliver_all(&mut state, *index, &|_| true)) {}
        state
    }

    /// Then p1 is offered three values. a1 and a2 vote for the first one, so it is chosen. Only a2
    /// votes for the others, and learns with them that slot 1 is chosen.
    pub(crate) fn filled(&self) -> State {
        let mut state = self.led();
        let leader = u8::try_from(self.config.acceptors).unwrap();
        self.happen_at(&mut state, leader, Event::Offer);
        for index in [0, 1, leader] {
            self.deliver_all(&mut state, index, &|_| true);
        }
        self.happen_at(&mut state, leader, Event::Offer);
        self.happen_at(&mut state, leader, Event::Offer);
        self.deliver_all(&mut state, 1, &|_| true);
        state
    }

    /// p1 is offered a value, and only a3 votes for it. Then p2 leads with a1 and a2, and its value
    /// is chosen.
    pub(crate) fn overruled(&self) -> State {
        let mut state = self.led();
        let p1 = u8::try_from(self.config.acceptors).unwrap();
        let p2 = p1 + 1;
        self.happen_at(&mut state, p1, Event::Offer);
        self.deliver_all(&mut state, 2, &|_| true);
        let from_p2 = |envelope: &Envelope| envelope.from == ProposerId(2).into();
        for event in [Event::Campaign, Event::Offer] {
            self.happen_at(&mut state, p2, event);
            for index in [0, 1] {
                self.deliver_all(&mut state, index, &from_p2);
            }
            self.deliver_all(&mut state, p2, &|_| true);
        }
        state
    }

    fn happen_at(&self, state: &mut State, index: u8, event: Event) {
        *state = self.next_plainly(state, Action { index, event }).expect("the script can be followed");
    }

    /// Delivers these messages to a node until nothing changes any more. True if anything changed.
    fn deliver_all(&self, state: &mut State, index: u8, which: &dyn Fn(&Envelope) -> bool) -> bool {
        let mut changed = false;
        loop {
            let events = self.plain_events(index, state.nodes[usize::from(index)]);
            let delivers = |event: &&Event| match event {
                Event::Deliver(number) => which(&self.envelopes.get(*number)),
                _ => **event == Event::Sync,
            };
            let next = events
                .iter()
                .filter(delivers)
                .find_map(|event| self.next_plainly(state, Action { index, event: *event }));
            let Some(next) = next else { return changed };
            (*state, changed) = (next, true);
        }
    }
}
