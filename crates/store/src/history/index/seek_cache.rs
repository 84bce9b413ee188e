//! Remembers where the latest lookups in a run of the history's index have ended.
//!
//! Each page of a list looks up its first key in every run. A run with few keys in the list's range
//! gives the same answer for many pages. With this cache, it is read again only when the list has
//! reached its next key.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

/// The number of lookups that are remembered, which is how many lists can benefit at once.
const MAX_SEEKS: usize = 8;
/// A longer key isn't remembered whole, which bounds the memory (rule I14).
const MAX_KEY_BYTES: usize = 512;

/// The lookups, least recently used first.
#[derive(Debug, Default)]
pub(super) struct SeekCache(Mutex<VecDeque<Seek>>);

/// The run has no key that is at least `first`, and less than `next`.
#[derive(Debug)]
struct Seek {
    first: Bytes,
    next: Bytes,
}

impl SeekCache {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Seek>> {
        self.0.lock()
    }

    /// Records that a lookup of `first` has ended at the key `next`.
    pub(super) fn insert(&self, first: &[u8], next: &[u8]) {
        let next = &next[..next.len().min(MAX_KEY_BYTES)];
        if first >= next || first.len() > MAX_KEY_BYTES {
            return;
        }

        let mut seeks = self.lock();
        if seeks.len() >= MAX_SEEKS {
            seeks.pop_front();
        }
        seeks.push_back(Seek { first: Bytes::copy_from_slice(first), next: Bytes::copy_from_slice(next) });
    }

    /// A lower bound on the key at which a lookup of `first` would end, if one is known.
    pub(super) fn lower_bound(&self, first: &[u8]) -> Option<Bytes> {
        let mut seeks = self.lock();
        let place = seeks.iter().rposition(|seek| &seek.first[..] <= first && first < &seek.next[..])?;
        let seek = seeks.remove(place)?;
        let next = seek.next.clone();
        seeks.push_back(seek);
        Some(next)
    }
}
