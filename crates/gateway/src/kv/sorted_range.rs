//! Range reads in another order than by key, in bounded memory: a multi-pass top-k selection.
//!
//! Learners return keys only in key order. So each pass scans the whole range at one revision, and
//! keeps in a heap as many of the first unsent entries as fit. If their values don't fit, or only a
//! few of many are wanted, it keeps only the keys, and fetches each value when its page is sent.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use bytes::Bytes;
use futures::future::try_join_all;
use synod_protocol::metamorphic::Cap;

use crate::api::etcdserverpb::range_request::SortTarget;
use crate::api::etcdserverpb::{KeyValue, RangeResponse};
use crate::error::EtcdError;
use crate::kv::pagination::{PAGE_BYTES, RangeCursor, memory_bytes};
use crate::kv::range_options::{SortSpec, max_keys};

/// The memory that one pass may use.
const PASS_BYTES: Cap<usize> = Cap::size(16 << 20, 100..=400);
/// Maximum number of keys in a page whose values must be fetched.
const MAX_FETCHED_KEYS: Cap<usize> = Cap::size(256, 1..=3);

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

/// The remaining pages of a sorted range.
#[derive(Clone)]
pub(crate) struct SortedPager {
    /// Where each pass begins.
    start: RangeCursor,
    keys_only: bool,
    /// How many more keys the limit allows later passes to select.
    remaining: usize,
    /// The unsent entries of the last pass.
    buffered: std::vec::IntoIter<Ranked>,
    /// The first entry that the last pass left out.
    next: Option<Ranked>,
    /// Whether values are requested but not buffered.
    lacks_values: bool,
    /// The memory of the largest entry so far, with its value.
    max_entry_bytes: usize,
    /// The header and the count, once a pass has found them.
    summary: RangeResponse,
}

impl SortedPager {
    pub(crate) fn new(mut start: RangeCursor) -> SortedPager {
        let (keys_only, remaining) = (start.request().keys_only, max_keys(start.request()));
        start.widen_for_sorting();
        let (buffered, next, lacks_values, max_entry_bytes, summary) = Default::default();
        SortedPager { start, keys_only, remaining, buffered, next, lacks_values, max_entry_bytes, summary }
    }

    /// The next page. Don't call it again after the page with a header.
    pub(crate) async fn next(&mut self) -> Result<RangeResponse, EtcdError> {
        if self.buffered.len() == 0 {
            self.pass().await?;
        }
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
        if self.lacks_values {
            kvs = try_join_all(kvs.into_iter().map(|kv| self.start.fetch(kv.key))).await?;
        }
        let more = self.next.is_some();
        if self.buffered.len() > 0 || (more && self.remaining > 0) {
            return Ok(RangeResponse { kvs, ..RangeResponse::default() });
        }
        Ok(RangeResponse { kvs, more, ..self.summary.clone() })
    }

    /// Scans the range, and buffers the next entries in sort order.
    async fn pass(&mut self) -> Result<(), EtcdError> {
        let (order, first) = (SortSpec::of(self.start.request()), self.next.take());
        self.buffered = Default::default();
        let (mut pager, mut best, mut bytes) = (self.start.clone().pager(), BinaryHeap::new(), 0);
        self.summary.header = None;
        while self.summary.header.is_none() {
            self.summary = pager.next().await?;
            for kv in std::mem::take(&mut self.summary.kvs) {
                self.max_entry_bytes = self.max_entry_bytes.max(memory_bytes(&kv));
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
                if bytes > PASS_BYTES.get()
                    && !self.start.request().keys_only
                    && order.target() != SortTarget::Value
                {
                    self.lacks_values = true;
                    self.start.omit_values();
                    best =
                        best.into_iter().map(|Ranked(kv, order)| Ranked(without_value(kv), order)).collect();
                    bytes = best.iter().map(|candidate| memory_bytes(&candidate.0)).sum();
                }
                while (bytes > PASS_BYTES.get() && best.len() > 1) || best.len() > self.remaining {
                    self.next = best.pop().inspect(|worst| bytes -= memory_bytes(&worst.0));
                }
            }
            if self.summary.header.is_none()
                && self.remaining <= MAX_FETCHED_KEYS.get()
                && !self.start.request().keys_only
                && order.target() != SortTarget::Value
            {
                self.lacks_values = true;
                self.start.omit_values();
                let mut rest = pager.cursor().clone();
                rest.omit_values();
                pager = rest.pager();
            }
        }
        self.start.pin_revision_of(pager.cursor());
        self.remaining -= best.len();
        self.buffered = best.into_sorted_vec().into_iter();
        Ok(())
    }
}

fn without_value(kv: KeyValue) -> KeyValue {
    KeyValue { value: Bytes::new(), ..kv }
}
