//! A driver that hands batches of messages to a learner and collects its messages. The tests are in
//! files by subject.

mod admission;
mod backfill;
mod backups;
mod checkpoints;
mod cluster_version;
mod demand;
mod disk_full;
mod divergence;
mod fair_scheduling;
mod history_index;
mod join;
mod leaks;
mod lease_expiry;
mod narrow_links;
mod quorum_reads;
mod range_delete;
mod range_queries;
mod read_ahead;
mod relay;
mod replication;
mod restart;
mod rights;
mod senders;
mod sessions;
mod small_storage;
mod snapshots;
mod watch;

use std::collections::BTreeMap;

use synod_protocol::cluster::{Cluster, Limits};
use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId};
use synod_protocol::message::QueryKind;
use synod_protocol::message::{
    AsOf, Chosen, Consistency, Fetched, Message, Read, ReadOutcome, ReadReply, StreamMode, Subscribe,
    ToAcceptor, ToClient, ToProposer,
};
use synod_protocol::role::{Effects, NothingToPersist, TimerCommand};
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::tuning::Tuning;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, DiskId, LearnerId, ProposerId, QuorumSystem, Roster, Slot, Value, role,
};
use synod_store::MemoryStorage;

use super::*;

const INCARNATION: u64 = 1_000;
pub(crate) const C7: ClientId = ClientId(7);
pub(crate) const C8: ClientId = ClientId(8);

pub(crate) type Sent = Vec<(NodeId, Message)>;

struct Driver {
    learner: Learner,
    timers: BTreeMap<Timer, Delay>,
    /// The control messages of the last batch.
    controls: Vec<(NodeId, Control)>,
}

pub(crate) fn cluster() -> Cluster {
    Cluster::example((5, 3, 3), "")
}

/// The first members: each acceptor has its own id as disk.
pub(crate) fn roster() -> Roster {
    let cluster = cluster();
    let disks = cluster.acceptors.keys().map(|id| (*id, DiskId(id.0.into()))).collect();
    Roster::first(&cluster, disks)
}

impl Driver {
    /// Learner l1, linked to everybody in the cluster file.
    fn new() -> Driver {
        Driver::tuned(|_| {})
    }

    fn tuned(tune: impl FnOnce(&mut Tuning)) -> Driver {
        Driver::of(1, tune)
    }

    /// As [`Driver::new`], for another learner or an observer.
    fn of(id: u16, tune: impl FnOnce(&mut Tuning)) -> Driver {
        let mut config = Config::new(LearnerId(id), INCARNATION, &cluster());
        tune(&mut config.tuning);
        Driver::start(Learner::new(config, MemoryStorage::default()))
    }

    fn start(learner: Learner) -> Driver {
        let own = NodeId::from(learner.state.config.id);
        let mut driver = Driver { learner, timers: BTreeMap::new(), controls: Vec::new() };
        driver.run(|learner, effects| {
            learner.on_rosters(&Rosters::formed(roster()), effects);
            learner.on_start(effects);
            learner.on_cluster(ClusterId(7), effects);
            for (node, _) in cluster().nodes().filter(|(node, _)| *node != own) {
                learner.on_link(node, true, effects);
            }
        });
        driver
    }

    /// One batch.
    fn run(&mut self, batch: impl FnOnce(&mut Learner, &mut Out)) -> Sent {
        let mut effects = Out::default();
        batch(&mut self.learner, &mut effects);
        self.learner.end_of_batch(&mut effects);
        let released = effects.release(&mut NothingToPersist).unwrap();
        self.controls = released.controls;
        for order in released.timers {
            match order {
                TimerCommand::Set(timer, delay) => self.timers.insert(timer, delay),
                TimerCommand::Cancel(timer) => self.timers.remove(&timer),
            };
        }
        released.messages
    }

    /// One batch of one message.
    fn receive(&mut self, from: impl Into<NodeId>, message: ToLearner) -> Sent {
        self.run(|learner, effects| learner.on_message(from.into(), message, effects).unwrap())
    }

    fn link(&mut self, peer: impl Into<NodeId>, up: bool) -> Sent {
        self.run(|learner, effects| learner.on_link(peer.into(), up, effects))
    }

    /// Fires a timer that is set.
    fn fire(&mut self, timer: Timer) -> Sent {
        self.timers.remove(&timer).unwrap_or_else(|| panic!("{timer:?} isn't set"));
        self.run(|learner, effects| learner.on_timer(timer, effects))
    }

    /// A run of chosen values from the leader p2 of round 5, up to its prefix.
    fn choose(&mut self, first: u64, values: &[Value]) -> Sent {
        self.receive(ProposerId(2), chosen(5, 2, first + values.len() as u64 - 1, first, values))
    }

    /// Opens a session at the next slot.
    fn open(&mut self, nonce: u128) -> SessionId {
        let slot = self.learner.state.machine.applied().next();
        self.choose(slot.0, &[batch(&[Command::Open { nonce }])]);
        SessionId { slot, position: 0 }
    }

    fn applied(&self) -> u64 {
        self.learner.state.machine.applied().0
    }
}

fn is_due<S: Storage>(learner: &Learner<S>) -> bool {
    learner.checkpoints.is_due(&learner.state)
}

fn ballot(round: u64, proposer: u16) -> Ballot {
    Ballot { round, proposer: ProposerId(proposer), life: 9 }
}

pub(crate) fn chosen(round: u64, proposer: u16, prefix: u64, first: u64, values: &[Value]) -> ToLearner {
    let (ballot, prefix) = (ballot(round, proposer), Slot(prefix));
    ToLearner::Chosen(Chosen {
        ballot,
        prefix,
        first: Slot(first),
        values: values.to_vec(),
        withheld_bytes: 0,
        room_bytes: u64::MAX,
    })
}

fn fetched(first: u64, values: &[Value], held: u64) -> ToLearner {
    ToLearner::Fetched(Fetched {
        first: Slot(first),
        values: values.to_vec(),
        held: Slot(held),
        floor: Slot(1),
    })
}

pub(crate) fn batch(commands: &[Command<'_>]) -> Value {
    let mut builder = BatchBuilder::default();
    commands.iter().for_each(|command| builder.push(command));
    builder.finish().0
}

fn put<'a>(session: SessionId, sequence: u64, key: &'a [u8], value: &'a [u8]) -> Command<'a> {
    Command::Call(Call { session, sequence, lowest: 1, operation: Operation::Put { key, value } })
}

/// A value that differs from those of other slots.
fn filler(slot: u64) -> Value {
    batch(&[Command::Expire { session: SessionId { slot: Slot(slot), position: 9 }, renewed: Slot(slot) }])
}

fn fillers(slots: std::ops::RangeInclusive<u64>) -> Vec<Value> {
    slots.map(filler).collect()
}

fn read(id: u64, consistency: Consistency) -> Read<'static> {
    Read { id, key: b"k", consistency }
}

/// What was sent to `to`.
fn sent_to(sent: &Sent, to: impl Into<NodeId>) -> Vec<Message> {
    let to = to.into();
    sent.iter().filter(|(node, _)| *node == to).map(|(_, message)| message.clone()).collect()
}

pub(crate) fn to_client(sent: &Sent, client: ClientId) -> Vec<ToClient> {
    let messages = sent_to(sent, client).into_iter();
    messages
        .filter_map(|message| if let Message::Client(message) = message { Some(message) } else { None })
        .collect()
}
