//! Reads the runs of a tree as one, forwards only.
//!
//! Most keys of a scan come from one large run, beside many small ones. So a run stays on top of
//! the heap while it has the next key, which takes two comparisons however many runs there are.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use lsm_tree::Result;

use super::internals::InternalValue;

/// Yields all entries in order, and those of one key newest first. It is of no use after an error.
pub(super) struct RunHeap<I> {
    runs: Vec<I>,
    /// How many runs have been asked for their first entry.
    begun: usize,
    heads: BinaryHeap<Head>,
}

/// The next entry of a run. The earliest is the greatest.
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
