//! The three roles whose daemons make up a cluster.

use synod_protocol::{Cluster, NodeId};

/// The role of a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum RoleKind {
    /// Votes on values.
    Acceptor,
    /// Puts commands in order.
    Proposer,
    /// Holds the state.
    Learner,
}

impl RoleKind {
    /// The role of a node; `None` for a client.
    pub fn of(node: NodeId) -> Option<RoleKind> {
        match node {
            NodeId::Acceptor(_) => Some(RoleKind::Acceptor),
            NodeId::Proposer(_) => Some(RoleKind::Proposer),
            NodeId::Learner(_) => Some(RoleKind::Learner),
            NodeId::Client(_) => None,
        }
    }

    /// The role's name, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            RoleKind::Acceptor => "acceptor",
            RoleKind::Proposer => "proposer",
            RoleKind::Learner => "learner",
        }
    }

    /// How many processes of this role may be down while the cluster still serves.
    pub(crate) fn survivable(self, cluster: &Cluster) -> usize {
        match self {
            RoleKind::Acceptor => cluster.quorums.failures_survived(),
            RoleKind::Proposer => cluster.proposers.len() - 1,
            RoleKind::Learner => cluster.learners.len() - 1,
        }
    }
}
