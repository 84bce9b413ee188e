//! A cluster file together with the scope of its dials, which says whose answers count (S13).
//!
//! Our own requests and polls are methods of this type, so none can be made without a scope.
//! Released signatures have room only for a [`Cluster`], which carries the scope as its attachment:
//! [`ScopedCluster::of`] reads that, and each `Cluster` that this type hands out has it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use synod_link::{Affiliation, Scope, host};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{ClientId, Cluster, NodeId, Roster, Rosters};

/// Where to dial, and which cluster may answer there.
#[derive(Clone, Debug)]
pub struct ScopedCluster {
    /// It has `scope` attached, so that a call of a released function can't lose it.
    cluster: Cluster,
    scope: Scope,
}

impl Deref for ScopedCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl ScopedCluster {
    /// The addresses of `cluster` in this scope.
    pub fn new(cluster: &Cluster, scope: Scope) -> ScopedCluster {
        ScopedCluster { cluster: scope.attached_to(cluster), scope }
    }

    /// For a caller that must see whatever runs at these addresses.
    pub fn any(cluster: &Cluster) -> ScopedCluster {
        ScopedCluster::new(cluster, Scope::AnyCluster)
    }

    /// For a `cluster` that has come through a released signature, and brings its scope along.
    pub fn of(cluster: &Cluster) -> ScopedCluster {
        ScopedCluster::new(cluster, Scope::of(cluster))
    }

    /// For a released signature that takes a cluster by value.
    pub fn to_cluster(&self) -> Cluster {
        self.cluster.clone()
    }

    /// Which cluster may answer.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// The scope's affiliation, or else a new one that goes by this file.
    pub fn affiliation_or_new(&self) -> Arc<Affiliation> {
        Affiliation::of_or_new(&self.cluster)
    }

    /// The same addresses for a caller that keeps to [one cluster](Self::affiliation_or_new).
    #[must_use]
    pub fn affiliated(&self) -> ScopedCluster {
        ScopedCluster::new(self, Scope::Own(self.affiliation_or_new()))
    }

    /// The addresses of `cluster` in the same scope.
    #[must_use]
    pub fn with_cluster(&self, cluster: &Cluster) -> ScopedCluster {
        ScopedCluster::new(cluster, self.scope.clone())
    }

    /// [`Cluster::with_rosters`] in the same scope.
    #[must_use]
    pub fn with_rosters(&self, rosters: &Rosters, other: Option<&Roster>) -> ScopedCluster {
        self.with_cluster(&self.cluster.with_rosters(rosters, other))
    }

    /// The same with `node` at this address.
    #[must_use]
    pub fn with_node(&self, node: NodeId, address: &str) -> ScopedCluster {
        let mut new = self.clone();
        match node {
            NodeId::Acceptor(id) => new.cluster.acceptors.insert(id, address.into()),
            NodeId::Proposer(id) => new.cluster.proposers.insert(id, address.into()),
            NodeId::Learner(id) => new.cluster.learners.insert(id, address.into()),
            NodeId::Client(_) => None,
        };
        new
    }

    /// See [`synod_link::discover_members`].
    pub async fn discover_members(&self, timeout: Duration) -> Option<Members> {
        self.scope.discover_members(self, ClientId(host::random()).into(), timeout).await
    }

    /// See [`synod_link::locate_members`].
    pub async fn locate_members(&self, rosters: &Rosters, timeout: Duration) -> ScopedCluster {
        self.with_cluster(&self.scope.locate_members(self, rosters, ClientId(host::random()), timeout).await)
    }
}
