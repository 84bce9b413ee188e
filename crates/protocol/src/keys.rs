//! Keys, ranges of keys, and what is stored under a key.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{LeaseId, Revision};

/// Neighbouring keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Keys<B = Bytes> {
    /// The first key that may be among them.
    pub first: B,
    /// The first key behind them; without it they reach to the last key.
    pub end: Option<B>,
}

impl<B: AsRef<[u8]>> Keys<B> {
    /// Whether there can be none.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end.as_ref() <= self.first.as_ref())
    }

    /// The same, borrowed.
    pub fn borrowed(&self) -> Keys<&[u8]> {
        Keys { first: self.first.as_ref(), end: self.end.as_ref().map(AsRef::as_ref) }
    }

    /// Whether `key` is among them.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.first.as_ref() && self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }

    /// The key, if there can be only one.
    pub fn single(&self) -> Option<&[u8]> {
        let (first, end) = (self.first.as_ref(), self.end.as_ref()?.as_ref());
        (end.split_last() == Some((&0, first))).then_some(first)
    }
}

impl Keys {
    /// What all of them begin with; for a single key, the key itself.
    pub fn stem(&self) -> Bytes {
        let Keys { first, end } = self;
        let Some(end) = end else { return Bytes::new() };
        let common = first.iter().zip(end).take_while(|(first, end)| first == end).count();
        // Up to the next letter, all begin with this one.
        let next = first.get(common).and_then(|letter| letter.checked_add(1));
        let more = end.len() == common + 1 && next == end.last().copied();
        first.slice(..common + usize::from(more))
    }

    /// No key at all.
    pub fn none() -> Keys {
        Keys::range(Bytes::new(), Bytes::new())
    }

    /// All keys.
    pub fn all() -> Keys {
        Keys { first: Bytes::new(), end: None }
    }

    /// One key alone.
    pub fn one(key: impl Into<Bytes>) -> Keys {
        let first = key.into();
        let end = Some([&first[..], &[0]].concat().into());
        Keys { first, end }
    }

    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Keys {
        let first = prefix.into();
        // Behind them lies the prefix with its last byte raised; a byte 255 can't be raised.
        let raised = first.iter().rposition(|byte| *byte < u8::MAX);
        let end = raised.map(|at| [&first[..at], &[first[at] + 1]].concat().into());
        Keys { first, end }
    }

    /// From `first` on, up to `end`, which isn't among them.
    pub fn range(first: impl Into<Bytes>, end: impl Into<Bytes>) -> Keys {
        Keys { first: first.into(), end: Some(end.into()) }
    }
}

/// A key's revisions and version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// The revision that created the key. A key that was deleted and set again is created anew.
    pub created: Revision,
    /// The revision that set its value.
    pub modified: Revision,
    /// How often it was set since it was created, the first time included.
    pub version: u64,
}

/// A key's value, with its revisions and version.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    /// Its revisions and version.
    pub stamp: Stamp,
    /// The value.
    pub value: Bytes,
    /// The lease that the key is attached to. Storage doesn't keep it with the value: whoever tells
    /// a client of a record adds it.
    pub lease: Option<LeaseId>,
}

/// A key with its record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Found {
    /// The key.
    pub key: Bytes,
    /// Its record; the value is empty where only keys are wanted.
    pub record: Record,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_holds_what_begins_with_it_and_nothing_else() {
        let words: [&[u8]; 8] = [b"", b"a", b"ab", b"ab\0", b"ab\xff\xff", b"ac", b"\xff", b"\xff\xff1"];
        for prefix in words {
            let keys = Keys::prefix(prefix);
            for word in words {
                assert_eq!(keys.contains(word), word.starts_with(prefix), "{prefix:?} {word:?}");
            }
        }
        let one = Keys::one("ab");
        let held: Vec<_> = words.into_iter().filter(|word| one.contains(word)).collect();
        assert_eq!(held, [b"ab"]);
    }
}
