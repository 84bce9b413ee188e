//! The session's view of the maximum size of a value, which an operator may raise at any time.
//!
//! A write that exceeds the known limit can't be refused immediately, because the limit may have
//! been raised. Sending it through the log only to be refused there would be wasteful. So the write
//! waits for a *lookup*: a linearizable read of the current limit. The lookup sees every increase
//! that was acknowledged before the write began. Later writes wait behind that write, so that they
//! stay in order.

use std::collections::BTreeMap;

use synod_protocol::cluster::Limits;
use synod_protocol::message::RangePage;
use synod_protocol::message::{QueryReply, QueryResult};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KnownLimits {
    /// The limits in the cluster file.
    configured: Limits,
    /// The raised limit that the latest lookup returned, or 0. It may be too high if a different
    /// cluster has since replaced this one. That is harmless, because the new cluster refuses an
    /// oversized write itself.
    raised_value_bytes: u64,
    /// Maps the query ID of each unanswered lookup to the ID of its write. The write may already
    /// have completed.
    lookups: BTreeMap<u64, u64>,
}

impl KnownLimits {
    pub(super) fn new(configured: Limits) -> KnownLimits {
        KnownLimits { configured, raised_value_bytes: 0, lookups: BTreeMap::new() }
    }

    #[inline]
    pub(super) fn get(&self) -> Limits {
        self.configured.raised_to(self.raised_value_bytes)
    }

    pub(super) fn begin_lookup(&mut self, query: u64, write: u64) {
        self.lookups.insert(query, write);
    }

    #[inline]
    pub(super) fn has_lookups(&self) -> bool {
        !self.lookups.is_empty()
    }

    /// Returns the first write that is waiting for a lookup. Discards earlier lookups whose writes
    /// have completed.
    pub(super) fn first_paused_write(&mut self, is_pending: impl Fn(u64) -> bool) -> Option<u64> {
        while let Some(first) = self.lookups.first_entry() {
            if is_pending(*first.get()) {
                return Some(*first.get());
            }
            first.remove();
        }
        None
    }

    /// If this reply ends a lookup, returns the write that has waited for it.
    pub(super) fn on_reply(&mut self, reply: &QueryReply) -> Option<u64> {
        let QueryResult::Part(RangePage { count: raised_value_bytes, .. }) = reply.sight else { return None };
        let write = self.lookups.remove(&reply.id)?;
        self.raised_value_bytes = raised_value_bytes;
        Some(write)
    }
}
