//! Every message may be lost, duplicated or reordered. Each handler documents how it copes.

mod address;
mod attach;
mod authorization;
mod divergence;
mod formation;
mod history;
mod range;
mod reads;
mod reconfiguration;
mod snapshot;
mod status;
mod subscribe;
mod votes;
mod watch;

use serde::{Deserialize, Serialize};

use crate::command::{Opened, Reply, SessionId};
use crate::fair_scheduling::{CallerId, CallerUsage};
use crate::ids::{Ballot, DiskId, ProposerId, Revision, Slot};
use crate::membership::disk_positions::{DiskPosition, DiskPositions};
use crate::membership::roster::{RosterVersion, Rosters};
use crate::rights::Actor;
use crate::txn::StepResult;
use crate::value::{Entry, Value};

pub use crate::keys::{KeyRange, KeyValue};
pub use address::{Address, Message};
pub use attach::{Attach, AttachState};
pub use divergence::StateHashes;
pub use formation::{FormStep, Formation, LegacyFormation};
pub use history::{HistoryReply, HistoryRequest};
pub use range::{LeaseInfo, Query, QueryKind, QueryReply, QueryResult, RangePage, RangeQuery};
pub use reads::{
    AsOf, Consistency, Read, ReadOutcome, ReadReplies, ReadRepliesBuilder, ReadReply, Reads, ReadsBuilder,
};
pub use reconfiguration::{ReconfigProgress, ReconfigReply, ReconfigRequest};
pub use snapshot::{NoSnapshot, SnapshotChunk, SnapshotFetch};
pub use status::{
    AcceptorStatus, LearnerStatus, PhaseName, ProposerStatus, SizeQuota, SnapshotProgress, Status,
};
pub use subscribe::{StreamMode, Subscribe};
pub use votes::{Accepted, Promise, Vote};
pub use watch::{WatchCursor, WatchEvent, WatchRequest};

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
    /// Pre-vote: asks which ballot is promised, and whether its leader is silent.
    Probe {
        /// The pre-vote round, echoed in the reply.
        probe: u64,
        /// The version of the sender's rosters.
        known: RosterVersion,
    },
    /// Quorum read: asks for the highest slot that the acceptor voted on.
    QuorumRead {
        /// Echoed in the reply.
        round: u64,
        /// The version of the sender's rosters.
        known: RosterVersion,
    },
    /// Asks for chosen values.
    Fetch(Fetch),
    /// The sender's rosters. If they include a next roster, the sender leads at that roster's
    /// ballot, and asks for a vote for it (M2).
    Rosters(Box<Rosters>),
    /// The journal position of each acceptor's disk. The acceptor records the others' positions,
    /// and checks that its own disk wasn't rolled back (S12).
    Reached {
        /// The sender's ballot.
        ballot: Ballot,
        /// The positions.
        positions: DiskPositions,
    },
    /// A step of formation (S12).
    Form {
        /// Echoed in the reply.
        request: u64,
        /// The step.
        step: FormStep,
    },
    /// Asks for the status.
    Status {
        /// Echoed in the reply.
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
    /// Log truncation: acceptors may drop the slots below this one, since enough learners have
    /// synced them (S11).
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
    /// An acceptor's pre-vote reply.
    ProbeReply {
        /// The pre-vote round of the request.
        probe: u64,
        /// The ballot promised, or `Ballot::NONE`.
        promised: Ballot,
        /// Whether the acceptor has heard nothing at that ballot for the election timeout.
        silent: bool,
        /// The acceptor's disk.
        disk: DiskId,
        /// Its rosters, if they are newer than the proposer's.
        news: Option<Box<Rosters>>,
    },
    /// Chosen values from an acceptor's held prefix.
    Fetched(Fetched),
    /// Commands of clients, directly or through a learner.
    Propose(Propose),
    /// A learner subscribes to chosen slots, and reports which old slots acceptors must keep (S11).
    Subscribe(Subscribe),
    /// A learner's reads wait for `slot`: asks the leader to get it chosen.
    Settle {
        /// The slot.
        slot: Slot,
    },
    /// Requests a reconfiguration from the leader, or polls its progress.
    Change {
        /// Echoed in the reply.
        request: u64,
        /// The requested roster.
        wish: Box<ReconfigRequest>,
    },
    /// Asks for the status.
    Status {
        /// Echoed in the reply.
        request: u64,
    },
    /// The callers' recent usage of a learner of protocol 14 or before. Leaders ignore it.
    Took(Vec<(CallerId, CallerUsage)>),
}

/// Commands to be chosen.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Propose {
    /// Echoed if the commands are refused.
    pub tag: u64,
    /// The commands: a batch as in [`crate::command`].
    pub commands: Value,
}

/// Why commands were refused. None of them will be chosen because of this message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ProposeRefusal {
    /// Backpressure: the receiver is overloaded, or the caller's own queue is full.
    Busy {
        /// Milliseconds after which the sender may try again.
        retry_ms: u64,
    },
    /// This proposer doesn't lead.
    NotLeader {
        /// The leader, if known.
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
        disk: DiskPosition,
        /// The journal positions of all disks, as the acceptor knows them (S12).
        positions: DiskPositions,
        /// Its rosters, if they are newer than those of the reader (M8).
        news: Option<Box<Rosters>>,
    },
    /// Rosters that are newer than the version that the learner reported.
    Rosters(Box<Rosters>),
    /// A proposer refuses forwarded commands.
    Refused {
        /// The tag of the Propose.
        tag: u64,
        /// Why.
        reason: ProposeRefusal,
    },
    /// A peer asks for applied values.
    Fetch(Fetch),
    /// A peer, or a client that makes a backup, asks for a snapshot chunk.
    SnapshotFetch(SnapshotFetch),
    /// A chunk of a peer's snapshot.
    SnapshotChunk(SnapshotChunk),
    /// A peer has no such snapshot.
    NoSnapshot(NoSnapshot),
    /// A peer's state hashes, for divergence detection.
    Chains(StateHashes),
    /// A client wants its replies from this learner.
    Attach(Attach),
    /// Reads of a client.
    Read(Reads),
    /// Commands of a client that can't reach the leader.
    Forward(Propose),
    /// Asks for the status.
    Status {
        /// Echoed in the reply.
        request: u64,
    },
    /// A client's range query.
    Look(RangeQuery),
    /// A client's request for the next changes in a key range.
    Watch(WatchRequest),
    /// Cancels a watch request.
    Unwatch {
        /// The id of the [`WatchRequest`].
        id: u64,
    },
    /// The actor on whose behalf this client acts. Only the first on a connection counts, and the
    /// host that authenticates a user sends it ahead of all the user's messages.
    ActsFor(Actor),
    /// A client's history request.
    Recall(HistoryRequest),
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
    /// Bytes of values that the leader has withheld since this learner asked for none
    /// ([`StreamMode::Nothing`]). 0 if it gets all values.
    pub withheld_bytes: u64,
    /// The acceptors' free space: about how many bytes of new values fit before learners must write
    /// a checkpoint. Two values are signals: see [`Chosen::requests_checkpoint`] and
    /// [`Chosen::acceptors_are_full`].
    pub room_bytes: u64,
}

impl Chosen {
    /// The free space by which a leader requests a checkpoint. It is too small for any slot, but
    /// differs from 0, on which learners also release their pins and report an outage.
    const CHECKPOINT_NOW: u64 = 1;

    /// Asks the learner to write a checkpoint now. A report of full acceptors stays as it is.
    #[inline]
    pub fn request_checkpoint(&mut self) {
        self.room_bytes = self.room_bytes.min(Chosen::CHECKPOINT_NOW);
    }

    /// Whether the leader asks the learner to write a checkpoint now.
    #[inline]
    pub fn requests_checkpoint(&self) -> bool {
        self.room_bytes == Chosen::CHECKPOINT_NOW
    }

    /// Whether the acceptors have no space for new slots.
    #[inline]
    pub fn acceptors_are_full(&self) -> bool {
        self.room_bytes == 0
    }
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
        reason: ProposeRefusal,
    },
    /// A snapshot chunk.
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
    /// A proposer's reply to a reconfiguration request.
    Change {
        /// The request answered.
        request: u64,
        /// The state of the reconfiguration.
        change: ReconfigReply,
    },
    /// The answer to Status.
    Status {
        /// The request answered.
        request: u64,
        /// The status.
        status: Status,
    },
    /// The reply to a range query or a watch request.
    Seen(QueryReply),
    /// The results of a transaction's steps. They come before its reply, or never: a learner to
    /// which the client attaches later doesn't have them.
    Done {
        /// The session.
        session: SessionId,
        /// The call's number.
        sequence: u64,
        /// The revision at which the results hold.
        revision: Revision,
        /// The result of each executed step.
        steps: Vec<StepResult>,
    },
    /// The reply to a history request.
    Recalled(HistoryReply),
    /// A transaction has deleted a large range. `Done` follows once the keys are counted.
    Counting(Reply),
    /// This learner is fetching a snapshot, or the log after it. Another one will answer sooner.
    Joining,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_request_is_one_free_byte_and_never_hides_full_acceptors() {
        let signals = |chosen: &Chosen| (chosen.requests_checkpoint(), chosen.acceptors_are_full());
        for (room_bytes, after) in [(u64::MAX, 1), (2, 1), (0, 0)] {
            let (ballot, prefix, first) = (Ballot::NONE, Slot::ZERO, Slot::FIRST);
            let mut chosen =
                Chosen { ballot, prefix, first, values: Vec::new(), withheld_bytes: 0, room_bytes };
            assert_eq!(signals(&chosen), (false, after == 0));
            chosen.request_checkpoint();
            assert_eq!((chosen.room_bytes, signals(&chosen)), (after, (after == 1, after == 0)));
        }
    }
}
