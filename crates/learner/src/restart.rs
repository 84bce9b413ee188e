//! What a learner knows from before its restart, and how new its state is.
//!
//! A learner syncs nothing when it applies a slot, so a crash takes it back to its last checkpoint.
//! An etcd member replays its own log first, and etcd's clients rely on that. So after a crash, the
//! stale reads of gateways count as linearizable until one quorum read has completed.

use synod_protocol::Freshness;
use synod_protocol::transport::handshake::Members;
use synod_store::Storage;
use synod_store::history::History;

use crate::state::State;

/// The argument of [`Learner::resume`](crate::Learner::resume). The default is the restart after a
/// crash.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Restart {
    /// Whether the last incarnation stopped while it [was saved](crate::Learner::is_saved).
    pub was_clean: bool,
    /// The members that the last incarnation knew.
    pub members: Option<Members>,
}

/// How new the applied state is.
pub(crate) fn freshness<S: Storage>(state: &State<S>, history: &History) -> Freshness {
    let mut freshness = Freshness::default();
    freshness.cluster = state.cluster;
    (freshness.applied, freshness.revision) = (state.machine.applied(), state.machine.revision());
    freshness.time_us = state.machine.time_us().unwrap_or(history.end_position().time_us);
    freshness.stage = Some(state.stage());
    freshness.lineage = state.machine.lineage();
    freshness
}
