//! Sets and enforces the [storage quota](crate::quota) (A8: puts that would exceed the quota are
//! refused).
//!
//! When a quota is first set, the sizes of the existing keys must be added up. To keep every
//! command short, that scan is spread out: each `Limit` command (which sets the quota) and each put
//! counts one more batch of keys.
//!
//! A large delete only hides its keys under a range tombstone. Their bytes remain in the usage
//! until tombstone collection reaches them, and each learner collects at its own pace. That pace
//! must not decide whether a put is refused (S7: all learners have the same state). So a put that
//! doesn't fit first runs the collection itself, until the put fits or no deleted key remains in
//! the usage.

use std::sync::Arc;

use synod_protocol::command::{Outcome, Refusal};
use synod_protocol::message::KeyRange;

use super::ApplyContext;
use crate::quota::Quota;
use crate::storage::Storage;

/// The size of the batch that one `Limit` command counts: the maximum number of keys, and the
/// approximate maximum number of bytes.
const SCAN_BATCH: (u64, u64) = (8_192, 8 << 20);
/// The same limits for one put. The operator's client repeats `Limit` until all keys are counted.
/// Puts count too, so that the count finishes even if that client is interrupted.
const PUT_SCAN_BATCH: (u64, u64) = (16, 16 << 10);

impl<S: Storage> ApplyContext<'_, S> {
    /// Sets the quota, or removes it if `max_bytes` is 0. The outcome shows whether some existing
    /// keys remain to be counted.
    pub(super) fn set_quota(&mut self, max_bytes: u64) -> Outcome {
        let previous = self.authorizer.quota().cloned();
        let quota = (max_bytes > 0).then(|| self.continue_scan(Quota::new(max_bytes, previous), SCAN_BATCH));
        let is_scanning = quota.as_ref().is_some_and(Quota::is_scanning);
        if quota.is_none() {
            self.storage.detach_quota();
        }
        self.store_quota(quota);
        if is_scanning { Outcome::LIMIT_COUNTING } else { Outcome::LIMIT_SET }
    }

    /// Adds these puts to the quota's usage, or refuses them all if they don't fit. The keys must
    /// be distinct. On success the caller must execute the puts.
    #[inline]
    pub(super) fn charge_puts<'k>(
        &mut self,
        puts: impl IntoIterator<Item = (&'k [u8], &'k [u8])>,
    ) -> Result<(), Refusal> {
        if self.authorizer.quota().is_none() { Ok(()) } else { self.charge_within_quota(puts) }
    }

    #[cold]
    fn charge_within_quota<'k>(
        &mut self,
        puts: impl IntoIterator<Item = (&'k [u8], &'k [u8])>,
    ) -> Result<(), Refusal> {
        let Some(quota) = self.authorizer.quota().cloned() else { return Ok(()) };
        let (mut quota, mut has_puts) = (self.continue_scan(quota, PUT_SCAN_BATCH), false);
        quota.forget_past_refusal();

        for (key, value) in puts {
            let value_bytes = self.storage.inspect(key, |before| before.map(|it| it.value.len()));
            quota.release(value_bytes.map_or(0, |bytes| quota.cost(key, bytes)));
            quota.charge(quota.cost(key, value.len()));
            has_puts = true;
        }

        // The usage may still include deleted keys under range tombstones. Collect those keys
        // before refusing the puts.
        while has_puts && quota.is_exceeded() {
            if !self.storage.may_release_quota() {
                Arc::make_mut(self.authorizer).note_refusal(quota.used_bytes());
                return Err(Refusal::FULL);
            }
            let before = self.used_bytes();
            self.collect_step().into_iter().for_each(|keys| self.observer.counted(keys));
            quota.release(before - self.used_bytes());
        }

        self.store_quota(Some(quota));
        Ok(())
    }

    /// Subtracts a deleted key from the quota's usage.
    pub(super) fn release_deleted(&mut self, key: &[u8], value_bytes: usize) {
        if let Some(bytes) = self.authorizer.quota().map(|quota| quota.cost(key, value_bytes)) {
            Arc::make_mut(self.authorizer).release_quota(bytes);
        }
    }

    fn used_bytes(&self) -> u64 {
        self.authorizer.quota().map_or(0, Quota::used_bytes)
    }

    /// Counts the next batch of the keys that existed before the quota.
    fn continue_scan(&self, mut quota: Quota, batch: (u64, u64)) -> Quota {
        quota.continue_scan(batch, |first, visit| {
            let _stopped =
                self.scan(&KeyRange { first, end: None }, &mut |key, record| visit(key, record.value.len()));
        });
        quota
    }

    /// Stores the quota, and adds the change in usage to the state hash, so that learners which
    /// count differently are detected at once. Hashing the total usage wouldn't work: it differs
    /// between correct learners, because each collects tombstones at its own pace.
    fn store_quota(&mut self, quota: Option<Quota>) {
        let delta_bytes =
            quota.as_ref().map_or(0, |quota| quota.used_bytes().wrapping_sub(self.used_bytes()));
        self.hash.quota(delta_bytes);
        Arc::make_mut(self.authorizer).set_quota(quota);
    }
}
