//! A cache of key ranges that are known to be empty. Scans seek past them instead of stepping over
//! each deleted key. If the cache forgets a range, scans are slower but still correct.

use bytes::Bytes;
use imbl::OrdMap;
use synod_protocol::message::KeyRange;

/// The cache is cleared when it exceeds this many bytes, which keeps its memory bounded (rule I14).
const MAX_BYTES: usize = 2 << 20;
/// The estimated memory for one range, excluding the bytes of its bounds.
const RANGE_BYTES: usize = 128;

/// A set of empty key ranges, which neither overlap nor touch. A clone shares the memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct EmptyRanges {
    by_first: OrdMap<Bytes, KeyRange>,
    bytes: usize,
}

impl EmptyRanges {
    /// The empty range that contains `key`, if any.
    pub fn containing(&self, key: &[u8]) -> Option<&KeyRange> {
        self.by_first.get_prev(key).map(|(_, range)| range).filter(|range| range.contains(key))
    }

    /// All ranges, in order.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.by_first.values()
    }

    /// Records that a range is empty, and merges it with the ranges that it touches.
    pub fn add(&mut self, keys: KeyRange<&[u8]>) {
        if keys.is_empty() {
            return;
        }

        let mut new =
            KeyRange { first: Bytes::copy_from_slice(keys.first), end: keys.end.map(Bytes::copy_from_slice) };
        while let Some(old) = self.last_touching(&new).cloned() {
            self.remove(&old);
            new.first = new.first.min(old.first);
            new.end = new.end.zip(old.end).map(|(one, other)| one.max(other));
        }
        self.insert(new);
    }

    /// Records that `key` was just put, by splitting the empty range that contains it.
    pub fn fill(&mut self, key: &[u8]) {
        let Some(range) = self.containing(key).cloned() else { return };
        self.remove(&range);

        let put = KeyRange::one(Bytes::copy_from_slice(key));
        self.insert(KeyRange::range(range.first, put.first));
        self.insert(KeyRange { first: put.end.expect("one key has an end"), end: range.end });
    }

    fn last_touching(&self, keys: &KeyRange) -> Option<&KeyRange> {
        let last = match &keys.end {
            Some(end) => self.by_first.get_prev(end)?.1,
            None => &self.by_first.get_max()?.1,
        };
        last.end.as_ref().is_none_or(|end| *end >= keys.first).then_some(last)
    }

    fn insert(&mut self, range: KeyRange) {
        if self.bytes > MAX_BYTES {
            *self = EmptyRanges::default();
        }
        if !range.is_empty() {
            self.bytes += bytes_of(&range);
            self.by_first.insert(range.first.clone(), range);
        }
    }

    fn remove(&mut self, range: &KeyRange) {
        self.bytes -= bytes_of(range);
        self.by_first.remove(&range.first);
    }
}

fn bytes_of(range: &KeyRange) -> usize {
    RANGE_BYTES + range.first.len() + range.end.as_ref().map_or(0, Bytes::len)
}
