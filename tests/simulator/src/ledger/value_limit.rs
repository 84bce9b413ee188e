//! The limit of a value after each slot, worked out from the calls that raised it.

use synod_protocol::command::{AdminCommand, Operation, Outcome};
use synod_protocol::{ClusterVersion, Slot};

use crate::coverage::{Coverage, Growth};
use crate::violation::{Check, check};

pub(crate) struct ValueLimit {
    formed: u64,
    /// The slots that raised it, each with the new limit.
    raises: Vec<(Slot, u64)>,
}

impl ValueLimit {
    pub(super) fn new(formed: u64) -> ValueLimit {
        ValueLimit { formed, raises: Vec::new() }
    }

    /// The limit after `slot`.
    pub(crate) fn at(&self, slot: Slot) -> u64 {
        self.raises.iter().rfind(|(at, _)| *at <= slot).map_or(self.formed, |(_, bytes)| *bytes)
    }

    /// A call took effect at `slot`.
    pub(super) fn note(
        &mut self,
        slot: Slot,
        operation: Operation<&[u8]>,
        outcome: Outcome,
        seen: &mut Coverage,
    ) -> Check {
        let limit = self.at(slot);
        let is_right = match (operation, outcome.as_number()) {
            // A client sends no put that is too long, so its outcome doesn't matter.
            (Operation::Put { value, .. }, _) if value.len() as u64 > self.formed => {
                seen.note_growth(Growth::LargerValue);
                value.len() as u64 <= limit
            }
            (Operation::Rights { change }, Some(in_force)) => {
                let command = AdminCommand::decode(change, ClusterVersion::NEWEST);
                let Some(AdminCommand::RaiseValueLimit(bytes)) = command else { return Ok(()) };
                if bytes > limit {
                    seen.note_growth(Growth::Raised);
                    self.raises.push((slot, bytes));
                }
                in_force == bytes.max(limit)
            }
            _ => true,
        };
        check(is_right, "S7", || {
            format!("{operation:?} came to {outcome:?} where values may have {limit} bytes")
        })
    }
}
