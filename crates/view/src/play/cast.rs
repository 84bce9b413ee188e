//! Who is on a stage.

use synod_protocol::{AcceptorId, ClientId, Cluster, LearnerId, NodeId, ProposerId};

/// Who is on the stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Cast {
    pub(crate) clients: u16,
    pub(crate) proposers: u16,
    pub(crate) acceptors: u16,
    #[serde(default)]
    pub(crate) learners: u16,
    /// Whether proposers and acceptors are a coordinator and participants of two-phase commit.
    #[serde(default)]
    pub(crate) two_phase: bool,
}

impl Cast {
    pub(super) fn cluster(&self) -> Cluster {
        Cluster::example((self.acceptors, self.proposers, self.learners.max(1)), "[tuning]\nthrifty_ms = 0")
    }

    /// Everybody, from the clients to the learners.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let clients = (1..=self.clients).map(|id| ClientId(id.into()).into());
        let proposers = (1..=self.proposers).map(|id| ProposerId(id).into());
        let acceptors = (1..=self.acceptors).map(|id| AcceptorId(id).into());
        let learners = (1..=self.learners).map(|id| LearnerId(id).into());
        clients.chain(proposers).chain(acceptors).chain(learners).collect()
    }
}
