//! Reads a range in an order other than ascending by key, in bounded memory. The algorithm is a
//! multi-pass top-k selection.
//!
//! Learners return keys only in key order. Each pass therefore scans the whole range at the same
//! revision, and collects in a heap the next unsent entries in sort order, as many as fit. If their
//! values don't fit, or if the limit selects only a few keys of a long range, the pass keeps only
//! the keys. Each value is then fetched when its page is sent.
//!
//! A new list can't start at a compacted revision (rule D9: discarded revisions are refused), but a
//! list in progress can continue. So the pager keeps the first page, and each pass continues the
//! same list from there. If a compaction prevents fetching the values separately, further passes
//! read the entries with their values.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use synod_protocol::metamorphic::Cap;

use crate::api::etcdserverpb::range_request::SortTarget;
use crate::api::etcdserverpb::{KeyValue, RangeResponse};
use crate::error::EtcdError;
use crate::kv::pagination::{KeyOrderPager, PAGE_BYTES, RangeCursor, memory_bytes};
use crate::kv::range_options::{SortSpec, max_keys};
use crate::limits::response_budget::Share;
use crate::list_keeper::ListKeeper;

/// The memory that one pass may use.
pub(crate) const PASS_BYTES: Cap<usize> = Cap::size(16 << 20, 100..=400);
/// Maximum number of keys in a page whose values must be fetched.
const MAX_FETCHED_KEYS: Cap<usize> = Cap::size(256, 1..=3);

/// An entry that is ordered by the request's sort order.
#[derive(Clone, PartialEq, Eq)]
struct Ranked(KeyValue, SortSpec);

impl Ord for Ranked {
    fn cmp(&self, other: &Ranked) -> Ordering {
        self.1.compare(&self.0, &other.0)
    }
}

impl PartialOrd for Ranked {
    fn partial_cmp(&self, other: &Ranked) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The common starting point of all passes: the first page of the range in key order, and a pager
/// for the pages after it.
struct Scan {
    first: RangeResponse,
    rest: KeyOrderPager,
    keeper: Option<ListKeeper>,
}

impl Scan {
    async fn begin(start: RangeCursor, mut share: Option<&mut Share>) -> Result<Scan, EtcdError> {
        let mut rest = start.pager();
        let first = rest.next(share.as_deref_mut()).await?;
        if let Some(share) = share
            && first.header.is_none()
        {
            // The response budget allows for an encoded copy of each charged byte. The heap has no
            // such copy, so only half of its size is charged.
            share.add_buffer(PASS_BYTES.get() / 2)?;
        }

        let keeper = first.header.is_none().then(|| rest.keeper());
        Ok(Scan { first, rest, keeper })
    }
}

/// Reads the remaining pages of a sorted range.
#[derive(Clone)]
pub(crate) struct SortedPager {
    /// The start of the range.
    start: RangeCursor,
    /// The starting point of each pass. `None` before the first pass.
    scan: Option<Arc<Scan>>,
    keys_only: bool,
    /// How many more keys the limit allows later passes to select.
    remaining: usize,
    /// The unsent entries of the last pass.
    buffered: std::vec::IntoIter<Ranked>,
    /// The first entry in sort order that the last pass left out. The next pass starts with this
    /// entry.
    next: Option<Ranked>,
    /// Whether the request wants values, but the buffered entries don't have them.
    lacks_values: bool,
    /// Whether values may be left out of a pass, and fetched later.
    may_fetch: bool,
    /// The memory size of the largest entry so far, including its value.
    max_entry_bytes: usize,
    /// The header and the count, once a pass has found them.
    summary: RangeResponse,
}

impl SortedPager {
    pub(crate) fn new(mut start: RangeCursor) -> SortedPager {
        let keys_only = start.request().keys_only;
        let remaining = max_keys(start.request());
        let may_fetch = !keys_only && SortSpec::of(start.request()).target() != SortTarget::Value;
        start.widen_for_sorting();
        SortedPager {
            start,
            scan: None,
            keys_only,
            remaining,
            buffered: Default::default(),
            next: None,
            lacks_values: false,
            may_fetch,
            max_entry_bytes: 0,
            summary: RangeResponse::default(),
        }
    }

    /// Reads the next page, as [`KeyOrderPager::next`] does.
    pub(crate) async fn next(&mut self, mut share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
        let kvs = loop {
            if self.buffered.len() == 0 {
                self.pass(share.take()).await?;
            }
            let kvs = self.take_page();
            if !self.lacks_values {
                break kvs;
            }
            match try_join_all(kvs.iter().map(|kv| self.start.fetch(kv.key.clone()))).await {
                Err(EtcdError::Compacted) => self.put_back(kvs),
                fetched => break fetched?,
            }
        };

        self.scan.iter().for_each(|scan| scan.keeper.iter().for_each(|it| it.follow(scan.rest.list())));

        let more = self.next.is_some();
        if self.buffered.len() > 0 || (more && self.remaining > 0) {
            return Ok(RangeResponse { kvs, ..RangeResponse::default() });
        }
        Ok(RangeResponse { kvs, more, ..self.summary.clone() })
    }

    /// Removes one page of entries from the buffer. An entry whose value has yet to be fetched is
    /// assumed to be as large as the largest entry so far.
    fn take_page(&mut self) -> Vec<KeyValue> {
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES.get()
            && let Some(Ranked(kv, _)) = self.buffered.next()
        {
            bytes += if self.lacks_values {
                self.max_entry_bytes.max(PAGE_BYTES.get() / MAX_FETCHED_KEYS.get())
            } else {
                memory_bytes(&kv)
            };
            kvs.push(if self.keys_only { without_value(kv) } else { kv });
        }
        kvs
    }

    /// Discards `page` and the buffered entries, so that later passes select them again with their
    /// values.
    fn put_back(&mut self, page: Vec<KeyValue>) {
        self.remaining += page.len() + std::mem::take(&mut self.buffered).len();
        self.next = page.into_iter().next().map(|kv| Ranked(kv, SortSpec::of(self.start.request())));
        (self.lacks_values, self.may_fetch) = (false, false);
    }

    /// Scans the range, and buffers the next entries in sort order.
    async fn pass(&mut self, share: Option<&mut Share>) -> Result<(), EtcdError> {
        let order = SortSpec::of(self.start.request());
        let first = self.next.take();
        self.buffered = Default::default();
        let scan = match &self.scan {
            Some(scan) => Arc::clone(scan),
            None => Arc::clone(self.scan.insert(Scan::begin(self.start.clone(), share).await?.into())),
        };
        self.start.pin_revision_of(scan.rest.cursor());

        let mut pager = scan.rest.fork();
        let mut best = BinaryHeap::new();
        let mut bytes = 0;
        self.summary = scan.first.clone();
        loop {
            // Start at the end of the page that sorts first. Most of the other entries are then
            // rejected without being copied.
            if matches!(&self.summary.kvs[..], [front, .., back] if order.compare(back, front).is_lt()) {
                self.summary.kvs.reverse();
            }
            for kv in std::mem::take(&mut self.summary.kvs) {
                self.max_entry_bytes = self.max_entry_bytes.max(memory_bytes(&kv));

                // Skip the entries that earlier passes have selected, and the entries that sort
                // after an entry that was already left out.
                let mut candidate = Ranked(if self.lacks_values { without_value(kv) } else { kv }, order);
                if Some(&candidate) < first.as_ref()
                    || self.next.as_ref().is_some_and(|next| candidate > *next)
                {
                    continue;
                }

                // Without a copy, each key would keep alive the whole message in which it arrived.
                (candidate.0.key, candidate.0.value) =
                    (candidate.0.key.to_vec().into(), candidate.0.value.to_vec().into());
                bytes += memory_bytes(&candidate.0);
                best.push(candidate);

                if bytes > PASS_BYTES.get() && self.may_fetch && !self.lacks_values {
                    self.lacks_values = true;
                    best =
                        best.into_iter().map(|Ranked(kv, order)| Ranked(without_value(kv), order)).collect();
                    bytes = best.iter().map(|candidate| memory_bytes(&candidate.0)).sum();
                }

                // Evict the entries that sort last, until the heap is within its memory and the
                // limit.
                while (bytes > PASS_BYTES.get() && best.len() > 1) || best.len() > self.remaining {
                    self.next = best.pop().inspect(|worst| bytes -= memory_bytes(&worst.0));
                }
            }

            if self.summary.header.is_some() {
                break;
            }

            // If only a few keys are wanted, scan the other pages without their values.
            self.lacks_values |= self.may_fetch && self.remaining <= MAX_FETCHED_KEYS.get();
            if self.lacks_values {
                pager = pager.without_values();
            }
            self.summary = pager.next(None).await?;
        }

        self.remaining -= best.len();
        self.buffered = best.into_sorted_vec().into_iter();
        Ok(())
    }
}

fn without_value(kv: KeyValue) -> KeyValue {
    KeyValue { value: Bytes::new(), ..kv }
}
