//! Ranges that are known to have no keys, because all were deleted lately. Scans jump over them.
//!
//! Only a few are remembered, and only in memory. Forgetting one costs time, and nothing else.

use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::cap::Cap;
use synod_protocol::message::Keys;

/// Most ranges that are remembered.
const MOST: Cap<usize> = Cap::part(16, 1..=3);

/// Ranges that don't touch each other, the oldest first. Cloning costs next to nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gaps(Arc<Vec<Keys>>);

impl Gaps {
    /// The range in which `key` lies.
    pub(crate) fn around(&self, key: &[u8]) -> Option<&Keys> {
        self.0.iter().find(|gap| gap.contains(key))
    }

    /// This range has no keys. It becomes one with those that it touches.
    pub(crate) fn add(&mut self, mut new: Keys) {
        let gaps = Arc::make_mut(&mut self.0);
        let reaches = |one: &Keys, other: &Keys| one.end.as_ref().is_none_or(|end| *end >= other.first);
        while let Some(at) = gaps.iter().position(|gap| reaches(gap, &new) && reaches(&new, gap)) {
            let Keys { first, end } = gaps.remove(at);
            new = Keys {
                first: first.min(new.first),
                end: end.zip(new.end).map(|(one, other)| one.max(other)),
            };
        }
        gaps.push(new);
        gaps.drain(..gaps.len().saturating_sub(MOST.get()));
    }

    /// `key` was put: its range falls in two.
    pub(crate) fn fill(&mut self, key: &[u8]) {
        let Some(at) = self.0.iter().position(|gap| gap.contains(key)) else { return };
        let (gap, put) = (Arc::make_mut(&mut self.0).remove(at), Keys::one(Bytes::copy_from_slice(key)));
        self.add(Keys::range(gap.first, put.first));
        self.add(Keys { first: put.end.expect("one key has an end"), end: gap.end });
    }
}
