//! The health report that a daemon sends to `synod status` and other monitors: the problems of its
//! role, the state of its disk and files, and the speed of its process and links.
//!
//! Slowness is reported explicitly because it is a gray failure (Huang et al., 2017): a slow
//! component still answers, so no timeout detects it.

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, NodeId};
use crate::membership::placement::{Placement, PlacementEdits};
use crate::message::{Formation, Status};
use crate::scrub::ScrubReport;

/// A learner still counts as ready with up to this many chosen slots left to apply. Under load,
/// every learner lags a little.
const MAX_LAG_SLOTS: u64 = 1_000;

/// A peer with a round trip of this length or more counts as unreachable, because this is the
/// default deadline of a request.
const MAX_ROUND_TRIP_MS: u64 = 5_000;

/// A daemon's health in the last few seconds, and the sites and priorities that it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthReport {
    /// The slow components and unreachable peers that the daemon has noticed.
    pub symptoms: Vec<Symptom>,
    /// The duration of the slowest recent sync in microseconds, if there has been a sync.
    pub sync_us: Option<u64>,
    /// The members' sites and priorities according to the daemon's cluster file.
    pub placement: Placement,
    /// The changes that operators have made to `placement` since.
    pub edits: PlacementEdits,
    /// Whether `edits` are saved in the daemon's data directory.
    pub are_edits_durable: bool,
    /// The reasons why the cluster can't rely on this role. Releases before 0.1.3 don't report
    /// them.
    pub troubles: Vec<Trouble>,
    /// A cluster that considers this daemon one of its members. It is set if a process of that
    /// cluster has recently connected, and has said two things: it is in contact with a working
    /// cluster, and the address that it dialed is in its roster.
    pub claimed_by: Option<ClusterId>,
    /// From a proposer or learner: the milliseconds that slow disks add to a quorum's votes.
    pub disk_delay_ms: u64,
    /// From a learner: the memory usage of its process. Releases before 0.1.4 don't report it.
    pub memory: Option<MemoryReport>,
    /// Warnings for the operator that don't make the role unhealthy. Releases before 0.1.5 send
    /// none.
    pub warnings: Vec<String>,
    /// The state of the daemon's configuration files. Releases before 0.1.5 don't report it.
    pub files: Option<FileReport>,
    /// The disk that holds the data directory. Releases before 0.1.5 don't report it.
    pub disk: Option<DiskReport>,
    /// The results of the background checks of the data files for corruption. Releases before 0.1.5
    /// don't run such checks.
    pub scrub: Option<ScrubReport>,
    /// From a learner: the number of lease expiries that it has applied since it started. Releases
    /// before 0.1.5 don't count them.
    pub expired_leases: Option<u64>,
    /// The process and host in which the role runs. Releases before 0.1.5 don't report them.
    pub domain: FailureDomain,
}

/// Opaque ids of a role's process and host. Roles with an equal id fail together. An id is `None`
/// if it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FailureDomain {
    /// The role's process.
    pub process: Option<u128>,
    /// The role's machine or container.
    pub host: Option<u128>,
}

/// The file system that holds a role's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DiskReport {
    /// The size of the file system, without the blocks that are reserved for root.
    pub total_bytes: u64,
    /// Whether an acceptor may have no space for its next vote. This gives an earlier warning than
    /// the acceptor's status, which shows a full disk only after a vote has been refused.
    pub is_exhausted: bool,
}

/// The problems that a process would find in its cluster file and certificates if it restarted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileReport {
    /// Whether the cluster file is unusable, so that a restart would fail.
    pub is_unusable: bool,
    /// The members whose current addresses aren't in the cluster file.
    pub unlisted: Vec<NodeId>,
    /// The reason why the certificate for connections between members is unusable, if it is.
    pub peer_certificate: Option<String>,
    /// The reason why a certificate of the gateway in this process is unusable, if it is.
    pub gateway_certificate: Option<String>,
}

/// A reason why a role isn't doing its job. Both a process's health checks and the assessment of a
/// whole cluster use this type. On the wire it is converted to a [`Trouble`], which is text, so
/// that an older release can show a new reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each message describes its variant")]
pub enum RoleProblem {
    #[error("suspected divergence: its state differs from another learner's; run `synod admin divergence`")]
    Diverged,
    #[error("its disk is read-only")]
    ReadOnlyDisk,
    #[error("it doesn't vote, because it hasn't joined a cluster with its current data directory")]
    NotOpen,
    #[error("its disk is full")]
    FullDisk,
    #[error("its vote doesn't count, because {0}")]
    NoVote(&'static str),
    #[error("it is fetching a snapshot")]
    FetchingState,
    #[error("it is catching up")]
    CatchingUp,
    #[error("its disk has no free space for checkpoints")]
    NoCheckpoints,
    #[error("the snapshot that it fetched isn't saved to disk yet")]
    UnsavedState,
    #[error(
        "its certificate has expired, so it can't reconnect to other members until the certificate is renewed"
    )]
    ExpiredCertificate,
    #[error("other members would refuse its certificate on a new connection")]
    RefusedCertificate,
    #[error("its host name doesn't resolve, so it hasn't started: check DNS and /etc/hosts")]
    Unresolved,
    #[error("it can't reach a quorum of acceptors")]
    CutOff,
    #[error("writes are refused because the storage quota is reached: delete keys, or raise the quota")]
    StoreFull,
}

impl RoleProblem {
    /// The reason in [`RoleProblem::NoVote`] if the acceptor's disk is full.
    pub const NO_SPACE_FOR_VOTES: &'static str = "its disk is full";

    /// The most serious problem that `status` shows. Every release sends a status, so this also
    /// works for daemons that report no troubles.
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

/// The memory usage of a learner's process.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MemoryReport {
    /// The memory that is in use and counts towards the limit.
    pub used_bytes: u64,
    /// The memory that the process may use.
    pub limit_bytes: u64,
    /// Whether the learner is moving its keys from memory to the disk-based storage engine.
    pub is_moving: bool,
    /// If the learner should move its keys to disk but doesn't, this text gives the reason and the
    /// remedy.
    pub warning: Option<String>,
}

/// A reason why a role isn't healthy. Health checks, etcd's alarms and `synod status` all show
/// these.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Trouble {
    /// The consequence of the problem.
    pub kind: TroubleKind,
    /// The reason as a human-readable phrase.
    pub reason: String,
}

/// The consequence of a [`Trouble`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TroubleKind {
    /// The role can't do its work.
    NotReady,
    /// The role answers, but the cluster can't count on it if another member fails. Examples are an
    /// acceptor whose vote doesn't count, and a member that couldn't reconnect because its
    /// certificate has expired.
    Unreliable,
    /// The storage quota is refusing writes. This is etcd's NOSPACE alarm.
    NoSpace,
    /// The learners' states have diverged. This is etcd's CORRUPT alarm.
    Corrupt,
}

impl TroubleKind {
    /// A trouble of this kind.
    pub fn because(self, reason: impl Into<String>) -> Trouble {
        Trouble { kind: self, reason: reason.into() }
    }
}

/// A slow component or an unreachable peer that a daemon has noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Symptom {
    /// The daemon's disk is slow.
    SlowDisk {
        /// How long a sync takes.
        sync_ms: u64,
    },
    /// The daemon's process is slow, because it is starved of CPU or overloaded.
    SlowProcess {
        /// How long an event waits on average.
        lag_ms: u64,
    },
    /// A peer answers much more slowly than usual. The cause may be the link, or either of its
    /// ends.
    SlowPeer {
        /// The peer.
        peer: NodeId,
        /// The current round-trip time.
        round_trip_ms: u64,
        /// The usual round-trip time.
        usual_ms: u64,
    },
    /// There is no connection to this peer, or it hasn't answered for seconds.
    Unreachable(NodeId),
}

impl Symptom {
    /// A stable name for the kind of symptom, for programs.
    pub fn kind(&self) -> &'static str {
        match self {
            Symptom::SlowDisk { .. } => "disk",
            Symptom::SlowProcess { .. } => "process",
            Symptom::SlowPeer { .. } => "link",
            Symptom::Unreachable(_) => "unreachable",
        }
    }

    /// The peer that doesn't answer in time, if that is the symptom.
    pub fn unreached(&self) -> Option<NodeId> {
        match self {
            Symptom::Unreachable(peer)
            | Symptom::SlowPeer { peer, round_trip_ms: MAX_ROUND_TRIP_MS.., .. } => Some(*peer),
            _ => None,
        }
    }

    /// The peer at the other end, if the symptom concerns a link.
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
                    "{peer} or the link to it is slow: a round trip takes {round_trip_ms} ms, usually \
                     {usual_ms} ms"
                )
            }
            Symptom::Unreachable(peer) => write!(f, "it can't reach {peer}"),
        }
    }
}
