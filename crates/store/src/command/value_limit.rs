//! The command that raises the maximum size of a key's value. The limit is never lowered, because
//! existing values could then exceed it. A snapshot with such a value couldn't be loaded (I10: a
//! snapshot holds the complete state).

use synod_protocol::MAX_VALUE_BYTES;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{Outcome, Refusal};
use tracing::info;

use super::ApplyContext;
use crate::history::RaisedLimit;
use crate::storage::Storage;

impl<S: Storage> ApplyContext<'_, S> {
    /// The current limits: those set at the cluster's formation, except that a command may have
    /// raised the value limit since.
    #[inline]
    pub(super) fn limits_in_force(&self) -> Limits {
        self.limits.raised_to(self.apply_state.raised_value_bytes)
    }

    /// Raises the value limit to `value_bytes`, unless it is that high already. A loading cluster
    /// accepts this command too, because a restore raises the limit before it sends the keys.
    pub(super) fn raise_value_limit(&mut self, value_bytes: u64) -> Result<Outcome, Refusal> {
        if value_bytes > MAX_VALUE_BYTES {
            return Err(Refusal::ValueTooLong { limit: MAX_VALUE_BYTES });
        }

        if value_bytes > self.limits_in_force().value_bytes {
            self.apply_state.raised_value_bytes = value_bytes;
            let entry = RaisedLimit { value_bytes }.to_entry(|lease| self.leases.get(lease).is_some());
            self.observer.see_other(entry);
            info!(slot = %self.apply_state.applied.next(), value_bytes, "raised the value size limit");
        }

        // Return the limit in the outcome. Outcomes are part of the state hash, so learners with
        // different limits are detected.
        Ok(Outcome::number(self.limits_in_force().value_bytes))
    }
}
