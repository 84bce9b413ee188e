//! Everything that can go wrong, as one enum. Faults are drawn from the seed before a run, with all
//! that is needed to print and repeat them.

mod ambush;
mod draw;
mod fires;
mod shift;

use std::fmt;

use synod_protocol::{AcceptorId, LearnerId, NodeId};

use crate::plan::Us;
pub use ambush::Ambush;
pub(crate) use ambush::draw_ambushes;
pub(crate) use draw::{draw, draw_around, draw_changes, draw_copies, draw_of_stores, draw_reads, draw_stops};
pub(crate) use fires::draw_fires;
pub use shift::Shift;
pub(crate) use shift::draw_shifts;

/// Shapes of partitions: full ones, and the partial ones described by NIFTY (OSDI 2020) and
/// OmniPaxos (EuroSys 2023).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shape {
    /// Two groups that don't hear each other.
    Full,
    /// A minority of the acceptors is cut off from everybody.
    Minority,
    /// Some processes are heard by nobody, or hear nobody.
    OneWay,
    /// Two groups, and one process that reaches both.
    Bridge,
    /// Each process reaches only its neighbours in a ring.
    Ring,
    /// Each process reaches only its neighbours in a row.
    Chained,
    /// One connection loses everything, in one direction or both.
    Pair,
}

impl Shape {
    /// All shapes.
    pub const ALL: [Shape; 7] = [
        Shape::Full,
        Shape::Minority,
        Shape::OneWay,
        Shape::Bridge,
        Shape::Ring,
        Shape::Chained,
        Shape::Pair,
    ];
}

/// What happens to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blow {
    /// Its process ends.
    Crash,
    /// Its process is paused.
    Pause,
    /// Only this many acceptors still hear it: they may vote for values that nobody else learns.
    Unheard(usize),
    /// It hears only this many acceptors: it doesn't learn that its values are chosen.
    Deaf(usize),
}

/// Where the servers are after a restart of all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addresses {
    /// Where they were.
    Same,
    /// Where nobody was.
    New,
    /// Each is where another one was.
    Exchanged,
}

/// One thing that goes wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Processes crash at once, and start again later.
    Crash {
        /// The processes.
        nodes: Vec<NodeId>,
        /// Whether their machines lose power, and with it what isn't synced.
        power: bool,
        /// Time until they start again.
        down_us: Us,
        /// If set, recovery loses power again after this many disk operations.
        interrupted: Option<u64>,
    },
    /// A process is asked to stop, and starts again later.
    Stop {
        /// The process.
        node: NodeId,
        /// Time until it starts again.
        down_us: Us,
    },
    /// The machine of an acceptor or learner loses power during a disk operation.
    PowerLoss {
        /// The process.
        node: NodeId,
        /// Operations until then.
        operations: u64,
        /// Time until it starts again.
        down_us: Us,
    },
    /// A disk operation fails. Data of a failed sync never becomes durable.
    DiskError {
        /// The process whose disk it is.
        node: NodeId,
        /// Operations until then.
        operations: u64,
        /// Time until the process, which ends, is started again.
        down_us: Us,
    },
    /// A disk is full.
    FullDisk {
        /// The process whose disk it is.
        node: NodeId,
        /// Time until there is free space again.
        us: Us,
    },
    /// A disk is slow.
    SlowDisk {
        /// The process whose disk it is.
        node: NodeId,
        /// How many times slower than usual.
        factor: u64,
        /// How long.
        us: Us,
    },
    /// A bit flips in an acceptor's journal or a learner's checkpoints, while the process is down.
    Rot {
        /// The process whose disk it is.
        node: NodeId,
        /// Which bit: this number, modulo the number of bits.
        place: u64,
    },
    /// An acceptor's disk is lost, and replaced by an empty one.
    ReplaceDisk {
        /// The acceptor.
        acceptor: AcceptorId,
        /// Time until it is started with the new disk.
        down_us: Us,
        /// Time until it is started with the old disk for a while; `None` if never.
        back_us: Option<Us>,
    },
    /// An acceptor's disk is copied. Later, all servers crash, and the disk is restored from that
    /// copy.
    RestoreDisk {
        /// The acceptor.
        acceptor: AcceptorId,
    },
    /// The operator reconfigures the cluster.
    ChangeMembers {
        /// Which of the possible changes: this number, modulo how many there are.
        choice: u64,
    },
    /// A learner's disk is lost, and replaced by an empty one.
    WipeDisk {
        /// The learner.
        learner: LearnerId,
        /// Time until it is started with the new disk.
        down_us: Us,
    },
    /// After this many more chunks of snapshots, the sender or the receiver of the last one
    /// crashes.
    CutShort {
        /// Whether the sender crashes.
        is_sender: bool,
        /// Chunks until then.
        chunks: u64,
        /// Time until it starts again.
        down_us: Us,
    },
    /// All servers are stopped, and start again. Only the cluster file has their new addresses.
    RestartAll {
        /// Where they start.
        addresses: Addresses,
        /// Longest time until one starts again.
        down_us: Us,
    },
    /// The operator gives a member a new address, and then starts it there.
    Move {
        /// The member.
        node: NodeId,
    },
    /// A certificate is replaced by one that others refuse, and later by one that works.
    Certificate {
        /// The server whose certificate it is.
        node: NodeId,
        /// Time between the two.
        us: Us,
    },
    /// Another process dials every server with a proposer's id.
    Namesake {
        /// The proposer.
        node: NodeId,
    },
    /// One read of a learner's checkpoint files fails at its next start.
    CheckpointUnread {
        /// The learner.
        node: NodeId,
        /// Reads that work before it.
        reads: u64,
    },
    /// The next read of a vote fails, and only that one.
    ReadError {
        /// The acceptor.
        node: NodeId,
    },
    /// An observer joins.
    Join {
        /// The observer.
        observer: LearnerId,
    },
    /// A partition: messages between these processes are lost.
    Cut {
        /// The partition's shape.
        shape: Shape,
        /// The cut pairs: sender and receiver.
        pairs: Vec<(NodeId, NodeId)>,
        /// How long.
        us: Us,
    },
    /// The proposer with the highest ballot is hit.
    Depose {
        /// What happens to it.
        blow: Blow,
        /// How long.
        us: Us,
    },
    /// A fault waits for a short moment of the protocol.
    Ambush(Ambush),
    /// Something makes the leader hand over.
    Shift(Shift),
    /// A connection is reset.
    Reset {
        /// One end of the connection.
        one: NodeId,
        /// The other end.
        other: NodeId,
    },
    /// A process is paused (SIGSTOP), and continues later.
    Pause {
        /// The process.
        node: NodeId,
        /// How long.
        us: Us,
    },
    /// From here on, a process's clock runs at another rate.
    Drift {
        /// The process.
        node: NodeId,
        /// Its rate; 1000 is right.
        per_mille: u64,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |us: &Us| *us as f64 / 1000.0;
        let list = |nodes: &[NodeId]| {
            let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
            names.join(" ")
        };
        match self {
            Fault::Crash { nodes, power, down_us, interrupted } => {
                write!(f, "{} crash", list(nodes))?;
                if *power {
                    write!(f, " and lose power")?;
                }
                write!(f, ", down for {:.1} ms", ms(down_us))?;
                match interrupted {
                    Some(operations) => write!(f, ", power lost again after {operations} operations"),
                    None => Ok(()),
                }
            }
            Fault::Stop { node, down_us } => write!(f, "{node} is stopped, down for {:.1} ms", ms(down_us)),
            Fault::PowerLoss { node, operations, down_us } => {
                let down = ms(down_us);
                write!(f, "{node} loses power {operations} disk operations from here, down for {down:.1} ms")
            }
            Fault::DiskError { node, operations, .. } => {
                write!(f, "disk of {node} fails {operations} operations from here")
            }
            Fault::FullDisk { node, us } => write!(f, "disk of {node} is full for {:.1} ms", ms(us)),
            Fault::SlowDisk { node, factor, us } => {
                write!(f, "disk of {node} is {factor} times slower for {:.1} ms", ms(us))
            }
            Fault::Rot { node, .. } => write!(f, "{node} is shut down, and a bit on its disk flips"),
            Fault::ReplaceDisk { acceptor, .. } => write!(f, "the disk of {acceptor} is lost, and replaced"),
            Fault::RestoreDisk { acceptor } => write!(f, "the disk of {acceptor} is copied, to be restored"),
            Fault::ChangeMembers { choice } => write!(f, "members change ({choice})"),
            Fault::WipeDisk { learner, .. } => write!(f, "the disk of {learner} is lost"),
            Fault::CutShort { is_sender, chunks, .. } => {
                let who = if *is_sender { "sender" } else { "receiver" };
                write!(f, "the {who} of a snapshot crashes {chunks} chunks from here")
            }
            Fault::RestartAll { addresses, .. } => write!(f, "all servers restart ({addresses:?} addresses)"),
            Fault::Move { node } => write!(f, "{node} is to move"),
            Fault::Certificate { node, us } => write!(f, "{node}'s certificate fails for {:.1} ms", ms(us)),
            Fault::Namesake { node } => write!(f, "another process calls as {node}"),
            Fault::CheckpointUnread { node, reads } => {
                write!(f, "at the next start of {node}, a read fails after {reads} others")
            }
            Fault::ReadError { node } => write!(f, "the next read of {node} fails"),
            Fault::Join { observer } => write!(f, "{observer} joins as an observer"),
            Fault::Cut { shape, pairs, us } => {
                write!(f, "partition ({shape:?}) of {} directed pairs for {:.1} ms", pairs.len(), ms(us))
            }
            Fault::Depose { blow, us } => write!(f, "the leader is hit ({blow:?}) for {:.1} ms", ms(us)),
            Fault::Ambush(ambush) => ambush.fmt(f),
            Fault::Shift(shift) => write!(f, "the lead may move: {shift:?}"),
            Fault::Reset { one, other } => write!(f, "connection between {one} and {other} is reset"),
            Fault::Pause { node, us } => write!(f, "{node} is paused for {:.1} ms", ms(us)),
            Fault::Drift { node, per_mille } => write!(f, "clock of {node} runs at {per_mille} per mille"),
        }
    }
}
