//! Redundancy: how many disks of each kind a cluster may lose, and still keep working with all
//! acknowledged writes. The leader and the operator's commands share this calculation.

use crate::quorum::QuorumSystem;

/// An acceptor that lacks at most this many slots counts as caught up. The tolerance is needed
/// because processes report their status at different moments, so some slots always appear to be
/// missing.
pub const CAUGHT_UP_SLOTS: u64 = 1_024;

/// How many arbitrary disks of each kind the cluster can lose at the same time, and keep working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpareDisks {
    /// Disks of acceptors.
    pub acceptors: usize,
    /// Disks of learners.
    pub learners: usize,
}

impl SpareDisks {
    /// Calculates the spare disks from three counts:
    ///
    /// - `caught_up`: the acceptors that have nearly all slots.
    /// - `writable`: the caught-up acceptors that also have free space.
    /// - `holders`: the learners whose checkpoints cover all slots that the acceptors have dropped.
    pub fn new(quorums: &QuorumSystem, caught_up: usize, writable: usize, holders: usize) -> SpareDisks {
        SpareDisks {
            acceptors: caught_up
                .saturating_sub(quorums.phase1())
                .min(writable.saturating_sub(quorums.phase2())),
            learners: holders.saturating_sub(1),
        }
    }

    /// A description for operators, for a cluster with this many learners.
    pub fn describe(self, learners: usize) -> String {
        let disks = |count, kind| match count {
            0 => format!("no {kind}'s disk"),
            1 => format!("1 {kind}'s disk"),
            _ => format!("{count} {kind}s' disks"),
        };
        let lone = if learners == 1 { ": the only learner holds the only full copy" } else { "" };
        format!("{} and {}{lone}", disks(self.acceptors, "acceptor"), disks(self.learners, "learner"))
    }
}
