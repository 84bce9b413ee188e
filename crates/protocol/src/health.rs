//! What a daemon reports about its own speed and that of its links. A slow part is a gray failure
//! (Huang et al., 2017): it answers, so no timeout finds it.

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, NodeId};
use crate::membership::placement::{Placement, PlacementEdits};
use crate::message::{Formation, Status};
use crate::scrub::ScrubReport;

/// How many chosen slots a ready learner may have left to apply. Under load, every learner lags a
/// little.
const MAX_LAG_SLOTS: u64 = 1_000;

/// A daemon's health in the last few seconds, and the placement that it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthReport {
    /// What is slow or broken.
    pub symptoms: Vec<Symptom>,
    /// Its slowest recent sync in microseconds, if it has synced.
    pub sync_us: Option<u64>,
    /// The placement in its cluster file.
    pub placement: Placement,
    /// The operators' edits of that placement.
    pub edits: PlacementEdits,
    /// Whether its data directory has those edits.
    pub are_edits_durable: bool,
    /// Why the cluster can't rely on its role. Releases before 0.1.3 don't say.
    #[doc(hidden)]
    pub troubles: Vec<Trouble>,
    /// The cluster that has a quorum, and has lately dialed it as one of its members.
    #[doc(hidden)]
    pub claimed_by: Option<ClusterId>,
    /// From a proposer or learner: the milliseconds that slow disks add to a quorum's votes.
    #[doc(hidden)]
    pub disk_delay_ms: u64,
    /// From a learner: the memory of its process. Releases before 0.1.4 don't say.
    #[doc(hidden)]
    pub memory: Option<MemoryReport>,
    /// What an operator should know although the role is healthy. Releases before 0.1.5 send none.
    #[doc(hidden)]
    pub warnings: Vec<String>,
    /// The state of its configuration files. Releases before 0.1.5 don't report it.
    #[doc(hidden)]
    pub files: Option<FileReport>,
    /// The disk of its data directory. Releases before 0.1.5 don't report it.
    #[doc(hidden)]
    pub disk: Option<DiskReport>,
    /// The integrity of its data files. Releases before 0.1.5 don't check it.
    #[doc(hidden)]
    pub scrub: Option<ScrubReport>,
    /// From a learner: the lease expiries that it has applied since its start. Releases before
    /// 0.1.5 don't count them.
    #[doc(hidden)]
    pub expired_leases: Option<u64>,
    /// Where it runs. Releases before 0.1.5 don't report it.
    #[doc(hidden)]
    pub domain: FailureDomain,
}

/// Opaque ids that are equal for roles that fail together. An id is absent if it is unknown.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FailureDomain {
    /// The role's process.
    pub process: Option<u128>,
    /// The role's machine or container.
    pub host: Option<u128>,
}

/// The file system that holds a role's data.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DiskReport {
    /// Its size, without the blocks that are reserved for root.
    pub total_bytes: u64,
    /// Whether an acceptor may have no space for its next vote. Its status shows a full disk only
    /// after it has refused one.
    pub is_exhausted: bool,
}

/// What a process would find in its cluster file and certificates if it restarted.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileReport {
    /// Whether it couldn't restart with its cluster file.
    pub is_unusable: bool,
    /// The members whose current addresses aren't in its cluster file.
    pub unlisted: Vec<NodeId>,
    /// Why its certificate for other members is unusable.
    pub peer_certificate: Option<String>,
    /// Why a certificate of the gateway in its process is unusable.
    pub gateway_certificate: Option<String>,
}

/// Why a role isn't doing its job. Probes and the assessment of a cluster share these cases. They
/// are sent as a [`Trouble`], so that any release can show a new one.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RoleProblem {
    #[error(
        "it suspects divergence: its state differs from a peer's; `synod admin divergence` says what to do"
    )]
    Diverged,
    #[error("its disk is read-only")]
    ReadOnlyDisk,
    #[error("it isn't open: `synod status` says what to do")]
    NotOpen,
    #[error("its disk is full")]
    FullDisk,
    #[error("its vote doesn't count, since {0}")]
    NoVote(&'static str),
    #[error("it is fetching the state")]
    FetchingState,
    #[error("it is catching up")]
    CatchingUp,
    #[error("its disk has no room for checkpoints")]
    NoCheckpoints,
    #[error("the state that it has fetched isn't on its disk yet")]
    UnsavedState,
    #[error("its certificate has expired, so it can't reconnect to other members: renew it")]
    ExpiredCertificate,
    #[error("other members would refuse its certificate on a new connection: `synod status` says why")]
    RefusedCertificate,
    #[error("its host name doesn't resolve, so it hasn't started: check DNS and /etc/hosts")]
    Unresolved,
    #[error("it reaches no quorum of acceptors")]
    CutOff,
    #[error("the size quota refuses writes: delete keys, or raise it")]
    StoreFull,
}

impl RoleProblem {
    /// The most serious problem that a status shows. Every release reports this much.
    pub fn of(status: &Status) -> Option<RoleProblem> {
        Some(match status {
            Status::Acceptor(it) if !matches!(it.formation, Formation::Open { .. }) => RoleProblem::NotOpen,
            Status::Acceptor(it) if it.full => RoleProblem::FullDisk,
            Status::Learner(it) if it.in_doubt => RoleProblem::Diverged,
            Status::Learner(it) if it.transfer.is_some() => RoleProblem::FetchingState,
            Status::Learner(it) if it.known > it.applied.plus(MAX_LAG_SLOTS) => RoleProblem::CatchingUp,
            Status::Learner(it) if it.full => RoleProblem::NoCheckpoints,
            Status::Acceptor(_) | Status::Proposer(_) | Status::Learner(_) => return None,
        })
    }
}

impl From<RoleProblem> for Trouble {
    fn from(problem: RoleProblem) -> Trouble {
        use RoleProblem::*;
        let kind = match problem {
            Diverged => TroubleKind::Corrupt,
            StoreFull => TroubleKind::NoSpace,
            NoVote(_) | NoCheckpoints | ExpiredCertificate | RefusedCertificate => TroubleKind::Unreliable,
            ReadOnlyDisk | NotOpen | FullDisk | FetchingState | CatchingUp | UnsavedState | Unresolved
            | CutOff => TroubleKind::NotReady,
        };
        kind.because(problem.to_string())
    }
}

/// The memory of a learner's process.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MemoryReport {
    /// How much of the limit is taken.
    pub used_bytes: u64,
    /// How much it may use.
    pub limit_bytes: u64,
    /// Whether it is moving to the disk engine.
    pub is_moving: bool,
    /// Why it doesn't move although it should, and the remedy.
    pub warning: Option<String>,
}

/// A reason why a role isn't healthy. Probes, alarms and `synod status` all show these.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Trouble {
    /// What follows from it.
    pub kind: TroubleKind,
    /// The reason as a phrase for people.
    pub reason: String,
}

/// What follows from a [`Trouble`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TroubleKind {
    /// The role can't do its work.
    NotReady,
    /// It answers, but wouldn't make up for the loss of a peer.
    Unreliable,
    /// The size quota refuses writes: etcd's alarm NOSPACE.
    NoSpace,
    /// The states of learners differ: etcd's alarm CORRUPT.
    Corrupt,
}

impl TroubleKind {
    /// A trouble of this kind.
    pub fn because(self, reason: impl Into<String>) -> Trouble {
        Trouble { kind: self, reason: reason.into() }
    }
}

/// Something that a daemon finds slow or broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Symptom {
    /// Its disk is slow.
    SlowDisk {
        /// How long a sync takes.
        sync_ms: u64,
    },
    /// Its process runs late: it gets too little CPU, or has too much to do.
    SlowProcess {
        /// How long an event waits on average.
        lag_ms: u64,
    },
    /// A peer answers much later than it used to. The cause is the link, or either of its ends.
    SlowPeer {
        /// The peer.
        peer: NodeId,
        /// The round trip now.
        round_trip_ms: u64,
        /// The usual round trip.
        usual_ms: u64,
    },
    /// There is no connection to this peer, or it hasn't answered for seconds.
    Unreachable(NodeId),
}

impl Symptom {
    /// A stable name of its kind, for programs.
    pub fn kind(&self) -> &'static str {
        match self {
            Symptom::SlowDisk { .. } => "disk",
            Symptom::SlowProcess { .. } => "process",
            Symptom::SlowPeer { .. } => "link",
            Symptom::Unreachable(_) => "unreachable",
        }
    }

    /// The other end, if it is about a link.
    pub fn peer(&self) -> Option<NodeId> {
        match self {
            Symptom::SlowPeer { peer, .. } | Symptom::Unreachable(peer) => Some(*peer),
            Symptom::SlowDisk { .. } | Symptom::SlowProcess { .. } => None,
        }
    }
}

impl std::fmt::Display for Symptom {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Symptom::SlowDisk { sync_ms } => write!(f, "its disk is slow: a sync takes {sync_ms} ms"),
            Symptom::SlowProcess { lag_ms } => {
                write!(f, "its process is slow: it waits {lag_ms} ms for a CPU, or is overloaded")
            }
            Symptom::SlowPeer { peer, round_trip_ms, usual_ms } => {
                write!(
                    f,
                    "{peer} or the link to it is slow: a round trip takes {round_trip_ms} ms, usually {usual_ms}"
                )
            }
            Symptom::Unreachable(peer) => write!(f, "it doesn't reach {peer}"),
        }
    }
}
