//! Notices when etcd's `ResumeElection` takes a leader's key out of its queue.
//!
//! With a new session, that call gives the key another lease. If the key's name isn't a generated
//! id, it then looks like data. The write is allowed, since elections that run only in etcd's
//! clients count every key, and stay right.

use synod_client::{KeyRange, Record};
use synod_operator::text::{escape, excerpt};
use tracing::warn;

use crate::api::etcdserverpb::compare::TargetUnion;
use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::{PutRequest, TxnRequest};
use crate::context::CallContext;
use crate::convert::parse_lease_id;

/// The put of a transaction that has the form of a Proclaim, with a lease that its key doesn't
/// name.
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
