//! A range in another order than that of its keys, in bounded memory.
//!
//! Learners tell keys only in their own order. So each pass reads the whole range at one revision,
//! and holds the best keys that weren't told, as many as fit. If their values don't fit, it holds
//! the keys alone, and each value is fetched when its turn comes.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use bytes::Bytes;
use futures::future::try_join_all;
use synod_protocol::cap::Cap;

use crate::api::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::api::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use crate::failed::Failed;
use crate::pieces::{PIECE_BYTES, Place, size};
use crate::range::{is_cut_first, most};

/// Bytes that a pass may hold.
const HELD_BYTES: Cap<usize> = Cap::part(16 << 20, 100..=400);
/// Most keys in a piece whose values must be fetched.
const FETCHED: Cap<usize> = Cap::part(256, 1..=3);

/// The order that a request asks for. Keys that are equal in it come in their own order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Order(SortTarget, SortOrder);

impl Order {
    pub(crate) fn of(request: &RangeRequest) -> Order {
        Order(request.sort_target(), request.sort_order())
    }

    pub(crate) fn compare(self, one: &KeyValue, other: &KeyValue) -> Ordering {
        let rising = match self.0 {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => one.version.cmp(&other.version),
            SortTarget::Create => one.create_revision.cmp(&other.create_revision),
            SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
            SortTarget::Value => one.value.cmp(&other.value),
        };
        let asked = if self.1 == SortOrder::Descend { rising.reverse() } else { rising };
        asked.then_with(|| one.key.cmp(&other.key))
    }
}

#[derive(Clone, PartialEq, Eq)]
struct Ranked(KeyValue, Order);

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

/// The rest of a sorted range.
#[derive(Clone)]
pub(crate) struct Sorted {
    /// Where each pass begins.
    start: Place,
    keys_only: bool,
    /// Keys that no pass has taken, and that the limit allows.
    room: usize,
    /// What the last pass has taken, and isn't told.
    held: std::vec::IntoIter<Ranked>,
    /// The best key that the last pass has left out.
    next: Option<Ranked>,
    /// Whether values are wanted, and not held.
    lacks_values: bool,
    /// Bytes of the longest key with its value.
    longest: usize,
    /// Header and count, once a pass has found them.
    end: RangeResponse,
}

impl Sorted {
    pub(crate) fn new(mut start: Place) -> Sorted {
        let (keys_only, room) = (start.request.keys_only, most(&start.request));
        start.room = if is_cut_first(&start.request) { start.room.saturating_add(1) } else { u64::MAX };
        start.request.keys_only &= start.request.sort_target() != SortTarget::Value;
        let (held, next, lacks_values, longest, end) = Default::default();
        Sorted { start, keys_only, room, held, next, lacks_values, longest, end }
    }

    /// The next piece. Don't ask again after the one with a header.
    pub(crate) async fn next(&mut self) -> Result<RangeResponse, Failed> {
        if self.held.len() == 0 {
            self.pass().await?;
        }
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while bytes < PIECE_BYTES.get()
            && let Some(Ranked(kv, _)) = self.held.next()
        {
            bytes += if self.lacks_values {
                self.longest.max(PIECE_BYTES.get() / FETCHED.get())
            } else {
                size(&kv)
            };
            kvs.push(if self.keys_only { bare(kv) } else { kv });
        }
        if self.lacks_values {
            kvs = try_join_all(kvs.into_iter().map(|kv| self.start.one(kv.key))).await?;
        }
        let more = self.next.is_some();
        if self.held.len() > 0 || (more && self.room > 0) {
            return Ok(RangeResponse { kvs, ..RangeResponse::default() });
        }
        Ok(RangeResponse { kvs, more, ..self.end.clone() })
    }

    async fn pass(&mut self) -> Result<(), Failed> {
        let (order, first) = (Order::of(&self.start.request), self.next.take());
        self.held = Default::default();
        let (mut pieces, mut best, mut bytes) = (self.start.clone().pieces(), BinaryHeap::new(), 0);
        self.end.header = None;
        while self.end.header.is_none() {
            self.end = pieces.next().await?;
            for kv in std::mem::take(&mut self.end.kvs) {
                self.longest = self.longest.max(size(&kv));
                let mut one = Ranked(if self.lacks_values { bare(kv) } else { kv }, order);
                if Some(&one) < first.as_ref() || self.next.as_ref().is_some_and(|next| one > *next) {
                    continue;
                }
                // Without a copy, each key would keep the whole message in which it came.
                (one.0.key, one.0.value) = (one.0.key.to_vec().into(), one.0.value.to_vec().into());
                bytes += size(&one.0);
                best.push(one);
                if bytes > HELD_BYTES.get() && !self.start.request.keys_only && order.0 != SortTarget::Value {
                    (self.lacks_values, self.start.request.keys_only) = (true, true);
                    best = best.into_iter().map(|Ranked(kv, order)| Ranked(bare(kv), order)).collect();
                    bytes = best.iter().map(|one| size(&one.0)).sum();
                }
                while (bytes > HELD_BYTES.get() && best.len() > 1) || best.len() > self.room {
                    self.next = best.pop().inspect(|worst| bytes -= size(&worst.0));
                }
            }
        }
        self.start.request.revision = pieces.place.request.revision;
        self.room -= best.len();
        self.held = best.into_sorted_vec().into_iter();
        Ok(())
    }
}

fn bare(kv: KeyValue) -> KeyValue {
    KeyValue { value: Bytes::new(), ..kv }
}
