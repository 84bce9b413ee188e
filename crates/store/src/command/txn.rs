//! Transactions, as in etcd: first planned, then executed at one revision (D3, D4).
//!
//! All conditions, including those of nested transactions, see the keys as they were before the
//! transaction. Every reason to refuse it is checked before the first write, so a refused
//! transaction changes nothing. Read results are not replicated state: only a learner at which a
//! client waits computes them.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use synod_protocol::command::{
    BatchVersion, Command, Operation, Outcome, Record, Refusal, SessionId, check_lengths,
};
use synod_protocol::message::{KeyRange, KeyValue};
use synod_protocol::metamorphic::Cap;
use synod_protocol::request_log::LoggedKeys;
use synod_protocol::selection::Selection;
use synod_protocol::txn::{Action, BlockView, Condition, FlatTxn, StepResult};
use synod_protocol::{LeaseId, Revision, wire};

use super::ApplyContext;
use super::txn_meter::TxnMeter;
use crate::storage::{RecordRef, Storage};

/// The maximum number of keys that a transaction's conditions may examine (D6). At cluster version
/// 1, the keys that it deletes count too.
const MAX_KEYS: Cap<u64> = Cap::limit(100_000, 4..=16);

/// An operation on the branch that the conditions have selected.
enum PlannedOp<'a> {
    Put(&'a [u8], &'a [u8], Option<LeaseId>),
    Delete(KeyRange<&'a [u8]>),
    Read(KeyRange<&'a [u8]>),
    Txn(bool),
}

impl PlannedOp<'_> {
    /// The selection that this step carries for the read before it.
    fn selection(&self) -> Option<Selection> {
        if let PlannedOp::Read(keys) = self { Selection::from_step(*keys) } else { None }
    }
}

impl<'a, S: Storage> ApplyContext<'a, S> {
    /// Executes a transaction. Collects the results of its steps for as long as `meter` says they
    /// fit.
    pub(super) fn txn(
        &mut self,
        session: SessionId,
        body: &[u8],
        meter: &mut TxnMeter,
    ) -> Result<(Outcome, Vec<StepResult>), Refusal> {
        self.check_no_restore()?;
        let program: FlatTxn<&[u8]> = wire::decode_command(body).map_err(|_| Refusal::Unsound)?;
        let lists = program.block_views(self.batch_version).ok_or(Refusal::Unsound)?;
        let mut plan = Planner::new(self, &lists);
        let succeeded = plan.block(0);
        meter.add_keys(MAX_KEYS.get() - plan.keys_left);
        meter.add_steps(plan.steps.len());
        let (succeeded, steps) = (succeeded?, plan.steps);
        self.admit(&steps)?;
        // The client of a large delete may attach here later, and the history may be too short to
        // rebuild the results from it.
        let may_be_large =
            steps.iter().any(|step| matches!(step, PlannedOp::Delete(keys) if keys.single().is_none()));
        if may_be_large && self.observer.past().is_some() && !self.observer.awaits(session) {
            meter.retain_for_late_client();
        }
        let (revision, results) = self.execute(steps, meter);
        Ok((Outcome::Txn { held: succeeded, revision }, results))
    }

    /// Executes puts and deletes as one transaction without results.
    pub(super) fn change(&mut self, actions: &[Action<Bytes>]) -> Result<(), Refusal> {
        let mut steps = Vec::new();
        for action in actions {
            steps.push(match action {
                Action::Put { key, value, lease } => {
                    check_lengths(&self.limits_in_force(), key, value)?;
                    lease.map_or(Ok(()), |lease| self.leases.check(lease))?;
                    PlannedOp::Put(key, value, *lease)
                }
                Action::Delete(keys) => PlannedOp::Delete(keys.borrowed()),
                Action::Read(_) | Action::Txn => return Err(Refusal::Unsound),
            });
        }
        self.admit(&steps)?;
        self.execute(steps, &mut TxnMeter::new(0));
        Ok(())
    }

    /// The last checks of a plan. It charges the size quota, so nothing may refuse it afterwards.
    #[inline]
    fn admit(&mut self, steps: &[PlannedOp<'_>]) -> Result<(), Refusal> {
        check_changed_once(steps)?;
        self.charge_puts(steps.iter().filter_map(|step| match step {
            PlannedOp::Put(key, value, _) => Some((*key, *value)),
            PlannedOp::Delete(_) | PlannedOp::Read(_) | PlannedOp::Txn(_) => None,
        }))
    }

    /// Returns the revision of the changes, if there are any, and the results that fit `meter`.
    fn execute(
        &mut self,
        steps: Vec<PlannedOp<'_>>,
        meter: &mut TxnMeter,
    ) -> (Option<Revision>, Vec<StepResult>) {
        let revision = self.apply_state.revision.next();
        let mut results = Vec::new();
        let mut has_changed = false;
        let mut steps = steps.into_iter().peekable();
        while let Some(step) = steps.next() {
            let result = match step {
                PlannedOp::Put(key, value, lease) => {
                    self.set(key, value, lease, revision);
                    has_changed = true;
                    StepResult::Put
                }
                PlannedOp::Delete(keys) => {
                    let count = self.remove_range(keys, revision, meter.fits().then_some(results.len()));
                    has_changed |= count > 0;
                    if count > 0 && self.audited_user.is_some() {
                        self.audit_delete(LoggedKeys::range(keys), revision);
                    }
                    StepResult::Deleted(count)
                }
                PlannedOp::Read(keys) if meter.fits() => match steps.peek().and_then(PlannedOp::selection) {
                    None => StepResult::Read(self.read(&keys, meter)),
                    Some(selection) => {
                        let (found, count) = self.read_selected(keys, &selection, meter);
                        results.push(StepResult::Read(found));
                        steps.next();
                        Selection::step_result(count)
                    }
                },
                PlannedOp::Read(_) => StepResult::Read(Vec::new()),
                PlannedOp::Txn(succeeded) => StepResult::Txn(succeeded),
            };
            if meter.fits() {
                results.push(result);
            }
        }
        if has_changed {
            self.apply_state.revision = revision;
        }
        (has_changed.then_some(revision), results)
    }

    fn read(&self, keys: &KeyRange<&[u8]>, meter: &mut TxnMeter) -> Vec<KeyValue> {
        let mut found = Vec::new();
        let _all = self.scan(keys, &mut |key, record| {
            meter.add_record(key, record.value);
            if !meter.fits() {
                return ControlFlow::Break(());
            }
            let record = Record { lease: self.leases.lease_of(key), ..record.to_record() };
            found.push(KeyValue { key: Bytes::copy_from_slice(key), record });
            ControlFlow::Continue(())
        });
        found
    }

    /// Visits the existing keys of a range, in order.
    pub(super) fn scan(
        &self,
        keys: &KeyRange<&[u8]>,
        visit: &mut dyn FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        if let Some(key) = keys.single() {
            return self
                .storage
                .inspect(key, |record| record.map_or(ControlFlow::Continue(()), |it| visit(key, it)));
        }
        let mut flow = ControlFlow::Continue(());
        self.storage.slice(Bound::Included(keys.first), keys.end, u64::MAX, |key, record| {
            flow = visit(key, record);
            flow
        });
        flow
    }
}

/// Decides what a transaction does, before it changes anything.
struct Planner<'p, 's, 'a, S: Storage> {
    context: &'p ApplyContext<'s, S>,
    lists: &'p [BlockView<'p, &'a [u8]>],
    /// How many more keys the transaction may examine or delete.
    keys_left: u64,
    steps: Vec<PlannedOp<'a>>,
}

impl<'p, 's, 'a, S: Storage> Planner<'p, 's, 'a, S> {
    fn new(context: &'p ApplyContext<'s, S>, lists: &'p [BlockView<'p, &'a [u8]>]) -> Self {
        Planner { context, lists, keys_left: MAX_KEYS.get(), steps: Vec::new() }
    }

    /// Evaluates the conditions of a block, and plans the selected branch. Returns whether they
    /// succeeded.
    fn block(&mut self, number: usize) -> Result<bool, Refusal> {
        let BlockView { conditions, then, otherwise, next } = self.lists[number];
        let mut succeeded = true;
        for condition in conditions {
            succeeded &= self.evaluate(condition)?;
        }
        // Nested blocks are numbered across both branches, including the branch that is not taken.
        let is_txn = |step: &&Action<&[u8]>| matches!(step, Action::Txn);
        let (steps, mut next) =
            if succeeded { (then, next) } else { (otherwise, next + then.iter().filter(is_txn).count()) };
        for step in steps {
            match step {
                Action::Put { key, value, lease } => {
                    check_lengths(&self.context.limits_in_force(), key, value)?;
                    lease.map_or(Ok(()), |lease| self.context.leases.check(lease))?;
                    self.steps.push(PlannedOp::Put(key, value, *lease));
                }
                Action::Delete(keys) => {
                    if self.context.batch_version < BatchVersion::V2 {
                        self.visit(keys, |_, _| {})?;
                    }
                    self.steps.push(PlannedOp::Delete(*keys));
                }
                Action::Read(keys) => self.steps.push(PlannedOp::Read(*keys)),
                Action::Txn => {
                    let at = self.steps.len();
                    self.steps.push(PlannedOp::Txn(false));
                    let succeeded = self.block(next)?;
                    self.steps[at] = PlannedOp::Txn(succeeded);
                    next += 1;
                }
            }
        }
        Ok(succeeded)
    }

    fn evaluate(&mut self, Condition { keys, test }: &Condition<&'a [u8]>) -> Result<bool, Refusal> {
        let (mut succeeded, mut any) = (true, false);
        let leases = &self.context.leases;
        self.visit(keys, |key, record| {
            any = true;
            succeeded &= test.holds(Some((record.stamp, record.value)), || leases.lease_of(key));
        })?;
        Ok(if any { succeeded } else { test.holds(None, || None) })
    }

    fn visit(
        &mut self,
        keys: &KeyRange<&'a [u8]>,
        mut on_record: impl FnMut(&[u8], RecordRef<'_>),
    ) -> Result<(), Refusal> {
        let keys_left = &mut self.keys_left;
        let flow = self.context.scan(keys, &mut |key, record| {
            let Some(left) = keys_left.checked_sub(1) else { return ControlFlow::Break(()) };
            *keys_left = left;
            on_record(key, record);
            ControlFlow::Continue(())
        });
        if flow.is_break() { Err(Refusal::TooManyKeys { limit: MAX_KEYS.get() }) } else { Ok(()) }
    }
}

/// The single keys that a command may look up, if it is a transaction.
pub(crate) fn txn_prefetch_keys(command: Command<'_>) -> Vec<&[u8]> {
    let Some((_, Command::Call(call))) = command.unsigned() else { return Vec::new() };
    let Operation::Txn { body } = call.operation else { return Vec::new() };
    let decoded: Result<FlatTxn<&[u8]>, _> = wire::decode_command(body);
    let Ok(FlatTxn { conditions, steps, .. }) = decoded else { return Vec::new() };
    let tested = conditions.iter().filter_map(|Condition { keys, .. }| keys.single().map(|_| keys.first));
    let used = steps.iter().filter_map(|step| match step {
        Action::Put { key, .. } => Some(*key),
        Action::Delete(keys) | Action::Read(keys) => keys.single().map(|_| keys.first),
        Action::Txn => None,
    });

    // A transaction usually names each key several times: in a condition, and in both branches.
    let mut keys = Vec::from_iter(tested.chain(used));
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Refuses a transaction that puts a key twice, or both puts and deletes it: a key has only one
/// record at each revision (D4).
fn check_changed_once(steps: &[PlannedOp<'_>]) -> Result<(), Refusal> {
    if steps.len() < 2 {
        return Ok(());
    }

    let mut put: Vec<&[u8]> = Vec::new();
    for step in steps {
        match step {
            PlannedOp::Put(key, ..) => put.push(key),
            PlannedOp::Delete(..) | PlannedOp::Read(_) | PlannedOp::Txn(_) => {}
        }
    }
    put.sort_unstable();
    let twice = put.windows(2).any(|two| two[0] == two[1]);
    let removes = |keys: &KeyRange<&[u8]>| {
        let first = put.partition_point(|key| *key < keys.first);
        put.get(first).is_some_and(|key| keys.contains(key))
    };
    let both = steps.iter().any(|step| matches!(step, PlannedOp::Delete(keys) if removes(keys)));
    if twice || both { Err(Refusal::DuplicateKey) } else { Ok(()) }
}
