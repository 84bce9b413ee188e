//! Control messages: the extensible counterpart of [`crate::message`], whose enums are frozen.
//!
//! To add a message, add a variant at the end of [`Control`], send it with
//! [`Effects::send_control`](crate::role::Effects::send_control), and handle it in
//! [`Role::on_control`](crate::role::Role::on_control). A release that doesn't know the variant
//! skips the message, as if it were lost. A new field goes at the end of its message, and reads as
//! zeros from a sender that doesn't know it. Control messages are encoded whole, so they are not
//! for the path of a put or get.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Rosters;
use crate::backfill::{BackfillNote, HistoryExtent};
use crate::command::SessionId;
use crate::fair_scheduling::CallerId;
use crate::handover::{Handicap, HandoverNote, MoveReply};
use crate::health::HealthReport;
use crate::ids::{Ballot, ClusterId, LearnerId, NodeId, ProposerId, Revision, Slot};
use crate::keys::KeyMetadata;
use crate::limits::Limits;
use crate::lineage::{Lineage, Stage};
use crate::membership::placement::PlacementEdits;
use crate::selection::{OldValues, Selection};
use crate::transport::handshake::Members;
use crate::version::ClusterVersion;

/// A control message, between any two processes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Control {
    /// The cluster version as far as the sender knows it. It is the first message between two
    /// daemons, and is sent again when it rises. From an operator, it raises the version.
    ClusterVersion(Option<ClusterVersion>),
    /// Asks a daemon for its [`Control::Versions`].
    AskVersions,
    /// A daemon's release and cluster version.
    Versions(VersionReport),
    /// Asks a learner for its [`Control::Divergence`].
    AskDivergence,
    /// The operator declares this learner's state right (S7). The answer is
    /// [`Control::Divergence`].
    Trust(LearnerId),
    /// The peers whose state hashes differ from the learner's, each with the lowest such slot
    /// known.
    Divergence(Vec<(LearnerId, Slot)>),
    /// Asks a learner for the digests of its keys after this one, even if it serves no reads.
    AskDigests(Option<Bytes>),
    /// Digests in the order of their keys, and the key after which more may follow.
    Digests(Vec<KeyDigest>, Option<Bytes>),
    /// A learner asks a peer for its [`Control::LeaseAges`]. The request id is echoed in the reply.
    AskLeaseAges(u64),
    /// The request id, and slots, each with the expiry ticks counted since it was chosen (D24).
    LeaseAges(u64, Vec<(Slot, u64)>),
    /// Why a learner applies no slots. A stalled learner sends it before its [`Control::Versions`].
    /// A backup or an archiver gets it when its request has to wait.
    Stall(StallReport),
    /// A learner has applied this slot, and reports to the leader what one transaction of each of
    /// these callers costs, in bytes of work (A8).
    TxnCosts(Slot, Vec<(CallerId, u64)>),
    /// A client without a cluster file asks a daemon for its [`Control::ClientSettings`].
    AskClientSettings,
    /// What a client needs of the cluster file besides the members.
    ClientSettings {
        /// The cluster's name.
        name: String,
        /// Its limits.
        limits: Limits,
        /// Milliseconds without any command after which a session expires.
        session_ttl_ms: u64,
    },
    /// The edits of the placement that the sender knows. Daemons merge them, and pass on news.
    Placement(PlacementEdits),
    /// Asks a daemon for its [`Control::Health`].
    AskHealth,
    /// A daemon's recent health, and its placement.
    Health(Box<HealthReport>),
    /// A note between two proposers. On its way to the acceptor that relays it, it names its
    /// receiver; from there on, its sender.
    Relay(ProposerId, HandoverNote),
    /// An operator asks the leader to hand over to this proposer, or to the best one.
    MoveLeader(Option<ProposerId>),
    /// The reply to [`Control::MoveLeader`].
    LeaderMoved(MoveReply),
    /// The sender is in the middle of reading what the receiver has sent: a
    /// [transfer](crate::transport#transfers) is under way.
    Receiving,
    /// A daemon's replies to a client may be late, because it waits for a transfer between servers.
    /// A client gets it with a pong. A proposer gets it with an acceptor's reply to a probe, while
    /// the leader's messages trickle in there.
    Delayed,
    /// A learner that hears no leader asks a peer whether it hears one.
    Follow {
        /// Whether the peer should relay the leader's stream for a while.
        wants_stream: bool,
        /// The highest slot that the sender's reads wait for, which the leader should settle.
        awaited: Slot,
    },
    /// The reply to [`Control::Follow`] of a learner that hears the leader.
    HearsLeader,
    /// Asks a learner for the [`Control::SlotTime`] of a slot that it has applied lately.
    AskSlotTime(Slot),
    /// The leader's clock at that slot, in microseconds since 1970, if the learner knows it.
    SlotTime(Option<u64>),
    /// Asks an open acceptor for its votes above this slot. It is Phase 1 without the promise:
    /// nothing changes, and the reply is a [`Promise`](crate::message::Promise) of the ballot that
    /// is promised already. Unlike a candidate, the caller gets the held votes too.
    AskVotes(Slot),
    /// Asks a learner for its [`Control::Freshness`].
    AskFreshness,
    /// How new a learner's state is.
    Freshness(Freshness),
    /// A gateway's connection asks that its stale reads wait until the learner has caught up after
    /// a crash, as etcd's serializable reads do. From then on it also gets receipts.
    SerializableReads,
    /// What a gateway's write has found when it was applied. It precedes the write's reply.
    #[doc(hidden)]
    Receipt(Receipt),
    /// The history before this revision is compacted at every learner, so a client needn't ask the
    /// others for it. It precedes a reply that misses the history, and a page from before it.
    #[doc(hidden)]
    Compacted(Revision),
    /// An archiver asks a learner for its replicated state without the keys.
    AskKeylessState,
    /// A chunk of that state, and whether more follow. An empty one says that the learner can't
    /// send its state at the moment.
    KeylessState(Bytes, bool),
    /// Asks a daemon for its [`Control::ControlTrace`].
    #[doc(hidden)]
    AskControlTrace,
    /// The control messages that a daemon has sent and received lately, oldest first.
    #[doc(hidden)]
    ControlTrace(Vec<ControlEvent>),
    /// A learner tells the proposers the handicap of a leader that had no other learner. It does so
    /// when that changes, and on a new connection unless there is none.
    #[doc(hidden)]
    Handicap(Handicap),
    /// The reads of a learner that hears no leader wait for this slot. An acceptor passes it on to
    /// the leader.
    #[doc(hidden)]
    Settle(Slot),
    /// A proposer measures its link to an acceptor: the number of the measurement, and padding.
    #[doc(hidden)]
    LinkProbe(u64, Bytes),
    /// The reply to [`Control::LinkProbe`]: its number, and the length of its padding.
    #[doc(hidden)]
    LinkProbed(u64, u64),
    /// A daemon tells its clients that a reconfiguration has put these members in force.
    #[doc(hidden)]
    Members(Box<Members>),
    /// An operator says that this member may be at this address, which no quorum can record yet.
    #[doc(hidden)]
    AlsoAt(NodeId, String),
    /// A learner whose quorum read of this round gets no quorum asks a peer to make one. It adds
    /// the number of its roster.
    #[doc(hidden)]
    AskReadSlot(u64, u64),
    /// That round, and the slot that the peer's own, later round has found (S10). The rosters come
    /// too if they are newer, as from an acceptor.
    #[doc(hidden)]
    ReadSlot(u64, Slot, Option<Box<Rosters>>),
    /// An acceptor tells proposers and learners how many milliseconds its syncs take, or 0 once
    /// they are quick again.
    #[doc(hidden)]
    SyncTime(u64),
    /// The milliseconds that slow disks add to a write. A client gets it with a pong.
    #[doc(hidden)]
    DiskDelay(u64),
    /// A learner fetches the older history that it lacks.
    #[doc(hidden)]
    Backfill(BackfillNote),
    /// Asks a learner to give back the disk space of what was overwritten or deleted up to this
    /// slot. A repetition asks how far that is.
    #[doc(hidden)]
    Defragment(Slot),
    /// The reply to [`Control::Defragment`].
    #[doc(hidden)]
    Defragmentation(Defragmentation),
    /// The leader of this ballot tells the learners that the votes for the slot after this one are
    /// overdue, so that no lease can be renewed (D24).
    #[doc(hidden)]
    WritesStalled(Ballot, Slot),
    /// Asks an acceptor or learner to scrub its files now. The reply is [`Control::Health`].
    #[doc(hidden)]
    Scrub,
    /// An acceptor asks the leader to truncate the log up to this slot as soon as that is safe, so
    /// that it can drop a corrupt segment.
    #[doc(hidden)]
    AskTruncation(Slot),
    /// Whether the watch requests that follow on this connection want old values.
    #[doc(hidden)]
    OldValues(OldValues),
    /// The range query with this id follows, and needs only these records of its page. The page's
    /// count still includes the others.
    #[doc(hidden)]
    Select(u64, Box<Selection>),
    /// A busy learner tells a client that its range queries with these ids wait only for their
    /// turn, so the client should neither resend them nor fail over.
    #[doc(hidden)]
    Queued(Vec<u64>),
    /// A client reports a slow write to its learner, for the slow request log.
    #[doc(hidden)]
    SlowWrite(Box<crate::request_log::SlowWrite>),
}

/// How far a learner is with giving back disk space.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Defragmentation {
    /// It hasn't begun, since it has no state of that slot that it may save.
    Behind,
    /// It is at work.
    Running,
    /// Nothing more is to be gained.
    Done,
    /// Its disk lacks the room for a copy of the live records.
    NoRoom,
}

/// One control message in a daemon's trace, or a run of messages of one kind.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ControlEvent {
    /// The other process.
    pub peer: NodeId,
    /// Whether the daemon sent it, and didn't receive it.
    pub is_sent: bool,
    /// Its [`Control::summary`]. As a text, a monitor can show kinds that its release doesn't know.
    pub summary: String,
    /// The number of messages in the run.
    pub count: u64,
    /// Microseconds since the first message of the run.
    pub first_ago_us: u64,
    /// Microseconds since the last one.
    pub last_ago_us: u64,
}

impl Control {
    /// What a trace says of it, without keys or values. `None` for queries that change nothing and
    /// their replies, with which monitors would fill the trace, and for parts of other replies.
    #[doc(hidden)]
    pub fn summary(&self) -> Option<&'static str> {
        Some(match self {
            Control::ClusterVersion(_) => "cluster version",
            Control::Trust(_) => "divergence: trust a learner",
            Control::AskLeaseAges(_) => "leases: asks for their ages",
            Control::LeaseAges(..) => "leases: their ages",
            Control::WritesStalled(..) => "leases: writes are stalled",
            Control::Stall(_) => "the apply loop is stalled",
            Control::TxnCosts(..) => "costs of transactions",
            Control::Members(_) => "the members have changed",
            Control::AlsoAt(..) => "a member has moved",
            Control::Placement(_) => "sites and priorities",
            Control::Relay(_, HandoverNote::Candidate(_)) => "handover: a proposer could lead",
            Control::Relay(_, HandoverNote::Withdraw) => "handover: a proposer withdraws",
            Control::Relay(_, HandoverNote::Offer(_)) => "handover: the leader offers the lead",
            Control::Relay(_, HandoverNote::Ready(_)) => "handover: the successor is ready",
            Control::Relay(_, HandoverNote::TakeOver { .. }) => "handover: the successor may take over",
            Control::Relay(_, HandoverNote::Fallback(..)) => "handover: a candidate reports a handicap",
            Control::Relay(_, HandoverNote::Bandwidth(_)) => "handover: a candidate reports its bandwidth",
            Control::LinkProbe(..) | Control::LinkProbed(..) => "handover: a candidate measures its links",
            Control::Handicap(Handicap::None) => "the learner is current",
            Control::Handicap(Handicap::NoLearner) => "the learner can't serve",
            Control::Handicap(_) => "the learner is catching up",
            Control::Settle(_) => "reads wait for a slot",
            Control::MoveLeader(_) => "handover: an operator asks for one",
            Control::LeaderMoved(_) => "handover: its outcome",
            Control::Receiving => "a transfer is under way",
            Control::Delayed => "replies wait for a transfer",
            Control::Follow { wants_stream: false, .. } => "relay: asks who hears the leader",
            Control::Follow { wants_stream: true, .. } => "relay: asks for the leader's stream",
            Control::HearsLeader => "relay: hears the leader",
            Control::AskReadSlot(..) => "relay: asks for a quorum read",
            Control::ReadSlot(..) => "relay: the slot of a quorum read",
            Control::SyncTime(0) => "the disk is quick again",
            Control::SyncTime(_) => "the disk is slow",
            Control::DiskDelay(_) => "replies wait for slow disks",
            Control::Backfill(BackfillNote::Ask(_)) => "backfill: asks for older revisions",
            Control::Backfill(BackfillNote::Pages(..)) => "backfill: older revisions",
            Control::Backfill(BackfillNote::TryPeer) => "backfill: a request waits for it",
            Control::Defragment(_) => "asks to give back disk space",
            Control::Scrub => "asks for a scrub",
            Control::AskTruncation(_) => "repair: asks for log truncation",
            Control::AskVotes(_) => "recovery: asks for the votes",
            Control::SerializableReads => "asks for serializable reads",
            Control::Queued(_) => "queries wait for their turn",
            Control::AskVersions
            | Control::OldValues(_)
            | Control::Select(..)
            | Control::SlowWrite(_)
            | Control::Versions(_)
            | Control::AskDivergence
            | Control::Divergence(_)
            | Control::AskDigests(_)
            | Control::Digests(..)
            | Control::AskClientSettings
            | Control::ClientSettings { .. }
            | Control::AskHealth
            | Control::Health(_)
            | Control::AskSlotTime(_)
            | Control::SlotTime(_)
            | Control::AskFreshness
            | Control::Freshness(_)
            | Control::Defragmentation(_)
            | Control::Receipt(_)
            | Control::Compacted(_)
            | Control::AskKeylessState
            | Control::KeylessState(..)
            | Control::AskControlTrace
            | Control::ControlTrace(_) => return None,
        })
    }

    /// Whether a client with a user's certificate may send it.
    pub fn is_for_any_user(&self) -> bool {
        matches!(
            self,
            Control::AskVersions
                | Control::AskClientSettings
                | Control::AskHealth
                | Control::AskFreshness
                | Control::AskControlTrace
                | Control::AskSlotTime(_)
                | Control::Receiving
                | Control::SerializableReads
                | Control::OldValues(_)
                | Control::Select(..)
                | Control::SlowWrite(_)
        )
    }
}

/// What etcd's response to a write needs beside the frozen [`Outcome`](crate::command::Outcome).
/// Puts and transactions have none, since their outcomes and results say it all.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Receipt {
    /// The write's session.
    pub session: SessionId,
    /// Its sequence number.
    pub sequence: u64,
    /// The store's revision just after it.
    pub revision: Revision,
    /// Whether it is a compaction at or below an earlier one.
    pub was_compacted: bool,
    /// For a renewal, each lease's time to live in milliseconds, or `None` if it has ended.
    pub ttls_ms: Vec<Option<u64>>,
}

/// How new a learner's state is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Freshness {
    /// The cluster to which the state belongs, if the learner knows it.
    pub cluster: Option<ClusterId>,
    /// The applied slot.
    pub applied: Slot,
    /// The revision at that slot.
    pub revision: Revision,
    /// The time of that slot, in microseconds since 1970; 0 if unknown.
    pub time_us: u64,
    /// How far the state is. Release 0.1.1 doesn't say.
    pub stage: Option<Stage>,
    /// What the state is loaded from, if it records that.
    pub lineage: Option<Lineage>,
    /// How far back its history reaches. Release 0.1.3 doesn't say.
    #[doc(hidden)]
    pub history: Option<HistoryExtent>,
}

/// What a daemon reports of its release and its cluster version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VersionReport {
    /// Its release and commit, such as `0.1.1 (1a2b3c4d)`.
    pub release: String,
    /// The newest cluster version that it supports.
    pub supported: ClusterVersion,
    /// The cluster version, if it has learned one.
    pub known: Option<ClusterVersion>,
    /// Whether its data directory records that version, or it has no directory.
    pub is_durable: bool,
}

impl VersionReport {
    /// The report of a daemon of this release.
    pub fn new(release: impl Into<String>, known: Option<ClusterVersion>, is_durable: bool) -> VersionReport {
        VersionReport { release: release.into(), supported: ClusterVersion::NEWEST, known, is_durable }
    }
}

/// Why a learner's apply loop is stalled. It is text, so that any release can show a new reason.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StallReport {
    /// A stable name for programs, such as `storage_full`.
    pub name: String,
    /// The reason as a phrase for people.
    pub reason: String,
}

impl StallReport {
    /// The name of the report that replaces a chunk of a snapshot, if a record can't be read.
    #[doc(hidden)]
    pub const UNREADABLE: &'static str = "unreadable";

    /// The report of the stall with this name and reason.
    pub fn new(name: impl Into<String>, reason: impl Into<String>) -> StallReport {
        StallReport { name: name.into(), reason: reason.into() }
    }
}

/// A key's record, with a hash in place of its value.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyDigest {
    /// The key.
    pub key: Bytes,
    /// Its revisions and version.
    pub stamp: KeyMetadata,
    /// The length of its value.
    pub value_bytes: u64,
    /// The hash of its value.
    pub value_hash: u64,
}

impl KeyDigest {
    /// The digest of this record.
    pub fn new(key: &[u8], stamp: KeyMetadata, value: &[u8]) -> KeyDigest {
        let (value_bytes, value_hash) = (value.len() as u64, crate::codec::checksum_of(&[value]));
        KeyDigest { key: Bytes::copy_from_slice(key), stamp, value_bytes, value_hash }
    }
}
