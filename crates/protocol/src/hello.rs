//! The hello, the first frame of every connection in both directions: who connects to whom, in
//! which cluster, with which limits.
//!
//! Upholds S12: a process of another cluster, or with other limits, is refused before any message
//! is read. A refusal reveals nothing that the caller didn't say itself.
//!
//! A hello tells how new the members are that its sender knows. Whoever knows older ones asks for
//! them ([`Greeting::AskRosters`]). So a process that has slept through any number of changes finds
//! its way from one living address.
//!
//! Anybody who can reach a port can claim any name. So each call (an attempt to connect) has a
//! random number. If the caller claims to be a member, the called process asks that member, at its
//! known address, whether it has made this call ([`AskBack`]).

pub use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::ids::{ClusterId, DiskId, NodeId};
use crate::roster::{Newness, Rosters};

/// Most calls in one [`AskBack`]: so many fit a frame before the hello.
pub const CALLS: usize = 64;

/// How a process introduces itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hello {
    /// Who speaks.
    pub from: NodeId,
    /// The process that the caller wants to reach. In the answer: the caller.
    pub to: NodeId,
    /// Hash of the limits ([`crate::Cluster::limits_hash`]).
    pub limits: u64,
    /// What the role adds.
    pub standing: Standing,
    /// The rosters that it knows.
    pub known: Newness,
    /// The number of this call: random if the caller is a member, otherwise 0. Also 0 in the
    /// answer.
    pub call: u64,
    /// Only in the answer: the address of another process that claimed the caller's name lately.
    pub namesake: Option<SocketAddr>,
}

impl Hello {
    /// The hello of a client, or of a process that doesn't know its cluster yet.
    pub fn new(from: impl Into<NodeId>, to: impl Into<NodeId>, cluster: &Cluster) -> Hello {
        Hello {
            from: from.into(),
            to: to.into(),
            limits: cluster.limits_hash(),
            standing: Standing::default(),
            known: Newness::default(),
            call: 0,
            namesake: None,
        }
    }
}

/// What a role adds to a hello.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Standing {
    /// The process's cluster. Absent for an acceptor that isn't open, and for a process that hasn't
    /// reached a quorum yet.
    pub cluster: Option<ClusterId>,
    /// An acceptor's disk. Absent for other roles.
    pub disk: Option<DiskId>,
    /// An acceptor's synced journal position, in records. 0 for other roles.
    pub position: u64,
}

/// The first frame.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Greeting {
    /// The hello, or its answer.
    Hello(Hello),
    /// The connection is refused.
    Refused(Refused),
    /// The caller tells an acceptor that it must stop.
    Stop(Hello, Stop),
    /// Asks a node whether it has made these calls.
    AskBack(AskBack),
    /// The answer: the numbers of the calls that it has made.
    Made(Vec<u64>),
    /// Asks who the members are.
    AskRosters {
        /// Who asks.
        from: NodeId,
    },
    /// The answer.
    Rosters(Members),
}

/// The members of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Members {
    /// The cluster; absent if the process doesn't know it yet.
    pub cluster: Option<ClusterId>,
    /// Its rosters.
    pub rosters: Rosters,
}

impl Greeting {
    /// Who the caller says that it is, if it begins a connection like this.
    pub fn from(&self) -> Option<NodeId> {
        match self {
            Greeting::Hello(hello) | Greeting::Stop(hello, _) => Some(hello.from),
            Greeting::AskBack(question) => Some(question.from),
            Greeting::AskRosters { from } => Some(*from),
            Greeting::Refused(_) | Greeting::Made(_) | Greeting::Rosters(_) => None,
        }
    }
}

/// Asks a node of the cluster file, at its address there, which of these calls it has made.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskBack {
    /// The process that was called.
    pub from: NodeId,
    /// The node whose name the callers claim.
    pub to: NodeId,
    /// The calls, at most [`CALLS`].
    pub calls: Vec<Call>,
}

/// A call whose caller claims to be a node of the cluster file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Call {
    /// Its number.
    pub number: u64,
    /// Where it came from.
    pub address: SocketAddr,
}

/// Why a connection was refused.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    /// The limits differ.
    #[error(
        "{refused_by} was started with other [limits]; nothing was lost; start every process with the same cluster file \
         ({refused_by}'s log tells both hashes)"
    )]
    Limits {
        /// Who refused.
        refused_by: NodeId,
    },
    /// Another cluster.
    #[error(
        "{refused_by} belongs to another cluster than the caller; nothing was lost; check addresses and data directories \
         ({refused_by}'s log tells both clusters)"
    )]
    OtherCluster {
        /// Who refused.
        refused_by: NodeId,
    },
    /// The address belongs to another process.
    #[error(
        "another process answers at the address of {expected}; check the addresses in the cluster file (that \
         process's log tells which one it is)"
    )]
    WrongAddress {
        /// Whom the caller wanted.
        expected: NodeId,
    },
    /// This process doesn't serve the caller.
    #[error("{refused_by} doesn't serve {from}, which isn't a member; `synod admin change` makes it one")]
    NotServed {
        /// Who refused.
        refused_by: NodeId,
        /// Who called.
        from: NodeId,
    },
    /// The process doesn't know its cluster yet.
    #[error(
        "{refused_by} hasn't reached a quorum of open acceptors yet; is the cluster formed? (synod admin form)"
    )]
    NotReady {
        /// Who refused.
        refused_by: NodeId,
    },
    /// The process has its limit of connections.
    #[error("{refused_by} has no room for more connections; raise `connections`, or use fewer")]
    Full {
        /// Who refused.
        refused_by: NodeId,
    },
    /// Another process outside the cluster file is connected under this name.
    #[error(
        "{refused_by} is already connected to another {from}, which isn't a member; give each observer its own number"
    )]
    NameTaken {
        /// Who refused.
        refused_by: NodeId,
        /// Who called.
        from: NodeId,
    },
    /// The node whose name the caller claims hasn't made this call.
    #[error(
        "{refused_by} asked {from}, at its known address, and that process hasn't made this call: another one runs as \
         {from}. Each id runs once: stop one of the two, or give it an id of its own"
    )]
    Namesake {
        /// Who refused.
        refused_by: NodeId,
        /// Who called.
        from: NodeId,
    },
    /// The node whose name the caller claims can't be asked.
    #[error(
        "{refused_by} can't reach {from} at its known address, to ask whether this call is its own; {from} must listen \
         there, and {refused_by} must be able to connect to it"
    )]
    Unreachable {
        /// Who refused.
        refused_by: NodeId,
        /// Who called.
        from: NodeId,
    },
    /// The caller's certificate has another name.
    #[error("{refused_by} was shown another one's certificate: {from} must use its own")]
    Certificate {
        /// Who refused.
        refused_by: NodeId,
        /// Who called.
        from: NodeId,
    },
    /// It can't open its data yet.
    #[error("{refused_by} waits: its disk {}", if *is_read_only { "is read-only" } else { "has no room or can't be read; its log says more" })]
    WaitsForDisk {
        /// Who refused.
        refused_by: NodeId,
        /// Whether the disk takes no writes.
        is_read_only: bool,
    },
}

impl Refused {
    /// Whether the caller and this process have different cluster files.
    pub fn is_mismatch(&self) -> bool {
        matches!(self, Refused::Limits { .. } | Refused::WrongAddress { .. })
    }
}

/// What to do with an acceptor whose disk can't be used any more. Its data is kept until the
/// cluster is known to work without it.
pub const NEW_DISK: &str = "keep its data directory as it is; once `synod status` says that a quorum of acceptors is up without it, start \
     it with a new data directory and run `synod admin change --replace` with its name";

/// An acceptor must stop: its disk has gone back to an earlier position. The process that dials it
/// says so.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[error(
    "S12: this acceptor's disk {disk} was at position {known} and has gone back to {told}: it was restored from a copy, or has lost \
     synced data, so it has forgotten votes and may not take part any more; {}",
    NEW_DISK
)]
pub struct Stop {
    /// The cluster.
    pub cluster: ClusterId,
    /// The disk.
    pub disk: DiskId,
    /// The position that it had reached.
    pub known: u64,
    /// The position that it has now.
    pub told: u64,
}

impl Stop {
    /// Whether this message is meant for a process with this standing. A message for another
    /// cluster, or for a disk that this process had before, stops nobody.
    pub fn is_for(&self, standing: Standing) -> bool {
        (standing.cluster, standing.disk) == (Some(self.cluster), Some(self.disk))
    }
}

/// Compares the peer's hello with our own. Both sides do this.
pub fn check(own: &Hello, theirs: &Hello) -> Result<(), Refused> {
    let refused_by = own.from;
    if theirs.to != own.from {
        return Err(Refused::WrongAddress { expected: theirs.to });
    }
    if theirs.limits != own.limits {
        return Err(Refused::Limits { refused_by });
    }
    match (own.standing.cluster, theirs.standing.cluster) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(Refused::OtherCluster { refused_by }),
        (Some(_) | None, Some(_) | None) => Ok(()),
    }
}

/// The same for the reply to our own hello: it must come from the process that was called.
pub fn check_reply(own: &Hello, theirs: &Hello) -> Result<(), Refused> {
    if theirs.from == own.to { check(own, theirs) } else { Err(Refused::WrongAddress { expected: own.to }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{AcceptorId, ProposerId};

    fn hello(from: impl Into<NodeId>, to: impl Into<NodeId>, cluster: Option<u128>) -> Hello {
        Hello {
            from: from.into(),
            to: to.into(),
            limits: 77,
            known: Newness::default(),
            standing: Standing { cluster: cluster.map(ClusterId), ..Standing::default() },
            call: 0,
            namesake: None,
        }
    }

    #[test]
    fn s12_other_limits_cluster_or_address_are_refused() {
        let (a2, p1) = (AcceptorId(2), ProposerId(1));
        let theirs = hello(p1, a2, Some(5));
        assert_eq!(check(&hello(a2, p1, Some(5)), &theirs), Ok(()));
        assert_eq!(check(&hello(a2, p1, None), &theirs), Ok(()));
        let refused_by = a2.into();
        let other = Hello { limits: 78, ..hello(a2, p1, None) };
        assert_eq!(check(&other, &theirs), Err(Refused::Limits { refused_by }));
        assert_eq!(check(&hello(a2, p1, Some(6)), &theirs), Err(Refused::OtherCluster { refused_by }));
        let expected = a2.into();
        assert_eq!(check(&hello(AcceptorId(3), p1, None), &theirs), Err(Refused::WrongAddress { expected }));
    }
}
