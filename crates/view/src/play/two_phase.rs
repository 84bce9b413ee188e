//! Two-phase commit, to compare with: a coordinator and participants on the same role contract.
//!
//! It speaks with Paxos's own messages, since both protocols have the same two phases: "can you?"
//! is a Prepare, "yes" is a Promise, and the decision is an Accept. What differs is the rules. The
//! coordinator needs a yes from *all* participants, not from a majority. And a participant that has
//! said yes waits for this coordinator alone: nobody may take over with a higher ballot. (Gray and
//! Lamport, "Consensus on Transaction Commit", 2006.)
//!
//! Each role writes down what it says before it says it, as in Paxos. The coordinator's disk holds
//! a promise for the transaction that it began, and a vote for what it decided.

use std::collections::BTreeSet;

use synod_acceptor::{Durable, Record};
use synod_protocol::command::{Command, Outcome, Reply, commands};
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::message::{
    Accept, Accepted, PhaseName, Promise, Propose, ProposeRefusal, ProposerStatus, Status, ToAcceptor,
    ToClient, ToProposer,
};
use synod_protocol::role::{Delay, Effects, ProtocolViolation, Role};
use synod_protocol::transport::handshake::NodeIdentity;
use synod_protocol::value::Entry;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, DiskId, NodeId, ProposerId, Revision, Rosters, Slot, SlotRange, Value,
};

/// How long a coordinator waits for all answers, and a participant for the decision.
const TIMEOUT_MS: u64 = 250;

/// The one timer of both roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Timeout;

type Out = Effects<Record, Timeout>;

/// Asks all participants, and decides.
pub(crate) struct Coordinator {
    id: ProposerId,
    participants: BTreeSet<AcceptorId>,
    log: Durable,
    /// The slot of the first transaction.
    first_slot: Slot,
    /// Who asked for the transaction that is undecided, and for what.
    order: Option<(ClientId, Propose)>,
    /// Who has said yes to it.
    yes: BTreeSet<AcceptorId>,
}

impl Coordinator {
    /// A coordinator with what is on its disk.
    pub(crate) fn new(
        id: ProposerId,
        participants: BTreeSet<AcceptorId>,
        log: Durable,
        first_slot: Slot,
    ) -> Coordinator {
        Coordinator { id, participants, log, first_slot, order: None, yes: BTreeSet::new() }
    }

    /// The latest transaction.
    fn ballot(&self) -> Ballot {
        self.log.head().promised
    }

    /// Each transaction has a slot of its own.
    fn slot(&self, ballot: Ballot) -> Slot {
        Slot(self.first_slot.0 + ballot.round - 1)
    }

    /// The message with the decision on a transaction, once there is one.
    fn decision(&self, ballot: Ballot) -> Option<ToAcceptor> {
        let slot = self.slot(ballot);
        let entries = vec![Entry { slot, value: self.log.vote(slot)?.value.in_memory()?.clone() }];
        Some(ToAcceptor::Accept(Accept { ballot, chosen: Slot::ZERO, floor: Slot::FIRST, entries }))
    }

    fn record(&mut self, record: Record, effects: &mut Out) {
        self.log.apply(&record);
        effects.persist(record);
    }

    fn on_propose(&mut self, from: ClientId, propose: Propose, effects: &mut Out) {
        if self.order.is_some() {
            let reason = ProposeRefusal::Busy { retry_ms: TIMEOUT_MS };
            return effects.send(from, ToClient::Refused { tag: propose.tag, reason });
        }
        let ballot = Ballot { round: self.ballot().round + 1, proposer: self.id, life: 0 };
        self.record(Record::Promised { ballot }, effects);
        (self.order, self.yes) = (Some((from, propose)), BTreeSet::new());
        for participant in &self.participants {
            effects.send(*participant, ToAcceptor::Prepare { ballot, after: Slot::ZERO });
        }
        effects.set_timer(Timeout, Delay::exactly(TIMEOUT_MS));
    }

    fn on_promise(&mut self, from: AcceptorId, promise: &Promise, effects: &mut Out) {
        // The participant may have missed the decision.
        if let Some(decision) = self.decision(promise.ballot) {
            return effects.send(from, decision);
        }
        self.yes.insert(from);
        if self.yes == self.participants
            && let Some((client, propose)) = self.order.take()
        {
            effects.cancel_timer(Timeout);
            let slot = self.slot(promise.ballot);
            for command in commands(propose.commands.bytes()).flatten() {
                if let Command::Call(call) = command {
                    let outcome = Outcome::Put { revision: Revision(slot.0) };
                    let reply = Reply { session: call.session, sequence: call.sequence, slot, outcome };
                    effects.send(client, ToClient::Replies(vec![reply]));
                }
            }
            self.decide(propose.commands, effects);
        }
    }

    /// One participant said no, or was silent: nobody may do it.
    fn abort(&mut self, effects: &mut Out) {
        if let Some((client, propose)) = self.order.take() {
            let reason = ProposeRefusal::NotLeader { leader: None };
            effects.send(client, ToClient::Refused { tag: propose.tag, reason });
        }
        self.decide(Value::NOOP, effects);
    }

    fn decide(&mut self, value: Value, effects: &mut Out) {
        let ballot = self.ballot();
        let entries = vec![Entry { slot: self.slot(ballot), value }];
        self.record(Record::Voted { ballot, held: Slot::ZERO, entries }, effects);
        for participant in &self.participants {
            effects.send(*participant, self.decision(ballot).expect("it was just recorded"));
        }
    }

    fn status(&self) -> ProposerStatus {
        ProposerStatus {
            phase: if self.order.is_some() { PhaseName::Preparing } else { PhaseName::Probing },
            ballot: self.ballot(),
            chosen: Slot::ZERO,
            floor: Slot::FIRST,
            in_flight: 0,
            queued_bytes: 0,
            retained_bytes: 0,
            learners: Vec::new(),
            held: Vec::new(),
            full: Vec::new(),
            next_roster: None,
        }
    }
}

impl Role for Coordinator {
    type Message = ToProposer;
    type Record = Record;
    type Timer = Timeout;

    /// After a crash: whatever it hadn't decided is aborted.
    fn on_start(&mut self, effects: &mut Out) {
        if !self.ballot().is_none() && self.decision(self.ballot()).is_none() {
            self.abort(effects);
        }
    }

    fn on_message(
        &mut self,
        from: NodeId,
        message: ToProposer,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        match (message, from) {
            (ToProposer::Propose(propose), NodeId::Client(from)) => self.on_propose(from, propose, effects),
            (ToProposer::Promise(promise), NodeId::Acceptor(from)) => {
                self.on_promise(from, &promise, effects)
            }
            (ToProposer::Nack { ballot, .. }, _) if ballot == self.ballot() && self.order.is_some() => {
                self.abort(effects);
            }
            (ToProposer::Status { request }, NodeId::Client(from)) => {
                effects.send(from, ToClient::Status { request, status: Status::Proposer(self.status()) });
            }
            (_, _) => {}
        }
        Ok(())
    }

    fn on_timer(&mut self, Timeout: Timeout, effects: &mut Out) {
        self.abort(effects);
    }

    fn on_link(&mut self, _peer: NodeId, _up: bool, _effects: &mut Out) {}

    fn end_of_batch(&mut self, _effects: &mut Out) {}

    fn identity(&self) -> NodeIdentity {
        NodeIdentity::default()
    }

    fn rosters(&self) -> &Rosters {
        &self.log.head().rosters
    }
}

/// Says yes once, and then does what the coordinator decides.
pub(crate) struct Participant {
    durable: Durable,
}

impl Participant {
    /// A participant with what is on its disk.
    pub(crate) fn new(durable: Durable) -> Participant {
        Participant { durable }
    }

    /// The ballot that it has said yes to, while it doesn't know the decision.
    pub(crate) fn waits_for(durable: &Durable) -> Option<Ballot> {
        let promised = durable.head().promised;
        let decided = durable.votes_above(Slot::ZERO).any(|(_, vote)| vote.ballot == promised);
        (!promised.is_none() && !decided).then_some(promised)
    }

    fn record(&mut self, record: Record, effects: &mut Out) {
        self.durable.apply(&record);
        effects.persist(record);
    }

    fn on_prepare(&mut self, from: ProposerId, ballot: Ballot, effects: &mut Out) {
        let promised = self.durable.head().promised;
        match Participant::waits_for(&self.durable) {
            Some(open) if open == ballot => {}
            // The coordinator has decided this transaction already.
            _ if ballot <= promised => return,
            Some(_) => return effects.send(from, ToProposer::Nack { ballot, promised }),
            None => self.record(Record::Promised { ballot }, effects),
        }
        let promise = Promise {
            ballot,
            disk: DiskId(1).into(),
            positions: DiskPositions::default(),
            rosters: Box::default(),
            floor: Slot::FIRST,
            held: Slot::ZERO,
            after: Slot::ZERO,
            upto: Slot::ZERO,
            complete: true,
            votes: Vec::new(),
        };
        effects.send(from, ToProposer::Promise(promise));
        effects.set_timer(Timeout, Delay::exactly(TIMEOUT_MS));
    }

    fn on_accept(&mut self, from: ProposerId, accept: Accept, effects: &mut Out) {
        let Accept { ballot, entries, .. } = accept;
        let mut slots = Vec::new();
        entries.iter().for_each(|entry| SlotRange::push(&mut slots, entry.slot));
        // The decision on another transaction must not free a participant that has said yes.
        let open = Participant::waits_for(&self.durable);
        if open.map_or(ballot > self.durable.head().promised, |open| open == ballot) {
            let held = self.durable.head().held;
            self.record(Record::Voted { ballot, held, entries }, effects);
        }
        let (disk, held, floor) = (DiskId(1).into(), Slot::ZERO, Slot::FIRST);
        let accepted = Accepted {
            ballot,
            disk,
            slots,
            held,
            floor,
            room_bytes: u64::MAX,
            known: RosterVersion::default(),
        };
        effects.send(from, ToProposer::Accepted(accepted));
    }
}

impl Role for Participant {
    type Message = ToAcceptor;
    type Record = Record;
    type Timer = Timeout;

    fn on_start(&mut self, effects: &mut Out) {
        effects.set_timer(Timeout, Delay::exactly(TIMEOUT_MS));
    }

    fn on_message(
        &mut self,
        from: NodeId,
        message: ToAcceptor,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        match (message, from) {
            (ToAcceptor::Prepare { ballot, .. }, NodeId::Proposer(from)) => {
                self.on_prepare(from, ballot, effects)
            }
            (ToAcceptor::Accept(accept), NodeId::Proposer(from)) => self.on_accept(from, accept, effects),
            (_, _) => {}
        }
        Ok(())
    }

    /// It has said yes. Others may have been told to commit, or to abort. It can't know, so it
    /// repeats its yes, which asks for the decision.
    fn on_timer(&mut self, Timeout: Timeout, effects: &mut Out) {
        if let Some(ballot) = Participant::waits_for(&self.durable) {
            self.on_prepare(ballot.proposer, ballot, effects);
        }
    }

    fn on_link(&mut self, _peer: NodeId, _up: bool, _effects: &mut Out) {}

    fn end_of_batch(&mut self, _effects: &mut Out) {}

    fn identity(&self) -> NodeIdentity {
        NodeIdentity::default()
    }

    fn rosters(&self) -> &Rosters {
        &self.durable.head().rosters
    }
}
