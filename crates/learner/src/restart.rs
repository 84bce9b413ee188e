//! The information that a learner carries over a restart. This file also builds the learner's
//! report of how recent its state is.
//!
//! A learner doesn't sync its disk when it applies a slot, so a crash rolls it back to its last
//! checkpoint. etcd's clients don't expect that, because an etcd member replays its log before it
//! serves. So after a crash, the learner treats gateways' stale reads as linearizable until one
//! quorum read has completed.

use synod_protocol::Freshness;
use synod_protocol::transport::handshake::Members;
use synod_store::Storage;
use synod_store::history::History;

use crate::state::State;

/// The argument of [`Learner::resume`](crate::Learner::resume). The default value describes a
/// restart after a crash.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Restart {
    /// Whether the previous incarnation stopped cleanly, with its state [fully
    /// saved](crate::Learner::is_saved).
    pub was_clean: bool,
    /// The cluster and the roster that the previous incarnation knew.
    pub members: Option<Members>,
}

/// Reports how recent the applied state is.
pub(crate) fn freshness<S: Storage>(state: &State<S>, history: &History) -> Freshness {
    let mut freshness = Freshness::default();
    freshness.cluster = state.cluster;
    (freshness.applied, freshness.revision) = (state.machine.applied(), state.machine.revision());
    freshness.time_us = state.machine.time_us().unwrap_or(history.end_position().time_us);
    freshness.stage = Some(state.stage());
    freshness.lineage = state.machine.lineage();
    freshness
}
