//! Tracks transactions that have deleted very many keys. The results of such a transaction include
//! the number of deleted keys, so they aren't ready until the learners have counted those keys.
//!
//! The transaction has already committed, so the session stops treating it as a pending write, and
//! it doesn't delay other writes. The client instead queries for the results, which any learner can
//! provide. If the deadline passes first, or no learner has the results, the transaction completes
//! successfully without them.

use std::time::Duration;

use synod_protocol::command::SessionId;

use crate::outcome::{At, Committed, Response, Results};
use crate::session::effect::Effects;

/// A write's identity in the cluster: its session and its sequence number.
pub(in crate::session) type WriteId = (SessionId, u64);

/// A committed transaction that waits for its results.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Waiting<T> {
    write: WriteId,
    /// The id of the query for the results.
    query: u64,
    reply_to: T,
    committed: At<Committed>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeleteCounts<T> {
    waiting: Vec<Waiting<T>>,
    /// How long beyond its deadline a transaction waits for its results.
    grace: Duration,
}

impl<T> DeleteCounts<T> {
    pub(super) fn new() -> DeleteCounts<T> {
        DeleteCounts { waiting: Vec::new(), grace: Duration::ZERO }
    }

    pub(super) fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    /// Returns the deadline of the query for results, given the deadline of the transaction.
    pub(super) fn extend_deadline(&self, deadline: Duration) -> Duration {
        deadline.saturating_add(self.grace)
    }

    pub(super) fn insert(&mut self, write: WriteId, query: u64, reply_to: T, committed: At<Committed>) {
        self.waiting.push(Waiting { write, query, reply_to, committed });
    }

    /// The id of the query for this transaction's results.
    pub(super) fn query_of(&self, write: WriteId) -> Option<u64> {
        self.waiting.iter().find(|waiting| waiting.write == write).map(|waiting| waiting.query)
    }

    /// The ids of all queries for results.
    pub(super) fn queries(&self) -> impl Iterator<Item = u64> + '_ {
        self.waiting.iter().map(|waiting| waiting.query)
    }

    /// Completes the transaction that is waiting for the query with the ID `query`, if there is
    /// one.
    pub(super) fn complete(&mut self, query: u64, results: Option<Results>, effects: &mut Effects<T>) {
        if let Some(index) = self.waiting.iter().position(|waiting| waiting.query == query) {
            let Waiting { reply_to, committed: At { value, slot }, .. } = self.waiting.remove(index);
            let value = Response::Committed(Committed { seen: results, ..value });
            effects.complete(reply_to, Ok(At { value, slot }));
        }
    }
}
