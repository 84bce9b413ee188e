//! Compact: hides the states before a revision (D9).
//!
//! The history is local to each learner. From cluster version 4 on, the revision of the latest
//! compaction is replicated, so that a learner that lacks this history knows it too. A repeated
//! compaction succeeds, and only its receipt tells it from the first.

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

    /// Records that no learner serves a state before `revision`.
    pub(super) fn raise_compacted(&mut self, revision: Revision) {
        if self.batch_version >= BatchVersion::V4 {
            self.apply_state.compacted = self.apply_state.compacted.max(Some(revision));
        }
    }
}
