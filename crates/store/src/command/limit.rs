//! Limit: how many bytes all keys and values may take. Beyond that, puts are refused.
//!
//! Engines know their size only roughly, and each differently. So the state counts the bytes
//! itself, but only while there is a limit. Keys that were there before are counted in their order,
//! a part with each Limit and each put: no command takes long, however many there are.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_protocol::command::{Outcome, Refusal};
use synod_protocol::message::{Keys, Total};

use super::{State, kind};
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

    /// Bytes that a key adds with a value of this length.
    fn of(&self, key: &[u8], value_bytes: usize) -> u64 {
        if self.next.as_deref().is_none_or(|next| key < next) { (key.len() + value_bytes) as u64 } else { 0 }
    }
}

impl<S: Storage> State<'_, S> {
    pub(super) fn limit(&mut self, most_bytes: u64) -> Outcome {
        let known = self.guard.count.clone();
        let known = known.unwrap_or(Count { most_bytes, bytes: 0, next: Some(Bytes::new()) });
        let count = (most_bytes > 0).then(|| self.count_on(Count { most_bytes, ..known }, PART));
        let goes_on = count.as_ref().is_some_and(|count| count.next.is_some());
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
        if has_puts && count.bytes > count.most_bytes {
            return Err(Refusal::FULL);
        }
        self.keep_count(Some(count));
        Ok(())
    }

    /// A key was removed.
    pub(super) fn count_removed(&mut self, key: &[u8], value_bytes: usize) {
        if self.guard.count.is_some()
            && let Some(count) = &mut Arc::make_mut(self.guard).count
        {
            count.bytes = count.bytes.saturating_sub(count.of(key, value_bytes));
        }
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

    /// S7: learners that count differently notice it at once.
    fn keep_count(&mut self, count: Option<Count>) {
        self.hash.parts([&[kind::COUNT], &count.as_ref().map_or(0, |count| count.bytes).to_le_bytes()]);
        Arc::make_mut(self.guard).count = count;
    }
}
