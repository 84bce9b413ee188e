//! A simulated process: the code that ships, its inbox, its disk and its clock.

use std::cell::Cell;
use std::collections::BTreeMap;

use synod_acceptor::{Acceptor, Record, VoteLog, VoteLogError};
use synod_journal::memory::{Fault, MemoryDisk, Operation};
use synod_process::{ConnectionId, Network, Process};
use synod_proposer::Proposer;
use synod_protocol::message::Message;
use synod_protocol::role::{Persist, Role};
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::{Control, NodeId, Rosters, Slot, Value};

use crate::client::ClientProcess;
use crate::folder::Folder;
use crate::learner::Learner;
use crate::plan::Us;

/// Longest time that one batch keeps a disk busy, unless the disk is slow for good.
const MAX_DISK_US: Us = 500_000;

/// Why the world wakes a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Timer {
    /// Something is due in a server, or in a client's session.
    Alarm,
    /// A client's caller has paused long enough.
    Think(u64),
}

/// Something that waits for a process to handle it. Most are like a [`synod_process::HostEvent`].
#[derive(Clone, Debug, Hash)]
pub(crate) enum Input {
    /// Without a connection, it is the operator's, or one that may outlive its connection.
    Message { from: NodeId, message: Message, on: Option<ConnectionId> },
    /// A control message from another process.
    Control { from: NodeId, on: ConnectionId, control: Box<Control> },
    /// An operator's request to a proposer, or else SIGTERM.
    Order(Option<Box<Control>>),
    /// A server has started.
    Start,
    /// Somebody calls a server.
    Called { connection: ConnectionId, greeting: Box<Greeting> },
    /// The reply to a call.
    Replied { peer: NodeId, connection: ConnectionId, greeting: Box<Greeting> },
    /// A peer has answered a ping.
    Answered { peer: NodeId, connection: ConnectionId },
    /// Bytes keep arriving from a peer.
    Progress { peer: NodeId, connection: ConnectionId },
    /// A connection has ended, or wasn't made.
    Ended { peer: NodeId, connection: ConnectionId },
    /// A client is connected.
    Up { peer: NodeId },
    /// A client's timer fires.
    Timer(Timer),
    /// A client gets a newer roster.
    Members(Rosters),
}

/// An acceptor's journal.
pub(crate) type Votes = VoteLog<MemoryDisk>;

/// A process that runs.
pub(crate) enum Running {
    Acceptor(Box<Process<Acceptor>>, Box<Votes>),
    Proposer(Box<Process<Proposer>>),
    Learner(Box<Process<Learner>>),
    Client(Box<ClientProcess>),
}

/// A process, running or not, and its machine.
pub(crate) struct Node {
    /// Its id. A client that replaces another at the same node index has an id of its own.
    pub(crate) id: NodeId,
    /// The process; absent while it is down.
    pub(crate) process: Option<Running>,
    /// An acceptor's or a learner's disk.
    pub(crate) disk: Option<MemoryDisk>,
    /// The directory of a learner whose keys lie on disk, in place of `disk`.
    pub(crate) folder: Option<Folder>,
    /// Size of the disk in bytes, if it is small.
    pub(crate) disk_bytes: Option<u64>,
    /// How many times slower than usual the disk is.
    pub(crate) slowness: u64,
    /// How long a sync takes, if the disk has turned slow for good.
    pub(crate) slow_sync_us: Option<Us>,
    /// Whether others have filled its disk.
    pub(crate) is_full: bool,
    /// Whether a fault is planted in its disk, and may strike.
    pub(crate) is_failing: bool,
    /// Whether a bit of its disk was flipped, and the disk hasn't been read since.
    pub(crate) is_rotten: bool,
    /// Whether its disk was restored from an old copy.
    pub(crate) went_back: bool,
    /// Whether an acceptor's disk was replaced, and the new one is no member yet.
    pub(crate) is_replaced: bool,
    /// Whether the next read of a vote fails.
    pub(crate) fails_to_read: bool,
    /// For a learner's next attempts to recover: reads that work before one fails.
    pub(crate) failing_reads: Vec<u64>,
    /// Where a server listens.
    pub(crate) address: String,
    /// Until when others refuse its certificate.
    pub(crate) uncertified_until: Us,
    /// The disk that isn't in use, while an acceptor has both the replaced disk and the new one.
    pub(crate) old_disk: Option<MemoryDisk>,
    /// How often its disk was replaced.
    pub(crate) replacements: u64,
    /// Whether the replaced disk is in use.
    pub(crate) has_old_disk: bool,
    /// Whether the process never starts again.
    pub(crate) gone: bool,
    /// Whether an acceptor has ended itself because it is no member any more.
    pub(crate) is_out: bool,
    /// Its incarnation: the number of its starts.
    pub(crate) incarnation: u64,
    pub(crate) inbox: Vec<Input>,
    /// When its next event-loop step begins.
    pub(crate) wake_at: Option<Us>,
    /// Until when its disk keeps it busy.
    pub(crate) busy_until: Us,
    /// Until when an acceptor lets the messages of proposers wait, after a slow sync.
    pub(crate) defers_until: Us,
    pub(crate) paused_until: Us,
    /// Until when it gets too little CPU.
    pub(crate) starved_until: Us,
    /// If it got SIGTERM: how long it will be down.
    pub(crate) stops_for: Option<Us>,
    /// Timers that are set or due, each with its event's number and its time.
    pub(crate) timers: BTreeMap<Timer, (u64, Us)>,
    /// The longest round trip to a quorum that it has measured, in milliseconds.
    pub(crate) longest_trip_ms: u64,
    /// The most that slow disks have added to the votes of its quorum, in milliseconds.
    pub(crate) longest_disk_delay_ms: u64,
    pub(crate) clock: Clock,
}

impl Node {
    pub(crate) fn new(id: NodeId, disk_bytes: Option<u64>) -> Node {
        Node {
            id,
            process: None,
            disk: None,
            folder: None,
            disk_bytes,
            slowness: 1,
            slow_sync_us: None,
            is_full: false,
            is_failing: false,
            is_rotten: false,
            went_back: false,
            is_replaced: false,
            fails_to_read: false,
            failing_reads: Vec::new(),
            address: crate::surroundings::address_of(id, 0),
            uncertified_until: 0,
            old_disk: None,
            replacements: 0,
            has_old_disk: false,
            gone: false,
            is_out: false,
            incarnation: 0,
            inbox: Vec::new(),
            wake_at: None,
            busy_until: 0,
            defers_until: 0,
            paused_until: 0,
            starved_until: 0,
            stops_for: None,
            timers: BTreeMap::new(),
            longest_trip_ms: 0,
            longest_disk_delay_ms: 0,
            clock: Clock { since_us: 0, local_us: 0, per_mille: 1000 },
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// What a server that runs knows of others.
    pub(crate) fn network(&self) -> Option<&Network> {
        match self.process.as_ref()? {
            Running::Acceptor(process, _) => Some(&process.network),
            Running::Proposer(process) => Some(&process.network),
            Running::Learner(process) => Some(&process.network),
            Running::Client(_) => None,
        }
    }

    /// How long the disk was busy since the last call.
    pub(crate) fn disk_time(&self, sync_us: Us) -> Us {
        let cost = self.disk.as_ref().map(|disk| disk.take_cost()).unwrap_or_default();
        // Besides the syncs, about 200 MB/s.
        let write_us = cost.bytes / 200;
        match self.slow_sync_us {
            Some(slow_us) => cost.syncs * slow_us + write_us,
            None => ((cost.syncs * sync_us + write_us) * self.slowness).min(MAX_DISK_US),
        }
    }

    /// Whether an acceptor's disk is lost: for good, by rot, since it is an old copy, or replaced
    /// and not let in yet.
    pub(crate) fn is_disk_lost(&self) -> bool {
        self.gone || self.is_rotten || self.went_back || self.is_replaced
    }

    /// Removes and returns the timers that are due, in their order.
    pub(crate) fn due(&mut self, now: Us) -> Vec<Input> {
        if self.timers.values().all(|(_, at)| *at > now) {
            return Vec::new();
        }
        let is_due =
            |(timer, (number, at)): (&Timer, &(u64, Us))| (*at <= now).then_some((*at, *number, *timer));
        let mut due: Vec<(Us, u64, Timer)> = self.timers.iter().filter_map(is_due).collect();
        due.sort_unstable();
        self.timers.retain(|_, (_, at)| *at > now);
        due.into_iter().map(|(_, _, timer)| Input::Timer(timer)).collect()
    }

    /// Its disk has its full size again.
    pub(crate) fn free_space(&mut self) {
        self.disk.iter().chain(&self.old_disk).for_each(|disk| disk.limit(self.disk_bytes));
        self.is_full = false;
    }

    /// The process ends; its disk stays.
    pub(crate) fn end(&mut self) {
        // The disk engine removes files when it is dropped, and none when it is killed.
        let left = self.folder.as_ref().map(Folder::copy);
        self.process = None;
        self.folder = left;
        self.inbox.clear();
        self.timers.clear();
        self.longest_trip_ms = 0;
        self.longest_disk_delay_ms = 0;
        self.defers_until = 0;
        self.stops_for = None;
        (self.wake_at, self.busy_until, self.paused_until) = (None, 0, 0);
    }
}

/// A clock that may run too fast or too slow, but never backwards.
pub(crate) struct Clock {
    since_us: Us,
    local_us: Us,
    per_mille: u64,
}

impl Clock {
    /// The time that it shows.
    pub(crate) fn local(&self, now: Us) -> Us {
        self.local_us + (now - self.since_us) * self.per_mille / 1000
    }

    /// The real time until it has moved on by this much.
    pub(crate) fn really(&self, local_us: Us) -> Us {
        (local_us * 1000).div_ceil(self.per_mille)
    }

    /// From here on, it runs at another rate.
    pub(crate) fn set_rate(&mut self, now: Us, per_mille: u64) {
        *self = Clock { since_us: now, local_us: self.local(now), per_mille };
    }
}

/// A role, and how its messages are found among all.
pub(crate) trait Driven: Role {
    fn unwrap(message: Message) -> Self::Message;
}

macro_rules! driven {
    ($($role:ident),+) => {$(
        impl Driven for $role {
            fn unwrap(message: Message) -> Self::Message {
                let Message::$role(message) = message else { unreachable!("addresses have types") };
                message
            }
        }
    )+};
}

driven!(Acceptor, Proposer, Learner);

/// Persists one batch. Remembers its records, whether that worked, and how long it took.
pub(crate) struct Recorder<'a> {
    votes: &'a mut Votes,
    node: &'a Node,
    sync_us: Us,
    busy_until: &'a Cell<Us>,
    pub(crate) records: Vec<Record>,
    pub(crate) error: Option<String>,
    pub(crate) has_failed_to_read: bool,
}

impl<'a> Recorder<'a> {
    pub(crate) fn new(votes: &'a mut Votes, node: &'a Node, sync_us: Us, busy_until: &'a Cell<Us>) -> Self {
        Recorder {
            votes,
            node,
            sync_us,
            busy_until,
            records: Vec::new(),
            error: None,
            has_failed_to_read: false,
        }
    }
}

impl Persist<Record> for Recorder<'_> {
    type Error = VoteLogError;

    fn persist(&mut self, records: Vec<Record>) -> Result<(), VoteLogError> {
        self.records = records.clone();
        let persisted = self.votes.persist(records);
        self.busy_until.update(|until| until + self.node.disk_time(self.sync_us));
        persisted.inspect_err(|error| self.error = Some(error.to_string()))
    }

    fn load(&mut self, slot: Slot) -> Result<Value, VoteLogError> {
        let fails = self.node.fails_to_read && !self.node.is_failing && !self.has_failed_to_read;
        let Some(disk) = self.node.disk.as_ref().filter(|_| fails) else { return self.votes.load(slot) };
        disk.plant_on(Operation::Read, 0, Fault::Fails);
        let loaded = self.votes.load(slot);
        disk.clear_faults();
        self.has_failed_to_read = loaded.is_err();
        loaded
    }

    fn may_pass(&self, error: &VoteLogError) -> bool {
        self.votes.may_pass(error) && !self.node.disk.as_ref().is_some_and(MemoryDisk::is_off)
    }
}
