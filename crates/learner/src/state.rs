//! The context that every subsystem reads: configuration, membership, connections and the
//! replicated state machine.
//!
//! Subsystems borrow it immutably. Only the learner's event handlers and the apply loop change it.
//! It also says which peers are trusted: members and the observers of the cluster file may supply
//! slots and snapshots, while other learners may only request them.

use std::collections::BTreeSet;

use synod_protocol::message::{AsOf, ToLearner};
use synod_protocol::role::ProtocolViolation;
use synod_protocol::transport::handshake::Members;
use synod_protocol::{
    Ballot, ClusterId, ClusterVersion, Handicap, LearnerId, NodeId, ProposerId, Revision, Rosters, Slot,
    Stage, is_formed_for_load,
};
use synod_store::{StateMachine, Storage};

use crate::config::Config;

/// What a scrub has found in the last durable checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(not(feature = "daemon"), allow(dead_code, reason = "only a daemon has files"))]
pub(crate) enum Corruption {
    /// The next checkpoint rewrites the corrupt file from memory.
    Rewritable,
    /// A table of the disk engine is corrupt, so the state can't be read completely.
    Table,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State<S: Storage> {
    pub(crate) config: Config,
    /// The newest rosters that this learner knows.
    pub(crate) rosters: Rosters,
    /// The members that it knew before its restart. They only serve as addresses to dial.
    pub(crate) remembered: Option<Members>,
    /// Learners that the last reconfiguration removed. Their messages may still be in flight.
    pub(crate) removed_learners: BTreeSet<LearnerId>,
    /// The replicated state, with its applied slot.
    pub(crate) machine: StateMachine<S>,
    /// Whether the replicated state may be wrong (S7). If so, it is revealed to nobody.
    pub(crate) suspects_divergence: bool,
    /// It is present until the repair is durable.
    pub(crate) corruption: Option<Corruption>,
    /// Whether a backfill is worth waiting for.
    pub(crate) expects_history: bool,
    /// What the proposers were told: the handicap of a leader that has only this learner.
    pub(crate) handicap: Handicap,
    /// The cluster to which this learner's state belongs. Absent until it is known.
    pub(crate) cluster: Option<ClusterId>,
    /// The highest ballot whose leader has streamed to this learner.
    pub(crate) leader: Ballot,
    /// The highest cluster version that the process has heard of, or applied a slot of. A slot of
    /// version 1 doesn't count: it may be from long ago.
    pub(crate) version: Option<ClusterVersion>,
    /// The acceptors, proposers and learners to which there is a connection.
    pub(crate) connected: BTreeSet<NodeId>,
    /// The nodes to or from which a transfer is under way. Their messages are late, but not lost.
    pub(crate) transfers: BTreeSet<NodeId>,
    /// Whether writes go to the audit log.
    pub(crate) audits: bool,
    /// The lease expiries that this learner has applied since its start.
    pub(crate) expired_leases: u64,
}

impl<S: Storage> State<S> {
    pub(crate) fn new(config: Config, machine: StateMachine<S>, cluster: Option<ClusterId>) -> State<S> {
        State {
            config,
            rosters: Rosters::default(),
            remembered: None,
            removed_learners: BTreeSet::new(),
            version: machine.cluster_version(),
            machine,
            suspects_divergence: false,
            corruption: None,
            expects_history: false,
            handicap: Handicap::None,
            cluster,
            leader: Ballot::NONE,
            connected: BTreeSet::new(),
            transfers: BTreeSet::new(),
            audits: false,
            expired_leases: 0,
        }
    }

    /// The applied slot and revision.
    pub(crate) fn as_of(&self) -> AsOf {
        AsOf { slot: self.machine.applied(), revision: self.machine.revision() }
    }

    /// How far the state is. Until its first slot is applied, and below cluster version 4, only the
    /// roster says that a cluster was formed to be loaded.
    pub(crate) fn stage(&self) -> Stage {
        match self.machine.stage() {
            Stage::New if is_formed_for_load(&self.rosters.now) => Stage::AwaitingLoad,
            stage => stage,
        }
    }

    /// Whether this learner has applied nothing and knows no cluster. Its stale reads wait too: the
    /// cluster may be formed to be loaded, and then its empty store is no state that ever existed.
    #[inline]
    pub(crate) fn is_blank(&self) -> bool {
        !self.rosters.now.is_known() && self.machine.applied() == Slot::ZERO
    }

    /// Whether the state is incomplete, because a backup is being restored.
    #[inline]
    pub(crate) fn is_loading(&self) -> bool {
        self.machine.revision() == Revision::ZERO && self.stage().is_loading()
    }

    /// The leader, if it is connected.
    pub(crate) fn leader(&self) -> Option<ProposerId> {
        let leader = self.leader.proposer;
        self.is_connected(leader).then_some(leader)
    }

    pub(crate) fn is_connected(&self, node: impl Into<NodeId>) -> bool {
        self.connected.contains(&node.into())
    }

    pub(crate) fn has_transfer(&self, node: impl Into<NodeId>) -> bool {
        self.transfers.contains(&node.into())
    }

    pub(crate) fn connected_proposers(&self) -> impl Iterator<Item = ProposerId> {
        self.connected.iter().filter_map(|node| match node {
            NodeId::Proposer(proposer) => Some(*proposer),
            NodeId::Acceptor(_) | NodeId::Learner(_) | NodeId::Client(_) => None,
        })
    }

    /// Whether this learner is an observer: a read replica that no quorum counts.
    pub(crate) fn is_observer(&self) -> bool {
        !self.rosters.now.contains(self.config.id)
    }

    /// The other learners of the roster.
    pub(crate) fn peers(&self) -> impl Iterator<Item = LearnerId> {
        self.rosters.now.learners().filter(|peer| *peer != self.config.id)
    }

    /// The connected learners: members first, then observers.
    pub(crate) fn connected_learners(&self) -> impl Iterator<Item = LearnerId> {
        self.peers().filter(|peer| self.is_connected(*peer)).chain(self.connected_observers())
    }

    pub(crate) fn connected_observers(&self) -> impl Iterator<Item = LearnerId> {
        self.connected.iter().filter_map(|node| match node {
            NodeId::Learner(peer) => Some(*peer).filter(|peer| !self.rosters.now.contains(*peer)),
            NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Client(_) => None,
        })
    }

    /// Whether slots and snapshots from `learner` are accepted. Any process may claim to be an
    /// observer, so only the observers of the cluster file are trusted.
    pub(crate) fn is_trusted_source(&self, learner: LearnerId) -> bool {
        self.rosters.now.contains(learner) || self.config.observers.contains(&learner)
    }

    /// Checks that the sender may send this message. Returns false for a late message of a removed
    /// learner, which is dropped without an error. Acceptors and proposers were dialed, so their
    /// identity is known.
    pub(crate) fn accepts(&self, from: NodeId, message: &ToLearner) -> Result<bool, ProtocolViolation> {
        let supplies_data = matches!(
            message,
            ToLearner::Fetched(_)
                | ToLearner::SnapshotChunk(_)
                | ToLearner::NoSnapshot(_)
                | ToLearner::Refused { .. }
        );
        match from {
            NodeId::Learner(learner) if learner == self.config.id => {
                Err(ProtocolViolation::new(from, "it uses this learner's own id"))
            }
            NodeId::Learner(learner) if supplies_data && !self.is_trusted_source(learner) => {
                let is_late = self.removed_learners.contains(&learner);
                let refused = ProtocolViolation::new(
                    from,
                    "it isn't a member, so it may request data but not supply it",
                );
                if is_late { Ok(false) } else { Err(refused) }
            }
            NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_) => Ok(true),
        }
    }
}
