//! Implements `Counter::add` by flat combining (Hendler et al., 2010): one task per key applies all
//! of the client's waiting additions with a single compare-and-swap.
//!
//! An addition is either waiting, or part of the one write in flight. The task holds a mutex while
//! it removes the additions from the waiting list and submits their write. So a caller that gives
//! up finds its addition in one of two states:
//!
//! - The addition is still waiting. The caller withdraws it, and knows that it had no effect.
//! - The addition's write has already been submitted, and may still take effect. The caller can
//!   wait that out with `Client::settle`, which returns once no submitted write can take effect any
//!   more.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use synod_link::host::Spawner;
use synod_protocol::command::{Operation, Record, Refusal};
use synod_protocol::message::{Consistency, KeyRange};
use synod_protocol::txn::{Action, Comparison, Condition, Predicate, Txn};
use synod_protocol::{LeaseId, Revision};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::warn;

use crate::clock::{Deadline, conflict_pause, timeout_at, until};
use crate::driver::{DriverHandle, ReplyReceiver};
use crate::outcome::{At, CallError, Failure, Response};

/// The counter's value after an addition. It is `None` if the stored value isn't an `i64`, or if
/// the addition would overflow.
type Sum = Result<Option<i64>, CallError>;

#[derive(Debug)]
struct Addition {
    delta: i64,
    deadline: Deadline,
    reply_to: oneshot::Sender<Sum>,
}

/// An addition that is part of a combined write: its ID, the addition, and the sum that it returns
/// if the write succeeds.
type Combined = (u64, Addition, Option<i64>);

#[derive(Debug, Default)]
struct State {
    /// The waiting additions of each key, by their IDs. A key has an entry while its `Combiner`
    /// task is running.
    waiting: BTreeMap<Bytes, BTreeMap<u64, Addition>>,
    next_id: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Additions(Arc<Mutex<State>>);

/// A caller's handle to its addition. Dropping the handle withdraws the addition if it is still
/// waiting.
struct AdditionHandle<'a> {
    additions: &'a Additions,
    key: &'a Bytes,
    id: u64,
    reply: oneshot::Receiver<Sum>,
}

impl AdditionHandle<'_> {
    /// Ensures that no later write includes the addition. Returns true if the addition was still
    /// waiting, and so has had no effect.
    fn withdraw(&mut self) -> bool {
        let mut state = self.additions.state();
        self.reply.close();
        state.waiting.get_mut(self.key).and_then(|waiting| waiting.remove(&self.id)).is_some()
    }
}

impl Drop for AdditionHandle<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// Parses the value of a counter. An absent key counts as 0. Returns `None` if the value isn't a
/// decimal `i64`.
pub(crate) fn parse_count(record: Option<&Record>) -> Option<i64> {
    record.map_or(Some(0), |record| str::from_utf8(&record.value).ok()?.trim().parse().ok())
}

impl Additions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Adds `delta` to the counter that is stored at `key`, within the deadline of `driver`.
    pub(crate) async fn add(&self, driver: &DriverHandle, runtime: &Spawner, key: &Bytes, delta: i64) -> Sum {
        let (deadline, (reply_to, reply)) = (Deadline::after(driver.deadline()), oneshot::channel());
        let (id, has_task) = {
            let mut state = self.state();
            let (id, has_task) = (state.next_id, state.waiting.contains_key(key));
            state.next_id += 1;
            state.waiting.entry(key.clone()).or_default().insert(id, Addition { delta, deadline, reply_to });
            (id, has_task)
        };
        let mut handle = AdditionHandle { additions: self, key, id, reply };

        if !has_task {
            let task = Combiner {
                additions: self.clone(),
                driver: driver.clone(),
                key: key.clone(),
                is_done: false,
            };
            runtime.spawn(task.run());
        }

        match timeout_at(deadline.end, &mut handle.reply).await {
            Some(sum) => sum.unwrap_or(Err(CallError::Unknown)),
            None if handle.withdraw() => Err(driver.diagnose().await),
            None => handle.reply.try_recv().unwrap_or(Err(CallError::Unknown)),
        }
    }
}

/// The task that applies the waiting additions of one key. In each round, it reads the counter and
/// writes the new total with a compare-and-swap.
struct Combiner {
    additions: Additions,
    driver: DriverHandle,
    key: Bytes,
    is_done: bool,
}

impl Combiner {
    async fn run(mut self) {
        let mut conflicts = 0;
        while let Some((before_id, deadline)) = self.next_round() {
            let started_at = Instant::now();
            let timeout_error =
                CallError::from(if conflicts > 0 { Failure::Busy } else { Failure::OUT_OF_TIME });

            // Read the counter.
            let read = self.driver.with_deadline(until(deadline.last_commit));
            let read = async {
                read.submit_read(self.key.clone(), Consistency::Linearizable)?.await.map_err(closed)?
            };
            let record = match read.await {
                Ok(At { value: Response::Known(read), .. }) => read.record,
                other => {
                    let error = other.err().unwrap_or(Failure::Closed.into());
                    let error = if error == Failure::OUT_OF_TIME.into() { timeout_error } else { error };
                    // Don't retry while the cluster is loading (during a restore or recovery). It
                    // refuses immediately, so retries would form a busy loop.
                    let is_final = !error.is_transient() || error.is_loading();
                    self.fail(before_id, &error, |late| is_final || !late.allows_commit());
                    continue;
                }
            };

            // Fail the additions that are too close to their deadline for a commit, and write the
            // total of the others.
            self.fail(before_id, &timeout_error, |late| !late.allows_commit());
            // The put names the lease, so that the counter keeps it.
            let lease = record.as_ref().and_then(|record| record.lease);
            let (combined, write) = self.submit(before_id, record.as_ref(), lease, deadline);
            let succeeded = match write {
                Some(write) => match async { write?.await.unwrap_or(Err(CallError::Unknown)) }.await {
                    Ok(At { value: Response::Committed(committed), .. }) => Ok(committed.held),
                    other => Err(other.err().unwrap_or(CallError::Unknown)),
                },
                None => Ok(true),
            };

            if lease.is_some() && succeeded == Err(Failure::Refused(Refusal::Denied).into()) {
                warn!(key = ?self.key, "below cluster version 5, a counter needs permission for all keys of its \
                     lease; if `synod status` shows such a version, run `synod admin upgrade`");
            }

            // Another write changed the key after the read, so back off and retry.
            if succeeded == Ok(false) {
                self.requeue(combined);
                conflicts += 1;
                tokio::time::sleep(conflict_pause(started_at.elapsed(), conflicts)).await;
                self.fail(before_id, &Failure::Busy.into(), |late| !late.allows_commit());
                continue;
            }

            conflicts = 0;
            for (_, addition, sum) in combined {
                let _gone = addition.reply_to.send(succeeded.clone().map(|_| sum));
            }
        }
    }

    /// Starts a round, in which all waiting additions take part. Returns an ID that is above all of
    /// their IDs, and the latest of their deadlines. Returns `None`, which ends the task, if no
    /// addition is waiting.
    ///
    /// An addition that arrives later waits for the next round. Its result must be based on a read
    /// that began after its arrival, and this round's read may have begun before.
    fn next_round(&mut self) -> Option<(u64, Deadline)> {
        let mut state = self.additions.state();
        let deadline = state.waiting.get(&self.key)?.values().map(|addition| addition.deadline).max();
        if deadline.is_none() {
            state.waiting.remove(&self.key);
            self.is_done = true;
        }
        Some((state.next_id, deadline?))
    }

    /// Fails each waiting addition of this round (with an ID below `before_id`) whose deadline
    /// satisfies `is_over`.
    fn fail(&self, before_id: u64, error: &CallError, is_over: impl Fn(Deadline) -> bool) {
        let mut state = self.additions.state();
        let Some(waiting) = state.waiting.get_mut(&self.key) else { return };
        let ids = waiting.range(..before_id).filter(|(_, addition)| is_over(addition.deadline));
        for id in Vec::from_iter(ids.map(|(id, _)| *id)) {
            let _gone = waiting.remove(&id).map(|addition| addition.reply_to.send(Err(error.clone())));
        }
    }

    /// Removes this round's additions from the waiting list, and queues one write for their total.
    /// Queues no write if the value isn't a number, or if every addition would overflow.
    fn submit(
        &self,
        before_id: u64,
        record: Option<&Record>,
        lease: Option<LeaseId>,
        deadline: Deadline,
    ) -> (Vec<Combined>, Option<Result<ReplyReceiver, CallError>>) {
        let mut state = self.additions.state();
        let waiting = state.waiting.entry(self.key.clone()).or_default();
        let later = waiting.split_off(&before_id);

        let (count, mut total, mut combined) = (parse_count(record), None, Vec::new());
        for (id, addition) in std::mem::replace(waiting, later) {
            let sum = total.or(count).and_then(|count| count.checked_add(addition.delta));
            total = sum.or(total);
            combined.push((id, addition, sum));
        }

        let modified = record.map_or(Revision::ZERO, |record| record.stamp.modified);
        let unchanged = Predicate::Modified(Comparison::Equal, modified);
        (combined, total.map(|total| self.put_if(unchanged, total, lease, deadline)))
    }

    /// Queues a transaction that puts `count` if the key satisfies `test`. If `lease` is given, the
    /// key must also be attached to that lease, and keeps it.
    fn put_if(
        &self,
        test: Predicate<Bytes>,
        count: i64,
        lease: Option<LeaseId>,
        deadline: Deadline,
    ) -> Result<ReplyReceiver, CallError> {
        let mut txn = Txn::new().when(KeyRange::one(self.key.clone()), test).then(Action::Put {
            key: self.key.clone(),
            value: count.to_string().into(),
            lease,
        });
        txn.when.extend(lease.map(|lease| Condition::has_lease(self.key.clone(), lease)));
        self.driver.with_deadline(until(deadline.end)).submit_write(Operation::Txn { body: txn.encode() })
    }

    /// Puts additions back on the waiting list after their write has had no effect. Drops the
    /// additions whose callers have given up.
    fn requeue(&self, combined: Vec<Combined>) {
        let mut state = self.additions.state();
        let wanted = combined.into_iter().filter(|(_, addition, _)| !addition.reply_to.is_closed());
        state
            .waiting
            .entry(self.key.clone())
            .or_default()
            .extend(wanted.map(|(id, addition, _)| (id, addition)));
    }
}

fn closed(_: oneshot::error::RecvError) -> CallError {
    Failure::Closed.into()
}

impl Drop for Combiner {
    /// If the client's runtime has stopped, the waiting additions fail.
    fn drop(&mut self) {
        if !self.is_done {
            let waiting = self.additions.state().waiting.remove(&self.key).unwrap_or_default();
            waiting
                .into_values()
                .for_each(|addition| drop(addition.reply_to.send(Err(Failure::Closed.into()))));
        }
    }
}
