//! A transaction: first everything is decided, then it is done, at one revision.
//!
//! All conditions, of nested transactions too, look at the keys as they are before the transaction.
//! Then everything is refused that can't be; a refused transaction has changed nothing. What its
//! steps read is no part of the state: it is read only where somebody waits for it.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use synod_protocol::cap::Cap;
use synod_protocol::command::{
    Command, Operation, Outcome, Record, Refusal, Rules, SessionId, check_lengths,
};
use synod_protocol::message::{Found, Keys};
use synod_protocol::txn::{Action, Condition, Done, Lists, Program};
use synod_protocol::{LeaseId, wire};

use super::State;
use super::answer::Answer;
use crate::storage::{RecordRef, Snapshot, Storage};

/// Keys that the conditions of a transaction may look at. Under the first rules, those that it
/// removes count too.
const MOST_KEYS: Cap<u64> = Cap::rule(100_000, 4..=16);

/// Something that is going to be done.
enum Planned<'a> {
    Put(&'a [u8], &'a [u8], Option<LeaseId>),
    Delete(Keys<&'a [u8]>),
    Read(Keys<&'a [u8]>),
    Txn(bool),
}

impl<'a, S: Storage> State<'a, S> {
    /// Does a transaction. What its steps came to is told if the answer has room.
    pub(super) fn txn(
        &mut self,
        session: SessionId,
        body: &[u8],
        answer: &mut Answer,
    ) -> Result<(Outcome, Vec<Done>), Refusal> {
        self.check_no_restore()?;
        let program: Program<&[u8]> = wire::decode_command(body).map_err(|_| Refusal::Unsound)?;
        let lists = program.lists_under(self.rules).ok_or(Refusal::Unsound)?;
        let mut plan = Plan::new(self, &lists);
        let held = plan.block(0);
        answer.keys += MOST_KEYS.get() - plan.budget;
        answer.add_steps(plan.steps.len());
        let (held, steps) = (held?, plan.steps);
        check_changed_once(&steps)?;
        self.count_puts(steps.iter().filter_map(|step| match step {
            Planned::Put(key, value, _) => Some((*key, *value)),
            Planned::Delete(_) | Planned::Read(_) | Planned::Txn(_) => None,
        }))?;
        // The caller of a large delete may come here later, and the past may be too short for it.
        let may_be_large =
            steps.iter().any(|step| matches!(step, Planned::Delete(keys) if keys.single().is_none()));
        if may_be_large && self.witness.past().is_some() && !self.witness.awaits(session) {
            answer.make_for_later();
        }
        let revision = self.progress.revision.next();
        let mut done = Vec::new();
        let mut has_changed = false;
        for step in steps {
            let came = match step {
                Planned::Put(key, value, lease) => {
                    self.set(key, value, lease, revision);
                    has_changed = true;
                    Done::Put
                }
                Planned::Delete(keys) => {
                    let count = self.remove_range(keys, revision, answer.fits().then_some(done.len()));
                    has_changed |= count > 0;
                    Done::Deleted(count)
                }
                Planned::Read(keys) if answer.fits() => Done::Read(self.read(&keys, answer)),
                Planned::Read(_) => Done::Read(Vec::new()),
                Planned::Txn(held) => Done::Txn(held),
            };
            if answer.fits() {
                done.push(came);
            }
        }
        if has_changed {
            self.progress.revision = revision;
        }
        Ok((Outcome::Txn { held, revision: has_changed.then_some(revision) }, done))
    }

    fn read(&self, keys: &Keys<&[u8]>, answer: &mut Answer) -> Vec<Found> {
        let mut found = Vec::new();
        let _all = self.each(keys, &mut |key, record| {
            answer.add_record(key, record.value);
            if !answer.fits() {
                return ControlFlow::Break(());
            }
            let record = Record { lease: self.leases.of(key), ..record.to_record() };
            found.push(Found { key: Bytes::copy_from_slice(key), record });
            ControlFlow::Continue(())
        });
        found
    }

    /// Visits the keys of a range that are there.
    pub(super) fn each(
        &self,
        keys: &Keys<&[u8]>,
        visit: &mut dyn FnMut(&[u8], RecordRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        if let Some(key) = keys.single() {
            return self
                .storage
                .get(key)
                .map_or(ControlFlow::Continue(()), |record| visit(key, RecordRef::of(&record)));
        }
        let mut flow = ControlFlow::Continue(());
        self.storage.snapshot().slice(Bound::Included(keys.first), keys.end, u64::MAX, |key, record| {
            flow = visit(key, record);
            flow
        });
        flow
    }
}

/// Decides what a transaction does, before it changes anything.
struct Plan<'p, 's, 'a, S: Storage> {
    state: &'p State<'s, S>,
    lists: &'p [Lists<'p, &'a [u8]>],
    /// Keys that may still be looked at or removed.
    budget: u64,
    steps: Vec<Planned<'a>>,
}

impl<'p, 's, 'a, S: Storage> Plan<'p, 's, 'a, S> {
    fn new(state: &'p State<'s, S>, lists: &'p [Lists<'p, &'a [u8]>]) -> Self {
        Plan { state, lists, budget: MOST_KEYS.get(), steps: Vec::new() }
    }

    /// Whether the conditions of a block hold; adds what follows.
    fn block(&mut self, number: usize) -> Result<bool, Refusal> {
        let Lists { conditions, then, otherwise, next } = self.lists[number];
        let mut held = true;
        for condition in conditions {
            held &= self.holds(condition)?;
        }
        // The blocks of all its steps are numbered, also of those that aren't done.
        let is_txn = |step: &&Action<&[u8]>| matches!(step, Action::Txn);
        let (steps, mut next) =
            if held { (then, next) } else { (otherwise, next + then.iter().filter(is_txn).count()) };
        for step in steps {
            match step {
                Action::Put { key, value, lease } => {
                    check_lengths(self.state.limits, key, value)?;
                    lease.map_or(Ok(()), |lease| self.state.leases.check(lease))?;
                    self.steps.push(Planned::Put(key, value, *lease));
                }
                Action::Delete(keys) => {
                    if self.state.rules < Rules::SECOND {
                        self.visit(keys, |_, _| {})?;
                    }
                    self.steps.push(Planned::Delete(*keys));
                }
                Action::Read(keys) => self.steps.push(Planned::Read(*keys)),
                Action::Txn => {
                    let at = self.steps.len();
                    self.steps.push(Planned::Txn(false));
                    let held = self.block(next)?;
                    self.steps[at] = Planned::Txn(held);
                    next += 1;
                }
            }
        }
        Ok(held)
    }

    fn holds(&mut self, Condition { keys, test }: &Condition<&'a [u8]>) -> Result<bool, Refusal> {
        let (mut held, mut any) = (true, false);
        let leases = &self.state.leases;
        self.visit(keys, |key, record| {
            any = true;
            held &= test.holds(Some((record.stamp, record.value)), || leases.of(key));
        })?;
        Ok(if any { held } else { test.holds(None, || None) })
    }

    fn visit(
        &mut self,
        keys: &Keys<&'a [u8]>,
        mut see: impl FnMut(&[u8], RecordRef<'_>),
    ) -> Result<(), Refusal> {
        let budget = &mut self.budget;
        let flow = self.state.each(keys, &mut |key, record| {
            let Some(less) = budget.checked_sub(1) else { return ControlFlow::Break(()) };
            *budget = less;
            see(key, record);
            ControlFlow::Continue(())
        });
        if flow.is_break() { Err(Refusal::TooManyKeys { limit: MOST_KEYS.get() }) } else { Ok(()) }
    }
}

/// The single keys that a command may look up, if it is a transaction.
pub(crate) fn touched_by_txn(command: Command<'_>) -> Vec<&[u8]> {
    let Some((_, Command::Call(call))) = command.unsigned() else { return Vec::new() };
    let Operation::Txn { body } = call.operation else { return Vec::new() };
    let decoded: Result<Program<&[u8]>, _> = wire::decode_command(body);
    let Ok(Program { conditions, steps, .. }) = decoded else { return Vec::new() };
    let tested = conditions.iter().filter_map(|Condition { keys, .. }| keys.single().map(|_| keys.first));
    let changed = steps.iter().filter_map(|step| match step {
        Action::Put { key, .. } => Some(*key),
        Action::Delete(keys) => keys.single().map(|_| keys.first),
        Action::Read(_) | Action::Txn => None,
    });
    tested.chain(changed).collect()
}

/// A key has one record at a revision: a transaction may set it once, and not remove it too.
fn check_changed_once(steps: &[Planned<'_>]) -> Result<(), Refusal> {
    let mut put: Vec<&[u8]> = Vec::new();
    for step in steps {
        match step {
            Planned::Put(key, ..) => put.push(key),
            Planned::Delete(..) | Planned::Read(_) | Planned::Txn(_) => {}
        }
    }
    put.sort_unstable();
    let twice = put.windows(2).any(|two| two[0] == two[1]);
    let removes = |keys: &Keys<&[u8]>| {
        let first = put.partition_point(|key| *key < keys.first);
        put.get(first).is_some_and(|key| keys.contains(key))
    };
    let both = steps.iter().any(|step| matches!(step, Planned::Delete(keys) if removes(keys)));
    if twice || both { Err(Refusal::DuplicateKey) } else { Ok(()) }
}
