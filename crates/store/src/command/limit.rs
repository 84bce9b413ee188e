//! Limit: how many bytes all keys and values may take. Beyond that, puts are refused.
//!
//! Engines know their size only roughly, and each differently. So the state counts the bytes
//! itself, but only while there is a limit. Keys that were there before are counted in their order,
//! a part with each Limit and each put: no command takes long, however many there are.
//!
//! Keys that wait for a sweep stay in the count until it reaches them. A put that doesn't fit
//! sweeps on until it does, or until the count is exact. So no outcome depends on the pace (S7).

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_protocol::command::{Outcome, Refusal};
use synod_protocol::message::{Keys, Total};

use super::{State, kind};
use crate::guard::Guard;
use crate::storage::Storage;

/// Keys, and bytes, that one Limit counts.
const PART: (u64, u64) = (8_192, 8 << 20);
/// The same for a put. So the count ends, even if the operator's command was interrupted.
const SMALL_PART: (u64, u64) = (16, 16 << 10);

/// The limit, and the bytes of keys and values.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Count {
    most_bytes: u64,
    bytes: u64,
    /// Keys from here on aren't counted. Absent once all are.
    next: Option<Bytes>,
}

impl Count {
    pub(crate) fn total(&self) -> Total {
        Total { most_bytes: self.most_bytes, bytes: self.bytes, is_counted: self.next.is_none() }
    }

    /// Takes the bytes of a removed key out of the count.
    pub(crate) fn free(guard: &mut Arc<Guard>, bytes: u64) {
        if let Some(count) = &mut Arc::make_mut(guard).count {
            count.bytes = count.bytes.saturating_sub(bytes);
        }
    }

    /// Bytes that a key adds with a value of this length.
    pub(crate) fn of(&self, key: &[u8], value_bytes: usize) -> u64 {
        if self.next.as_deref().is_none_or(|next| key < next) { (key.len() + value_bytes) as u64 } else { 0 }
    }
}

impl<S: Storage> State<'_, S> {
    pub(super) fn limit(&mut self, most_bytes: u64) -> Outcome {
        let known = self.guard.count.clone();
        let known = known.unwrap_or(Count { most_bytes, bytes: 0, next: Some(Bytes::new()) });
        let count = (most_bytes > 0).then(|| self.count_on(Count { most_bytes, ..known }, PART));
        let goes_on = count.as_ref().is_some_and(|count| count.next.is_some());
        if count.is_none() {
            self.storage.forget_total();
        }
        self.keep_count(count);
        if goes_on { Outcome::Renewed } else { Outcome::RightsChanged }
    }

    /// Counts puts of different keys that will surely be done next, or refuses them.
    #[inline]
    pub(super) fn count_puts<'k>(
        &mut self,
        puts: impl IntoIterator<Item = (&'k [u8], &'k [u8])>,
    ) -> Result<(), Refusal> {
        if self.guard.count.is_none() { Ok(()) } else { self.count_within_limit(puts) }
    }

    #[cold]
    fn count_within_limit<'k>(
        &mut self,
        puts: impl IntoIterator<Item = (&'k [u8], &'k [u8])>,
    ) -> Result<(), Refusal> {
        let Some(count) = self.guard.count.clone() else { return Ok(()) };
        let (mut count, mut has_puts) = (self.count_on(count, SMALL_PART), false);
        for (key, value) in puts {
            let mut before = 0;
            let _all = self.each(&Keys::one(Bytes::copy_from_slice(key)).borrowed(), &mut |_, record| {
                before = count.of(key, record.value.len());
                ControlFlow::Continue(())
            });
            count.bytes = count.bytes.saturating_sub(before).saturating_add(count.of(key, value.len()));
            has_puts = true;
        }
        while has_puts && count.bytes > count.most_bytes {
            if !self.storage.frees_bytes() {
                return Err(Refusal::FULL);
            }
            let before = self.counted_bytes();
            self.sweep().into_iter().for_each(|keys| self.witness.counted(keys));
            count.bytes = count.bytes.saturating_sub(before - self.counted_bytes());
        }
        self.keep_count(Some(count));
        Ok(())
    }

    /// A key was removed.
    pub(super) fn count_removed(&mut self, key: &[u8], value_bytes: usize) {
        if let Some(bytes) = self.guard.count.as_ref().map(|count| count.of(key, value_bytes)) {
            Count::free(self.guard, bytes);
        }
    }

    fn counted_bytes(&self) -> u64 {
        self.guard.count.as_ref().map_or(0, |count| count.bytes)
    }

    /// Counts the next part of the keys.
    fn count_on(&self, mut count: Count, (mut keys, part_bytes): (u64, u64)) -> Count {
        let Some(first) = count.next.take() else { return count };
        let end_bytes = count.bytes.saturating_add(part_bytes);
        let _some = self.each(&Keys { first: &first[..], end: None }, &mut |key, record| {
            if keys == 0 || count.bytes >= end_bytes {
                count.next = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            keys -= 1;
            count.bytes = count.bytes.saturating_add(count.of(key, record.value.len()));
            ControlFlow::Continue(())
        });
        count
    }

    /// S7: learners that count differently notice it at once. Only the change is the same for all.
    fn keep_count(&mut self, count: Option<Count>) {
        let more_bytes = count.as_ref().map_or(0, |count| count.bytes.wrapping_sub(self.counted_bytes()));
        self.hash.parts([&[kind::COUNT], &more_bytes.to_le_bytes()]);
        Arc::make_mut(self.guard).count = count;
    }
}
