//! A8: a put is refused exactly if all keys and values would then be beyond their limit.

use synod_protocol::command::{Operation, Outcome, Refusal};
use synod_protocol::message::KeyRange;

use super::Records;
use crate::violation::{Check, check};

impl Records {
    pub(crate) fn check_limit(&mut self, operation: Operation<&[u8]>, outcome: Outcome) -> Check {
        let is_refused = outcome == Outcome::Refused(Refusal::FULL);
        let is_beyond = match (operation, outcome) {
            (Operation::Limit { total_bytes }, Outcome::RightsChanged) => {
                self.max_bytes = total_bytes;
                false
            }
            _ if self.max_bytes == 0 => false,
            (Operation::Put { key, value }, Outcome::Put { .. } | Outcome::Refused(Refusal::FULL)) => {
                let others =
                    self.range(&KeyRange::all(), self.revision()).into_iter().filter(|it| it.key != key);
                let bytes: usize = others.map(|it| it.key.len() + it.record.value.len()).sum();
                (bytes + key.len() + value.len()) as u64 > self.max_bytes
            }
            (Operation::Txn { .. }, _) => is_refused,
            _ => false,
        };
        check(is_refused == is_beyond, "A8", || {
            format!("{operation:?} came to {outcome:?} under a limit of {}", self.max_bytes)
        })
    }
}
