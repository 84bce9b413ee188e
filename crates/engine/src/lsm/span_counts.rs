//! A cache of how many keys some spans of the key space have. A count adds up the spans within its
//! range, and scans only what lies between them and at its two ends.
//!
//! Counts make the spans as they scan, and each write that creates or deletes a key keeps them
//! exact. They describe keys and not tables, so they outlast checkpoints and merges.

use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use imbl::OrdMap;
use synod_protocol::message::KeyRange;
use synod_store::Snapshot;

/// A smaller store is scanned about as quickly.
const MIN_STORE_KEYS: u64 = 1_024;
/// A new span has this many keys, or more if the store would otherwise have over [`USUAL_SPANS`].
const MIN_SPAN_KEYS: u64 = 64;
const USUAL_SPANS: u64 = 8_192;
/// A span that has grown by this factor is dropped, so that the next count divides it.
const MAX_GROWTH: u64 = 4;
/// At this size, the cache begins anew (I14).
const MAX_BYTES: usize = 4 << 20;
/// The memory of a span beside its bounds.
const SPAN_BYTES: usize = 160;
/// The cost of passing one key or span, and of beginning a scan, expressed as bytes read.
const STEP_BYTES: u64 = 128;
const SEEK_BYTES: u64 = 16 << 10;

/// Clones share one cache until one of them changes its keys. So what a count finds in a snapshot
/// also serves the storage, as long as it is true there.
#[derive(Clone, Default)]
pub(super) struct SpanCounts(Arc<Shared>);

#[derive(Default)]
struct Shared(Mutex<Spans>);

#[derive(Clone, Default)]
struct Spans {
    /// By their first keys. They don't overlap.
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for Shared {
    fn clone(&self) -> Shared {
        Shared(Mutex::new(self.lock().clone()))
    }
}

impl SpanCounts {
    /// `key` was created (1) or deleted (-1), in a store of about `len` keys.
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

    /// [`Snapshot::count_slice`] for the snapshot that this cache belongs to.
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

                // Counts of a few keys would crumble the cache.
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

/// Divides `keys` into spans, at least one, until about `max_bytes` are read. Their bounds are
/// copies, which keep no message alive.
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

    /// Where the next span begins, after a key that lies in none.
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
