//! Decides when a member in etcd mode that has lost its whole directory returns to its cluster.
//!
//! Normally, such a member exits. That exit is also a safeguard, because a member that stays down
//! can't form a second, empty cluster. With the setting `heal_after`, the member instead waits for
//! that long, and then rejoins with a new disk. To keep the safeguard, it remembers whether its
//! cluster has members that aren't in `--initial-cluster`. If so, it refuses to form a cluster.
//!
//! For example, m1 and m2 form a cluster, which grows to five members. Then m1 and m2 lose their
//! disks, and restart with an `--initial-cluster` that lists only the two of them. The other three
//! connect to them, but a partition soon cuts those three off. From then on, only the memory of
//! those connections keeps m1 and m2 from forming a new cluster.
//!
//! The members that are in `--initial-cluster` needn't be remembered. A formation requires each of
//! them to answer that it is empty, so one that is unreachable already prevents it.

use std::time::Duration;

use synod_protocol::advice::Deployment;

use crate::member_list::{MemberList, Report};
use crate::wait::Wait;

/// The information that a member without data has collected about the cluster that lists it.
#[derive(Debug, Default)]
pub(super) struct Rejoin {
    /// When a quorum first confirmed that this member is a voter.
    confirmed_at: Option<Duration>,
    /// Whether the cluster has members that aren't in `--initial-cluster`.
    has_other_members: bool,
}

impl Rejoin {
    /// Whether the cluster may still exist although all initial members are empty.
    pub(super) fn forbids_formation(&self) -> bool {
        self.has_other_members
    }

    /// Records a connection from a cluster that has members outside `--initial-cluster`.
    pub(super) fn note_other_members(&mut self) {
        self.has_other_members = true;
    }

    /// Records whether the reported cluster has voters that aren't among the `initial` members.
    pub(super) fn note_voters(&mut self, report: &Report, initial: &MemberList) {
        let is_other = report.known.list.voters().any(|voter| initial.at(&voter.peer_urls).next().is_none());

        // Only a report from a quorum may clear the flag. A minority may have an outdated list,
        // from before the cluster grew.
        if is_other || report.has_quorum {
            self.has_other_members = is_other;
        }
    }

    /// Returns the reason why the member can't replace its disk yet. Returns `None` if the report
    /// has a quorum, and `delay` has passed since the first such report.
    pub(super) fn wait(&mut self, now: Duration, delay: Duration, report: &Report) -> Option<Wait> {
        if !report.has_quorum {
            return Some(Wait::NoQuorumToHeal(Deployment::LikeEtcd));
        }

        let left = delay.saturating_sub(now - *self.confirmed_at.get_or_insert(now));
        (!left.is_zero()).then_some(Wait::HealDelay(left))
    }

    /// Restarts the delay. `has_other_members` is kept.
    pub(super) fn reset_delay(&mut self) {
        self.confirmed_at = None;
    }
}
