//! Control messages, which supplement the messages in [`crate::message`]. They have their own kind
//! of frame, leave before the other messages of a batch, and may be handled below the role.
//!
//! To add a message, add a variant at the end of [`Control`], send it with
//! [`Effects::send_control`](crate::role::Effects::send_control), and handle it in
//! [`Role::on_control`](crate::role::Role::on_control). A release that doesn't know the variant
//! skips the message, as if it were lost. A new field goes at the end of its message, and is
//! decoded as zeros if the sender doesn't know the field.
//!
//! Encoding a control message copies all its contents, so control messages don't belong on the hot
//! path of a put or get.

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
    /// The cluster version as far as the sender knows it. This is the first message between two
    /// daemons, and is sent again when the version rises. An operator sends it to raise the
    /// version.
    ClusterVersion(Option<ClusterVersion>),
    /// Asks a daemon for its [`Control::Versions`].
    AskVersions,
    /// A daemon's release and cluster version.
    Versions(VersionReport),
    /// Asks a learner for its [`Control::Divergence`].
    AskDivergence,
    /// An operator resolves a divergence between learners by declaring that this learner's state is
    /// correct. The reply is [`Control::Divergence`].
    Trust(LearnerId),
    /// The peers whose state hashes differ from the learner's, each with the lowest slot at which
    /// the hashes are known to differ.
    Divergence(Vec<(LearnerId, Slot)>),
    /// Asks a learner for a page of `KeyDigest`s, starting after this key. The learner answers even
    /// while it serves no reads.
    AskDigests(Option<Bytes>),
    /// The reply to `AskDigests`: the digests in key order, and the key after which the next page
    /// starts, if there may be one.
    Digests(Vec<KeyDigest>, Option<Bytes>),
    /// A learner asks a peer for its [`Control::LeaseAges`]. The request id is echoed in the reply.
    AskLeaseAges(u64),
    /// The reply to `AskLeaseAges`: the request id, and a list of slots with their ages. A slot's
    /// age is the number of ticks, of 250 ms each, that the sender has counted since the slot was
    /// chosen. The receiver finds a lease's age by looking up the slot that last renewed the lease.
    LeaseAges(u64, Vec<(Slot, u64)>),
    /// The reason why a learner isn't applying slots. A stalled learner sends this message before
    /// its [`Control::Versions`]. It also sends it to a backup or an archiver whose request has to
    /// wait.
    Stall(StallReport),
    /// A learner reports to the leader its applied slot, and how much work one transaction of each
    /// of these tenants causes, in bytes. The leader needs these costs for fair scheduling.
    TxnCosts(Slot, Vec<(CallerId, u64)>),
    /// A client without a cluster file asks a daemon for its [`Control::ClientSettings`].
    AskClientSettings,
    /// The settings from the cluster file that a client needs in addition to the members.
    ClientSettings {
        /// The cluster's name.
        name: String,
        /// The cluster's limits.
        limits: Limits,
        /// Milliseconds without any command after which a session expires.
        session_ttl_ms: u64,
    },
    /// The changes that operators have made to the members' sites and priorities, as far as the
    /// sender knows them. The receiving daemon merges them with those that it knows, and forwards
    /// any that are new.
    Placement(PlacementEdits),
    /// Asks a daemon for its [`Control::Health`].
    AskHealth,
    /// A daemon's recent health, and the sites and priorities that it knows.
    Health(Box<HealthReport>),
    /// A handover message between two proposers, which an acceptor relays. On the way to the
    /// acceptor, the id names the receiver. On the way from the acceptor, it names the sender.
    Relay(ProposerId, HandoverNote),
    /// An operator asks the leader to transfer leadership to this proposer, or with `None` to the
    /// best candidate.
    MoveLeader(Option<ProposerId>),
    /// The reply to [`Control::MoveLeader`].
    LeaderMoved(MoveReply),
    /// The sender is still reading a large message from the receiver. Such a slowly arriving
    /// message is called a [transfer](crate::transport#transfers).
    Receiving,
    /// Reports that a large message between two daemons is still arriving, and delays other
    /// messages. It is sent in two cases:
    ///
    /// - A daemon sends this to a client along with the reply to a ping, to explain why replies may
    ///   be late.
    /// - An acceptor sends it along with the reply to a pre-vote, while the leader's messages are
    ///   arriving slowly.
    Delayed,
    /// A learner that has lost contact with the leader asks a peer whether the peer still hears the
    /// leader.
    Follow {
        /// Whether the peer should relay the leader's stream of chosen values for a while.
        wants_stream: bool,
        /// The highest slot that the sender's reads are waiting for. The leader should fill any
        /// empty slots up to this one with no-ops.
        awaited: Slot,
    },
    /// The reply to [`Control::Follow`] from a learner that hears the leader.
    HearsLeader,
    /// Asks a learner for the [`Control::SlotTime`] of a slot that it has applied recently.
    AskSlotTime(Slot),
    /// The leader's timestamp of the requested slot, in microseconds since 1970, if the learner
    /// knows it.
    SlotTime(Option<u64>),
    /// Asks an acceptor for its votes above this slot. The acceptor must belong to a cluster. The
    /// reply is a [`Promise`](crate::message::Promise) as in Phase 1, but for the ballot that is
    /// already promised, so nothing changes. Unlike Phase 1, it also includes the votes within the
    /// acceptor's held prefix.
    AskVotes(Slot),
    /// Asks a learner for its [`Control::Freshness`].
    AskFreshness,
    /// How up to date a learner's state is.
    Freshness(Freshness),
    /// A gateway identifies itself to a learner. This has three effects on that connection:
    ///
    /// - If the learner has crashed, stale reads wait until it has caught up. etcd's serializable
    ///   reads behave in the same way.
    /// - A write gets a `Receipt` if its ordinary reply lacks details that the gateway needs.
    /// - The learner leaves the logging of slow requests to the gateway.
    SerializableReads,
    /// Details that a gateway needs for etcd's response to a write. This message precedes the
    /// write's reply.
    Receipt(Receipt),
    /// The history before this revision is compacted at every learner, so a client needn't try the
    /// other learners. This message precedes two kinds of replies: a report that the requested
    /// history is missing, and a page that was read at a compacted revision.
    Compacted(Revision),
    /// An archiver asks a learner for all of its replicated state except the keys.
    AskKeylessState,
    /// A chunk of the state that `AskKeylessState` requested, and whether more chunks follow. An
    /// empty chunk means that the learner can't send its state at the moment.
    KeylessState(Bytes, bool),
    /// Asks a daemon for its [`Control::ControlTrace`].
    AskControlTrace,
    /// The control messages that a daemon has sent and received recently, oldest first.
    ControlTrace(Vec<ControlEvent>),
    /// A learner tells the proposers whether it can serve clients. The value is the handicap that a
    /// leader would have if this were its only learner. The learner sends it whenever it changes.
    /// It also sends it on each new connection, unless the value is `Handicap::None`.
    Handicap(Handicap),
    /// Asks the leader to get all slots up to this one chosen, because reads are waiting for them.
    /// A learner that has lost contact with the leader sends this to the acceptors, which forward
    /// it.
    Settle(Slot),
    /// A proposer measures the bandwidth of its link to an acceptor. The fields are the number of
    /// the measurement, and padding.
    LinkProbe(u64, Bytes),
    /// The reply to [`Control::LinkProbe`]: the number of the measurement, and the length of the
    /// padding that arrived.
    LinkProbed(u64, u64),
    /// A daemon notifies its clients of the members after a reconfiguration.
    Members(Box<Members>),
    /// An operator's hint that the given member may have moved to the given address. Recording a
    /// new address needs a quorum, so the hint is for members that can't reach a quorum at the old
    /// addresses.
    AlsoAt(NodeId, String),
    /// A learner that can't reach a quorum of acceptors asks a peer to perform a quorum read for
    /// it. The fields are the number of the sender's quorum read, and the number of its roster.
    AskReadSlot(u64, u64),
    /// The reply to `AskReadSlot`: the number of the quorum read, and the slot that the reads must
    /// wait for. The replying learner began its own quorum read after the request arrived, so the
    /// reads are linearizable. The rosters are included if they are newer than the requester's.
    ReadSlot(u64, Slot, Option<Box<Rosters>>),
    /// An acceptor reports to proposers and learners how many milliseconds its syncs take, unless
    /// they are fast. It sends 0 when its syncs are fast again.
    SyncTime(u64),
    /// The milliseconds that slow disks add to a write. A daemon sends this to a client along with
    /// the reply to a ping.
    DiskDelay(u64),
    /// A message of a backfill, in which a learner fetches the older history that it lacks.
    Backfill(BackfillNote),
    /// Asks a learner to reclaim the disk space of the records that were overwritten or deleted up
    /// to this slot. Repeating the request polls the progress.
    Defragment(Slot),
    /// The reply to [`Control::Defragment`].
    Defragmentation(Defragmentation),
    /// The leader of this ballot reports to the learners that writes are stalled: the log is chosen
    /// up to this slot, and the votes for the next slot are overdue. Clients can't renew leases
    /// during such a stall, so learners must not count that time towards a lease's expiry.
    WritesStalled(Ballot, Slot),
    /// Asks an acceptor or learner to check its files for corruption now. The reply is
    /// [`Control::Health`].
    Scrub,
    /// An acceptor asks the leader to truncate the log up to this slot as soon as that is safe, so
    /// that the acceptor can drop a corrupt segment.
    AskTruncation(Slot),
    /// Whether the following watch requests on this connection want each event to include the key's
    /// previous value.
    OldValues(OldValues),
    /// Tells a learner which records the client needs from the range query with this id, which
    /// follows. The learner may omit the other records from the page, but still counts them.
    Select(u64, Box<Selection>),
    /// A busy learner notifies a client that the range queries with these ids are only waiting for
    /// their turn, so the client should neither resend them nor fail over.
    Queued(Vec<u64>),
    /// A client reports a slow write to its learner, for the slow request log.
    SlowWrite(Box<crate::request_log::SlowWrite>),
}

/// A learner's progress in reclaiming disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Defragmentation {
    /// The learner hasn't begun, because it hasn't applied the requested slot, or because its state
    /// is corrupt or suspected of divergence.
    Behind,
    /// The defragmentation is in progress.
    Running,
    /// There is no more space to reclaim.
    Done,
    /// The disk has too little free space for a copy of the live records.
    NoRoom,
}

/// One control message in a daemon's trace, or a run of messages of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ControlEvent {
    /// The other process.
    pub peer: NodeId,
    /// True if the daemon sent the message, false if it received the message.
    pub is_sent: bool,
    /// The message's [`Control::summary`]. It is text, so that a monitor can show kinds of messages
    /// that its own release doesn't know.
    pub summary: String,
    /// The number of messages in the run.
    pub count: u64,
    /// Microseconds since the first message of the run.
    pub first_ago_us: u64,
    /// Microseconds since the last message of the run.
    pub last_ago_us: u64,
}

impl Control {
    /// A description of the message for the trace, without keys or values.
    ///
    /// Returns `None` for the messages that aren't traced, which are mostly of two kinds:
    ///
    /// - Read-only queries and their replies. They would flood the trace, because monitors keep
    ///   polling.
    /// - Messages that only accompany another request or reply.
    pub fn summary(&self) -> Option<&'static str> {
        Some(match self {
            Control::ClusterVersion(_) => "cluster version",
            Control::Trust(_) => "divergence: trust a learner",
            Control::AskLeaseAges(_) => "leases: asks for the time since each renewal",
            Control::LeaseAges(..) => "leases: the time since each renewal",
            Control::WritesStalled(..) => "leases: expiry pauses while writes are stalled",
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
            Control::Relay(_, HandoverNote::Fallback(..)) => {
                "handover: a proposer could lead, but has slow links or no up-to-date learner"
            }
            Control::Relay(_, HandoverNote::Bandwidth(_)) => "handover: a candidate reports its bandwidth",
            Control::LinkProbe(..) | Control::LinkProbed(..) => "handover: a candidate measures its links",
            Control::Handicap(Handicap::None) => "the learner is up to date",
            Control::Handicap(Handicap::NoLearner) => "the learner can't serve",
            Control::Handicap(_) => "the learner is catching up",
            Control::Settle(_) => "reads are waiting for a slot to be chosen",
            Control::MoveLeader(_) => "handover: requested by an operator",
            Control::LeaderMoved(_) => "handover: reports the result",
            Control::Receiving => "a large message is still arriving",
            Control::Delayed => "replies are delayed by a large message",
            Control::Follow { wants_stream: false, .. } => "relay: asks if the peer can reach the leader",
            Control::Follow { wants_stream: true, .. } => "relay: asks the peer to forward chosen values",
            Control::HearsLeader => "relay: the sender can reach the leader",
            Control::AskReadSlot(..) => "relay: asks for a quorum read",
            Control::ReadSlot(..) => "relay: the result of a quorum read",
            Control::SyncTime(0) => "the disk is fast again",
            Control::SyncTime(_) => "the disk is slow",
            Control::DiskDelay(_) => "replies wait for slow disks",
            Control::Backfill(BackfillNote::Ask(_)) => "backfill: asks for older revisions",
            Control::Backfill(BackfillNote::Pages(..)) => "backfill: older revisions",
            Control::Backfill(BackfillNote::TryPeer) => "backfill: a request is waiting for older revisions",
            Control::Defragment(_) => "asks for defragmentation",
            Control::Scrub => "asks for a scrub",
            Control::AskTruncation(_) => "repair: asks for log truncation",
            Control::AskVotes(_) => "recovery: asks for the votes",
            Control::SerializableReads => "asks for serializable reads",
            Control::Queued(_) => "range queries are queued at a busy learner",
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

    /// Whether a client that has only an ordinary user's certificate may send this message.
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

/// The details that a gateway needs for etcd's response to a write, but that
/// [`Outcome`](crate::command::Outcome) lacks. They aren't part of the replicated state.
/// Puts and transactions need no receipt, because their ordinary replies have all the details.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Receipt {
    /// The write's session.
    pub session: SessionId,
    /// The write's sequence number.
    pub sequence: u64,
    /// The store's revision just after the write.
    pub revision: Revision,
    /// Whether the write was a compaction at or below a revision that was already compacted.
    pub was_compacted: bool,
    /// For a renewal, each lease's time to live in milliseconds, or `None` for a lease that has
    /// ended.
    pub ttls_ms: Vec<Option<u64>>,
}

/// How up to date a learner's state is, and where that state came from.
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
    /// Whether the state is new, being loaded, or serving. Release 0.1.1 doesn't report it.
    pub stage: Option<Stage>,
    /// The source from which the state was restored or recovered, if the state records one.
    pub lineage: Option<Lineage>,
    /// How far back the learner's history reaches. Release 0.1.3 doesn't report it.
    pub history: Option<HistoryExtent>,
}

/// A daemon's report of its release and its cluster version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VersionReport {
    /// The daemon's release and commit, such as `0.1.1 (1a2b3c4d)`.
    pub release: String,
    /// The newest cluster version that the daemon supports.
    pub supported: ClusterVersion,
    /// The current cluster version, if the daemon has learned it.
    pub known: Option<ClusterVersion>,
    /// Whether the daemon has recorded `known` in its data directory. Also true if the daemon has
    /// no data directory.
    pub is_durable: bool,
}

impl VersionReport {
    /// The report of a daemon of this release.
    pub fn new(release: impl Into<String>, known: Option<ClusterVersion>, is_durable: bool) -> VersionReport {
        VersionReport { release: release.into(), supported: ClusterVersion::NEWEST, known, is_durable }
    }
}

/// The reason why a learner's apply loop is stalled. The fields are text, so that an older release
/// can show a new reason.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StallReport {
    /// A stable name for programs, such as `storage_full`.
    pub name: String,
    /// The reason as a human-readable phrase.
    pub reason: String,
}

impl StallReport {
    /// The name of the report that a learner sends to a client instead of a snapshot chunk, if it
    /// can't read a record.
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
    /// The key's revisions and version.
    pub stamp: KeyMetadata,
    /// The length of the value.
    pub value_bytes: u64,
    /// The hash of the value.
    pub value_hash: u64,
}

impl KeyDigest {
    /// The digest of this record.
    pub fn new(key: &[u8], stamp: KeyMetadata, value: &[u8]) -> KeyDigest {
        let (value_bytes, value_hash) = (value.len() as u64, crate::codec::checksum_of(&[value]));
        KeyDigest { key: Bytes::copy_from_slice(key), stamp, value_bytes, value_hash }
    }
}
