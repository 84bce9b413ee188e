//! Logs a warning about a write that may give an election two leaders.
//!
//! Each candidate has a key, or *ticket*, in the election's queue. The key is named `NAME/LEASE`.
//! Synod normally counts a key as a ticket only if it is attached to the lease in its name.
//!
//! If a leader resumes with a new lease, through etcd's `ResumeElection`, its next Proclaim
//! attaches the key to the new lease. Synod makes an exception for such a key, but only if `LEASE`
//! looks like a generated lease ID. Otherwise the key drops out of the queue, and Synod may elect a
//! second leader.
//!
//! The gateway still allows the write, because the election may run entirely in etcd's client
//! library. That library counts every key under `NAME/`, so such an election remains correct.

use synod_client::{KeyRange, Record};
use synod_operator::text::{escape, excerpt};
use tracing::warn;

use crate::api::etcdserverpb::compare::TargetUnion;
use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::{PutRequest, TxnRequest};
use crate::context::CallContext;
use crate::convert::parse_lease_id;

/// Returns the transaction's put if it may move a ticket to another lease. The transaction must
/// look like a Proclaim, which compares a key's create revision and then puts that key. The put's
/// lease must also differ from the lease in the key's name.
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
            key = %excerpt(&escape(key)),
            hint = "let the gateway choose lease IDs",
            "a put changes the lease of an election key, which removes it from the election's queue; two \
             candidates may lead at once"
        );
    }
}
