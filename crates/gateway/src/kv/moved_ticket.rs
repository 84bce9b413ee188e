//! Refuses a write that would give an election two leaders.
//!
//! Each candidate has a key, or *ticket*, in the election's queue. The key is named `NAME/LEASE`.
//! Synod normally counts a key as a ticket only if it is attached to the lease in its name.
//!
//! If a leader resumes with a new lease, through etcd's `ResumeElection`, its next Proclaim
//! attaches the key to the new lease. Synod makes an exception for such a key, but only if `LEASE`
//! looks like a generated lease ID. Otherwise the key would drop out of the queue, and Synod would
//! elect a second leader.

use bytes::Bytes;
use synod_client::{KeyRange, LeaseId, Record, WaitQueue};
use tonic::Status;

use crate::api::etcdserverpb::compare::{CompareResult, TargetUnion};
use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::{PutRequest, TxnRequest};
use crate::context::CallContext;
use crate::convert::{etcd_lease_id, etcd_revision, parse_lease_id};
use crate::error::EtcdError;

/// Returns each put that may move a ticket to another lease, with the creation revision that the
/// transaction expects of its key. That is how etcd's client libraries write a Proclaim.
pub(super) fn suspects(txn: &TxnRequest) -> Vec<(&PutRequest, i64)> {
    let mut found = Vec::from_iter(guarded_moves(txn));
    for operation in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(inner)) = &operation.request {
            found.extend(suspects(inner));
        }
    }
    found
}

fn guarded_moves(txn: &TxnRequest) -> impl Iterator<Item = (&PutRequest, i64)> {
    txn.success.iter().filter_map(|operation| {
        let Some(Request::RequestPut(put)) = &operation.request else { return None };
        let created = txn.compare.iter().find_map(|guard| match guard.target_union {
            Some(TargetUnion::CreateRevision(created @ 1..))
                if guard.key == put.key && guard.result() == CompareResult::Equal =>
            {
                Some(created)
            }
            _ => None,
        })?;

        // Go writes the ID with its sign, and Synod without.
        let suffix = str::from_utf8(put.key.rsplit(|byte| *byte == b'/').next()?).ok()?;
        let unsigned = || u64::from_str_radix(suffix, 16).map(u64::cast_signed);
        let named = i64::from_str_radix(suffix, 16).or_else(|_| unsigned()).ok()?;
        (!put.ignore_lease && named != put.lease).then_some((put, created))
    })
}

impl CallContext {
    /// The queue to which a key would belong as a ticket.
    pub(crate) fn queue_of(&self, key: &[u8]) -> WaitQueue {
        self.client.wait_queue(&key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)])
    }

    /// Reads a key's record without its value, if the key has this creation revision.
    pub(crate) async fn record_created_at(
        &self,
        key: &Bytes,
        created: i64,
    ) -> Result<Option<Record>, EtcdError> {
        let found = self.client.list(KeyRange::one(key.clone())).keys_only().next().await?;
        Ok(found.map(|found| found.record).filter(|record| etcd_revision(record.stamp.created) == created))
    }

    /// Fails if a put with `lease` would remove the key, whose record is `before`, from its queue.
    pub(crate) async fn check_stays_queued(
        &self,
        key: &[u8],
        before: &Record,
        lease: Option<LeaseId>,
    ) -> Result<(), EtcdError> {
        let mut after = Record { lease, ..before.clone() };
        after.stamp.version += 1;
        let queue = self.queue_of(key);
        if !queue.is_ticket(key, before) || queue.is_ticket(key, &after) {
            return Ok(());
        }

        if let Some(lease) = lease {
            self.client.granted(lease).await?.ok_or_else(EtcdError::no_lease)?;
        }
        Err(EtcdError::Other(Status::failed_precondition(format!(
            "election: the leader key must keep its lease {:x}, or the election would have two leaders: \
             use that lease, or resign and campaign again. If the key belongs to no election, compare its \
             mod_revision instead of its create_revision",
            etcd_lease_id(before.lease)
        ))))
    }

    /// Fails if one of the transaction's [`suspects`] would remove a ticket from its queue.
    pub(super) async fn check_moved_tickets(&self, txn: &TxnRequest) -> Result<(), EtcdError> {
        for (put, created) in suspects(txn) {
            if let Some(before) = self.record_created_at(&put.key, created).await? {
                self.check_stays_queued(&put.key, &before, parse_lease_id(put.lease)).await?;
            }
        }
        Ok(())
    }
}
