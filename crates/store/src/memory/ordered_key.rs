//! The entries of the ordered index: a key with an inline prefix, and the key's cell.
//!
//! The first bytes of each key are in the tree's nodes, as numbers. So most comparisons follow no
//! pointer, and don't wait for memory.

use std::cmp::Ordering;
use std::sync::Arc;

/// Bytes of a key that are in the tree's node.
const PREFIX_BYTES: usize = 16;
/// The cell of a key that was deleted.
const DELETED: u32 = u32::MAX;

/// The first bytes of a key as numbers, filled up with zeros. They are ordered as the keys.
fn prefix(key: &[u8]) -> [u64; 2] {
    let mut bytes = [0; PREFIX_BYTES];
    let length = key.len().min(PREFIX_BYTES);
    bytes[..length].copy_from_slice(&key[..length]);
    let number = u128::from_be_bytes(bytes);
    [(number >> 64) as u64, number as u64]
}

fn suffix(key: &[u8]) -> &[u8] {
    key.get(PREFIX_BYTES..).unwrap_or_default()
}

/// About how many bytes the ordered index takes for `key`. Nodes are about two thirds full, and a
/// suffix has reference counts and the allocator's header.
pub(super) fn index_bytes(key: &[u8]) -> u64 {
    let suffix_bytes = match suffix(key).len() {
        0 => 0,
        length => length + 32,
    };
    (size_of::<OrderedKey>() * 8 / 5 + suffix_bytes) as u64
}

/// Compares two keys by their parts. If the prefixes are equal, a key that ends within them comes
/// first.
fn order(one: ([u64; 2], usize, &[u8]), other: ([u64; 2], usize, &[u8])) -> Ordering {
    let prefix_length = |length: usize| length.min(PREFIX_BYTES);
    one.0
        .cmp(&other.0)
        .then_with(|| prefix_length(one.1).cmp(&prefix_length(other.1)))
        .then_with(|| one.2.cmp(other.2))
}

/// A key and its cell. Comparisons look only at the key.
#[derive(Clone, Debug)]
pub(super) struct OrderedKey {
    prefix: [u64; 2],
    /// The bytes after the prefix.
    suffix: Option<Arc<[u8]>>,
    /// How many bytes of the prefix belong to the key.
    prefix_length: u8,
    /// Where its record is.
    pub(super) cell: u32,
}

impl OrderedKey {
    pub(super) fn new(key: &[u8], cell: u32) -> OrderedKey {
        let suffix = suffix(key);
        OrderedKey {
            prefix: prefix(key),
            suffix: (!suffix.is_empty()).then(|| Arc::from(suffix)),
            prefix_length: key.len().min(PREFIX_BYTES) as u8,
            cell,
        }
    }

    /// The same key, marked as deleted.
    pub(super) fn to_deleted(&self) -> OrderedKey {
        OrderedKey { cell: DELETED, ..self.clone() }
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.cell == DELETED
    }

    /// The key.
    pub(super) fn key(&self) -> Vec<u8> {
        let [first, second] = self.prefix.map(u64::to_be_bytes);
        let mut key = [first, second].concat();
        key.truncate(self.prefix_length.into());
        key.extend_from_slice(self.suffix.as_deref().unwrap_or_default());
        key
    }

    fn parts(&self) -> ([u64; 2], usize, &[u8]) {
        (self.prefix, self.prefix_length.into(), self.suffix.as_deref().unwrap_or_default())
    }
}

impl PartialEq for OrderedKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for OrderedKey {}

impl PartialOrd for OrderedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for OrderedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        order(self.parts(), other.parts())
    }
}

/// A key to look up.
#[derive(Clone, Copy)]
pub(super) struct LookupKey<'a> {
    prefix: [u64; 2],
    key: &'a [u8],
}

impl<'a> LookupKey<'a> {
    pub(super) fn new(key: &'a [u8]) -> LookupKey<'a> {
        LookupKey { prefix: prefix(key), key }
    }

    /// How this key sorts relative to `ordered`.
    #[inline]
    pub(super) fn compare(&self, ordered: &OrderedKey) -> Ordering {
        order((self.prefix, self.key.len(), suffix(self.key)), ordered.parts())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordered_keys_are_in_the_order_of_their_keys() {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        for length in [0, 1, 2, 15, 16, 17, 18, 40] {
            for byte in [0, 1, 255] {
                let mut key = vec![0; length];
                keys.push(key.clone());
                for at in [0, length / 2, length.saturating_sub(1)] {
                    key.get_mut(at).into_iter().for_each(|found| *found = byte);
                    keys.push(key.clone());
                }
            }
        }
        for one in &keys {
            for other in &keys {
                let (ordered, lookup) = (OrderedKey::new(other, 1), LookupKey::new(one));
                assert_eq!(OrderedKey::new(one, 2).cmp(&ordered), one.cmp(other), "{one:?} and {other:?}");
                assert_eq!(lookup.compare(&ordered), one.cmp(other), "{one:?} and {other:?}");
            }
        }
    }
}
