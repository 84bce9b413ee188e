//! A k-way merge that reads the *runs* of an LSM tree as one sorted sequence, forwards only. A run
//! is a sorted sequence of tables whose keys don't overlap.
//!
//! Most keys of a scan come from one large run, and the other runs are small. So the top of the
//! heap is updated in place, instead of being popped and pushed again. While one run keeps
//! supplying the next key, that costs two comparisons per key, regardless of the number of runs.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use lsm_tree::Result;

use super::internals::InternalValue;

/// Yields all entries in key order, and the entries of each key newest first. The iterator must not
/// be used after an error.
pub(super) struct RunHeap<I> {
    runs: Vec<I>,
    /// The number of runs whose first entry has been read.
    begun: usize,
    heads: BinaryHeap<Head>,
}

/// The next entry of a run. The entry to yield first compares as the greatest, because `BinaryHeap`
/// is a max-heap.
struct Head {
    entry: InternalValue,
    run: usize,
}

impl<I: Iterator<Item = Result<InternalValue>>> RunHeap<I> {
    pub(super) fn new(runs: Vec<I>) -> RunHeap<I> {
        RunHeap { heads: BinaryHeap::with_capacity(runs.len()), runs, begun: 0 }
    }

    fn advance(&mut self) -> Result<Option<InternalValue>> {
        while let Some(run) = self.runs.get_mut(self.begun) {
            if let Some(entry) = run.next().transpose()? {
                self.heads.push(Head { entry, run: self.begun });
            }
            self.begun += 1;
        }

        let Some(mut top) = self.heads.peek_mut() else { return Ok(None) };
        let entry = match self.runs[top.run].next().transpose()? {
            Some(next) => std::mem::replace(&mut top.entry, next),
            None => PeekMut::pop(top).entry,
        };
        Ok(Some(entry))
    }
}

impl<I: Iterator<Item = Result<InternalValue>>> Iterator for RunHeap<I> {
    type Item = Result<InternalValue>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

impl Ord for Head {
    fn cmp(&self, other: &Head) -> Ordering {
        let (own, other) = (&self.entry.key, &other.entry.key);
        other.user_key[..].cmp(&own.user_key[..]).then(own.seqno.cmp(&other.seqno))
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Head) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head {
    fn eq(&self, other: &Head) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head {}
