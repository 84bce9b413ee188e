//! The node index of each process: acceptors, proposers, learners, observers, the latecomer, then
//! clients. The last index is the probe's.

use synod_protocol::{ClientId, NodeId};

use crate::plan::{CLIENT_POSITIONS, Plan};

/// The node indexes of a plan's processes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeIndexes {
    acceptors: usize,
    proposers: usize,
    /// Number of learners, with observers and the latecomer.
    learners: usize,
    clients: usize,
}

impl NodeIndexes {
    pub(crate) fn new(plan: &Plan) -> NodeIndexes {
        NodeIndexes {
            acceptors: plan.cluster.acceptors.len(),
            proposers: plan.cluster.proposers.len(),
            learners: plan.cluster.learners.len() + plan.cluster.observers.len() + 1,
            clients: plan.clients as usize,
        }
    }

    pub(crate) fn index_of(&self, node: NodeId) -> usize {
        let servers = [0, self.acceptors, self.acceptors + self.proposers];
        match node {
            NodeId::Acceptor(id) => usize::from(id.0) - 1,
            NodeId::Proposer(id) => servers[1] + usize::from(id.0) - 1,
            NodeId::Learner(id) => servers[2] + usize::from(id.0) - 1,
            NodeId::Client(id) => servers[2] + self.learners + (id.0 % CLIENT_POSITIONS) as usize - 1,
        }
    }

    /// Number of nodes.
    pub(crate) fn count(&self) -> usize {
        self.acceptors + self.proposers + self.learners + self.clients + 1
    }

    /// The id of the probe: the client that calls after the faults.
    pub(crate) fn probe(&self) -> NodeId {
        NodeId::Client(ClientId(self.clients as u64 + 1))
    }
}

/// The client that asks processes for their status. It has no node index, and reaches everybody.
pub(crate) const OPERATOR: ClientId = ClientId(0);
