//! Transactions, worked out from the rules that their callers know: all conditions see the keys as
//! they were before; then the steps are done in order, at one revision.

use synod_protocol::command::KeyMetadata;
use synod_protocol::message::KeyValue;
use synod_protocol::txn::{Action, BlockView, Condition, FlatTxn, Predicate, StepResult};
use synod_protocol::{LeaseId, Revision, Slot, wire};

use super::Records;

/// A step that is going to be done. Of a transaction: whether its conditions hold.
type Step<'p> = (&'p Action<&'p [u8]>, bool);

impl Records {
    /// Does a transaction. Returns whether its conditions held, and what its steps came to.
    pub(super) fn transact(
        &mut self,
        slot: Slot,
        revision: Revision,
        body: &[u8],
    ) -> (bool, Vec<StepResult>) {
        let program: FlatTxn<&[u8]> = wire::decode_command(body).expect("the state machine has decoded it");
        let lists = program.block_views_v1().expect("the state machine has found it sound");
        let mut steps = Vec::new();
        let held = self.plan(&lists, 0, &mut steps);
        let done = steps.into_iter().map(|(step, held)| match step {
            Action::Put { key, value, lease } => {
                self.change(slot, revision, key, Some(value), *lease);
                StepResult::Put
            }
            Action::Delete(keys) => {
                let there = self.range(keys, revision);
                for found in &there {
                    self.change(slot, revision, &found.key, None, None);
                }
                StepResult::Deleted(there.len() as u64)
            }
            Action::Read(keys) => StepResult::Read(self.range(keys, revision)),
            Action::Txn => StepResult::Txn(held),
        });
        (held, done.collect())
    }

    /// Whether the conditions of a block hold. Adds the steps that follow from that.
    fn plan<'p>(&self, lists: &[BlockView<'p, &'p [u8]>], block: usize, steps: &mut Vec<Step<'p>>) -> bool {
        let BlockView { conditions, then, otherwise, mut next } = lists[block];
        let held = conditions.iter().all(|condition| self.holds(condition));
        for (list, is_done) in [(then, held), (otherwise, !held)] {
            for step in list {
                let at = steps.len();
                if is_done {
                    steps.push((step, false));
                }
                if matches!(step, Action::Txn) {
                    if is_done {
                        steps[at].1 = self.plan(lists, next, steps);
                    }
                    next += 1;
                }
            }
        }
        held
    }

    fn holds(&self, Condition { keys, test }: &Condition<&[u8]>) -> bool {
        let is_so = |metadata: KeyMetadata, value: Option<&[u8]>, its: Option<LeaseId>| match test {
            Predicate::Value(is, wanted) => value.is_some_and(|value| is.evaluate(value, *wanted)),
            Predicate::Version(is, version) => is.evaluate(&metadata.version, version),
            Predicate::Created(is, revision) => is.evaluate(&metadata.created, revision),
            Predicate::Modified(is, revision) => is.evaluate(&metadata.modified, revision),
            Predicate::Lease(is, lease) => is.evaluate(&its, lease),
        };
        let found = self.range(keys, self.revision());
        if found.is_empty() {
            return is_so(
                KeyMetadata { created: Revision::ZERO, modified: Revision::ZERO, version: 0 },
                None,
                None,
            );
        }
        found.iter().all(|KeyValue { key, record }| {
            is_so(record.stamp, Some(&record.value), self.leases.of_keys.get(key).copied())
        })
    }
}
