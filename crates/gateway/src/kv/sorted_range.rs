//! Reads a range in an order other than ascending by key, in bounded memory. The algorithm is a
//! multi-pass top-k selection.
//!
//! Learners return keys only in key order. Each *pass* therefore scans the whole range at the same
//! revision. It collects the next entries in sort order in a heap, as many as fit into
//! `PASS_BYTES`. Those entries are sent before the next pass begins.
//!
//! A pass leaves out the values if they don't fit, or if the limit selects only a few keys of a
//! long range. Each value is then fetched separately, just before its page is sent.
//!
//! The revision may be compacted meanwhile. A learner refuses a new read at a compacted revision
//! (rule D9). But it lets a *list* (a paginated read) continue if that list is already in progress.
//! This has two consequences:
//!
//! - The pager starts only one list, and keeps its first page. Each pass continues the list from
//!   that page.
//! - Fetching a value separately is a new read. If that read fails because of a compaction, later
//!   passes don't leave out the values.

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
const PASS_BYTES: Cap<usize> = Cap::size(16 << 20, 100..=400);
/// If a pass has left out the values, a page has at most this many keys, because each value needs a
/// separate read. A request whose limit is at most this number asks for *a few keys*.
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
    async fn begin(
        start: RangeCursor,
        heap_bytes: usize,
        mut share: Option<&mut Share>,
    ) -> Result<Scan, EtcdError> {
        let mut rest = start.pager();
        let first = rest.next(share.as_deref_mut()).await?;
        if let Some(share) = share
            && first.header.is_none()
        {
            // `share` is the response's part of the gateway's memory budget. The budget sets aside
            // two bytes for each byte that is charged: one for the data, and one for its encoded
            // copy. The heap has no encoded copy, so charge only half of its size.
            share.add_buffer(heap_bytes / 2)?;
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
    /// The request's limit, minus the number of entries that the passes have selected so far.
    remaining: usize,
    /// The entries that the latest pass has selected, and that haven't been sent yet.
    buffered: std::vec::IntoIter<Ranked>,
    /// The entry with which the next pass starts. Of the entries that the latest pass left out,
    /// this one sorts first.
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
    pub(crate) async fn next(&mut self, share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
        match share {
            Some(share) if self.scan.is_none() && self.remaining <= MAX_FETCHED_KEYS.get() => {
                self.select_few(share).await
            }
            share => self.read_page(share).await,
        }
    }

    /// Reads the first page of a request for a few keys, such as the last key of a range. The pass
    /// needs its buffers only briefly, however slowly the client reads. So it doesn't wait behind
    /// other responses for them, and `share` is charged only for what the pass leaves behind.
    async fn select_few(&mut self, share: &mut Share) -> Result<RangeResponse, EtcdError> {
        let unread = self.clone();
        let first_attempt = self.read_page(Some(&mut Share::new(share.limiter()))).await;
        let page = match first_attempt {
            Err(EtcdError::OverBudget) => {
                *self = unread;
                let _permits = share.limiter().begin_sort().await;
                self.read_page(None).await?
            }
            page => page?,
        };

        let mut bytes = page.kvs.iter().map(memory_bytes).sum();
        if page.header.is_none() {
            let buffered_bytes: usize = self.buffered.as_slice().iter().map(|it| memory_bytes(&it.0)).sum();
            bytes += PAGE_BYTES.get() + self.start.reply_bytes() + self.heap_bytes().max(buffered_bytes) / 2;
        }
        share.add_buffer(bytes)?;
        Ok(page)
    }

    /// The most memory that the entries of one pass can take.
    fn heap_bytes(&self) -> usize {
        self.remaining.saturating_mul(self.start.reply_bytes()).min(PASS_BYTES.get())
    }

    async fn read_page(&mut self, mut share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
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

    /// Removes one page of entries from the buffer. If the values haven't been fetched yet, their
    /// sizes are unknown, so each entry is assumed to be as large as the largest so far.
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
            None => {
                let scan = Scan::begin(self.start.clone(), self.heap_bytes(), share).await?;
                Arc::clone(self.scan.insert(scan.into()))
            }
        };
        self.start.pin_revision_of(scan.rest.cursor());

        let mut pager = scan.rest.fork();
        let mut best = BinaryHeap::new();
        let mut bytes = 0;
        self.summary = scan.first.clone();
        loop {
            // If the page's last entry sorts before its first, go through the page backwards. The
            // entries that sort first then tend to come first, so most of the others are rejected
            // without being copied.
            if matches!(&self.summary.kvs[..], [front, .., back] if order.compare(back, front).is_lt()) {
                self.summary.kvs.reverse();
            }
            for kv in std::mem::take(&mut self.summary.kvs) {
                self.max_entry_bytes = self.max_entry_bytes.max(memory_bytes(&kv));

                // Skip an entry that sorts before `first`, because an earlier pass has selected it.
                // Also skip an entry that sorts after `self.next`, because it belongs to a later
                // pass.
                let mut candidate = Ranked(if self.lacks_values { without_value(kv) } else { kv }, order);
                if Some(&candidate) < first.as_ref()
                    || self.next.as_ref().is_some_and(|next| candidate > *next)
                {
                    continue;
                }

                // The key and the value are slices of a learner's reply. Copy them, so that the
                // heap doesn't keep that whole reply in memory.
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

                // Evict the entries that sort last, until the heap respects both `PASS_BYTES` and
                // the request's limit.
                while (bytes > PASS_BYTES.get() && best.len() > 1) || best.len() > self.remaining {
                    self.next = best.pop().inspect(|worst| bytes -= memory_bytes(&worst.0));
                }
            }

            if self.summary.header.is_some() {
                break;
            }

            // If only a few keys are wanted, scan the other pages without their values. The values
            // of the selected keys are fetched separately afterwards.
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
