//! The reply budget: one memory limit for all unsent replies to the clients that run in the
//! learner's own process, such as a server's gateway (I14: memory is bounded). A limit per
//! connection wouldn't bound the total, because a gateway has a connection for each thread and
//! user.
//!
//! A tenant gets another reply only while its replies take less memory than is still free in the
//! budget. For example, a single tenant stops at about 50 of 100 MiB, which leaves the rest to
//! other tenants (A8: no user can take all resources). This is the dynamic threshold scheme of
//! Choudhury and Hahne (1998).
//!
//! Watch events may exceed the budget by a factor of four, so that they don't wait behind lists.
//! While a watch waited, a compaction could discard its events, and so cancel it.
//!
//! The gateway limits its own responses in the same way, with a separate *response budget*.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::ClientId;
use synod_protocol::fair_scheduling::CallerId;

use super::RETRY_MS;
use super::fair_scheduling::SMALL_READ_BYTES;

/// The reply budget is the process's response budget divided by this number.
const BUDGET_DIVISOR: u64 = 4;
/// Watch events are sent until all replies take this many times the reply budget.
const EVENT_FACTOR: u64 = 4;
/// A client may have this many bytes of small events in flight even if that limit is reached.
const ASSURED_EVENT_BYTES: u64 = 64 << 10;
/// A transaction's results are *modest* if they take at most the reply budget divided by this
/// number. Modest results are sent even if the budget is used up.
const MODEST_DIVISOR: u64 = 32;
/// The largest reply budget. Longer send queues would gain no throughput, and the transport would
/// drop messages from them.
const MAX_BUDGET_BYTES: u64 = 128 << 20;
/// The rate at which clients should request refused values again. A refused get's retry delay is
/// the total size of the values refused since the last flush, divided by this rate. For example,
/// the delay is 20 ms after 10 MiB. Immediate retries would be costly, because each attempt may
/// read its value from disk.
const RETRY_BYTES_PER_MS: u64 = 512 << 10;
/// The longest delay before a retry, in milliseconds.
const MAX_RETRY_MS: u64 = 250;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReplyBudget {
    max_bytes: u64,
    /// The clients in this process. Other clients are neither counted nor limited.
    clients: BTreeSet<ClientId>,
    /// The bytes that the last flush has left in each client's send queue. A flush hands the built
    /// replies to the transport.
    queued: BTreeMap<ClientId, u64>,
    /// The bytes of each client's replies since the last flush.
    built: BTreeMap<ClientId, u64>,
    /// The sum of `queued` and `built`.
    used_bytes: u64,
    /// The total size of the replies that were refused since the last flush.
    refused_bytes: u64,
}

impl ReplyBudget {
    /// Derives the size of this budget from the response budget of the process.
    pub(crate) fn resize(&mut self, response_budget_bytes: u64) {
        self.max_bytes = (response_budget_bytes / BUDGET_DIVISOR).min(MAX_BUDGET_BYTES);
    }

    /// Records that all built replies were handed to the transport. `queues` has the new sizes of
    /// local clients' send queues, in bytes.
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

    /// The size up to which a transaction's results are sent even if the budget is used up.
    pub(super) fn modest_bytes(&self) -> u64 {
        self.max_bytes / MODEST_DIVISOR
    }

    /// Whether another reply may be built for this client. The reply's size is deliberately
    /// ignored. Otherwise a stream of small replies could keep a large reply from ever fitting.
    pub(super) fn fits(&self, client: ClientId, caller_of: impl Fn(ClientId) -> CallerId) -> bool {
        let free_bytes = self.max_bytes.saturating_sub(self.used_bytes);
        if self.used_bytes < free_bytes || !self.clients.contains(&client) {
            return true;
        }

        let caller = caller_of(client);
        let own = self.queued.iter().chain(&self.built).filter(|(other, _)| caller_of(**other) == caller);
        own.map(|(_, held)| held).sum::<u64>() < free_bytes
    }

    /// Like `fits`, for watch events of `bytes`. Each connection is judged by its own replies, and
    /// not by its tenant's, because one write may wake the watches of thousands of connections.
    pub(super) fn fits_events(&self, client: ClientId, bytes: u64) -> bool {
        let free_bytes = (EVENT_FACTOR * self.max_bytes).saturating_sub(self.used_bytes);
        if self.used_bytes < free_bytes || bytes == 0 || !self.clients.contains(&client) {
            return true;
        }

        let own_bytes: u64 = [&self.queued, &self.built].iter().filter_map(|all| all.get(&client)).sum();
        own_bytes < free_bytes || (bytes <= SMALL_READ_BYTES && own_bytes < ASSURED_EVENT_BYTES)
    }

    pub(super) fn charge(&mut self, client: ClientId, bytes: u64) {
        if bytes > 0 && self.clients.contains(&client) {
            *self.built.entry(client).or_default() += bytes;
            self.used_bytes += bytes;
        }
    }

    /// Records that a get or a watch was refused because its reply of `bytes` doesn't fit. Returns
    /// the milliseconds after which the client should retry.
    pub(super) fn refuse(&mut self, bytes: u64) -> u64 {
        self.refused_bytes += bytes;
        (self.refused_bytes / RETRY_BYTES_PER_MS).clamp(RETRY_MS, MAX_RETRY_MS)
    }
}
