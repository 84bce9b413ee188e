//! A cluster file together with its *scope*, which determines whom a connection may reach.
//!
//! Another cluster may be running at an address in the file, for example after a restore. A scope
//! either allows any cluster, or only the one that the client belongs to. In the second case, the
//! scope has an *affiliation*: the shared record of which cluster that is.
//!
//! This crate's requests and polls are methods of `ScopedCluster`, so they can't be made without a
//! scope. The scope is also part of the identity of each [`Cluster`] that this type hands out, for
//! example to a client. [`ScopedCluster::of`] reads it back.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use synod_link::{Affiliation, Scope, host};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{ClientId, Cluster, NodeId, Roster, Rosters};

/// The addresses of a cluster's processes, and which cluster may answer at those addresses.
#[derive(Clone, Debug)]
pub struct ScopedCluster {
    /// The addresses. `scope` is also attached to this value, so that it isn't lost when the value
    /// is passed on as a plain `Cluster`.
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
    /// Combines the addresses of `cluster` with `scope`.
    pub fn new(cluster: &Cluster, scope: Scope) -> ScopedCluster {
        ScopedCluster { cluster: scope.attached_to(cluster), scope }
    }

    /// The addresses of `cluster`, at which any cluster may answer.
    pub fn any(cluster: &Cluster) -> ScopedCluster {
        ScopedCluster::new(cluster, Scope::AnyCluster)
    }

    /// The addresses of `cluster`, in the scope that is attached to it.
    pub fn of(cluster: &Cluster) -> ScopedCluster {
        ScopedCluster::new(cluster, Scope::of(cluster))
    }

    /// A `Cluster` with this scope attached, for functions that take a cluster by value.
    pub fn to_cluster(&self) -> Cluster {
        self.cluster.clone()
    }

    /// The scope, which determines the clusters that may answer.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// The scope's affiliation. If the scope allows any cluster, returns a new affiliation that is
    /// based on this cluster file.
    pub fn affiliation_or_new(&self) -> Arc<Affiliation> {
        Affiliation::of_or_new(&self.cluster)
    }

    /// The same addresses, in a scope that allows only [one cluster](Self::affiliation_or_new).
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

    /// A copy in which `node` has this address.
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

    /// See [`Scope::discover_members`].
    pub async fn discover_members(&self, timeout: Duration) -> Option<Members> {
        self.scope.discover_members(self, ClientId(host::random()).into(), timeout).await
    }

    /// See [`Scope::locate_members`].
    pub async fn locate_members(&self, rosters: &Rosters, timeout: Duration) -> ScopedCluster {
        self.with_cluster(&self.scope.locate_members(self, rosters, ClientId(host::random()), timeout).await)
    }
}
