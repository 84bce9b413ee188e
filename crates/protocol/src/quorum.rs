//! Quorum systems: the acceptors, and the quorum size of each phase.
//!
//! Any Phase-1 quorum and any Phase-2 quorum share an acceptor (Howard et al., "Flexible Paxos",
//! 2016). Other sizes are refused here, so no other code needs to check. Which disk may vote for an
//! acceptor is defined in [`crate::membership::roster`].

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::AcceptorId;

/// The acceptors of a cluster, and the sizes of its Phase-1 and Phase-2 quorums. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QuorumSystem {
    acceptors: Arc<BTreeSet<AcceptorId>>,
    phase1: usize,
    phase2: usize,
}

/// Why a quorum system was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuorumError {
    /// No acceptors at all.
    #[error("a cluster needs at least one acceptor")]
    NoAcceptors,
    /// A quorum of no members, or of more members than there are.
    #[error("a quorum of {size} of {acceptors} acceptors is impossible: use a size from 1 to {acceptors}")]
    Size {
        /// The size asked for.
        size: usize,
        /// How many acceptors there are.
        acceptors: usize,
    },
    /// A Phase-1 and a Phase-2 quorum may share no acceptor. Then two values could be chosen.
    #[error(
        "a Phase-1 quorum of {phase1} and a Phase-2 quorum of {phase2} of {acceptors} acceptors might not \
         overlap: phase1 + phase2 must be more than {acceptors}"
    )]
    Disjoint {
        /// Phase-1 size asked for.
        phase1: usize,
        /// Phase-2 size asked for.
        phase2: usize,
        /// How many acceptors there are.
        acceptors: usize,
    },
}

impl QuorumSystem {
    /// Majorities in both phases.
    pub fn majority(acceptors: impl IntoIterator<Item = AcceptorId>) -> Result<Self, QuorumError> {
        let acceptors: BTreeSet<_> = acceptors.into_iter().collect();
        let size = acceptors.len() / 2 + 1;
        Self::flexible(acceptors, size, size)
    }

    /// Quorums of these sizes. Refused unless any Phase-1 quorum and any Phase-2 quorum share an
    /// acceptor.
    pub fn flexible(
        acceptors: impl IntoIterator<Item = AcceptorId>,
        phase1: usize,
        phase2: usize,
    ) -> Result<Self, QuorumError> {
        let acceptors: BTreeSet<_> = acceptors.into_iter().collect();
        let count = acceptors.len();
        if count == 0 {
            return Err(QuorumError::NoAcceptors);
        }
        for size in [phase1, phase2] {
            if size == 0 || size > count {
                return Err(QuorumError::Size { size, acceptors: count });
            }
        }
        if phase1 + phase2 <= count {
            return Err(QuorumError::Disjoint { phase1, phase2, acceptors: count });
        }
        Ok(QuorumSystem { acceptors: Arc::new(acceptors), phase1, phase2 })
    }

    /// A system without acceptors, in which no set of replies is a quorum.
    pub(crate) fn empty() -> Self {
        QuorumSystem { acceptors: Arc::default(), phase1: 1, phase2: 1 }
    }

    /// Whether any two quorums of different phases intersect. Only a decoded system can fail this.
    pub(crate) fn is_valid(&self) -> bool {
        Self::flexible(self.acceptors(), self.phase1, self.phase2).is_ok()
    }

    /// The acceptors, in order.
    pub fn acceptors(&self) -> impl Iterator<Item = AcceptorId> + '_ {
        self.acceptors.iter().copied()
    }

    /// How many acceptors there are.
    pub fn count(&self) -> usize {
        self.acceptors.len()
    }

    /// Whether `acceptor` belongs to this configuration.
    pub fn contains(&self, acceptor: AcceptorId) -> bool {
        self.acceptors.contains(&acceptor)
    }

    /// Size of a Phase-1 quorum.
    pub fn phase1(&self) -> usize {
        self.phase1
    }

    /// Size of a Phase-2 quorum.
    pub fn phase2(&self) -> usize {
        self.phase2
    }

    /// How many acceptors may be down while the cluster works.
    pub fn failures_survived(&self) -> usize {
        self.count() - self.phase1.max(self.phase2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acceptors(count: u16) -> impl Iterator<Item = AcceptorId> {
        (1..=count).map(AcceptorId)
    }

    #[test]
    fn majorities_always_intersect() {
        for count in 1..=9 {
            let system = QuorumSystem::majority(acceptors(count)).unwrap();
            assert!(system.phase1() + system.phase2() > system.count());
        }
    }

    #[test]
    fn flexible_sizes_that_do_not_intersect_are_refused() {
        for phase1 in 0..=6 {
            for phase2 in 0..=6 {
                let legal = (1..=5).contains(&phase1) && (1..=5).contains(&phase2) && phase1 + phase2 > 5;
                assert_eq!(
                    QuorumSystem::flexible(acceptors(5), phase1, phase2).is_ok(),
                    legal,
                    "{phase1}/{phase2}"
                );
            }
        }
        assert_eq!(QuorumSystem::majority(acceptors(0)), Err(QuorumError::NoAcceptors));
    }
}
