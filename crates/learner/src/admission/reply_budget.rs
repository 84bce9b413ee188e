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
//! Watch events have a separate limit, so that they and the other replies never wait for each
//! other. It is as high as the free memory allows. While a watch waited, a compaction could discard
//! its events, and so cancel it.
//!
//! The gateway limits its own responses in the same way, with a separate *response budget*.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::ClientId;
use synod_protocol::fair_scheduling::CallerId;

use super::RETRY_MS;
use super::fair_scheduling::SMALL_READ_BYTES;

/// The reply budget is the process's response budget divided by this number.
const BUDGET_DIVISOR: u64 = 4;
/// Watch events may take the process's free memory divided by this number, and at most
/// `MAX_EVENT_BYTES`.
const EVENT_DIVISOR: u64 = 4;
const MAX_EVENT_BYTES: u64 = 4 * MAX_BUDGET_BYTES;
/// One connection's events may take this many times the room that is left for events.
const EVENT_SHARE_FACTOR: u64 = 4;
/// A connection may have this many bytes of small events in flight even if no room is left.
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

/// The sizes of unsent replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Unsent {
    event_bytes: u64,
    other_bytes: u64,
}

impl Unsent {
    /// What is left if the send queue has `bytes`. The transport doesn't say which replies it has
    /// sent, so both kinds are assumed to shrink in proportion.
    fn scaled_to(self, bytes: u64) -> Unsent {
        let total_bytes = (self.event_bytes + self.other_bytes).max(1);
        let event_bytes = (u128::from(bytes) * u128::from(self.event_bytes) / u128::from(total_bytes)) as u64;
        Unsent { event_bytes, other_bytes: bytes - event_bytes }
    }

    fn add(&mut self, more: Unsent) {
        self.event_bytes += more.event_bytes;
        self.other_bytes += more.other_bytes;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReplyBudget {
    max_bytes: u64,
    max_event_bytes: u64,
    /// The clients in this process. Other clients are neither counted nor limited.
    clients: BTreeSet<ClientId>,
    /// What the last flush has left in each client's send queue. A flush hands the built replies to
    /// the transport.
    queued: BTreeMap<ClientId, Unsent>,
    /// Each client's replies since the last flush.
    built: BTreeMap<ClientId, Unsent>,
    /// The sum of `queued` and `built`.
    used: Unsent,
    /// The total size of the replies that were refused since the last flush.
    refused_bytes: u64,
}

impl ReplyBudget {
    /// Derives the size of this budget from the response budget of the process.
    pub(crate) fn resize(&mut self, response_budget_bytes: u64) {
        self.max_bytes = (response_budget_bytes / BUDGET_DIVISOR).min(MAX_BUDGET_BYTES);
        self.max_event_bytes = self.max_bytes;
    }

    /// Derives the limit of watch events from the free memory of the process.
    pub(crate) fn on_free_memory(&mut self, free_bytes: u64) {
        self.max_event_bytes = (free_bytes / EVENT_DIVISOR).clamp(self.max_bytes, MAX_EVENT_BYTES);
    }

    /// Records that all built replies were handed to the transport. `queues` has the new sizes of
    /// local clients' send queues, in bytes.
    pub(crate) fn on_flushed(&mut self, queues: &[(ClientId, u64)]) {
        for &(client, bytes) in queues {
            self.clients.insert(client);
            if bytes > 0 {
                self.queued.insert(client, self.unsent(client).scaled_to(bytes));
            } else {
                self.queued.remove(&client);
            }
        }

        self.built.clear();
        self.used = Unsent::default();
        self.queued.values().for_each(|queued| self.used.add(*queued));
        self.refused_bytes = 0;
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.clients.remove(&client);
        if let Some(queued) = self.queued.remove(&client) {
            self.used.event_bytes -= queued.event_bytes;
            self.used.other_bytes -= queued.other_bytes;
        }
    }

    fn unsent(&self, client: ClientId) -> Unsent {
        let mut unsent = self.queued.get(&client).copied().unwrap_or_default();
        unsent.add(self.built.get(&client).copied().unwrap_or_default());
        unsent
    }

    /// The size up to which a transaction's results are sent even if the budget is used up.
    pub(super) fn modest_bytes(&self) -> u64 {
        self.max_bytes / MODEST_DIVISOR
    }

    /// Whether another reply may be built for this client. The reply's size is deliberately
    /// ignored. Otherwise a stream of small replies could keep a large reply from ever fitting.
    pub(super) fn fits(&self, client: ClientId, caller_of: impl Fn(ClientId) -> CallerId) -> bool {
        let free_bytes = self.max_bytes.saturating_sub(self.used.other_bytes);
        if self.used.other_bytes < free_bytes || !self.clients.contains(&client) {
            return true;
        }

        let caller = caller_of(client);
        let own = self.queued.iter().chain(&self.built).filter(|(other, _)| caller_of(**other) == caller);
        own.map(|(_, held)| held.other_bytes).sum::<u64>() < free_bytes
    }

    /// Like `fits`, for watch events of `bytes`. Each connection is judged by its own replies, and
    /// not by its tenant's, because one write may wake the watches of thousands of connections.
    pub(super) fn fits_events(&self, client: ClientId, bytes: u64) -> bool {
        let room_bytes = self.max_event_bytes.saturating_sub(self.used.event_bytes);
        if self.used.event_bytes < room_bytes || bytes == 0 || !self.clients.contains(&client) {
            return true;
        }

        let own_bytes = self.unsent(client).event_bytes;
        own_bytes < EVENT_SHARE_FACTOR * room_bytes
            || (bytes <= SMALL_READ_BYTES && own_bytes < ASSURED_EVENT_BYTES)
    }

    pub(super) fn charge(&mut self, client: ClientId, bytes: u64) {
        self.add(client, Unsent { event_bytes: 0, other_bytes: bytes });
    }

    pub(super) fn charge_events(&mut self, client: ClientId, bytes: u64) {
        self.add(client, Unsent { event_bytes: bytes, other_bytes: 0 });
    }

    fn add(&mut self, client: ClientId, more: Unsent) {
        if more != Unsent::default() && self.clients.contains(&client) {
            self.built.entry(client).or_default().add(more);
            self.used.add(more);
        }
    }

    /// Records that a get or a watch was refused because its reply of `bytes` doesn't fit. Returns
    /// the milliseconds after which the client should retry.
    pub(super) fn refuse(&mut self, bytes: u64) -> u64 {
        self.refused_bytes += bytes;
        (self.refused_bytes / RETRY_BYTES_PER_MS).clamp(RETRY_MS, MAX_RETRY_MS)
    }
}
