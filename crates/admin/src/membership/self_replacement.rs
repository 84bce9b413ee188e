//! Lets a server whose acceptor has a new disk put that disk into the roster automatically, as an
//! operator would with `synod admin change --replace`.
//!
//! First, [`Confirmation::of_others`] gets the current roster from the other acceptors, and checks
//! that a replacement is safe. Then `replace` requests a change of exactly that roster. The leader
//! refuses the request if the roster has changed in the meantime. So if another disk has been
//! admitted for this acceptor since the check, the server can't evict that disk.

use std::time::Duration;

use synod_protocol::message::{FormStep, Formation};
use synod_protocol::{AcceptorId, ClusterId, DiskId, NodeId, Roster};

use super::edit::{Edit, next_roster};
use super::reconfiguration::{drive_reconfiguration, join_acceptors, rpc_timeout};
use super::{Membership, ReconfigurationError, discover};
use crate::rpc::Connection;
use crate::scoped_cluster::ScopedCluster;

/// How long an attempt may go without progress. `synod admin change` waits 10 s for a competing
/// reconfiguration to end. This timeout is shorter, so that a stalled attempt ends before the
/// operator's command gives up.
const TIMEOUT: Duration = Duration::from_millis(7_500);

/// Why an acceptor can't replace its own disk.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    /// The cluster may not be formed yet.
    #[error("no other member reports that the cluster has been formed")]
    NoCluster,
    /// The cluster is unavailable.
    #[error("no quorum of the other acceptors answers")]
    NoQuorum,
    /// A restore or a recovery may be in progress.
    #[error("another cluster answers at the address of {0}")]
    OtherCluster(AcceptorId),
    /// The other acceptors can't form a quorum even if all of them run.
    #[error("the other acceptors are too few to form a quorum")]
    TooFewMembers,
    /// The acceptor was removed, or hasn't been added.
    #[error("its acceptor is not a member of the cluster")]
    NotMember,
    /// The roster has another address for the acceptor, so this server may be a duplicate of the
    /// real member.
    #[error("the member list has a different address for this acceptor, {0}")]
    OtherAddress(String),
    /// The member's disk still answers at this address, so this server is a duplicate of the real
    /// member.
    #[error("the member's disk is in use at {0}")]
    InUse(String),
}

impl Obstacle {
    /// Whether the obstacle will remain no matter how long the server waits for the other members.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::TooFewMembers | Self::NotMember | Self::OtherAddress(_) | Self::InUse(_))
    }
}

/// A roster that a quorum has confirmed, not counting the acceptor that is to be replaced.
#[derive(Debug)]
pub struct Confirmation {
    cluster: ScopedCluster,
    membership: Membership,
    acceptor: AcceptorId,
}

/// An acceptor's report of its own cluster and disk.
struct Reply {
    cluster: Option<ClusterId>,
    disk: Option<DiskId>,
}

impl Confirmation {
    /// Asks the other acceptors whether the disk of `acceptor` may be replaced. `addresses` are the
    /// addresses of this server. The other acceptors must belong to the cluster `expected`. If
    /// `expected` is `None`, they must belong to a cluster with the name in `file`.
    pub async fn of_others(
        file: &ScopedCluster,
        expected: Option<ClusterId>,
        acceptor: AcceptorId,
        addresses: &[String],
    ) -> Result<Confirmation, Obstacle> {
        // A server without data may not know its cluster's ID yet. But `file` may allow connections
        // only to the server's own cluster, and those would wait until the ID is known. So lift
        // that restriction.
        let file = if expected.is_some() { file.clone() } else { ScopedCluster::any(file).affiliated() };
        let membership = discover(&file, rpc_timeout(TIMEOUT)).await.map_err(|_| Obstacle::NoCluster)?;
        let affiliation = file.affiliation_or_new();
        if expected.is_none()
            && !affiliation.own().is_some_and(|it| it.may_be_called(Some(affiliation.name())))
        {
            return Err(Obstacle::NoCluster);
        }

        let cluster = file.with_cluster(&membership.cluster);
        let found = Confirmation { cluster, membership, acceptor };
        found.check_others().await?;

        let address = found.roster().addresses.get(&acceptor.into()).ok_or(Obstacle::NotMember)?;
        if !addresses.contains(address) {
            return Err(Obstacle::OtherAddress(address.clone()));
        }

        // Check that this server isn't a duplicate of a member that still runs. Both would have the
        // same configuration, so ask which disk answers at the member's address. The request must
        // go over the network, because an in-process connection would always reach this server's
        // own acceptor.
        let listed = found.cluster.with_node(acceptor.into(), address);
        let query = listed.form(acceptor, FormStep::Query, rpc_timeout(TIMEOUT));
        match synod_link::over_network(query).await {
            Ok((Formation::Open { disk, .. }, _)) if disk == found.disk() => {
                Err(Obstacle::InUse(address.clone()))
            }
            Ok(_) | Err(_) => Ok(found),
        }
    }

    fn roster(&self) -> &Roster {
        &self.membership.rosters.now
    }

    async fn check_others(&self) -> Result<(), Obstacle> {
        let roster = self.roster();
        let others = Vec::from_iter(roster.disks.keys().copied().filter(|id| *id != self.acceptor));
        let quorum = roster.quorums.phase1().max(roster.quorums.phase2());
        if others.len() < quorum {
            return Err(Obstacle::TooFewMembers);
        }

        let ask = |mut connection: Connection| async move {
            let (formation, _) = connection.form(FormStep::Query).await?;
            Ok(Reply { cluster: formation.cluster(), disk: formation.disk() })
        };
        let any_cluster = ScopedCluster::any(&self.cluster);
        let poller = any_cluster.poller(others.into_iter().map(NodeId::from), rpc_timeout(TIMEOUT));

        let mut voters = 0;
        for (node, reply) in poller.once(ask).await {
            let (NodeId::Acceptor(id), Ok(reply)) = (node, reply) else { continue };
            if reply.cluster.is_some_and(|cluster| cluster != self.membership.id) {
                return Err(Obstacle::OtherCluster(id));
            }
            if reply.disk.is_some_and(|disk| roster.is_member((id, disk))) {
                voters += 1;
            }
        }

        if voters < quorum {
            return Err(Obstacle::NoQuorum);
        }
        Ok(())
    }

    /// The acceptor's disk in the confirmed roster.
    pub fn disk(&self) -> DiskId {
        self.roster().disks[&self.acceptor]
    }

    /// Makes one attempt to replace the disk in the confirmed roster with the acceptor's current
    /// disk. Also returns `Ok` if another reconfiguration takes effect first. Cancel-safe.
    pub async fn replace(&self, mut report: impl FnMut(&str)) -> Result<(), ReconfigurationError> {
        let Confirmation { cluster, membership, acceptor } = self;
        // List all acceptors in `without`, so that a silent one doesn't block the replacement. The
        // leader still waits for the new disk, and for a quorum of both rosters.
        let without = membership.rosters.acceptors();
        let edit = Edit { replace: vec![(*acceptor, None)], without, ..Edit::default() };

        let disks = join_acceptors(cluster, membership, self.roster(), &edit, TIMEOUT, &mut report).await?;
        let next = next_roster(self.roster(), &edit, &disks)?;
        if next.disks != self.roster().disks {
            drive_reconfiguration(cluster, &membership.rosters, next, &edit, TIMEOUT, &mut report).await?;
        }
        Ok(())
    }
}
