//! A learner with its timers. All its possible links are up.

use std::collections::BTreeSet;

use synod_learner::{Learner, Timer};
use synod_protocol::command::SessionId;
use synod_protocol::message::{
    AsOf, Attach, Consistency, Message, Read, ReadOutcome, ReadReply, ToAcceptor, ToClient, ToLearner,
    ToProposer,
};
use synod_protocol::role::{Effects, Never, NothingToPersist, Role, TimerCommand};
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId, Slot};
use synod_store::MemoryStorage;

use crate::control::leave_out;
use crate::step::{Cell, Fact, Goal, Outcome, Rule};
use crate::world::{CLIENT, Config, KEY};

type Out = Effects<Never, Timer>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LearnerCell {
    id: LearnerId,
    role: Learner,
    timers: BTreeSet<Timer>,
    /// Its incarnation, from 1.
    incarnation: u64,
    /// Reads begun here in this incarnation.
    reads: u64,
    /// Whether it ever asks to settle a slot.
    settles: bool,
}

impl LearnerCell {
    pub(crate) fn new(
        config: &Config,
        id: LearnerId,
        incarnation: u64,
    ) -> (LearnerCell, Vec<(NodeId, Message)>) {
        // Incarnations are far apart, like those drawn at random.
        let role = Learner::new(config.learner(id, incarnation * 1000), MemoryStorage::default());
        let mut cell =
            LearnerCell { id, role, timers: BTreeSet::new(), incarnation, reads: 0, settles: false };
        let mut effects = Out::default();
        cell.role.on_rosters(&config.first(), &mut effects);
        cell.role.on_start(&mut effects);
        let acceptors = (1..=config.acceptors).map(|id| NodeId::from(AcceptorId(id)));
        let proposers = (1..=config.proposers).map(|id| NodeId::from(ProposerId(id)));
        let peers = (1..=config.learners).map(|id| NodeId::from(LearnerId(id)));
        for peer in acceptors.chain(proposers).chain(peers.filter(|peer| *peer != NodeId::from(id))) {
            cell.role.on_link(peer, true, &mut effects);
        }
        // The client waits here for replies to the first value's session.
        let session = SessionId { slot: Slot::FIRST, position: 0 };
        let attach = Attach::Session { session, pending: Vec::new() };
        cell.role.on_message(CLIENT.into(), ToLearner::Attach(attach), &mut effects).expect("clients attach");
        let sends = cell.take(effects);
        (cell, sends)
    }

    fn take(&mut self, mut effects: Out) -> Vec<(NodeId, Message)> {
        self.role.end_of_batch(&mut effects);
        let Ok(released) = effects.release(&mut NothingToPersist).map(leave_out);
        for order in released.timers {
            match order {
                TimerCommand::Set(timer, _) => self.timers.insert(timer),
                TimerCommand::Cancel(timer) => self.timers.remove(&timer),
            };
        }
        released.messages
    }

    fn outcome(mut self, before: Slot, sends: Vec<(NodeId, Message)>) -> Outcome {
        self.settles |= sends.iter().any(|(_, message)| is_settle(message));
        let who = NodeId::from(self.id);
        let (applied, chain) = (self.role.machine().applied(), self.role.machine().state_hash());
        let settles = self.settles;
        let mut outcome = Outcome::new(Cell::Learner(Box::new(self)));
        if applied != before {
            outcome.facts.push(Fact::Applied { who, slot: applied, chain });
        }
        for (to, message) in sends {
            note(who, settles, &message, &mut outcome);
            outcome.sends.push((to, message));
        }
        outcome
    }

    pub(crate) fn deliver(mut self, from: NodeId, message: ToLearner) -> Outcome {
        let fetched = matches!(&message, ToLearner::Fetched(_));
        let applied = self.role.machine().applied();
        let mut effects = Out::default();
        let taken = self.role.on_message(from, message, &mut effects);
        let sends = self.take(effects);
        let caught_up = fetched && self.role.machine().applied() > applied;
        let mut outcome = self.outcome(applied, sends);
        if caught_up {
            outcome.reach(Goal::LearnerCaughtUp);
        }
        if let Err(misdirected) = taken {
            outcome.fail(Rule::I6, || misdirected.to_string());
        }
        outcome
    }

    pub(crate) fn fire(mut self, timer: Timer) -> Option<Outcome> {
        if !self.timers.remove(&timer) {
            return None;
        }
        let applied = self.role.machine().applied();
        let mut effects = Out::default();
        self.role.on_timer(timer, &mut effects);
        let sends = self.take(effects);
        Some(self.outcome(applied, sends))
    }

    /// A client asks it to read.
    pub(crate) fn read(mut self) -> Outcome {
        self.reads += 1;
        let id = self.read_id(self.reads);
        let read = Read { id, key: KEY, consistency: Consistency::Linearizable };
        let mut effects = Out::default();
        self.role
            .on_message(CLIENT.into(), ToLearner::Read([read].into_iter().collect()), &mut effects)
            .expect("clients read");
        let sends = self.take(effects);
        let applied = self.role.machine().applied();
        let mut outcome = self.outcome(applied, sends);
        outcome.facts.insert(0, Fact::ReadBegan { id });
        outcome
    }

    /// Whether the learner will never use the message again: it already knows these slots or this
    /// leader, or the message answers a round that is over. What a learner knows only grows, and
    /// round numbers are never used twice (S10).
    pub(crate) fn is_spent(&self, from: NodeId, message: &ToLearner) -> bool {
        let known = match message {
            ToLearner::Chosen(_) | ToLearner::QuorumReadReply { .. } | ToLearner::Rosters(_) => true,
            ToLearner::Fetched(_)
            | ToLearner::Refused { .. }
            | ToLearner::Fetch(_)
            | ToLearner::SnapshotFetch(_)
            | ToLearner::SnapshotChunk(_)
            | ToLearner::NoSnapshot(_)
            | ToLearner::Chains(_)
            | ToLearner::Attach(_)
            | ToLearner::Read(_)
            | ToLearner::Look(_)
            | ToLearner::Watch(_)
            | ToLearner::Unwatch { .. }
            | ToLearner::Recall(_)
            | ToLearner::ActsFor(_)
            | ToLearner::Forward(_)
            | ToLearner::Status { .. } => false,
        };
        known && {
            let (mut role, mut effects) = (self.role.clone(), Out::default());
            let taken = role.on_message(from, message.clone(), &mut effects);
            taken.is_ok() && role == self.role && effects.is_empty()
        }
    }

    fn read_id(&self, number: u64) -> u64 {
        u64::from(self.id.0) * 100 + self.incarnation * 10 + number
    }

    pub(crate) fn restart(self, config: &Config) -> Option<Outcome> {
        (self.incarnation <= u64::from(config.learner_restarts)).then(|| {
            let (cell, sends) = LearnerCell::new(config, self.id, self.incarnation + 1);
            cell.outcome(Slot::ZERO, sends)
        })
    }
}

fn is_settle(message: &Message) -> bool {
    matches!(message, Message::Proposer(ToProposer::Settle { .. }))
}

/// Notes what a learner's message claims.
fn note(who: NodeId, settles: bool, message: &Message, outcome: &mut Outcome) {
    match message {
        Message::Client(ToClient::Replies(replies)) => {
            outcome.facts.extend(replies.iter().map(|reply| Fact::Replied { slot: reply.slot }));
        }
        Message::Client(ToClient::ReadReplies(replies)) => {
            for ReadReply { id, as_of: AsOf { slot, .. }, outcome: read } in replies.iter() {
                let ReadOutcome::Value(record) = read else { continue };
                let value = record.map(|record| record.value);
                outcome.reach(Goal::ReadAnswered);
                if settles {
                    outcome.reach(Goal::ReadAfterSettle);
                }
                outcome.facts.push(Fact::ReadAnswered { id, slot, value });
            }
        }
        Message::Learner(ToLearner::Fetched(fetched)) => {
            outcome.facts.push(Fact::CalledPrefix { who, slot: fetched.held });
            for (offset, value) in (0..).zip(&fetched.values) {
                let slot = fetched.first.plus(offset);
                outcome.facts.push(Fact::CalledChosen { who, slot, value: value.clone() });
            }
        }
        Message::Acceptor(
            ToAcceptor::Prepare { .. }
            | ToAcceptor::Accept(_)
            | ToAcceptor::Probe { .. }
            | ToAcceptor::QuorumRead { .. }
            | ToAcceptor::Fetch(_)
            | ToAcceptor::Rosters(_)
            | ToAcceptor::Reached { .. }
            | ToAcceptor::Form { .. }
            | ToAcceptor::Status { .. },
        )
        | Message::Proposer(_)
        | Message::Learner(_)
        | Message::Client(_) => {}
    }
}
