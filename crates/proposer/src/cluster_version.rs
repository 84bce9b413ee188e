//! Determines the cluster version that the leader writes into batch headers. That version never
//! decreases, and must be one that the learners support (S7).
//!
//! The leader uses the highest version that its process has learned, or that a member learner has
//! seen in the log. A cluster that was formed by an older release may have no version yet. Such a
//! cluster moves to version 2 once every learner allows that version, as it would under the older
//! release.

use std::collections::BTreeMap;

use synod_protocol::command::BatchVersion;
use synod_protocol::{ClusterVersion, LearnerId, Rosters};

/// The information from which the version of the next batch header is derived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct HeaderVersion {
    /// The cluster version, if it is known. It never decreases.
    known: Option<ClusterVersion>,
    /// The highest version that each learner allows. An entry is kept when its learner disconnects.
    allowed: BTreeMap<LearnerId, BatchVersion>,
    /// Whether all member learners have lost their table of lease owners, because a release without
    /// that table wrote their state. No learner can then restore the table for another. The leader
    /// proposes at version 1 instead, which clears the table on all learners.
    are_owners_lost: bool,
}

impl HeaderVersion {
    #[inline]
    pub(crate) fn known(&self) -> Option<ClusterVersion> {
        self.known
    }

    pub(crate) fn raise(&mut self, version: ClusterVersion) {
        self.known = self.known.max(Some(version));
    }

    /// Records a subscription of `learner`. `allowed` is the highest version that the learner
    /// allows, and `used` is the version that it has seen in the log. `subscribed` lists all
    /// subscribed learners, including observers.
    pub(crate) fn on_subscribe(
        &mut self,
        learner: LearnerId,
        (allowed, used): (BatchVersion, BatchVersion),
        rosters: &Rosters,
        subscribed: impl Iterator<Item = LearnerId>,
    ) {
        self.allowed.insert(learner, allowed);

        let members = || rosters.all().flat_map(|roster| roster.learners());
        let allows_v2 = |id| self.allowed.get(&id).map(|rules| *rules >= BatchVersion::V2);
        let all_allow = members().chain(subscribed).all(|id| allows_v2(id) == Some(true));
        self.are_owners_lost = members().all(|id| allows_v2(id) == Some(false));

        let is_used = rosters.now.contains(learner) && used >= BatchVersion::V2;
        if is_used || (self.known.is_none() && all_allow && members().next().is_some()) {
            self.raise(ClusterVersion::V2);
        }
    }

    /// The version for the header of the next batch.
    #[inline]
    pub(crate) fn header(&self) -> BatchVersion {
        match self.known {
            Some(ClusterVersion::V2) if self.are_owners_lost => BatchVersion::V1,
            Some(version) => version.into(),
            None => BatchVersion::V1,
        }
    }
}
