//! What a leader knows about the members at this moment: for its status, and for the decision to
//! hand over.

use synod_protocol::membership::redundancy::{CAUGHT_UP_SLOTS, SpareDisks};
use synod_protocol::message::{PhaseName, ProposerStatus};
use synod_protocol::{AcceptorId, LearnerId, NodeId};

use super::Leader;
use crate::subscribers::Subscribers;
use crate::truncation::reports::LearnerReports;

impl Leader {
    /// The acceptors whose disks are full.
    pub(crate) fn full_acceptors(&self) -> impl Iterator<Item = AcceptorId> {
        self.progress.full_acceptors()
    }

    /// The status of this leader, to which `learners` are subscribed.
    pub(crate) fn status(&self, learners: Vec<LearnerId>) -> ProposerStatus {
        ProposerStatus {
            phase: PhaseName::Leading,
            ballot: self.ballot(),
            chosen: self.pipeline.chosen(),
            floor: self.floor(),
            in_flight: self.pipeline.in_flight() as u64,
            queued_bytes: self.pipeline.queued_bytes(),
            retained_bytes: self.pipeline.retained_bytes(),
            learners,
            held: self.progress.held_prefixes().collect(),
            full: self.full_acceptors().collect(),
            next_roster: self.reconfig.next_roster().map(|next| next.number),
        }
    }

    /// The number of acceptors in the current roster that have replied recently.
    pub(crate) fn acceptors_in_reach(&self) -> usize {
        self.rosters().now.quorums.acceptors().filter(|id| self.progress.is_active(*id)).count()
    }

    /// Whether the leader has to wait for a transfer to get a quorum of votes. This is the case if
    /// some active acceptor has a transfer in progress, and the active acceptors without one are
    /// too few for a quorum.
    pub(crate) fn awaits_transfer(&self) -> bool {
        let quorums = &self.rosters().now.quorums;
        let is_prompt = |id: &AcceptorId| self.progress.is_active(*id) && !self.catch_up.has_transfer(*id);
        let prompt = quorums.acceptors().filter(is_prompt).count();
        prompt < quorums.phase2() && prompt < self.acceptors_in_reach()
    }

    /// The acceptors that reply, and that lack only a few slots.
    fn caught_up_acceptors(&self) -> impl Iterator<Item = AcceptorId> {
        let roster = &self.rosters().now;
        roster.quorums.acceptors().filter(|id| {
            let lag = self.pipeline.chosen().0.saturating_sub(self.progress.held(*id).0);
            self.progress.is_member(*id, roster) && self.progress.is_active(*id) && lag <= CAUGHT_UP_SLOTS
        })
    }

    /// The acceptors and learners that are in working order. An acceptor must be caught up, and
    /// have free space. A learner must be subscribed, and must have synced every slot below the
    /// floor, because it couldn't get those slots from the acceptors again after a restart.
    pub(crate) fn usable_members(&self, reports: &LearnerReports, subscribers: &Subscribers) -> Vec<NodeId> {
        let writable = self.caught_up_acceptors().filter(|id| self.full_acceptors().all(|full| full != *id));
        let can_replay =
            |id: &LearnerId| subscribers.has(*id) && reports.synced_of(*id).next() >= self.floor();
        let learners = self.rosters().now.learners().filter(can_replay);
        writable.map(NodeId::from).chain(learners.map(NodeId::from)).collect()
    }

    /// How many disks may be lost at this moment. A process that doesn't reply counts as lost.
    pub(crate) fn spare_disks(&self, reports: &LearnerReports, subscribers: &Subscribers) -> SpareDisks {
        let usable = self.usable_members(reports, subscribers);
        let writable = usable.iter().filter(|node| matches!(node, NodeId::Acceptor(_))).count();
        let caught_up = self.caught_up_acceptors().count();
        SpareDisks::new(&self.rosters().now.quorums, caught_up, writable, usable.len() - writable)
    }
}
