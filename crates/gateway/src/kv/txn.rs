//! Serves the Txn RPC. This module translates an etcd transaction into a `Plan`, and runs the plan.
//! If the cluster rejects the plan, the module works out which error etcd would return.
//!
//! Synod's transactions lack two of etcd's features, so the gateway *prefetches* data for them:
//!
//! - They can't read older revisions. The gateway does these *historical* reads in advance.
//! - Their puts can't *keep* a key's current value or lease, as `ignore_value` and `ignore_lease`
//!   do. The gateway reads the key's record in advance, and writes the same value or lease again.
//!
//! A prefetched record may change before the transaction runs. So the gateway adds *guards*, which
//! are conditions that the kept values and leases haven't changed. If a guard fails, the gateway
//! retries the transaction. This is optimistic concurrency control.

use std::vec::IntoIter;

use bytes::Bytes;
use futures::future::try_join_all;
use synod_client::txn::{Comparison, Condition, Predicate};
use synod_client::{CallError, Failure, KeyRange};
use synod_protocol::MAX_VALUE_BYTES;
use synod_protocol::command::{Record, Refusal};
use synod_protocol::message::Consistency;
use synod_protocol::txn::StepResult;

use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::response_op::Response;
use crate::api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest,
    TxnResponse,
};
use crate::context::CallContext;
use crate::convert::{key_range, parse_lease_id, parse_revision};
use crate::error::{EtcdError, is_too_large};
use crate::kv::compare::conditions;
use crate::kv::pagination::memory_bytes;
use crate::kv::range_options::{is_partial, selection};
use crate::kv::read_ahead::{MAX_CONCURRENT_READS, ReadAhead};
use crate::kv::txn_gets::only_gets;
use crate::kv::txn_plan::{Operation, Plan, ResponseBuilder};
use crate::kv::txn_replay::TxnOutcome;
use crate::kv::txn_validation::validate_txn;
use crate::kv::{lease_order, moved_ticket};
use crate::limits::response_budget::Share;

/// The maximum number of attempts to run a transaction, if other clients keep changing its keys.
const MAX_ATTEMPTS: usize = 1_000;
/// How many times a transaction is retried if the cluster refuses it and `explain_refusal` finds no
/// cause. That happens if another client changes the keys between the refusal and the search for
/// its cause. Such a race is unlikely to occur every time.
const UNEXPLAINED_REFUSALS: usize = 3;
/// Prefetching stops with an error once the kept values exceed this size, because no cluster would
/// accept such a transaction.
const MAX_KEPT_BYTES: usize = 2 * MAX_VALUE_BYTES as usize;

/// The data that was read in advance for one operation.
enum Prefetched {
    Historical(RangeResponse),
    /// The current record for a put that keeps its value or lease.
    Current(Record),
    /// The operation must fail with this error. The second field is one arbitrary key that the
    /// transaction may change. The plan puts that key twice, which makes the cluster abort the
    /// transaction.
    Refused(EtcdError, Option<Bytes>),
}

/// The conditions under which the prefetched records are still valid.
#[derive(Default)]
struct Guards {
    unchanged: Vec<Condition<Bytes>>,
    /// Conditions of the form "the key has this lease". A put normally needs permission on its
    /// lease. The cluster waives that permission if such a condition shows that the key already has
    /// the lease. The conditions count against the transaction's limits, so they are added only
    /// after an attempt without them was denied.
    leases: Vec<Condition<Bytes>>,
    /// The size of the values that puts keep, which the transaction has to write again.
    kept_bytes: usize,
}

impl Guards {
    /// Adds the guards for the value or lease that `put` keeps. `record` is the prefetched record
    /// of the put's key.
    fn add(&mut self, put: &PutRequest, record: Option<&Record>, form: Form) {
        let on_key = |test| Condition { keys: KeyRange::one(put.key.clone()), test };
        let lease = record.and_then(|record| record.lease);
        self.kept_bytes += record.map_or(0, |record| record.value.len());

        // If only the lease is kept, guard the lease instead of the key's revision. Concurrent puts
        // that keep the same lease then don't force each other to retry.
        if record.is_some() && !put.ignore_value && form == Form::Cheapest {
            self.unchanged.push(on_key(Predicate::Lease(Comparison::Equal, lease)));
            if lease.is_none() {
                // A deleted key would also pass the check for "no lease", so check that the key
                // still exists.
                self.unchanged.push(on_key(Predicate::Version(Comparison::Greater, 0)));
            }
            return;
        }

        let modified = record.map(|record| record.stamp.modified).unwrap_or_default();
        self.unchanged.push(on_key(Predicate::Modified(Comparison::Equal, modified)));
        if put.ignore_lease
            && let Some(lease) = lease
        {
            self.leases.push(Condition::has_lease(put.key.clone(), lease));
        }
    }
}

/// The way in which a request is translated into a Synod transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// With extra steps and conditions that save work. For example, an extra step lets the learner
    /// omit the records that a range's response doesn't need.
    Cheapest,
    /// Without those extras. This form is tried if the cluster rejects the `Cheapest` form as too
    /// large, because the extras may be the cause.
    Shortest,
}

impl CallContext {
    /// Runs a transaction. `share` is the response's part of the gateway's memory budget, and is
    /// charged for the results.
    pub(crate) async fn txn(&self, request: TxnRequest, share: &mut Share) -> Result<TxnResponse, EtcdError> {
        validate_txn(&request, self.membership.settings().max_txn_ops)?;

        if let Some(gets) = only_gets(&request)
            && let Some(response) = Box::pin(self.txn_by_gets(gets, share)).await?
        {
            return Ok(response);
        }
        if !moved_ticket::suspects(&request).is_empty() {
            Box::pin(self.check_moved_tickets(&request)).await?;
        }

        let as_reads = read_only_consistency(&request);
        if let Some(consistency) = as_reads {
            Box::pin(self.check_read_rights(&request, consistency)).await?;
        }

        loop {
            match self.run_txn(&request, as_reads, share).await {
                Err(EtcdError::OverBudget) => share.wait_to_retry(0).await?,
                // Like a range, a read-only transaction also waits if the learner is out of memory.
                Err(error) if as_reads.is_some() => share.wait_after(error).await?,
                result => return result,
            }
        }
    }

    /// Plans and runs a valid transaction. If this fails with [`EtcdError::OverBudget`], the
    /// transaction has had no effect.
    ///
    /// If `as_reads` is set, the transaction is read-only, and the gateway evaluates it with reads
    /// of that consistency. Otherwise the transaction goes through the log.
    async fn run_txn(
        &self,
        request: &TxnRequest,
        as_reads: Option<Consistency>,
        share: &mut Share,
    ) -> Result<TxnResponse, EtcdError> {
        let is_serializable = as_reads == Some(Consistency::Stale);
        let mut was_denied = false;
        let mut form = Form::Cheapest;

        for attempt in 0..MAX_ATTEMPTS {
            share.rewind(0);
            let (prefetched, Guards { unchanged: mut guards, mut leases, kept_bytes }) =
                self.prefetch(request, is_serializable, form, share).await?;
            if was_denied {
                guards.append(&mut leases);
            }
            let mut plan = if lease_order::needs_reads(request) {
                let consistency = as_reads.unwrap_or(Consistency::Linearizable);
                let resolved = Box::pin(self.resolve_lease_order(request, consistency, &mut guards)).await?;
                plan(&resolved, form, &mut prefetched.into_iter())?
            } else {
                plan(request, form, &mut prefetched.into_iter())?
            };
            let is_guarded = !guards.is_empty();
            if is_guarded {
                plan = Plan { when: guards, then: vec![Operation::Txn(plan)], otherwise: Vec::new() };
            }

            let bytes = prost::Message::encoded_len(request) + kept_bytes;
            let is_last = attempt >= UNEXPLAINED_REFUSALS;

            // For a linearizable transaction, use reads only in the first attempt. Reads can fail
            // if a compaction removes their revision, so all retries go through the log.
            let outcome = match as_reads.filter(|_| attempt == 0 || is_serializable) {
                Some(consistency) => Box::pin(self.evaluate(&plan, consistency, share)).await?,
                None => match self.commit(&plan, bytes, &mut form, is_last, share).await {
                    Err(EtcdError::Denied) if !leases.is_empty() => {
                        was_denied = true;
                        None
                    }
                    // The request itself is within the size limit, so the kept values have made it
                    // too large. The client couldn't guess that, so name the cause.
                    Err(EtcdError::Other(status))
                        if is_too_large(&status)
                            && kept_bytes > 0
                            && prost::Message::encoded_len(request) as u64 <= self.value_limit() =>
                    {
                        return Err(EtcdError::kept_values_too_large(kept_bytes));
                    }
                    outcome => outcome?,
                },
            };

            let Some(TxnOutcome { succeeded, before, after, steps }) = outcome else { continue };
            let header = self.header(after);
            let mut responses = ResponseBuilder::new(before, steps).branch(plan, succeeded)?;
            if !is_guarded {
                return Ok(TxnResponse { header, succeeded, responses });
            }
            // If a guard fails, because something that was read in advance may have changed, there
            // is no response. The loop then retries.
            if let Some(ResponseOp { response: Some(Response::ResponseTxn(inner)) }) = responses.pop() {
                return Ok(TxnResponse { header, ..inner });
            }
        }

        // No attempt has had any effect.
        Err(EtcdError::Busy)
    }

    /// Runs a plan through the cluster's log. `bytes` is the size of its keys and values. Returns
    /// `None` if the plan had no effect and must run again.
    ///
    /// The plan may contain an operation that is known to fail, an `Operation::Refused`. It is
    /// encoded as two puts of the same key, so the cluster answers `DuplicateKey` if that operation
    /// is reached. `explain_refusal` then looks for the real error. If it finds none, the plan must
    /// run again. But if `is_last` is true, the cluster's refusal is returned instead.
    async fn commit(
        &self,
        plan: &Plan,
        bytes: usize,
        form: &mut Form,
        is_last: bool,
        share: &mut Share,
    ) -> Result<Option<TxnOutcome>, EtcdError> {
        let permits = self.admit_write(bytes).await?;
        let committed = self.under_current_quota(|| self.client.txn(plan.to_txn())).await;
        drop(permits);

        match committed {
            Err(CallError::Failed(Failure::Refused(Refusal::Unsound | Refusal::ValueTooLong { .. })))
                if *form == Form::Cheapest =>
            {
                *form = Form::Shortest;
                Ok(None)
            }
            Err(CallError::Failed(Failure::Refused(Refusal::NoLease))) if !plan.has_refused_put() => {
                Err(EtcdError::no_lease())
            }
            Err(CallError::Failed(Failure::Refused(
                refusal @ (Refusal::DuplicateKey | Refusal::NoLease),
            ))) => {
                match Box::pin(self.explain_refusal(plan)).await? {
                    Some(error) => Err(error),
                    // Repeated attempts have found no failing operation, so the duplicate is real:
                    // the transaction both puts and deletes a key. etcd allows that in nested
                    // transactions, but Synod doesn't.
                    None if is_last => Err(refusal.into()),
                    // Keys may have changed since the refusal, so that `explain_refusal` has
                    // examined different branches. Try again.
                    None => Ok(None),
                }
            }
            committed => self.outcome(plan, committed?.value, share).await,
        }
    }

    /// Checks the read permission for all keys of a read-only transaction. As in the cluster's own
    /// check, this includes the keys of the branch that doesn't run.
    async fn check_read_rights(
        &self,
        request: &TxnRequest,
        consistency: Consistency,
    ) -> Result<(), EtcdError> {
        let compared = request.compare.iter().map(|compare| key_range(&compare.key, &compare.range_end));
        let read = ranges(request).flatten().map(|range| key_range(&range.key, &range.range_end));
        let all = Vec::from_iter(compared.chain(read));
        if all.iter().all(KeyRange::is_empty) {
            return self.check_login(consistency).await;
        }

        let check = |keys| async move { self.client.list(keys).with(consistency).limit(0).next().await };
        try_join_all(all.into_iter().map(check)).await?;
        Ok(())
    }

    /// Finds out why the cluster has refused `plan`. Asks the cluster which branches would run now,
    /// and returns the error of the first failing operation in those branches. As in etcd, the
    /// error of a put takes precedence over the error of a range.
    async fn explain_refusal(&self, plan: &Plan) -> Result<Option<EtcdError>, EtcdError> {
        let probe = self.client.txn(plan.branch_probe()).await?.value;
        let mut path = probe.seen.map(|seen| seen.steps).unwrap_or_default().into_iter();

        let mut pending = Vec::from_iter(plan.branch(probe.held).iter().rev());
        let mut range_error = None;
        while let Some(operation) = pending.pop() {
            match operation {
                Operation::Txn(inner) => {
                    let Some(StepResult::Txn(succeeded)) = path.next() else { return Ok(None) };
                    pending.extend(inner.branch(succeeded).iter().rev());
                }
                Operation::Refused { is_put: true, error, .. } => return Ok(Some(error.clone())),
                Operation::Refused { is_put: false, error, .. } => range_error = range_error.or(Some(error)),
                Operation::Put { lease: Some(id), .. } if self.client.granted(*id).await?.is_none() => {
                    return Ok(Some(EtcdError::no_lease()));
                }
                _ => {}
            }
        }
        Ok(range_error.cloned())
    }

    /// Reads the data that the plan needs, in the order of the operations. Also returns the guards,
    /// which check that the kept values and leases haven't changed.
    async fn prefetch(
        &self,
        request: &TxnRequest,
        serializable: bool,
        form: Form,
        share: &mut Share,
    ) -> Result<(Vec<Prefetched>, Guards), EtcdError> {
        let mut prefetched = Vec::new();
        let mut guards = Guards::default();
        let mut changed = None;
        let mut total_bytes = 0;

        let operations = operations(request);
        let historical = Vec::from_iter(operations.iter().filter_map(|operation| match operation {
            Request::RequestRange(range) if parse_revision(range.revision).is_some() => {
                Some(RangeRequest { serializable, ..range.clone() })
            }
            _ => None,
        }));
        let mut unread = &historical[..];
        let mut ahead = ReadAhead::default();
        let mut metadata = self.read_kept_leases(&operations).await?.into_iter();

        for operation in operations {
            match operation {
                Request::RequestRange(range) if parse_revision(range.revision).is_some() => {
                    let read = match Box::pin(ahead.next(self, &self.client, unread)).await? {
                        Some(response) => {
                            share.add_result(response.kvs.iter().map(memory_bytes).sum()).map(|()| response)
                        }
                        None => self.range(unread[0].clone(), share).await,
                    };
                    unread = &unread[1..];
                    prefetched.push(match read {
                        Ok(response) => Prefetched::Historical(response),
                        Err(error @ (EtcdError::Compacted | EtcdError::Future)) => Prefetched::Refused(
                            error,
                            changed.get_or_insert_with(|| changed_key(request)).clone(),
                        ),
                        Err(error) => return Err(error),
                    });
                }
                Request::RequestPut(put) if put.ignore_value || put.ignore_lease => {
                    let record = if put.ignore_value {
                        self.client.record(put.key.clone(), Consistency::Linearizable).await?.value.record
                    } else {
                        metadata.next().flatten()
                    };
                    guards.add(put, record.as_ref(), form);
                    if guards.kept_bytes > MAX_KEPT_BYTES {
                        return Err(EtcdError::kept_values_too_large(guards.kept_bytes));
                    }
                    share.add_result(record.as_ref().map_or(0, |record| record.value.len()))?;
                    let missing = || Prefetched::Refused(EtcdError::KeyNotFound, Some(put.key.clone()));
                    prefetched.push(record.map_or_else(missing, Prefetched::Current));
                }
                _ => continue,
            }

            let bytes = match prefetched.last() {
                Some(Prefetched::Historical(response)) => prost::Message::encoded_len(response),
                Some(Prefetched::Current(record)) => record.value.len(),
                Some(Prefetched::Refused(..)) | None => 0,
            };
            total_bytes += bytes;
            share.check_quota(total_bytes)?;
            self.limiter.take_turn(bytes).await;
        }

        Ok((prefetched, guards))
    }

    /// Reads the current lease for each put that has `ignore_lease` but not `ignore_value`. Returns
    /// the records of those keys without their values.
    async fn read_kept_leases(&self, operations: &[&Request]) -> Result<Vec<Option<Record>>, EtcdError> {
        let keys = Vec::from_iter(operations.iter().filter_map(|operation| match operation {
            Request::RequestPut(put) if put.ignore_lease && !put.ignore_value => {
                Some(KeyRange::one(put.key.clone()))
            }
            _ => None,
        }));

        let read = |key| async move { self.client.list(key).keys_only().next().await };
        let mut records = Vec::new();
        for keys in keys.chunks(MAX_CONCURRENT_READS) {
            let found = try_join_all(keys.iter().cloned().map(read)).await?;
            records.extend(found.into_iter().map(|found| Some(found?.record)));
        }
        Ok(records)
    }
}

/// Yields one item for each operation of both branches: `Some` for a range, and `None` for any
/// other operation.
fn ranges(request: &TxnRequest) -> impl Iterator<Item = Option<&RangeRequest>> {
    request.success.iter().chain(&request.failure).map(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Decides whether to evaluate a transaction by reads. Returns the consistency of those reads, or
/// `None` if the transaction should go through the log.
///
/// - A transaction with any operation other than a range goes through the log.
/// - If all its ranges are serializable, the transaction is serializable too, as in etcd. It uses
///   stale reads.
/// - Otherwise it uses linearizable reads if a range of several keys has a limit, `count_only` or
///   `keys_only`. Such a read fetches only the data that the response needs. In all other cases,
///   the log is faster.
fn read_only_consistency(request: &TxnRequest) -> Option<Consistency> {
    let (mut is_serializable, mut is_partial) = (None, false);
    for range in ranges(request) {
        let range = range?;
        is_serializable = Some(range.serializable && is_serializable != Some(false));
        is_partial |= !range.range_end.is_empty() && (range.count_only || range.keys_only || range.limit > 0);
    }
    if is_serializable? { Some(Consistency::Stale) } else { is_partial.then_some(Consistency::Linearizable) }
}

/// Returns all operations, including those of nested transactions, in the order in which they are
/// planned.
fn operations(request: &TxnRequest) -> Vec<&Request> {
    let mut found = Vec::new();
    for operation in request.success.iter().chain(&request.failure).filter_map(|item| item.request.as_ref()) {
        found.push(operation);
        if let Request::RequestTxn(inner) = operation {
            found.extend(operations(inner));
        }
    }
    found
}

/// Returns one arbitrary key that the transaction may change, or `None` if it changes no keys.
fn changed_key(request: &TxnRequest) -> Option<Bytes> {
    operations(request).into_iter().find_map(|operation| match operation {
        Request::RequestPut(put) => Some(put.key.clone()),
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
            (!key_range(key, range_end).is_empty()).then(|| key.clone())
        }
        Request::RequestRange(_) | Request::RequestTxn(_) => None,
    })
}

fn plan(request: &TxnRequest, form: Form, prefetched: &mut IntoIter<Prefetched>) -> Result<Plan, EtcdError> {
    let mut list = |operations: &[RequestOp]| -> Result<Vec<Operation>, EtcdError> {
        operations.iter().map(|operation| plan_operation(operation, form, prefetched)).collect()
    };
    let (then, otherwise) = (list(&request.success)?, list(&request.failure)?);
    Ok(Plan { when: request.compare.iter().flat_map(conditions).collect(), then, otherwise })
}

fn plan_operation(
    operation: &RequestOp,
    form: Form,
    prefetched: &mut IntoIter<Prefetched>,
) -> Result<Operation, EtcdError> {
    Ok(match &operation.request {
        Some(Request::RequestRange(range)) if parse_revision(range.revision).is_some() => {
            match prefetched.next() {
                Some(Prefetched::Historical(response)) => Operation::Historical(response),
                Some(Prefetched::Refused(error, key)) => Operation::Refused { is_put: false, error, key },
                Some(Prefetched::Current(_)) | None => {
                    return Err(EtcdError::internal("a historical read wasn't prefetched"));
                }
            }
        }
        Some(Request::RequestRange(range)) => {
            let selects = form == Form::Cheapest && is_partial(range);
            Operation::Range(range.clone(), selects.then(|| selection(range)))
        }
        Some(Request::RequestPut(put)) => {
            let (mut value, mut lease) = (put.value.clone(), parse_lease_id(put.lease));
            if put.ignore_value || put.ignore_lease {
                let current = match prefetched.next() {
                    Some(Prefetched::Current(current)) => current,
                    Some(Prefetched::Refused(error, key)) => {
                        return Ok(Operation::Refused { is_put: true, error, key });
                    }
                    Some(Prefetched::Historical(_)) | None => {
                        return Err(EtcdError::internal("a put's record wasn't prefetched"));
                    }
                };
                value = if put.ignore_value { current.value } else { value };
                lease = if put.ignore_lease { current.lease } else { lease };
            }
            Operation::Put { key: put.key.clone(), value, lease, with_previous: put.prev_kv }
        }
        Some(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })) => {
            Operation::Delete { keys: key_range(key, range_end), with_previous: *prev_kv }
        }
        Some(Request::RequestTxn(inner)) => Operation::Txn(plan(inner, form, prefetched)?),
        None => return Err(EtcdError::KeyNotFound),
    })
}
