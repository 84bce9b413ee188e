//! Evaluates the comparisons of lease IDs that Synod's conditions can't express, because etcd's IDs
//! are signed.
//!
//! This is optimistic concurrency control. The gateway reads the keys, and replaces the comparison
//! with its result. Guards make the transaction run again if that result may have changed.

use bytes::Bytes;
use synod_client::txn::{Comparison, Condition, Predicate};
use synod_client::{Consistency, KeyRange};

use crate::api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::{Compare, TxnRequest};
use crate::context::CallContext;
use crate::convert::key_range;
use crate::error::EtcdError;
use crate::kv::compare::{holds_for, spans_both_signs};

/// Whether the transaction, or one that is nested in it, has such a comparison.
pub(super) fn needs_reads(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    txn.compare.iter().any(spans_both_signs)
        || operations.any(|it| matches!(&it.request, Some(Request::RequestTxn(inner)) if needs_reads(inner)))
}

impl CallContext {
    /// Returns the transaction with a constant in place of each such comparison, and adds the
    /// guards.
    pub(super) async fn resolve_lease_order(
        &self,
        txn: &TxnRequest,
        consistency: Consistency,
        guards: &mut Vec<Condition<Bytes>>,
    ) -> Result<TxnRequest, EtcdError> {
        let mut resolved = txn.clone();
        let mut pending = vec![&mut resolved];
        while let Some(TxnRequest { compare, success, failure }) = pending.pop() {
            for compare in compare.iter_mut().filter(|compare| spans_both_signs(compare)) {
                // Every version is greater than -1.
                let holds = self.compare_leases(compare, consistency, guards).await?;
                compare.set_target(CompareTarget::Version);
                compare.set_result(if holds { CompareResult::Greater } else { CompareResult::Less });
                compare.target_union = Some(TargetUnion::Version(-1));
            }

            for operation in success.iter_mut().chain(failure) {
                if let Some(Request::RequestTxn(inner)) = &mut operation.request {
                    pending.push(inner);
                }
            }
        }
        Ok(resolved)
    }

    async fn compare_leases(
        &self,
        compare: &Compare,
        consistency: Consistency,
        guards: &mut Vec<Condition<Bytes>>,
    ) -> Result<bool, EtcdError> {
        // The witness is the first key for which the comparison fails, or else the last key. As in
        // etcd, an empty range counts as one key without a lease.
        let keys = key_range(&compare.key, &compare.range_end);
        let mut list = self.client.list(keys.clone()).with(consistency).keys_only();
        let mut witness = None;
        while let Some(found) = list.next().await? {
            if !holds_for(compare, witness.insert(found).record.lease) {
                break;
            }
        }
        let lease = witness.as_ref().and_then(|found| found.record.lease);
        let holds = holds_for(compare, lease);

        // A single key needs only to keep its lease, so other writes to it cause no retry.
        if keys.single().is_some() {
            guards.push(Condition { keys, test: Predicate::Lease(Comparison::Equal, lease) });
            return Ok(holds);
        }

        // Only a witness that fails decides the result whatever is put into the range.
        if holds || witness.is_none() {
            let unread = list.revision().unwrap_or_default().next();
            guards.push(Condition { keys, test: Predicate::Modified(Comparison::Less, unread) });
        }
        guards.extend(witness.map(|found| Condition {
            keys: KeyRange::one(found.key),
            test: Predicate::Modified(Comparison::Equal, found.record.stamp.modified),
        }));
        Ok(holds)
    }
}
