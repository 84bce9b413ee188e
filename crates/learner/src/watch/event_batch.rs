//! Builds one reply to a watch: its events, and the cursor at which the client continues.
//!
//! The changes of the watched keys are *offered* to a batch in order, and the batch takes as many
//! as fit. So a reply may end in the middle of a revision. Its cursor then also says how many
//! events of that revision the client has. That way, the next reply neither repeats nor skips an
//! event (rule D18).

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::{QueryResult, WatchCursor, WatchEvent};
use synod_protocol::selection::OldValues;
use synod_store::history::History;
use synod_store::{Change, Storage};

use crate::history::{cursor_after, hide_compacted, max_scan_bytes};
use crate::state::State;

/// A client may ask to omit the keys' previous values, but a scan of the history still has to read
/// them. So a batch also ends once the omitted values add up to this many times its `max_bytes`.
const MAX_OMITTED_RATIO: u64 = 2;

pub(super) struct EventBatch {
    /// The cursor in the client's request. The client has all events up to here.
    start: WatchCursor,
    /// The cursor after the last offered change that has fit into the batch.
    end: WatchCursor,
    events: Vec<WatchEvent>,
    bytes: u64,
    /// The limit of `bytes`. A single larger event is sent alone.
    max_bytes: u64,
    old_values: OldValues,
    /// How many more bytes of previous values may be omitted. See `MAX_OMITTED_RATIO`.
    omittable_bytes: u64,
    /// Whether a change didn't fit. No later change may then be added, because that would leave a
    /// gap.
    is_full: bool,
    /// If the client was throttled: milliseconds after which it should retry.
    retry_ms: Option<u64>,
}

impl EventBatch {
    /// Creates a batch that will be offered whole revisions. If `start` is in the middle of a
    /// revision, the batch skips the events that the client already has.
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

    /// Creates a batch that will be offered only the changes after the cursor `start`.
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

    /// The bytes that a change would add to this batch.
    pub(super) fn size_of(&self, change: Change<'_>) -> u64 {
        let omitted = change.before.filter(|_| self.old_values == OldValues::Omitted);
        change.bytes() - omitted.map_or(0, |before| before.value.len() as u64)
    }

    /// Ends the batch here, because its client has used up its memory for replies.
    pub(super) fn throttle(&mut self, retry_ms: u64) {
        (self.is_full, self.retry_ms) = (true, Some(retry_ms));
    }

    /// Adds the next change, if it fits.
    ///
    /// `shared` caches the change's event, so that several batches can share one copy. A batch that
    /// omits previous values caches the event without one. So a batch that needs previous values
    /// must not get the same `shared`.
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
        // An event that the client already has advances the cursor, but isn't sent.
        if self.end > self.start {
            self.bytes += change.bytes();
            let mut event = shared.get_or_insert_with(|| change.to_event()).clone();
            if let (OldValues::Omitted, Some(before)) = (self.old_values, &mut event.before) {
                before.value = Bytes::new();
            }

            // One write may wake thousands of watches, so don't allocate room for several events.
            if self.events.is_empty() {
                self.events.reserve_exact(1);
            }
            self.events.push(event);
        }
    }

    /// Removes the keys' previous values from the events at or below the compacted revision.
    pub(super) fn hide_compacted(&mut self, history: &History) {
        self.events.iter_mut().for_each(|event| hide_compacted(event, history));
    }

    /// Builds the reply. `offered` is the revision up to which the history was scanned.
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
