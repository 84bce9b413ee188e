//! Computes a transaction's results in the gateway, by reading keys at one revision. Such a
//! *replay* writes nothing to the cluster. It has two uses:
//!
//! - It serves a read-only transaction without a slot in the log. Each range is read with its own
//!   limit and options.
//! - It reconstructs the results of a committed transaction, if they were too large for one reply
//!   or if the learner that had them has failed. Even then, the reply says whether the conditions
//!   succeeded, and at which revision the keys changed. The other results follow from the keys at
//!   the previous revision, which any learner can read from its history.
//!
//! The results count against the response budget, through a `Share`.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::try_join_all;
use synod_client::txn::{Condition, Predicate};
use synod_client::{Client, Committed, Consistency, KeyRange, LeaseId, List, Revision};
use synod_protocol::txn::StepResult;
use tonic::Status;

use crate::api::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use crate::context::CallContext;
use crate::convert::{etcd_lease_id, etcd_revision, key_range, to_i64};
use crate::error::EtcdError;
use crate::kv::pagination::{KEY_OVERHEAD_BYTES, RangeCursor, memory_bytes};
use crate::kv::range::RangePager;
use crate::kv::range_options::{build_range_response, candidates_request};
use crate::kv::read_ahead::ReadAhead;
use crate::kv::txn_plan::{Executed, Operation, Plan};
use crate::limits::response_budget::Share;

/// The complete outcome of a transaction.
pub(crate) struct TxnOutcome {
    /// Whether the transaction's conditions were true.
    pub(crate) succeeded: bool,
    /// The revisions before and after the transaction.
    pub(crate) before: Revision,
    pub(crate) after: Revision,
    pub(crate) steps: Vec<Executed>,
}

impl CallContext {
    /// Returns the outcome of a plan that the cluster has executed. If the cluster's reply lacks
    /// the results, a replay recovers them. Returns `None` if the plan changed nothing and the
    /// replay has failed, so that the plan must run again.
    pub(crate) async fn outcome(
        &self,
        plan: &Plan,
        Committed { held: succeeded, revision, seen }: Committed,
        share: &mut Share,
    ) -> Result<Option<TxnOutcome>, EtcdError> {
        // Use the results in the reply if they fit into the response budget. Otherwise drop them,
        // and continue as if the reply had none.
        let prefetched_bytes = share.result_bytes();
        let seen_bytes = seen.as_ref().map(|results| read_bytes(&results.steps));
        if let Some(results) = seen.filter(|_| share.add_result(seen_bytes.unwrap_or(0)).is_ok()) {
            let after = results.revision;
            let before = Revision(after.0 - u64::from(revision.is_some()));
            let steps = results.steps.into_iter().map(Executed::Step).collect();
            return Ok(Some(TxnOutcome { succeeded, before, after, steps }));
        }

        // Reserve memory before reading the first page. Results that the learner has omitted are
        // probably large.
        share.rewind(prefetched_bytes);
        let buffer_bytes = seen_bytes.unwrap_or(usize::MAX).min(self.streamed_list_bytes());
        if share.add_buffer(buffer_bytes).is_err() {
            // If the queue has stopped, replay anyway. The results may be so small that they are
            // exempt from the budget.
            let _ = share.wait_to_retry(prefetched_bytes).await;
        }

        share.rewind(prefetched_bytes);
        match revision {
            Some(revision) => Box::pin(self.reconstruct(plan, succeeded, revision, share)).await.map(Some),
            // The plan changed nothing, so the reply has no revision at which to replay it.
            // Evaluate it at the current revision instead. If the plan changes nothing at that
            // revision either, the client can't tell that the first run ever happened.
            None => Box::pin(self.evaluate(plan, Consistency::Linearizable, share)).await,
        }
    }

    /// Reconstructs the results of a plan that was committed at `revision`.
    async fn reconstruct(
        &self,
        plan: &Plan,
        succeeded: bool,
        revision: Revision,
        share: &mut Share,
    ) -> Result<TxnOutcome, EtcdError> {
        let prefetched_bytes = share.result_bytes();
        loop {
            share.rewind(prefetched_bytes);
            // Use the gateway's own permissions, because a user may be allowed to delete keys
            // without being allowed to read them.
            let replay = Replay::new(
                self,
                &self.admin_client,
                Revision(revision.0 - 1),
                Consistency::Linearizable,
                share,
            );
            match replay.run(plan, Some(succeeded)).await {
                // After a large range delete, the learner adds the deleted keys to its history in
                // the background. It answers `Busy` until it has finished, so try again.
                Err(EtcdError::Busy) => {}
                Err(EtcdError::OverBudget) => {
                    let waited = share.wait_to_retry(prefetched_bytes).await;
                    waited.map_err(|_| {
                        taken_effect_error(revision, "other responses are using the server's memory")
                    })?;
                }
                Err(EtcdError::ResponseTooLarge { .. }) => {
                    return Err(taken_effect_error(
                        revision,
                        "they are too large for the server's memory limit",
                    ));
                }
                // Don't report this error as a timeout. Clients would retry the request, and each
                // retry would write again, and probably fail in the same way.
                Err(EtcdError::MemoryQuota) => {
                    return Err(taken_effect_error(
                        revision,
                        "they are too large for the memory quota (the held_bytes setting)",
                    ));
                }
                Err(EtcdError::Compacted) => {
                    return Err(taken_effect_error(revision, "the previous revision has been compacted"));
                }
                outcome @ (Ok(_) | Err(EtcdError::Internal(_))) => return outcome,
                // The transaction has taken effect, but most errors would suggest that it hasn't.
                // Report a timeout, which tells the client only that the outcome is unknown.
                Err(_) => return Err(EtcdError::TimedOut),
            }
        }
    }

    /// Evaluates a plan at the current revision, with the user's permissions. Returns `None` if the
    /// plan would change keys, or if the reads at that revision couldn't be completed.
    pub(crate) async fn evaluate(
        &self,
        plan: &Plan,
        consistency: Consistency,
        share: &mut Share,
    ) -> Result<Option<TxnOutcome>, EtcdError> {
        let current = self.revision(consistency).await?;
        match Replay::new(self, &self.client, current, consistency, share).run(plan, None).await {
            Ok(outcome) => Ok(Some(outcome).filter(|outcome| outcome.after == current)),
            Err(
                error @ (EtcdError::MemoryQuota
                | EtcdError::OverBudget
                | EtcdError::ResponseTooLarge { .. }
                | EtcdError::Internal(_)),
            ) => Err(error),
            Err(EtcdError::Compacted | EtcdError::Future) => Ok(None),
            Err(error) if consistency == Consistency::Stale => Err(error),
            // The transaction is retried through the log. If the error persists, that attempt
            // reports it.
            Err(_) => Ok(None),
        }
    }
}

/// Returns the memory size of the records that these steps have read.
fn read_bytes(steps: &[StepResult]) -> usize {
    let reads =
        steps.iter().filter_map(|step| if let StepResult::Read(found) = step { Some(found) } else { None });
    reads.flatten().map(|found| KEY_OVERHEAD_BYTES + found.key.len() + found.record.value.len()).sum()
}

/// Returns the error for a transaction that has taken effect, but whose results can't be returned.
/// `reason` completes the sentence "its results can't be returned because ...".
fn taken_effect_error(revision: Revision, reason: &str) -> EtcdError {
    EtcdError::Other(Status::failed_precondition(format!(
        "the transaction has taken effect at revision {}, but its results can't be returned because \
         {reason}\nhint: don't retry the transaction. Read the keys outside a transaction instead \
         (their previous values are at revision {}, until it is compacted)",
        etcd_revision(revision),
        etcd_revision(revision) - 1
    )))
}

/// The state of a replay: the keys at revision `before`, overlaid with the writes of the operations
/// replayed so far.
struct Replay<'a> {
    ctx: &'a CallContext,
    client: &'a Client,
    before: Revision,
    consistency: Consistency,
    /// The value and lease of each key that has been put.
    put: BTreeMap<&'a Bytes, (&'a Bytes, Option<LeaseId>)>,
    /// The ranges that have been deleted, sorted by their first keys.
    deleted: Vec<&'a KeyRange>,
    /// The bytes of results that `share` had before the replay.
    prefetched_bytes: usize,
    share: &'a mut Share,
}

impl<'a> Replay<'a> {
    fn new(
        ctx: &'a CallContext,
        client: &'a Client,
        before: Revision,
        consistency: Consistency,
        share: &'a mut Share,
    ) -> Self {
        let put = BTreeMap::new();
        let deleted = Vec::new();
        let prefetched_bytes = share.result_bytes();
        Replay { ctx, client, before, consistency, put, deleted, prefetched_bytes, share }
    }

    /// Fails if the replay's own results are too large for the tenant's memory quota.
    fn check_quota(&self) -> Result<(), EtcdError> {
        self.share.check_quota(self.share.result_bytes() - self.prefetched_bytes)
    }

    /// Replays `plan`. `succeeded` is the result of its outermost conditions, if that is known
    /// already.
    async fn run(mut self, plan: &'a Plan, succeeded: Option<bool>) -> Result<TxnOutcome, EtcdError> {
        let succeeded = match succeeded {
            Some(succeeded) => succeeded,
            None => self.holds(&plan.when).await?,
        };

        let operations = plan.branch(succeeded);
        let is_read =
            |operation: &&Operation| matches!(operation, Operation::Range(..) | Operation::Historical(_));
        let (leading, rest) = operations.split_at(operations.iter().take_while(is_read).count());
        let mut steps = self.read_leading_ranges(leading).await?;

        let mut pending = Vec::from_iter(rest.iter().rev());
        let whole = RangeRequest::default();
        while let Some(operation) = pending.pop() {
            match operation {
                Operation::Range(range, _) => {
                    let keys = key_range(&range.key, &range.range_end);
                    steps.push(Executed::Range(self.read(&keys, range).await?));
                }
                Operation::Historical(_) => {}
                // This operation fails, so the remaining operations don't matter. `key: None` means
                // that the transaction has no writes. Return the results so far, and
                // `ResponseBuilder` will report the error when it reaches this operation.
                Operation::Refused { key: None, .. } => break,
                // This operation fails in a transaction that has writes, so abandon the replay. The
                // next attempt goes through the log, and determines which error the client gets.
                Operation::Refused { key: Some(_), error, .. } => return Err(error.clone()),
                Operation::Put { key, value, lease, with_previous } => {
                    if *with_previous {
                        steps.push(Executed::Range(self.read(&KeyRange::one(key.clone()), &whole).await?));
                    }
                    self.put.insert(key, (value, *lease));
                    steps.push(Executed::Step(StepResult::Put));
                }
                Operation::Delete { keys, with_previous } => {
                    let request = RangeRequest { count_only: !with_previous, ..RangeRequest::default() };
                    let previous = self.read(keys, &request).await?;
                    let deleted = StepResult::Deleted(previous.count.cast_unsigned());
                    steps.extend(with_previous.then_some(Executed::Range(previous)));
                    steps.push(Executed::Step(deleted));
                    self.deleted.insert(self.deleted.partition_point(|other| other.first < keys.first), keys);
                }
                Operation::Txn(inner) => {
                    let succeeded = self.holds(&inner.when).await?;
                    pending.extend(inner.branch(succeeded).iter().rev());
                    steps.push(Executed::Step(StepResult::Txn(succeeded)));
                }
            }
        }

        let is_change =
            |step: &Executed| matches!(step, Executed::Step(StepResult::Put | StepResult::Deleted(1..)));
        let after = if steps.iter().any(is_change) { self.before.next() } else { self.before };
        Ok(TxnOutcome { succeeded, before: self.before, after, steps })
    }

    /// Reads the ranges that precede all other operations. No write affects these ranges, so they
    /// can be read concurrently.
    async fn read_leading_ranges(&mut self, operations: &[Operation]) -> Result<Vec<Executed>, EtcdError> {
        let ranges = Vec::from_iter(operations.iter().filter_map(|operation| match operation {
            Operation::Range(range, _) => Some(self.pinned(range.clone())),
            _ => None,
        }));

        let mut ahead = ReadAhead::default();
        let mut steps = Vec::new();
        for (index, range) in ranges.iter().enumerate() {
            let response = match ahead.next(self.ctx, self.client, &ranges[index..]).await? {
                Some(response) => {
                    let bytes = response.kvs.iter().map(memory_bytes).sum();
                    self.share.add_result(bytes)?;
                    self.check_quota()?;
                    response
                }
                None => self.read(&key_range(&range.key, &range.range_end), range).await?,
            };
            steps.push(Executed::Range(response));
        }
        Ok(steps)
    }

    /// Returns `request` with the revision and the consistency of the replay.
    fn pinned(&self, request: RangeRequest) -> RangeRequest {
        RangeRequest {
            revision: etcd_revision(self.before),
            serializable: self.consistency == Consistency::Stale,
            ..request
        }
    }

    fn list(&self, keys: KeyRange) -> List {
        self.client.list(keys).at(self.before).with(self.consistency)
    }

    /// Whether all `conditions` are true. Conditions see the keys as they were before the
    /// transaction.
    async fn holds(&self, conditions: &[Condition<Bytes>]) -> Result<bool, EtcdError> {
        for Condition { keys, test } in conditions {
            let list = self.list(keys.clone());
            let mut is_empty = true;
            let mut list = if matches!(test, Predicate::Value(..)) { list } else { list.keys_only() };
            while let Some(synod_client::KeyValue { record, .. }) = list.next().await? {
                if !test.holds(Some((record.stamp, &record.value)), || record.lease) {
                    return Ok(false);
                }
                is_empty = false;
            }
            if is_empty && !test.holds(None, || None) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads `keys` with the options of `request`. The read sees the puts and deletes that have
    /// been replayed so far.
    ///
    /// The response is chosen from two sources: the keys that were put, and the stored keys in the
    /// parts of the range that weren't deleted. From each such part, only the keys that could end
    /// up in the response are fetched.
    async fn read(&mut self, keys: &KeyRange, request: &RangeRequest) -> Result<RangeResponse, EtcdError> {
        let puts =
            try_join_all(self.put.keys().filter(|key| keys.contains(key)).map(|key| self.put_record(key)));
        let mut kvs = puts.await?;
        // Of the keys that were put, count only the new keys. The overwritten keys are stored
        // already, so the pages below count them.
        let mut count = to_i64(kvs.iter().filter(|kv| kv.version == 1).count() as u64);

        // Without writes there is nothing to merge, so the pages are the response.
        let is_unchanged = kvs.is_empty() && self.deleted.is_empty();
        let candidates =
            self.pinned(if is_unchanged { request.clone() } else { candidates_request(request, kvs.len()) });
        if !request.count_only && !request.keys_only {
            let bytes = kvs.iter().map(memory_bytes).sum();
            self.share.add_result(bytes)?;
            self.check_quota()?;
        }

        for part in undeleted_parts(keys, &self.deleted) {
            let cursor = RangeCursor::of_keys(self.ctx, self.client, part, candidates.clone());
            let mut pager = RangePager::new(cursor);
            loop {
                let page = pager.next_result(self.share).await?;
                self.check_quota()?;
                kvs.extend(page.kvs.into_iter().filter(|kv| !self.put.contains_key(&kv.key)));
                if page.header.is_some() {
                    if is_unchanged {
                        return Ok(RangeResponse { kvs, ..page });
                    }
                    count += page.count;
                    break;
                }
            }
        }

        kvs.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(RangeResponse { count, ..build_range_response(request, kvs) })
    }

    /// Returns the record of `key`, which an earlier operation of the transaction has put.
    async fn put_record(&self, key: &Bytes) -> Result<KeyValue, EtcdError> {
        let old = self.list(KeyRange::one(key.clone())).keys_only().next().await?.map(|old| old.record.stamp);
        let (value, lease) = self.put[key];
        let modified = self.before.next();
        Ok(KeyValue {
            key: key.clone(),
            create_revision: etcd_revision(old.map_or(modified, |old| old.created)),
            mod_revision: etcd_revision(modified),
            version: to_i64(old.map_or(1, |old| old.version + 1)),
            value: value.clone(),
            lease: etcd_lease_id(lease),
        })
    }
}

/// Returns the parts of `keys` that lie outside the `deleted` ranges. `deleted` must be sorted by
/// first key.
fn undeleted_parts(keys: &KeyRange, deleted: &[&KeyRange]) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    let mut first = Some(keys.first.clone());
    for gap in deleted.iter().filter(|gap| !gap.is_empty()) {
        let Some(from) = first else { break };
        let end = keys.end.as_ref().map_or(&gap.first, |end| end.min(&gap.first));
        parts.push(KeyRange::range(from.clone(), end.clone()));
        first = gap.end.clone().map(|end| end.max(from));
    }

    parts.extend(first.map(|first| KeyRange { first, end: keys.end.clone() }));
    parts.retain(|part| !part.is_empty());
    parts
}

#[test]
fn the_parts_of_a_range_have_each_key_that_is_not_deleted_once() {
    let key = |number: u32| Bytes::from(vec![number as u8]);
    let range = |code: u32| KeyRange { first: key(code % 4), end: (code / 4 > 0).then(|| key(code / 4)) };
    for choice in 0..20 * 20 * 20 {
        let [keys, one, other] = [choice % 20, choice / 20 % 20, choice / 400].map(range);
        let deleted = if one.first <= other.first { [&one, &other] } else { [&other, &one] };
        let parts = undeleted_parts(&keys, &deleted);
        for key in (0..5).map(key) {
            let is_left = keys.contains(&key) && !one.contains(&key) && !other.contains(&key);
            let found = parts.iter().filter(|part| part.contains(&key)).count();
            assert_eq!(found, usize::from(is_left), "{keys:?} without {deleted:?}");
        }
    }
}
