//! The messages. Each role has an enum of the messages that it receives, so that nobody can send it
//! others.
//!
//! | to | messages |
//! |---|---|
//! | acceptor | Prepare, Accept, Probe, QuorumRead, Fetch, Rosters, Reached, Form, Status |
//! | proposer | Promise, Nack, Accepted, ProbeReply, Fetched, Propose, Subscribe, Settle, Change, Status, Took |
//! | learner | Chosen, Fetched, QuorumReadReply, Rosters, Refused, Fetch, SnapshotFetch, SnapshotChunk, NoSnapshot, Chains, Attach, Read, Look, Watch, Unwatch, Recall, ActsFor, Forward, Status |
//! | client | Opened, Attached, Replies, ReadReplies, Seen, Done, Recalled, Refused, SnapshotChunk, NoSnapshot, Formed, Change, Status |
//!
//! Every message may be lost, repeated or reordered. Each handler says what it does then.

mod address;
mod attach;
mod change;
mod formation;
mod from_user;
mod look;
mod reads;
mod recall;
mod snapshot;
mod status;
mod subscribe;
mod votes;

use serde::{Deserialize, Serialize};

use crate::budget::{Taken, Who};
use crate::command::{Opened, Reply, SessionId};
use crate::ids::{Ballot, DiskId, ProposerId, Revision, Slot};
use crate::positions::{DiskAt, Positions};
use crate::rights::Actor;
use crate::roster::{Newness, Rosters};
use crate::txn::Done;
use crate::value::{Entry, Value};

pub use crate::keys::{Found, Keys};
pub use address::{Address, Message};
pub use attach::{Attach, AttachState};
pub use change::{Change, Progress, Wish};
pub use formation::{FormStep, Formation, Founding};
pub use look::{Event, Granted, Part, Place, Query, Shown, Sight, Want, Watch};
pub use reads::{
    AsOf, Consistency, Read, ReadOutcome, ReadReplies, ReadRepliesBuilder, ReadReply, Reads, ReadsBuilder,
};
pub use recall::{Recall, Recalled};
pub use snapshot::{Chains, NoSnapshot, SnapshotChunk, SnapshotFetch};
pub use status::{AcceptorStatus, LearnerStatus, PhaseName, ProposerStatus, Status, Total, Transfer};
pub use subscribe::{Subscribe, Wants};
pub use votes::{Accepted, Promise, Vote};

#[doc(hidden)]
pub use Query as Look;

#[doc(hidden)]
pub use Shown as Seen;

/// The messages that an acceptor receives.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToAcceptor {
    /// Phase 1: asks for a promise of `ballot`, and for the votes above `after` and above the held
    /// prefix, in chunks.
    Prepare {
        /// The ballot to promise.
        ballot: Ballot,
        /// Votes up to this slot aren't needed.
        after: Slot,
    },
    /// Phase 2: asks for votes. Without entries, a heartbeat.
    Accept(Accept),
    /// Asks which ballot is promised, and whether its leader is silent.
    Probe {
        /// Comes back in the answer.
        probe: u64,
        /// The rosters that the sender knows.
        known: Newness,
    },
    /// Asks for the highest slot that the acceptor voted on.
    QuorumRead {
        /// Comes back in the answer.
        round: u64,
        /// The rosters that the sender knows.
        known: Newness,
    },
    /// Asks for chosen values.
    Fetch(Fetch),
    /// The sender's rosters. If it has an heir, it leads at the heir's ballot, and asks for a vote
    /// for that heir (M2).
    Rosters(Box<Rosters>),
    /// How far each acceptor's disk has come. The acceptor records the others' positions, and
    /// checks that its own disk didn't go back (S12).
    Reached {
        /// The ballot of the proposer that tells this.
        ballot: Ballot,
        /// The positions.
        positions: Positions,
    },
    /// A step of formation (S12).
    Form {
        /// Comes back in the answer.
        request: u64,
        /// The step.
        step: FormStep,
    },
    /// Asks for the status.
    Status {
        /// Comes back in the answer.
        request: u64,
    },
}

/// Phase 2 for some slots, with the leader's chosen prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accept {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The leader's chosen prefix: every slot up to here is chosen (S6).
    pub chosen: Slot,
    /// Acceptors may drop the slots below this one: enough learners have synced them (S11).
    pub floor: Slot,
    /// The slots and values to vote for.
    pub entries: Vec<Entry>,
}

/// A request for chosen values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetch {
    /// First slot wanted.
    pub first: Slot,
    /// Last slot wanted.
    pub last: Slot,
}

/// Consecutive chosen values from `first` on. Empty if the sender has no chosen value for `first`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fetched {
    /// The slot of the first value, as in the request.
    pub first: Slot,
    /// Values of `first`, `first + 1`, ...
    pub values: Vec<Value>,
    /// The sender's held prefix (an acceptor) or applied slot (a learner).
    pub held: Slot,
    /// First slot that the sender keeps.
    pub floor: Slot,
}

/// The messages that a proposer receives.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToProposer {
    /// An acceptor's answer to Prepare, or a chunk of it.
    Promise(Promise),
    /// An acceptor's refusal: it has promised a higher ballot.
    Nack {
        /// The ballot that was refused.
        ballot: Ballot,
        /// The ballot it has promised.
        promised: Ballot,
    },
    /// An acceptor's votes.
    Accepted(Accepted),
    /// An acceptor's answer to Probe.
    ProbeReply {
        /// The probe answered.
        probe: u64,
        /// The ballot promised, or `Ballot::NONE`.
        promised: Ballot,
        /// Whether the acceptor has heard nothing at that ballot for the election timeout.
        silent: bool,
        /// The acceptor's disk.
        disk: DiskId,
        /// Its rosters, if they are newer than those of the sender of the probe.
        news: Option<Box<Rosters>>,
    },
    /// Chosen values from an acceptor's held prefix.
    Fetched(Fetched),
    /// Commands of clients, directly or through a learner.
    Propose(Propose),
    /// A learner subscribes to chosen slots, and tells which old slots acceptors must keep (S11).
    Subscribe(Subscribe),
    /// A learner's reads wait for `slot`: asks the leader to get it chosen.
    Settle {
        /// The slot.
        slot: Slot,
    },
    /// Asks the leader to change the members, or how far that is.
    Change {
        /// Comes back in the answer.
        request: u64,
        /// The new members.
        wish: Box<Wish>,
    },
    /// Asks for the status.
    Status {
        /// Comes back in the answer.
        request: u64,
    },
    /// What callers took of a learner lately, for the leader's budget.
    Took(Vec<(Who, Taken)>),
}

/// Commands to be chosen.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Propose {
    /// Comes back if the commands are refused.
    pub tag: u64,
    /// The commands: a batch as in [`crate::command`].
    pub commands: Value,
}

/// Why commands were refused. None of them will be chosen because of this message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NotTaken {
    /// Too much to do.
    Busy {
        /// Milliseconds after which the sender may try again.
        retry_ms: u64,
    },
    /// This proposer doesn't lead.
    NotLeader {
        /// Who leads, if known.
        leader: Option<ProposerId>,
    },
    /// The lengths inside the batch are wrong.
    Malformed,
}

/// The messages that a learner receives.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToLearner {
    /// Chosen slots from the leader's stream.
    Chosen(Chosen),
    /// Chosen values from an acceptor's held prefix, or from a peer.
    Fetched(Fetched),
    /// An acceptor's answer to QuorumRead.
    QuorumReadReply {
        /// The round answered.
        round: u64,
        /// The highest slot it voted on.
        highest: Slot,
        /// The acceptor's disk.
        disk: DiskAt,
        /// How far disks have come, as the acceptor knows (S12).
        positions: Positions,
        /// Its rosters, if they are newer than those of the reader (M8).
        news: Option<Box<Rosters>>,
    },
    /// Newer rosters than the learner told that it knows.
    Rosters(Box<Rosters>),
    /// A proposer refuses forwarded commands.
    Refused {
        /// The tag of the Propose.
        tag: u64,
        /// Why.
        reason: NotTaken,
    },
    /// A peer asks for applied values.
    Fetch(Fetch),
    /// A peer, or a client that makes a backup, asks for a part of a snapshot.
    SnapshotFetch(SnapshotFetch),
    /// A part of a peer's snapshot.
    SnapshotChunk(SnapshotChunk),
    /// A peer has no such snapshot.
    NoSnapshot(NoSnapshot),
    /// A peer's hash chains.
    Chains(Chains),
    /// A client wants its replies from this learner.
    Attach(Attach),
    /// Reads of a client.
    Read(Reads),
    /// Commands of a client that can't reach the leader.
    Forward(Propose),
    /// Asks for the status.
    Status {
        /// Comes back in the answer.
        request: u64,
    },
    /// A client looks at many keys.
    Look(Query),
    /// A client wants to hear of the next changes.
    Watch(Watch),
    /// It no longer does.
    Unwatch {
        /// The number of its [`Watch`].
        id: u64,
    },
    /// For whom this client acts. Only the first one on a connection counts: whoever lets a user in
    /// says it before that user can say anything.
    ActsFor(Actor),
    /// A client asks for a part of the past.
    Recall(Recall),
}

/// Consecutive chosen values.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Chosen {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The leader's chosen prefix. May be above the last value in this message.
    pub prefix: Slot,
    /// The slot of the first value.
    pub first: Slot,
    /// Values of `first`, `first + 1`, ... Empty in a heartbeat.
    pub values: Vec<Value>,
    /// Bytes of values that the leader didn't send since this learner asked for none. 0 if it gets
    /// all values.
    pub withheld_bytes: u64,
    /// About how many bytes of new values acceptors have room for, if learners make no checkpoint
    /// that lets them drop old ones.
    pub room_bytes: u64,
}

/// The messages that a client receives.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ToClient {
    /// A session was opened.
    Opened(Opened),
    /// The learner's answer to Attach.
    Attached {
        /// The session. Absent for an attachment by nonce.
        session: Option<SessionId>,
        /// What the learner knows about it.
        state: AttachState,
    },
    /// Replies to calls.
    Replies(Vec<Reply>),
    /// Replies to reads.
    ReadReplies(ReadReplies),
    /// Commands were refused.
    Refused {
        /// The tag of the Propose or Forward.
        tag: u64,
        /// Why.
        reason: NotTaken,
    },
    /// A part of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// The learner has no such snapshot.
    NoSnapshot(NoSnapshot),
    /// An acceptor's answer to a step of formation.
    Formed {
        /// The request answered.
        request: u64,
        /// Its state after the step.
        formation: Formation,
        /// Why the step was refused, for a person to read.
        refused: Option<String>,
    },
    /// A proposer's answer to Change.
    Change {
        /// The request answered.
        request: u64,
        /// How far it is.
        change: Change,
    },
    /// The answer to Status.
    Status {
        /// The request answered.
        request: u64,
        /// The status.
        status: Status,
    },
    /// What a learner sees of many keys.
    Seen(Shown),
    /// The results of a transaction's steps. They come before its reply, or never: a learner to
    /// which the client turns later doesn't have them.
    Done {
        /// The session.
        session: SessionId,
        /// The call's number.
        sequence: u64,
        /// The revision at which all of it is so.
        revision: Revision,
        /// What came of each step that was done.
        steps: Vec<Done>,
    },
    /// The answer to Recall.
    Recalled(Recalled),
    /// A transaction has removed very many keys. `Done` follows when they are counted.
    Counting(Reply),
    /// This learner fetches a state, or the log after it. Another one will answer sooner.
    Joining,
}
