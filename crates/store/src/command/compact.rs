//! The `Compact` command, which makes all revisions before a given one unreadable (D9: a request
//! for a discarded revision is refused).
//!
//! Each learner compacts its own history. But a learner may never apply the command, for example
//! because it has caught up from a later snapshot. So from cluster version 4 on, the revision of
//! the latest compaction is also part of the replicated state.
//!
//! Compacting an already compacted revision succeeds, but sets `was_compacted` in the *receipt*. A
//! receipt holds the extra details that a gateway needs for its etcd response.

use synod_protocol::Receipt;
use synod_protocol::Revision;
use synod_protocol::command::{BatchVersion, Outcome, Refusal, SessionId};

use super::ApplyContext;
use crate::storage::Storage;

impl<S: Storage> ApplyContext<'_, S> {
    #[inline(never)]
    pub(super) fn compact(&mut self, call: (SessionId, u64), revision: Revision) -> Result<Outcome, Refusal> {
        if revision > self.apply_state.revision {
            return Err(Refusal::Future { revision: self.apply_state.revision });
        }

        let in_history = self.observer.past().map_or(Revision::ZERO, |history| history.compacted());
        let earlier = self.apply_state.compacted.max((in_history > Revision::ZERO).then_some(in_history));
        let was_compacted = Some(revision) <= earlier;
        let receipt = Receipt { was_compacted, ..self.receipt(call) };
        self.observer.receipt(receipt);

        self.observer.compact(revision);
        self.raise_compacted(revision);
        Ok(Outcome::Compacted)
    }

    /// Records in the replicated state that no learner serves revisions before `revision`. Does
    /// nothing below cluster version 4.
    pub(super) fn raise_compacted(&mut self, revision: Revision) {
        if self.batch_version >= BatchVersion::V4 {
            self.apply_state.compacted = self.apply_state.compacted.max(Some(revision));
        }
    }
}
