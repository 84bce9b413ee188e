//! D6: a call is refused for a cap only if it reaches the cap that the refusal names.

use synod_protocol::command::{Operation, Outcome, Refusal};
use synod_protocol::txn::{Action, FlatTxn};
use synod_protocol::wire;

use super::Records;
use crate::coverage::{Coverage, Happening};
use crate::violation::{Check, check};

impl Records {
    pub(crate) fn check_caps(
        &self,
        operation: Operation<&[u8]>,
        outcome: Outcome,
        seen: &mut Coverage,
    ) -> Check {
        let Outcome::Refused(refusal) = outcome else { return Ok(()) };
        let program =
            |body| -> FlatTxn<&[u8]> { wire::decode_command(body).expect("clients' transactions are sound") };
        let (happening, is_reached) = match (operation, refusal) {
            (Operation::Txn { body }, Refusal::TooManyKeys { limit }) => {
                let FlatTxn { conditions, steps, .. } = program(body);
                // At cluster version 1, removed keys count too.
                let removed = steps
                    .iter()
                    .filter_map(|step| if let Action::Delete(keys) = step { Some(keys) } else { None });
                let ranges = conditions.iter().map(|condition| &condition.keys).chain(removed);
                let count: usize = ranges.map(|keys| self.range(keys, self.revision()).len()).sum();
                (Happening::TooManyKeys, count as u64 > limit)
            }
            (Operation::Txn { body }, Refusal::LeaseFull { limit }) => {
                let count = |lease| self.leases.of_keys.values().filter(|its| **its == lease).count() as u64;
                let is_full =
                    |step| matches!(step, Action::Put { lease: Some(lease), .. } if count(lease) >= limit);
                (Happening::LeaseFull, program(body).steps.into_iter().any(is_full))
            }
            (_, Refusal::TooManyLeases { limit }) => {
                (Happening::TooManyLeases, self.leases.renewed.len() as u64 >= limit)
            }
            _ => return Ok(()),
        };
        seen.see(happening);
        check(is_reached, "D6", || format!("{operation:?} came to {outcome:?} below that limit"))
    }
}
