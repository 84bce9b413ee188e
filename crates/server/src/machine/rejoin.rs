//! Decides when a member in etcd mode that has lost its whole directory returns to its cluster.
//!
//! Normally, such a member exits. That exit is also a safeguard, because a member that stays down
//! can't form a second, empty cluster. With the setting `heal_after`, the member instead waits for
//! that long, and then rejoins with a new disk. To keep the safeguard, it remembers that its
//! cluster exists, and refuses to form another one.
//!
//! For example, m1 and m2 form a cluster, which grows to five members. Then m1 and m2 lose their
//! disks, and restart with an `--initial-cluster` that lists only the two of them. The other three
//! connect to them, but a partition soon cuts those three off. From then on, only the memory of
//! those connections keeps m1 and m2 from forming a new cluster.
//!
//! A member that remembers its cluster also *withdraws*: it doesn't answer the queries of a
//! formation, just as if it had exited. Otherwise, m2 could start during the partition, and prepare
//! its acceptor because m1 answers. A restart of m1 would then be enough to complete the formation.
//!
//! Silence never erases that memory. A running member forgets its cluster only if all of the
//! cluster's members are in `--initial-cluster`, and all of them keep answering that they are
//! empty. They must do so for `heal_after`, because their volumes may only be mounted late.

use std::time::Duration;

use synod_gateway::member_list::{MemberList, Report};
use synod_protocol::advice::Deployment;

use crate::composition::Claim;
use crate::wait::Wait;

/// The information that a member without data has collected about the cluster that lists it.
#[derive(Debug, Default)]
pub(super) struct Rejoin {
    /// When a quorum first confirmed that this member is a voter.
    confirmed_at: Option<Duration>,
    /// Whether this member has heard from a cluster that lists it.
    knows_cluster: bool,
    /// Whether that cluster has members that aren't in `--initial-cluster`.
    has_other_members: bool,
    /// Since when all initial members have answered that they are empty.
    all_empty_since: Option<Duration>,
    /// Whether the cluster has turned out to be the one that this member is helping to form.
    is_own_formation: bool,
}

impl Rejoin {
    /// Whether this member must not form a cluster, because its old one may still exist.
    pub(super) fn forbids_formation(&self) -> bool {
        self.knows_cluster && !self.is_own_formation
    }

    /// Records that some initial members already run a cluster that lists this member's prepared
    /// disk. The claims come from that cluster, so they must not keep this member from joining it.
    pub(super) fn note_own_formation(&mut self) {
        self.is_own_formation = true;
    }

    /// Whether the old cluster has members that this one can't ask.
    pub(super) fn has_other_members(&self) -> bool {
        self.has_other_members
    }

    /// Records a connection from a cluster that lists this member.
    pub(super) fn note_claim(&mut self, claim: &Claim) {
        self.knows_cluster = true;
        self.has_other_members |= claim.has_other_members;
        self.all_empty_since = None;
    }

    /// Records a round in which no initial member reported a cluster. Returns why this member still
    /// can't form one. Returns `None` once all initial members have answered for `delay`, unless
    /// the old cluster has other members too.
    pub(super) fn on_empty_round(
        &mut self,
        now: Duration,
        delay: Duration,
        all_answer: bool,
    ) -> Option<Wait> {
        if !all_answer {
            self.all_empty_since = None;
            return Some(Wait::NoQuorumToReplace(Deployment::LikeEtcd));
        }

        let left = delay.saturating_sub(now - *self.all_empty_since.get_or_insert(now));
        self.knows_cluster = !left.is_zero() || self.has_other_members;
        self.knows_cluster.then_some(Wait::AllEmpty(left))
    }

    /// Records that the reported cluster exists, and whether it has members that aren't among the
    /// `initial` ones.
    pub(super) fn note_members(&mut self, report: &Report, initial: &MemberList) {
        self.knows_cluster = true;
        self.all_empty_since = None;

        let is_other = report.known.list.members.iter().any(|it| initial.at(&it.peer_urls).next().is_none());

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
            return Some(Wait::NoQuorumToReplace(Deployment::LikeEtcd));
        }

        let left = delay.saturating_sub(now - *self.confirmed_at.get_or_insert(now));
        (!left.is_zero()).then_some(Wait::ReplacementDelay(left))
    }

    /// Restarts both delays, for a new start of the roles. The memory of the cluster is kept.
    pub(super) fn reset_delay(&mut self) {
        self.is_own_formation = false;
        self.confirmed_at = None;
        self.all_empty_since = None;
    }
}
