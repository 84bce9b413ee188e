//! How many disks of each kind a cluster may lose, with no acknowledged write lost (S8). The leader
//! and the operator's commands count in the same way.

use crate::quorum::QuorumSystem;

/// An acceptor that lacks at most so many slots has nearly all. Some are always missing, since the
/// answers come at different moments.
pub const ABOUT_NOW: u64 = 1_024;

/// Disks that may be lost at once, whichever they are. The cluster goes on without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpareDisks {
    /// Disks of acceptors.
    pub acceptors: usize,
    /// Disks of learners.
    pub learners: usize,
}

impl SpareDisks {
    /// `whole` acceptors have nearly all slots, and `useful` of them also have room. `holders`
    /// learners have synced all slots that acceptors have dropped.
    pub fn new(quorums: &QuorumSystem, whole: usize, useful: usize, holders: usize) -> SpareDisks {
        SpareDisks {
            acceptors: whole.saturating_sub(quorums.phase1()).min(useful.saturating_sub(quorums.phase2())),
            learners: holders.saturating_sub(1),
        }
    }

    /// In words, for a cluster with so many learners.
    pub fn among(self, learners: usize) -> String {
        let disks = |count, kind| match count {
            0 => format!("no {kind}'s disk"),
            1 => format!("1 {kind}'s disk"),
            _ => format!("{count} {kind}s' disks"),
        };
        let lone = if learners == 1 { ": with a lone learner, one disk has everything" } else { "" };
        format!("{} and {}{lone}", disks(self.acceptors, "acceptor"), disks(self.learners, "learner"))
    }
}
