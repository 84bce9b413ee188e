//! `KeyBounds`, which lets Rust's range expressions specify ranges of keys in a namespace.

use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

/// A range of keys in a [`Namespace`](crate::Namespace), such as `"a".."m"`, `&first..` or `..`. To
/// begin after a key, write `(Bound::Excluded(key), Bound::Unbounded)`.
// This trait exists because with `RangeBounds<K>`, the compiler couldn't infer `K` from `..` or
// from a range of references.
pub trait KeyBounds {
    /// The start and the end, without the namespace's prefix.
    fn key_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>);
}

impl KeyBounds for RangeFull {
    fn key_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Unbounded, Bound::Unbounded)
    }
}

macro_rules! key_bounds {
    ($($range:ty),+) => {$(
        impl<K: AsRef<[u8]>> KeyBounds for $range {
            fn key_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
                (self.start_bound().map(K::as_ref), self.end_bound().map(K::as_ref))
            }
        }
    )+};
}

key_bounds!(Range<K>, RangeFrom<K>, RangeInclusive<K>, RangeTo<K>, RangeToInclusive<K>, (Bound<K>, Bound<K>));
