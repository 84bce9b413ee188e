//! Lists a short digest of each key's record. If two learners' states have diverged, an operator
//! compares these digests to find the keys that differ.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use synod_protocol::{Control, KeyDigest};
use synod_store::Storage;

/// Bytes of keys and values that are read for one page.
const PAGE_BYTES: u64 = 1 << 20;
/// Bytes that a digest takes in addition to its key.
const DIGEST_BYTES: usize = 48;

/// Returns one page of digests for the keys that sort after `after`.
pub(crate) fn digest_page(storage: &impl Storage, after: Option<Bytes>) -> Control {
    let first = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let (mut digests, mut bytes) = (Vec::new(), 0);
    let scanned_upto = storage.slice(first, None, PAGE_BYTES, |key, record| {
        digests.push(KeyDigest::new(key, record.stamp, record.value));
        bytes += (DIGEST_BYTES + key.len() + record.value.len()) as u64;
        if bytes < PAGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    let next = if bytes < PAGE_BYTES { scanned_upto } else { digests.last().map(|last| last.key.clone()) };
    Control::Digests(digests, next)
}
