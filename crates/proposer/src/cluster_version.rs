//! Determines the cluster version that the leader writes into the header of each batch. Learners
//! apply the batch by the rules of that version. The cluster version never decreases, and the
//! learners must support it (rule S7 of the specification).
//!
//! The leader uses the highest version that it knows of, from its own process or from a learner's
//! subscription. A cluster that was formed by an older release may have no version yet. In such a
//! cluster, the leader moves to version 2 by itself once every learner allows that version. The
//! older release does the same.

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
    /// Whether every member learner has lost its table of lease owners, which version 2 needs. A
    /// learner loses the table if a release that doesn't have it rewrites the learner's state.
    ///
    /// If all have lost the table, no learner can copy it from another. The leader then writes
    /// version 1 instead of 2 into its batches. Applying such a batch resets the table to empty on
    /// all learners, after which the table doesn't count as lost.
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

    /// Records a subscription of `learner`, which may raise the cluster version to 2.
    ///
    /// - `allowed` is the highest version that the learner allows the leader to use.
    /// - `used` is the version that the learner knows to be in use already.
    /// - `subscribed` lists all subscribed learners, including observers.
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
