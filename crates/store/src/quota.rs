//! The storage quota: a limit on the total bytes of all keys and values, like etcd's backend quota
//! (A8: puts are refused at the quota).
//!
//! All learners must refuse the same puts, but storage engines know their size only roughly, and
//! each measures it differently. So the replicated state counts the bytes itself, though only while
//! a quota is set. When a quota is first set, an *initial scan* adds up the existing keys, a batch
//! at a time and in key order. [`crate::command`] drives that scan.

use std::hash::{Hash, Hasher};
use std::ops::ControlFlow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_protocol::message::SizeQuota;

/// The storage quota and its usage. Snapshots encode the fields in this order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Quota {
    max_bytes: u64,
    /// Bytes of the keys and values counted so far.
    used_bytes: u64,
    /// The first key that the initial scan has not counted. `None` once the scan is complete.
    scan_from: Option<Bytes>,
    #[serde(skip)]
    refused: RefusedBytes,
}

/// The number of bytes that the last refused write would have added. It is used only to report that
/// the store is full, for as long as that write still wouldn't fit. It is not part of the
/// replicated state, so all values of this type compare equal and hash alike.
#[derive(Clone, Copy, Debug, Default, Eq)]
struct RefusedBytes(u64);

impl PartialEq for RefusedBytes {
    fn eq(&self, _: &RefusedBytes) -> bool {
        true
    }
}

impl Hash for RefusedBytes {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Quota {
    /// A quota of `max_bytes`. It inherits the usage of `previous`, or starts a new scan if there
    /// is no previous quota.
    pub(crate) fn new(max_bytes: u64, previous: Option<Quota>) -> Quota {
        match previous {
            Some(previous) => Quota { max_bytes, ..previous },
            None => {
                Quota { max_bytes, used_bytes: 0, scan_from: Some(Bytes::new()), refused: RefusedBytes(0) }
            }
        }
    }

    /// The quota and its usage, as reported to clients.
    pub(crate) fn usage(&self) -> SizeQuota {
        SizeQuota { most_bytes: self.max_bytes, bytes: self.used_bytes, is_counted: !self.is_scanning() }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.used_bytes > self.max_bytes
    }

    /// Records that a write was refused that would have raised the usage to `wanted_bytes`.
    pub(crate) fn note_refusal(&mut self, wanted_bytes: u64) {
        let added = wanted_bytes.saturating_sub(self.used_bytes);
        // Ignore a write that is larger than the whole quota. It can never fit, so the store would
        // be reported as full forever.
        if added <= self.max_bytes {
            self.refused = RefusedBytes(added);
        }
    }

    /// Whether the usage is beyond the quota, or would be with the latest refused write.
    pub(crate) fn is_refusing(&self) -> bool {
        self.used_bytes.saturating_add(self.refused.0) > self.max_bytes
    }

    /// Forgets the last refused write if it would fit by now. Otherwise that old write could make
    /// the store be reported as full again when the usage grows.
    pub(crate) fn forget_past_refusal(&mut self) {
        if !self.is_refusing() {
            self.refused = RefusedBytes(0);
        }
    }

    /// Whether the initial scan still has keys to count.
    pub(crate) fn is_scanning(&self) -> bool {
        self.scan_from.is_some()
    }

    /// The number of bytes that `key` contributes to the usage, with a value of this length. It is
    /// 0 if the initial scan has not reached the key, because the scan will count the key later.
    pub(crate) fn cost(&self, key: &[u8], value_bytes: usize) -> u64 {
        let is_counted = self.scan_from.as_deref().is_none_or(|next| key < next);
        if is_counted { (key.len() + value_bytes) as u64 } else { 0 }
    }

    pub(crate) fn charge(&mut self, bytes: u64) {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
    }

    pub(crate) fn release(&mut self, bytes: u64) {
        self.used_bytes = self.used_bytes.saturating_sub(bytes);
    }

    /// Continues the initial scan for at most `max_keys` keys and about `max_bytes` bytes. The
    /// closure `scan` reads the storage. It gets a start key and a visitor, and must call the
    /// visitor with each key and the length of its value, from the start key on, until the visitor
    /// breaks.
    pub(crate) fn continue_scan(
        &mut self,
        (mut max_keys, max_bytes): (u64, u64),
        scan: impl FnOnce(&[u8], &mut dyn FnMut(&[u8], usize) -> ControlFlow<()>),
    ) {
        let Some(first) = self.scan_from.take() else { return };
        let end_bytes = self.used_bytes.saturating_add(max_bytes);
        scan(&first, &mut |key, value_bytes| {
            if max_keys == 0 || self.used_bytes >= end_bytes {
                self.scan_from = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            max_keys -= 1;
            self.charge(self.cost(key, value_bytes));
            ControlFlow::Continue(())
        });
    }
}
