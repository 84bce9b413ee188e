//! What the session knows of the limit of a value, which an operator may raise at any time.
//!
//! A write above the known limit is neither refused at once, nor sent through the log only to be
//! refused there. It waits for a linearizable *lookup* of its own, which sees every raise that was
//! acknowledged before the write began (S10). Later writes wait behind it, and so keep their order.

use std::collections::BTreeMap;

use synod_protocol::cluster::Limits;
use synod_protocol::message::{QueryReply, QueryResult};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KnownLimits {
    /// Those of the cluster file.
    formed: Limits,
    /// What the latest lookup has found. A cluster that has replaced that one may have less, and
    /// then refuses the write itself.
    raised_value_bytes: u64,
    /// The ids of the lookups without a reply, each with the id of its write, which may have ended.
    lookups: BTreeMap<u64, u64>,
}

impl KnownLimits {
    pub(super) fn new(formed: Limits) -> KnownLimits {
        KnownLimits { formed, raised_value_bytes: 0, lookups: BTreeMap::new() }
    }

    #[inline]
    pub(super) fn get(&self) -> Limits {
        self.formed.raised_to(self.raised_value_bytes)
    }

    pub(super) fn begin_lookup(&mut self, query: u64, write: u64) {
        self.lookups.insert(query, write);
    }

    #[inline]
    pub(super) fn has_lookups(&self) -> bool {
        !self.lookups.is_empty()
    }

    /// The first write that waits for a lookup. Forgets those before it that have ended.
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
        let raised_value_bytes = match &reply.sight {
            QueryResult::Part(page) => page.count,
            // Only a release that raises no limit refuses the query, while it is loading.
            QueryResult::Refused(_) => 0,
            _ => return None,
        };

        let write = self.lookups.remove(&reply.id)?;
        self.raised_value_bytes = raised_value_bytes;
        Some(write)
    }
}
