//! The handshake that opens a connection. In this file, the *caller* is the process that dials. The
//! first frame in each direction is a *greeting*. Usually it is a *hello*, which names both nodes
//! and the sender's cluster. A hello also has a hash of the cluster file's `[limits]`, on which all
//! processes must agree.
//!
//! A process of another cluster, or with other limits, is refused before any of its messages is
//! read. A refusal reveals only information that any peer could request anyway.
//!
//! A hello also carries the version of its sender's roster. A peer with an older version fetches
//! the newer roster ([`Greeting::AskRosters`]). So a process that has missed any number of
//! reconfigurations can catch up if it knows one live address.
//!
//! Without TLS, any process that can reach a port can claim any node id. So each dial attempt has a
//! random number. If the caller claims to be a member, the listener makes a *callback*: it dials
//! that member's known address, and asks whether the member made this attempt
//! ([`CallbackRequest`]).

pub use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::advice::{self, Deployment, Remedy};
use crate::halt::{Halt, HaltCause};
use crate::ids::{ClusterId, DiskId, NodeId};
use crate::membership::roster::{Roster, RosterVersion, Rosters};

/// Maximum dial attempts in one [`CallbackRequest`], so that the request fits into the small frames
/// that are allowed during the handshake.
pub const MAX_CALLBACK_DIALS: usize = 64;

/// A client that connects in order to learn the limits sends this placeholder instead of their
/// hash. Only clients may use it. That is safe because clients apply no commands, and the cluster
/// enforces its own limits on their commands.
pub const UNKNOWN_LIMITS: u64 = u64::from_le_bytes(*b"limits ?");

/// The greeting with which a process identifies itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hello {
    /// The sender.
    pub from: NodeId,
    /// The node that the caller wants to reach. In the reply, this is the caller.
    pub to: NodeId,
    /// Hash of the limits ([`crate::Cluster::limits_hash`]).
    pub limits: u64,
    /// The sender's identity: cluster id, disk and journal position.
    pub standing: NodeIdentity,
    /// The version of the sender's roster.
    pub known: RosterVersion,
    /// The number of this dial attempt: random if the caller is a member, otherwise 0. Also 0 in
    /// the reply.
    pub call: u64,
    /// Only in the reply: if another process has recently claimed the replying process's node id,
    /// the address of that other process.
    pub namesake: Option<SocketAddr>,
}

/// The identity that a process presents in its hello, apart from its node id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The process's cluster. Absent for an acceptor whose disk doesn't belong to a cluster yet,
    /// and for a process that hasn't reached a quorum yet.
    pub cluster: Option<ClusterId>,
    /// An acceptor's disk. Absent for other roles.
    pub disk: Option<DiskId>,
    /// An acceptor's synced journal position, in records. 0 for other roles.
    pub position: u64,
}

/// The first frame in each direction of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Greeting {
    /// The hello, or the reply to it.
    Hello(Hello),
    /// The connection is refused.
    Refused(HandshakeRefusal),
    /// The caller orders an acceptor to stop.
    Stop(Hello, StopOrder),
    /// The callback: asks a node whether it made these dial attempts.
    AskBack(CallbackRequest),
    /// The reply to a callback: the numbers of the attempts that the node did make.
    Made(#[serde(deserialize_with = "crate::codec::growing_list")] Vec<u64>),
    /// Asks for the roster that is in effect.
    AskRosters {
        /// The sender.
        from: NodeId,
    },
    /// The reply to `AskRosters`.
    Rosters(Members),
}

/// A cluster's ID and members.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Members {
    /// The cluster; absent if the process doesn't know it yet.
    pub cluster: Option<ClusterId>,
    /// The cluster's rosters.
    pub rosters: Rosters,
}

impl Members {
    /// Checks whether a restore or a recovery has created this cluster in place of `old`, whose
    /// roster is `old_roster`. If so, returns the message that explains why a member of `old` must
    /// stop.
    pub fn supersedes(&self, old: ClusterId, old_roster: &Roster) -> Option<String> {
        let new = self.cluster.filter(|new| *new != old)?;
        let roster = &self.rosters.now;

        // A wrong clock must not let a cluster stop its own descendant.
        let is_later = roster.is_later_load_than(old_roster) && !old_roster.follows(new);
        (roster.follows(old) || is_later).then(|| {
            format!(
                "S13: this process belongs to cluster {old}, which was replaced by cluster {new} through a \
                 restore or a recovery. Its data directory is unchanged. Keep that directory out of service, \
                 because a quorum of old members would form a second cluster. To join the new cluster, start \
                 this process with an empty data directory. To undo the replacement, stop the new cluster, \
                 and restart the old members with their data"
            )
        })
    }
}

impl Greeting {
    /// The node id that the caller claims; `None` for a greeting that is only valid as a reply.
    pub fn from(&self) -> Option<NodeId> {
        match self {
            Greeting::Hello(hello) | Greeting::Stop(hello, _) => Some(hello.from),
            Greeting::AskBack(request) => Some(request.from),
            Greeting::AskRosters { from } => Some(*from),
            Greeting::Refused(_) | Greeting::Made(_) | Greeting::Rosters(_) => None,
        }
    }
}

/// Asks a member, at its known address, which of these dial attempts it made.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CallbackRequest {
    /// The process that was dialed.
    pub from: NodeId,
    /// The node whose id the callers claim.
    pub to: NodeId,
    /// The attempts, at most [`MAX_CALLBACK_DIALS`].
    #[serde(deserialize_with = "crate::codec::growing_list")]
    pub calls: Vec<DialAttempt>,
}

/// An inbound connection whose caller claims to be a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DialAttempt {
    /// The random number in the caller's hello.
    pub number: u64,
    /// The caller's address.
    pub address: SocketAddr,
}

/// Why a connection was refused.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum HandshakeRefusal {
    /// The limits differ.
    #[error(
        "{refused_by} was started with different [limits]. Start every process with the same cluster \
         file. To allow larger values, use `synod admin limit --value-bytes` instead of editing [limits]"
    )]
    Limits {
        /// The process that refused.
        refused_by: NodeId,
    },
    /// The caller belongs to another cluster.
    #[error(
        "{refused_by} belongs to another cluster than the process that connected to it. Check the \
         addresses and data directories ({refused_by}'s log names both clusters)"
    )]
    OtherCluster {
        /// The process that refused.
        refused_by: NodeId,
    },
    /// The address belongs to another process.
    #[error("another process answers at the address of {expected}. Check the addresses in the cluster file")]
    WrongAddress {
        /// The node that the caller wanted to reach.
        expected: NodeId,
    },
    /// The process doesn't serve the caller, for example because the caller isn't a member, or its
    /// release is too old. If both fields are equal, the meaning is different: the dialed role has
    /// stopped, although its server is running.
    #[error("{}", not_served_message(*refused_by, *from))]
    NotServed {
        /// The process that refused.
        refused_by: NodeId,
        /// The caller.
        from: NodeId,
    },
    /// The process doesn't know its cluster yet.
    #[error("{refused_by} hasn't reached a quorum of acceptors of a formed cluster yet")]
    NotReady {
        /// The process that refused.
        refused_by: NodeId,
    },
    /// The process has reached its connection limit.
    #[error("{refused_by} has reached its connection limit; raise `connections`, or open fewer connections")]
    Full {
        /// The process that refused.
        refused_by: NodeId,
    },
    /// The caller isn't a member, and another process is already connected with the caller's id.
    #[error(
        "{refused_by} is already connected to another {from}, which isn't a member; give each observer \
         its own id"
    )]
    NameTaken {
        /// The process that refused.
        refused_by: NodeId,
        /// The caller.
        from: NodeId,
    },
    /// Two processes use the same id. In the callback, the member with the caller's id denied that
    /// it had made this dial attempt.
    #[error(
        "{refused_by} refused the connection because another process already runs as {from} at that \
         member's address. Stop one of the two processes, or give it its own id"
    )]
    Namesake {
        /// The process that refused.
        refused_by: NodeId,
        /// The caller.
        from: NodeId,
    },
    /// The callback failed, because the member with the caller's id can't be reached at its known
    /// address.
    #[error("{}", unreachable_message(*refused_by, *from))]
    Unreachable {
        /// The process that refused.
        refused_by: NodeId,
        /// The caller.
        from: NodeId,
    },
    /// The caller's certificate was issued for another name. Without a certificate authority, this
    /// means that the caller didn't present a member's secret key.
    #[error("{}", credential_message(*refused_by, *from))]
    Certificate {
        /// The process that refused.
        refused_by: NodeId,
        /// The caller.
        from: NodeId,
    },
    /// The process can't open its data directory yet.
    #[error("{refused_by} can't open its data directory: its disk {}", if *is_read_only { "is read-only" } else { "is full or can't be read (see its log)" })]
    WaitsForDisk {
        /// The process that refused.
        refused_by: NodeId,
        /// Whether the disk is read-only.
        is_read_only: bool,
    },
}

fn unreachable_message(refused_by: NodeId, from: NodeId) -> String {
    if let NodeId::Client(_) = from {
        format!(
            "{refused_by} can't verify this client's member key, because the member that owns the key is \
             unreachable. Use the cluster file of a running member"
        )
    } else {
        format!(
            "{refused_by} can't reach {from} at its listed address to verify this connection. Check that \
             {from} listens there, and that {refused_by} can connect to it"
        )
    }
}

fn credential_message(refused_by: NodeId, from: NodeId) -> String {
    if let NodeId::Client(_) = from {
        format!(
            "{refused_by} refused this client, which presented no credential or a certificate for another \
             identity. In etcd mode, use --cluster DIR/member/cluster.toml from the data directory of a \
             current member, or connect to a client port"
        )
    } else {
        format!(
            "{refused_by} refused {from}, which presented a certificate for another identity. {from} must \
             use its own certificate, and in etcd mode must be in the member list"
        )
    }
}

fn not_served_message(refused_by: NodeId, from: NodeId) -> String {
    if refused_by == from {
        format!(
            "{refused_by} is stopped, although its server is running; see that server's log or /readyz for \
             the cause"
        )
    } else {
        format!("{refused_by} refused {from}, which isn't a member")
    }
}

impl HandshakeRefusal {
    /// The error message of the refusal, followed by any remedy for this deployment.
    pub fn worded(&self, deployment: Deployment) -> String {
        let remedy = match self {
            HandshakeRefusal::NotReady { .. } => Some(Remedy::Form),
            HandshakeRefusal::NotServed { refused_by, from } if refused_by != from => Some(Remedy::Add),
            _ => None,
        };
        advice::with_remedy(self, remedy, deployment)
    }

    /// Whether healthy processes briefly give this refusal while they start, join or stop.
    pub fn is_routine(&self) -> bool {
        matches!(self, HandshakeRefusal::NotReady { .. } | HandshakeRefusal::NotServed { .. })
    }

    /// Whether the refusal suggests that the two processes have different cluster files: their
    /// limits differ, or another node answers at the dialed address.
    pub fn is_mismatch(&self) -> bool {
        matches!(self, HandshakeRefusal::Limits { .. } | HandshakeRefusal::WrongAddress { .. })
    }
}

/// The advice for an acceptor whose disk can't be used any more. The operator should keep its data
/// until the cluster is known to work without it.
pub const NEW_DISK_ADVICE: &str = advice::NEW_DISK;

/// Orders an acceptor to stop, because its disk was rolled back to an earlier journal position. The
/// process that dials the acceptor detects the rollback.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[error("{}", self.halt().worded(Deployment::Daemons))]
pub struct StopOrder {
    /// The cluster.
    pub cluster: ClusterId,
    /// The disk.
    pub disk: DiskId,
    /// The position that the disk is known to have reached.
    pub known: u64,
    /// The lower position that the acceptor has reported.
    pub told: u64,
}

impl StopOrder {
    /// The fatal error with which the acceptor stops when it gets this order.
    pub fn halt(&self) -> Halt {
        let StopOrder { disk, known, told, .. } = self;
        HaltCause::LostVotes.because(format!(
            "S12: this acceptor's disk {disk} was rolled back from journal position {known} to {told}. The \
             disk was restored from a copy or has lost synced data, so it lacks votes and must not vote \
             again"
        ))
    }

    /// Whether this order is meant for the process with this identity. An order for another
    /// cluster, or for an earlier disk of this acceptor, is ignored.
    pub fn is_for(&self, identity: NodeIdentity) -> bool {
        (identity.cluster, identity.disk) == (Some(self.cluster), Some(self.disk))
    }
}

/// Compares the peer's hello with our own. Both sides do this.
pub fn check(own: &Hello, theirs: &Hello) -> Result<(), HandshakeRefusal> {
    let refused_by = own.from;
    if theirs.to != own.from {
        return Err(HandshakeRefusal::WrongAddress { expected: theirs.to });
    }

    let asks_for_limits =
        |hello: &Hello| matches!(hello.from, NodeId::Client(_)) && hello.limits == UNKNOWN_LIMITS;
    if theirs.limits != own.limits && !asks_for_limits(theirs) && !asks_for_limits(own) {
        return Err(HandshakeRefusal::Limits { refused_by });
    }

    match (own.standing.cluster, theirs.standing.cluster) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(HandshakeRefusal::OtherCluster { refused_by }),
        (Some(_) | None, Some(_) | None) => Ok(()),
    }
}

/// Like [`check`], for the reply to our own hello: it must also come from the node that we dialed.
pub fn check_reply(own: &Hello, theirs: &Hello) -> Result<(), HandshakeRefusal> {
    if theirs.from == own.to {
        check(own, theirs)
    } else {
        Err(HandshakeRefusal::WrongAddress { expected: own.to })
    }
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
            known: RosterVersion::default(),
            standing: NodeIdentity { cluster: cluster.map(ClusterId), ..NodeIdentity::default() },
            call: 0,
            namesake: None,
        }
    }

    #[test]
    fn s12_only_a_client_may_connect_without_knowing_the_limits() {
        let (a2, client) = (AcceptorId(2), crate::ClientId(7));
        let asking = |from: NodeId| Hello { limits: UNKNOWN_LIMITS, ..hello(from, a2, None) };
        assert_eq!(check(&hello(a2, client, None), &asking(client.into())), Ok(()));
        assert_eq!(check_reply(&asking(client.into()), &hello(a2, client, None)), Ok(()));
        let refused = Err(HandshakeRefusal::Limits { refused_by: a2.into() });
        assert_eq!(check(&hello(a2, ProposerId(1), None), &asking(ProposerId(1).into())), refused);
    }

    #[test]
    fn s12_other_limits_cluster_or_address_are_refused() {
        let (a2, p1) = (AcceptorId(2), ProposerId(1));
        let theirs = hello(p1, a2, Some(5));
        assert_eq!(check(&hello(a2, p1, Some(5)), &theirs), Ok(()));
        assert_eq!(check(&hello(a2, p1, None), &theirs), Ok(()));
        let refused_by = a2.into();
        let other = Hello { limits: 78, ..hello(a2, p1, None) };
        assert_eq!(check(&other, &theirs), Err(HandshakeRefusal::Limits { refused_by }));
        assert_eq!(
            check(&hello(a2, p1, Some(6)), &theirs),
            Err(HandshakeRefusal::OtherCluster { refused_by })
        );
        let expected = a2.into();
        assert_eq!(
            check(&hello(AcceptorId(3), p1, None), &theirs),
            Err(HandshakeRefusal::WrongAddress { expected })
        );
    }
}
