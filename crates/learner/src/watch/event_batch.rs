//! The events of one reply to a watch, and the cursor at which the client continues.
//!
//! A reply may end within a revision. Its cursor then counts the events of that revision that the
//! client has, so that the next reply neither repeats nor skips one (D18).

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::{QueryResult, WatchCursor, WatchEvent};
use synod_protocol::selection::OldValues;
use synod_store::history::History;
use synod_store::{Change, Storage};

use crate::history::{cursor_after, hide_compacted, max_scan_bytes};
use crate::state::State;

/// A scan for one reply passes omitted old values of at most this many times the reply's limit.
const MAX_OMITTED_RATIO: u64 = 2;

pub(super) struct EventBatch {
    /// The client's cursor: it has all events up to here.
    start: WatchCursor,
    /// The cursor after the last change that was offered and fitted.
    end: WatchCursor,
    events: Vec<WatchEvent>,
    bytes: u64,
    /// The limit of `bytes`. A single larger event is sent alone.
    max_bytes: u64,
    old_values: OldValues,
    /// How many more bytes of old values may be skipped. History pages hold them inline, so this
    /// bounds the time of a scan.
    omittable_bytes: u64,
    /// Whether a change was left out, so that no later one may be added.
    is_full: bool,
    /// If the client was throttled: milliseconds after which it should retry.
    retry_ms: Option<u64>,
}

impl EventBatch {
    /// A batch to which the changes of the watched keys will be offered from the start of the
    /// cursor's next revision, including those that the client has.
    pub(super) fn new<S: Storage>(start: WatchCursor, old_values: OldValues, state: &State<S>) -> EventBatch {
        EventBatch {
            start,
            end: cursor_after(start.revision),
            events: Vec::new(),
            bytes: 0,
            max_bytes: max_scan_bytes(state),
            old_values,
            omittable_bytes: u64::MAX,
            is_full: false,
            retry_ms: None,
        }
    }

    /// A batch to which only the changes after the cursor will be offered.
    pub(super) fn resuming<S: Storage>(
        start: WatchCursor,
        old_values: OldValues,
        state: &State<S>,
    ) -> EventBatch {
        let omittable_bytes = MAX_OMITTED_RATIO * max_scan_bytes(state);
        EventBatch { end: start, omittable_bytes, ..EventBatch::new(start, old_values, state) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Ends the batch here, because its client is throttled.
    pub(super) fn throttle(&mut self, retry_ms: u64) {
        (self.is_full, self.retry_ms) = (true, Some(retry_ms));
    }

    /// Adds the next change, if it fits. Batches share one copy of its event, which may lack the
    /// old value only if all of them omit it.
    pub(super) fn push(&mut self, mut change: Change<'_>, shared: &mut Option<WatchEvent>) {
        if self.is_full || change.revision <= self.start.revision {
            return;
        }
        if change.revision > self.end.revision.next() {
            self.end = cursor_after(Revision(change.revision.0 - 1));
        }

        if let (OldValues::Omitted, Some(before)) = (self.old_values, &mut change.before) {
            self.omittable_bytes = self.omittable_bytes.saturating_sub(before.value.len() as u64);
            before.value = &[];
        }
        let fits = self.bytes + change.bytes() <= self.max_bytes && self.omittable_bytes > 0;
        self.is_full = !self.events.is_empty() && !fits;
        if self.is_full {
            return;
        }
        self.end.more += 1;
        // Events that the client has are counted, but not sent.
        if self.end > self.start {
            self.bytes += change.bytes();
            let mut event = shared.get_or_insert_with(|| change.to_event()).clone();
            if let (OldValues::Omitted, Some(before)) = (self.old_values, &mut event.before) {
                before.value = Bytes::new();
            }
            self.events.push(event);
        }
    }

    /// Removes the previous records that a compaction has hidden.
    pub(super) fn hide_compacted(&mut self, history: &History) {
        self.events.iter_mut().for_each(|event| hide_compacted(event, history));
    }

    /// The reply, after all changes up to revision `offered` were offered.
    pub(super) fn into_result(self, offered: Revision) -> QueryResult {
        if let Some(retry_ms) = self.retry_ms.filter(|_| self.events.is_empty()) {
            return QueryResult::Busy { retry_ms };
        }
        QueryResult::Changes {
            events: self.events,
            upto: if self.is_full { self.end } else { cursor_after(offered) },
        }
    }
}
