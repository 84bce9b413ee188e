//! What scans and the index share when they read at an older revision: the result with its limits,
//! and the values that they read again from the history.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::command::Record;
use synod_protocol::metamorphic::Cap;

use super::{EntryOffset, History, HistoryEntry, HistoryReadError, SeekTarget};

/// The maximum number of keys in one result.
pub(super) const MAX_PAGE_KEYS: Cap<usize> = Cap::size(2_000, 1..=4);
/// The memory overhead of one key, in bytes.
pub(super) const KEY_BYTES: usize = 128;
/// The maximum number of values that one request reads again, each with its page of the history.
pub(super) const MAX_LOADS: Cap<usize> = Cap::size(128, 1..=3);
/// A result ends once its values exceed this part of a slice, which is about one reply.
pub(super) const RESULTS_PER_SLICE: u64 = 16;

/// Keys that have changed since a revision, as they were at it.
#[derive(Clone, Debug, Default)]
pub struct UndoRecords {
    /// The records at that revision. `None` for a key that didn't exist then.
    pub records: BTreeMap<Bytes, Option<Record>>,
    /// The first key that this result doesn't cover. `None` if it covers the whole range.
    pub next: Option<Bytes>,
}

/// The values that were last read again. A reply seldom has space for all records of a result, so
/// the next request needs most of them too.
#[derive(Clone, Debug, Default)]
pub(super) struct ValueCache {
    values: BTreeMap<EntryOffset, Bytes>,
    /// Their offsets, oldest first.
    order: VecDeque<EntryOffset>,
    bytes: u64,
}

impl ValueCache {
    pub(super) fn contains(&self, at: EntryOffset) -> bool {
        self.values.contains_key(&at)
    }

    /// The value that the change at `at` has replaced. The cache keeps about `max_bytes`.
    pub(super) fn load(
        &mut self,
        history: &History,
        at: EntryOffset,
        max_bytes: u64,
    ) -> Result<Bytes, HistoryReadError> {
        if let Some(value) = self.values.get(&at) {
            return Ok(value.clone());
        }
        let mut value = None;
        history.read(
            SeekTarget::At(at),
            |_| false,
            |(position, entry)| {
                if let (true, HistoryEntry::Change(change)) = (position.spot == at, entry) {
                    value = change.before.map(|before| Bytes::copy_from_slice(before.value));
                }
                if position.spot < at { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        )?;
        let value = value.ok_or(HistoryReadError::Failed)?;
        while self.bytes > max_bytes
            && let Some(oldest) = self.order.pop_front().and_then(|oldest| self.values.remove(&oldest))
        {
            self.bytes -= (KEY_BYTES + oldest.len()) as u64;
        }
        self.bytes += (KEY_BYTES + value.len()) as u64;
        self.order.push_back(at);
        self.values.insert(at, value.clone());
        Ok(value)
    }
}
