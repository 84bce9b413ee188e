//! Logs a warning when etcd's `ResumeElection` removes a leader's key from the election's queue.
//!
//! A candidate's key, or *ticket*, is named `NAME/LEASE`, and is attached to that lease. With a new
//! session, `ResumeElection` attaches the key to a different lease. Unless `LEASE` looks like a
//! generated lease ID, Synod then treats the key as ordinary data, and may elect a second leader.
//! The gateway still allows the write, because elections that run entirely in etcd's client library
//! count every key under the prefix, and so remain correct.

use synod_client::{KeyRange, Record};
use synod_operator::text::{escape, excerpt};
use tracing::warn;

use crate::api::etcdserverpb::compare::TargetUnion;
use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::{PutRequest, TxnRequest};
use crate::context::CallContext;
use crate::convert::parse_lease_id;

/// Returns the transaction's put, if the transaction has the form of a Proclaim and the put's lease
/// differs from the lease in the key's name.
#[inline]
pub(super) fn suspect(txn: &TxnRequest) -> Option<&PutRequest> {
    let ([guard], [only]) = (&txn.compare[..], &txn.success[..]) else { return None };
    let (Some(TargetUnion::CreateRevision(1..)), Some(Request::RequestPut(put))) =
        (&guard.target_union, &only.request)
    else {
        return None;
    };

    let suffix = str::from_utf8(put.key.rsplit(|byte| *byte == b'/').next()?).ok()?;
    (guard.key == put.key && !put.ignore_lease && i64::from_str_radix(suffix, 16).ok()? != put.lease)
        .then_some(put)
}

/// Logs a warning if this put would remove its key from the election's queue.
pub(super) async fn warn_of(ctx: &CallContext, PutRequest { key, lease, .. }: &PutRequest) {
    let found = ctx.client.list(KeyRange::one(key.clone())).keys_only().next().await;
    let Some(before) = found.ok().flatten().map(|found| found.record) else { return };

    let mut after = Record { lease: parse_lease_id(*lease), ..before.clone() };
    after.stamp.version += 1;

    let queue = ctx.client.wait_queue(&key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]);
    if queue.is_ticket(key, &before) && !queue.is_ticket(key, &after) {
        warn!(
            "the election's key {} gets another lease, and so leaves the queue of the Election service and of Synod's client: two \
             may lead. Let the gateway choose lease ids",
            excerpt(&escape(key))
        );
    }
}
