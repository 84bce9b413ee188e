//! `--replace` for a server that replaces its own acceptor's disk, with nobody watching.
//!
//! [`Confirmation::of_others`] makes the checks that an operator would. The request that follows is
//! based on the confirmed roster, and the leader refuses it if another one is in force. So it never
//! replaces any disk but the one that the caller has seen.

use std::time::Duration;

use synod_protocol::message::{FormStep, Formation};
use synod_protocol::{AcceptorId, ClusterId, ClusterVersion, DiskId, NodeId, Roster};

use super::edit::{Edit, next_roster};
use super::reconfiguration::{drive_reconfiguration, join_acceptors, rpc_timeout};
use super::{Membership, ReconfigurationError, discover};
use crate::rpc::Connection;
use crate::scoped_cluster::ScopedCluster;

/// How long an attempt may make no progress. An operator's change waits longer for its turn.
const TIMEOUT: Duration = Duration::from_millis(7_500);

/// Why an acceptor can't replace its own disk.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    /// The cluster may not be formed yet.
    #[error("no other member reports a cluster")]
    NoCluster,
    /// The cluster is unavailable.
    #[error("no quorum of the other acceptors answers")]
    NoQuorum,
    /// A restore or a recovery may be in progress.
    #[error("another cluster answers at the address of {0}")]
    OtherCluster(AcceptorId),
    /// Before version 6, the leader may run a release without the roll call.
    #[error("that needs cluster version 6: run `synod admin upgrade`")]
    OldVersion,
    /// The cluster has no redundancy.
    #[error("the other acceptors are too few to form a quorum")]
    TooFewMembers,
    /// It was removed, or hasn't been added.
    #[error("it isn't a member")]
    NotMember,
    /// It may be a copy of the member.
    #[error("the cluster expects it at another address, {0}")]
    OtherAddress(String),
    /// It is a copy of the member.
    #[error("the member's disk is in use at {0}")]
    InUse(String),
}

impl Obstacle {
    /// Whether waiting for the other members can't remove it.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::TooFewMembers | Self::NotMember | Self::OtherAddress(_) | Self::InUse(_))
    }
}

/// A roster that a quorum has confirmed without one of its acceptors.
#[derive(Debug)]
pub struct Confirmation {
    cluster: ScopedCluster,
    membership: Membership,
    acceptor: AcceptorId,
}

/// What an acceptor says about itself.
struct Reply {
    cluster: Option<ClusterId>,
    disk: Option<DiskId>,
    version: Option<ClusterVersion>,
}

impl Confirmation {
    /// Asks the other acceptors about `acceptor`, whose server has these `addresses`. Only the
    /// cluster `expected` counts, or else one with the name in `file`.
    pub async fn of_others(
        file: &ScopedCluster,
        expected: Option<ClusterId>,
        acceptor: AcceptorId,
        addresses: &[String],
    ) -> Result<Confirmation, Obstacle> {
        // A server without data may have no cluster yet, and its own scope would wait for one.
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

        // A copy of a server has the same configuration, so only the network tells them apart.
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
            let version = connection.versions().await?.and_then(|report| report.known);
            Ok(Reply { cluster: formation.cluster(), disk: formation.disk(), version })
        };
        let anybody = ScopedCluster::any(&self.cluster);
        let poller = anybody.poller(others.into_iter().map(NodeId::from), rpc_timeout(TIMEOUT));

        let mut voters = 0;
        let mut version = None;
        for (node, reply) in poller.once(ask).await {
            let (NodeId::Acceptor(id), Ok(reply)) = (node, reply) else { continue };
            if reply.cluster.is_some_and(|cluster| cluster != self.membership.id) {
                return Err(Obstacle::OtherCluster(id));
            }
            if reply.disk.is_some_and(|disk| roster.is_member((id, disk))) {
                voters += 1;
                version = version.max(reply.version);
            }
        }

        if voters < quorum {
            return Err(Obstacle::NoQuorum);
        }
        if version < Some(ClusterVersion::V6) {
            return Err(Obstacle::OldVersion);
        }
        Ok(())
    }

    /// The acceptor's disk in the confirmed roster.
    pub fn disk(&self) -> DiskId {
        self.roster().disks[&self.acceptor]
    }

    /// Makes one attempt to replace that disk with the one that the acceptor has now. It also ends
    /// without an error if another change comes first. It may be cancelled anywhere.
    pub async fn replace(&self, mut report: impl FnMut(&str)) -> Result<(), ReconfigurationError> {
        let Confirmation { cluster, membership, acceptor } = self;
        // The joint step waits for a quorum, so a member that is down needn't answer.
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
