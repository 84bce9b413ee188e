//! Speeds up range counts by caching the number of keys in *spans*, which are disjoint key ranges.
//! A count adds up the spans within its range, and scans only the keys between the spans and at the
//! two ends of the range.
//!
//! A count creates spans as it scans. Each write that creates or deletes a key updates the span
//! that contains the key. A span is a range of keys, not a place in a file, so it stays valid
//! across checkpoints and compactions.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::{Mutex, MutexGuard};
use synod_protocol::message::KeyRange;
use synod_store::Snapshot;

/// A store with fewer keys doesn't use the cache, because a scan is about as fast.
const MIN_STORE_KEYS: u64 = 1_024;
/// A new span has at least this many keys. In a large store it has more, so that about
/// [`USUAL_SPANS`] spans cover all keys.
const MIN_SPAN_KEYS: u64 = 64;
const USUAL_SPANS: u64 = 8_192;
/// A span that has grown by this factor is dropped, so that the next count splits its range again.
const MAX_GROWTH: u64 = 4;
/// The cache is cleared when it exceeds this size, which bounds its memory.
const MAX_BYTES: usize = 4 << 20;
/// The memory that a span takes in addition to its bounds.
const SPAN_BYTES: usize = 160;
/// The cost of stepping over one key or span. It is expressed in bytes, because the work of a count
/// is limited by a number of bytes.
const STEP_BYTES: u64 = 128;
/// The cost of beginning a scan, expressed as bytes read.
const SEEK_BYTES: u64 = 16 << 10;

/// The cache of spans. The storage and its snapshots each have a clone. The clones share one cache
/// until the storage creates or deletes a key (copy on write). While the cache is shared, the spans
/// that a count finds in one snapshot also benefit later snapshots.
#[derive(Clone, Default)]
pub(super) struct SpanCounts(Arc<Shared>);

#[derive(Default)]
struct Shared(Mutex<Spans>);

#[derive(Clone, Default)]
struct Spans {
    /// The spans, by their first keys. They don't overlap.
    all: OrdMap<Bytes, Span>,
    bytes: usize,
}

#[derive(Clone)]
struct Span {
    keys: KeyRange,
    count: u64,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Spans> {
        self.0.lock()
    }
}

impl Clone for Shared {
    fn clone(&self) -> Shared {
        Shared(Mutex::new(self.lock().clone()))
    }
}

impl SpanCounts {
    /// Records that `key` was created (`change` is 1) or deleted (-1), in a store of about `len`
    /// keys.
    pub(super) fn adjust(&mut self, key: &[u8], change: i64, len: u64) {
        let mut spans = Arc::make_mut(&mut self.0).lock();
        let Some(mut span) = spans.containing(key).cloned() else { return };
        span.count = span.count.saturating_add_signed(change);

        if span.count > MAX_GROWTH * span_keys(len) {
            spans.bytes -= span.bytes();
            spans.all.remove(&span.keys.first);
        } else {
            spans.all.insert(span.keys.first.clone(), span);
        }
    }

    /// Implements [`Snapshot::count_slice`] for the snapshot that this cache belongs to.
    pub(super) fn count(
        &self,
        snapshot: &impl Snapshot,
        keys: &KeyRange,
        max_bytes: u64,
    ) -> Option<(u64, Option<Bytes>)> {
        if snapshot.len() < MIN_STORE_KEYS {
            return None;
        }

        let mut spans = self.0.lock();
        let mut next = Some(keys.first.clone()).filter(|first| keys.contains(first));
        let (mut count, mut bytes) = (0, 0);
        while let Some(first) = next.take_if(|_| bytes <= max_bytes) {
            let known = spans.containing(&first);
            let boundary = known.map_or_else(|| spans.first_after(&first), |span| span.keys.end.as_ref());
            let end = boundary.into_iter().chain(&keys.end).min().cloned();
            let part = KeyRange { first, end };

            if let Some(span) = known.filter(|span| span.keys == part) {
                count += span.count;
                bytes += STEP_BYTES;
                next = part.end;
            } else {
                let found = scan(snapshot, &part, max_bytes - bytes);
                let scanned: u64 = found.iter().map(|span| span.count).sum();
                count += scanned;
                bytes += SEEK_BYTES + scanned * STEP_BYTES;
                next = found.last().and_then(|span| span.keys.end.clone());

                // Counts of only a few keys aren't cached, because they would fragment the cache
                // into tiny spans.
                if known.is_none() && count >= MIN_SPAN_KEYS {
                    found.into_iter().for_each(|span| spans.add(span));
                }
                if next != part.end {
                    break;
                }
            }
            next = next.filter(|next| keys.contains(next));
        }
        Some((count, next))
    }
}

/// The number of keys in a new span of a store with `len` keys.
fn span_keys(len: u64) -> u64 {
    (len / USUAL_SPANS).max(MIN_SPAN_KEYS)
}

/// Scans `keys`, stopping after about `max_bytes`, and divides the scanned range into one or more
/// spans. The spans' bounds are copied, so that they don't keep the buffer of a request alive.
fn scan(snapshot: &impl Snapshot, keys: &KeyRange, max_bytes: u64) -> Vec<Span> {
    let full = span_keys(snapshot.len());
    let mut spans = Vec::new();
    let (mut first, mut count) = (Bytes::copy_from_slice(&keys.first), 0);
    let passed =
        snapshot.slice(Bound::Included(&keys.first[..]), keys.end.as_deref(), max_bytes, |key, _| {
            if count == full {
                let end = Bytes::copy_from_slice(key);
                let first = std::mem::replace(&mut first, end.clone());
                spans.push(Span { keys: KeyRange { first, end: Some(end) }, count });
                count = 0;
            }
            count += 1;
            ControlFlow::Continue(())
        });

    let end = match passed {
        Some(last) => KeyRange::one(last).end,
        None => keys.end.as_deref().map(Bytes::copy_from_slice),
    };
    spans.push(Span { keys: KeyRange { first, end }, count });
    spans
}

impl Spans {
    fn containing(&self, key: &[u8]) -> Option<&Span> {
        self.all.get_prev(key).map(|(_, span)| span).filter(|span| span.keys.contains(key))
    }

    /// The first key of the next span after `key`, which must not be in a span.
    fn first_after(&self, key: &[u8]) -> Option<&Bytes> {
        self.all.get_next(key).map(|(first, _)| first)
    }

    fn add(&mut self, span: Span) {
        if self.bytes > MAX_BYTES {
            *self = Spans::default();
        }
        self.bytes += span.bytes();
        self.all.insert(span.keys.first.clone(), span);
    }
}

impl Span {
    fn bytes(&self) -> usize {
        SPAN_BYTES + self.keys.first.len() + self.keys.end.as_ref().map_or(0, Bytes::len)
    }
}
