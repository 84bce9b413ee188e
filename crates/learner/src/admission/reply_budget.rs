//! One memory budget for the replies that are built or queued for clients in this process (I14).
//! A gateway has a connection for each thread and user, so limits per connection don't bound them.
//!
//! A caller must leave as much free as it holds, so that it can't starve the others (A8). These are
//! the dynamic thresholds of Choudhury and Hahne (1998), as in the gateway's response budget.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::ClientId;
use synod_protocol::fair_scheduling::CallerId;

use super::RETRY_MS;

/// These replies may take the process's response budget divided by this.
const BUDGET_DIVISOR: u64 = 4;
/// Results count as modest up to this budget divided by this.
const MODEST_DIVISOR: u64 = 32;
/// Longer queues gain no throughput, and the transport would drop their messages.
const MAX_BUDGET_BYTES: u64 = 128 << 20;
/// Refused gets are asked to return at this rate, since each attempt may read its value from disk.
const RETRY_BYTES_PER_MS: u64 = 512 << 10;
/// The longest delay before a retry, in milliseconds.
const MAX_RETRY_MS: u64 = 250;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReplyBudget {
    max_bytes: u64,
    /// The clients in this process. No others are counted or limited.
    clients: BTreeSet<ClientId>,
    /// The bytes in each send queue that the last flush hasn't emptied.
    queued: BTreeMap<ClientId, u64>,
    /// The bytes of each client's replies since the last flush.
    built: BTreeMap<ClientId, u64>,
    /// The sum of `queued` and `built`.
    used_bytes: u64,
    /// The bytes of the values that were refused since the last flush.
    refused_bytes: u64,
}

impl ReplyBudget {
    /// Sizes this budget by the response budget of the process.
    pub(crate) fn resize(&mut self, response_budget_bytes: u64) {
        self.max_bytes = (response_budget_bytes / BUDGET_DIVISOR).min(MAX_BUDGET_BYTES);
    }

    /// All replies have left the learner, and the send queues of these clients have new sizes.
    pub(crate) fn on_flushed(&mut self, queues: &[(ClientId, u64)]) {
        for &(client, bytes) in queues {
            self.clients.insert(client);
            if bytes > 0 {
                self.queued.insert(client, bytes);
            } else {
                self.queued.remove(&client);
            }
        }

        self.built.clear();
        self.used_bytes = self.queued.values().sum();
        self.refused_bytes = 0;
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.clients.remove(&client);
        self.used_bytes -= self.queued.remove(&client).unwrap_or(0);
    }

    /// The size of a transaction's results that are sent even if the budget is used up.
    pub(super) fn modest_bytes(&self) -> u64 {
        self.max_bytes / MODEST_DIVISOR
    }

    /// Whether another reply may be built. Its size doesn't matter, so that small replies can't
    /// starve a large one.
    pub(super) fn fits(&self, client: ClientId, caller_of: impl Fn(ClientId) -> CallerId) -> bool {
        let free_bytes = self.max_bytes.saturating_sub(self.used_bytes);
        if self.used_bytes < free_bytes || !self.clients.contains(&client) {
            return true;
        }

        let caller = caller_of(client);
        let own = self.queued.iter().chain(&self.built).filter(|(other, _)| caller_of(**other) == caller);
        own.map(|(_, held)| held).sum::<u64>() < free_bytes
    }

    pub(super) fn charge(&mut self, client: ClientId, bytes: u64) {
        if bytes > 0 && self.clients.contains(&client) {
            *self.built.entry(client).or_default() += bytes;
            self.used_bytes += bytes;
        }
    }

    /// Counts a value that doesn't fit. Returns the milliseconds after which to retry its get.
    pub(super) fn refuse(&mut self, bytes: u64) -> u64 {
        self.refused_bytes += bytes;
        (self.refused_bytes / RETRY_BYTES_PER_MS).clamp(RETRY_MS, MAX_RETRY_MS)
    }
}
