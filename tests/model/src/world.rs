//! What a configuration consists of, how far its exploration goes, and names that the other modules
//! share.

use std::collections::{BTreeMap, BTreeSet};

use synod_acceptor::{Durable, Record};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId};
use synod_protocol::message::Message;
use synod_protocol::tuning::Tuning;
use synod_protocol::{
    AcceptorId, ClientId, ClusterId, DiskId, LearnerId, NodeId, ProposerId, QuorumSystem, Roster, Rosters,
    Slot, Value,
};

/// Maximum number of nodes in a configuration.
pub(crate) const NODES: usize = 7;
/// No limit on how often a timer fires: firing again changes nothing.
pub(crate) const ANY: u8 = u8::MAX;
/// The key that every offered value sets.
pub(crate) const KEY: &[u8] = b"k";
/// The one client; it offers values and reads.
pub(crate) const CLIENT: ClientId = ClientId(1);
/// A learner without a node of its own: leaders need a learner that listens.
pub(crate) const LISTENER: LearnerId = LearnerId(9);

/// Acceptors with their disks.
pub(crate) type Voters = &'static [(u16, u64)];

/// A bounded world. Everything that has no bound here is finite anyway.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) acceptors: u16,
    pub(crate) phase1: usize,
    pub(crate) phase2: usize,
    pub(crate) proposers: u16,
    pub(crate) learners: u16,
    /// Phase 1s that each proposer begins, in all its incarnations together.
    pub(crate) ballots: &'static [u8],
    /// Highest slot.
    pub(crate) slots: u64,
    /// New values offered to each leader.
    pub(crate) offers: u8,
    /// Messages that an acceptor may handle before a sync. With 0, a message and the sync or crash
    /// after it are one step.
    pub(crate) batch: u8,
    /// Number of acceptor crashes; `None` for any number.
    pub(crate) crashes: Option<u8>,
    /// Whether p1 may hand over to p2, and p2 may be told to take over.
    pub(crate) hands_over: bool,
    /// Restarts of each proposer.
    pub(crate) restarts: u8,
    /// Acceptors that have joined the cluster, and are no members yet. Each runs beside the
    /// members, even if one of them has its name.
    pub(crate) joins: Voters,
    /// The next rosters that proposers may be asked for.
    pub(crate) next_rosters: &'static [Voters],
    /// Timers that fire besides those that lead to Phase 1: proposer, timer, and how often
    /// ([`ANY`]: no limit).
    pub(crate) timers: &'static [(u16, synod_proposer::Timer, u8)],
    /// Learners' timers that fire, without a limit.
    pub(crate) learner_timers: &'static [synod_learner::Timer],
    /// Whether the learner that listens syncs everything that it learns, and reports that to every
    /// proposer.
    pub(crate) reports: bool,
    /// Number of configured learners if none of them runs; the one that listens is among them.
    pub(crate) configured: u16,
    /// Number of reads, all together.
    pub(crate) reads: u8,
    /// Restarts of each learner.
    pub(crate) learner_restarts: u8,
    pub(crate) tuning: Tuning,
    /// Whether states that differ only by acceptors' names count as one.
    pub(crate) symmetry: bool,
    /// Whether handling a message waits if it shows nothing.
    pub(crate) lazy: bool,
    /// Whether messages that no role will ever use again are removed from the state.
    pub(crate) forget: bool,
    /// Whether messages from one node to another come in order, each at most once, as over a
    /// connection that isn't made again.
    pub(crate) ordered: bool,
    /// The state in which the exploration begins.
    pub(crate) start: Start,
    /// Whether disks and chosen values of every state are collected.
    pub(crate) collect: bool,
    /// Whether near states come first, so that a broken rule has a short story.
    pub(crate) breadth_first: bool,
    /// Whether I8 is checked. That check runs code of the roles.
    pub(crate) checks_learnable: bool,
}

/// The state in which an exploration begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// Nothing has happened yet.
    Fresh,
    /// p1 leads, every acceptor has promised, and no value was offered.
    Led,
    /// p1 leads, and begins to count in the next roster too. No value was offered.
    Counting,
    /// p1 leads; slot 1 is chosen, and a2 knows it and has voted for slots 2 and 3.
    Filled,
    /// p1 leads, and has put the next roster in force. No value was offered.
    Succeeded,
    /// Only a3 voted for a value of p1's. Then p2 led without a3, and another value was chosen for
    /// slot 1.
    Overruled,
}

/// In all worlds but one, all acceptors are asked at once. A message that a leader keeps back for a
/// while looks like one that the network delivers late, and that is explored anyway.
pub(crate) fn usual() -> Tuning {
    Tuning { thrifty_ms: 0, ..Tuning::default() }
}

impl Config {
    /// Two proposers, three acceptors, majorities, two ballots, one slot. No faults but those of
    /// the network, and crashes.
    pub(crate) fn small() -> Config {
        Config {
            acceptors: 3,
            phase1: 2,
            phase2: 2,
            proposers: 2,
            learners: 0,
            ballots: &[1, 1],
            slots: 1,
            offers: 1,
            batch: 0,
            crashes: None,
            hands_over: false,
            restarts: 0,
            joins: &[],
            next_rosters: &[],
            timers: &[],
            learner_timers: &[],
            reports: false,
            configured: 1,
            reads: 0,
            learner_restarts: 0,
            tuning: Tuning { batch_commands: 1 << 10, ..usual() },
            symmetry: false,
            lazy: false,
            forget: false,
            ordered: false,
            start: Start::Fresh,
            collect: false,
            breadth_first: false,
            checks_learnable: true,
        }
    }

    pub(crate) fn quorums(&self) -> QuorumSystem {
        QuorumSystem::flexible((1..=self.acceptors).map(AcceptorId), self.phase1, self.phase2).unwrap()
    }

    /// The next rosters that are asked for: disks and quorums.
    pub(crate) fn next_rosters(&self) -> impl Iterator<Item = (BTreeMap<AcceptorId, DiskId>, QuorumSystem)> {
        self.next_rosters.iter().map(|voters| {
            let disks: BTreeMap<_, _> =
                voters.iter().map(|(id, disk)| (AcceptorId(*id), DiskId(*disk))).collect();
            let quorums = if voters.len() == usize::from(self.acceptors) {
                QuorumSystem::flexible(disks.keys().copied(), self.phase1, self.phase2)
            } else {
                QuorumSystem::majority(disks.keys().copied())
            };
            (disks, quorums.unwrap())
        })
    }

    /// How often a proposer's timer may fire.
    pub(crate) fn fires(&self, id: ProposerId, timer: synod_proposer::Timer) -> u8 {
        let found = self.timers.iter().find(|(whose, which, _)| *whose == id.0 && *which == timer);
        found.map_or(0, |(_, _, max)| *max)
    }

    /// Whether leaders catch acceptors up.
    pub(crate) fn resends(&self) -> bool {
        self.timers.iter().any(|(_, timer, _)| *timer == synod_proposer::Timer::Heal)
    }

    /// Whether a promise always comes in one chunk.
    pub(crate) fn is_unchunked(&self) -> bool {
        self.tuning.chunk_bytes >= Tuning::default().chunk_bytes
    }

    pub(crate) fn nodes(&self) -> usize {
        usize::from(self.acceptors + self.proposers + self.learners) + self.joins.len()
    }

    /// The acceptors that have joined. They come after all other nodes: node index, acceptor, disk.
    pub(crate) fn others(&self) -> impl Iterator<Item = (u8, AcceptorId, DiskId)> {
        let first = u8::try_from(self.acceptors + self.proposers + self.learners).unwrap();
        (first..).zip(self.joins).map(|(index, (id, disk))| (index, AcceptorId(*id), DiskId(*disk)))
    }

    /// The acceptor at a node index and its disk; `None` if another role is there.
    pub(crate) fn voter_at(&self, index: u8) -> Option<(AcceptorId, DiskId)> {
        let other = self.others().find(|(other, ..)| *other == index);
        let own = (u16::from(index) < self.acceptors).then(|| AcceptorId(u16::from(index) + 1));
        other.map(|(_, id, disk)| (id, disk)).or(own.map(|id| (id, self.disk_of(id))))
    }

    /// A first member's disk. All have one name if they needn't be distinguished, so that acceptors
    /// stay alike.
    fn disk_of(&self, id: AcceptorId) -> DiskId {
        DiskId(if self.next_rosters.is_empty() { 1 } else { id.0.into() })
    }

    /// The members with these acceptors.
    pub(crate) fn roster(
        &self,
        number: u64,
        disks: BTreeMap<AcceptorId, DiskId>,
        quorums: QuorumSystem,
    ) -> Roster {
        let proposers = (1..=self.proposers).map(|id| NodeId::from(ProposerId(id)));
        let learners: Vec<_> = match self.learners {
            0 => (0..self.configured).map(|more| LearnerId(LISTENER.0 + more)).collect(),
            learners => (1..=learners).map(LearnerId).collect(),
        };
        let nodes = disks.keys().copied().map(NodeId::from).chain(proposers);
        let nodes = nodes.chain(learners.into_iter().map(NodeId::from));
        let addresses = nodes.map(|node| (node, String::new())).collect();
        Roster { number, quorums, disks, addresses }
    }

    /// What everybody knows of the members when the exploration begins.
    pub(crate) fn first(&self) -> Rosters {
        let disks = (1..=self.acceptors).map(AcceptorId).map(|id| (id, self.disk_of(id))).collect();
        Rosters::formed(self.roster(1, disks, self.quorums()))
    }

    /// The index of a node in the state, if the configuration has it.
    pub(crate) fn index_of(&self, node: NodeId) -> Option<u8> {
        let (index, first, count) = match node {
            NodeId::Acceptor(AcceptorId(id)) => (id, 0, self.acceptors),
            NodeId::Proposer(ProposerId(id)) => (id, self.acceptors, self.proposers),
            NodeId::Learner(LearnerId(id)) => (id, self.acceptors + self.proposers, self.learners),
            NodeId::Client(_) => return None,
        };
        (1..=count).contains(&index).then(|| u8::try_from(first + index - 1).unwrap())
    }

    pub(crate) fn node(&self, index: usize) -> NodeId {
        if let Some((id, _)) = self.voter_at(u8::try_from(index).unwrap()) {
            return id.into();
        }
        let index = u16::try_from(index).unwrap() + 1;
        if index <= self.acceptors + self.proposers {
            ProposerId(index - self.acceptors).into()
        } else {
            LearnerId(index - self.acceptors - self.proposers).into()
        }
    }

    /// The disk at a node index when the exploration begins.
    pub(crate) fn disk_at(&self, index: u8) -> Durable {
        let (id, disk) = self.voter_at(index).expect("only acceptors have disks");
        let mut durable = Durable::empty(id);
        durable.apply(&Record::Joined { disk, cluster: ClusterId(1), limits: 1, rosters: self.first() });
        durable
    }

    pub(crate) fn acceptor(&self, id: AcceptorId) -> synod_acceptor::Config {
        synod_acceptor::Config {
            id,
            limits: Limits::default(),
            election_timeout_ms: self.tuning.times.election_timeout_ms,
            chunk_bytes: self.tuning.chunk_bytes,
            cache_bytes: u64::MAX,
        }
    }

    pub(crate) fn proposer(&self, id: ProposerId, incarnation: u64) -> synod_proposer::Config {
        synod_proposer::Config { id, life: incarnation, tuning: self.tuning.clone() }
    }

    pub(crate) fn learner(&self, id: LearnerId, incarnation: u64) -> synod_learner::Config {
        synod_learner::Config {
            id,
            life: incarnation,
            observers: BTreeSet::new(),
            engine: "memory",
            limits: Limits::default(),
            tuning: self.tuning.clone(),
        }
    }
}

/// What an exploration shows: the acceptors' disks, and the chosen values.
pub(crate) type Observed = (Vec<Durable>, Vec<(Slot, Value)>);

/// A message with its sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Envelope {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
}

/// The origin of a value: it was offered as the `number`th in the `lead`th Phase 1 that `proposer`
/// began in all its incarnations. So every lead has its own values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    pub(crate) proposer: u16,
    pub(crate) lead: u8,
    pub(crate) number: u8,
}

/// The value with that origin. It opens a session, and sets [`KEY`] through the session that slot 1
/// opened.
pub(crate) fn value_of(Origin { proposer, lead, number }: Origin) -> Value {
    let name = u32::from(proposer) << 8 | u32::from(lead) << 4 | u32::from(number);
    let mut batch = BatchBuilder::default();
    batch.push(&Command::Open { nonce: name.into() });
    let session = SessionId { slot: Slot::FIRST, position: 0 };
    let operation = Operation::Put { key: KEY, value: &name.to_le_bytes() };
    batch.push(&Command::Call(Call { session, sequence: u64::from(name), lowest: 1, operation }));
    batch.finish().0
}

/// The origin of a value; `None` for a noop, or a value that nobody offered.
pub(crate) fn origin_of(value: &Value) -> Option<Origin> {
    let Some(Some(Command::Open { nonce })) = synod_protocol::command::commands(value.bytes()).next() else {
        return None;
    };
    let name = u16::try_from(nonce).ok()?;
    let [proposer, small] = name.to_be_bytes();
    let origin = Origin { proposer: proposer.into(), lead: small >> 4, number: small & 15 };
    (value_of(origin) == *value).then_some(origin)
}

/// A value as text: `noop`, or its proposer, lead and number.
pub(crate) fn describe_value(value: &Value) -> String {
    match origin_of(value) {
        Some(Origin { proposer, lead, number }) => format!("p{proposer}#{lead}.{number}"),
        None if value.is_noop() => "noop".into(),
        None => format!("{value:?}"),
    }
}
