//! The messages of range queries. A range is read one page at a time, with all pages at the same
//! revision.
//!
//! A learner does a bounded amount of work for each request, however large the range is, and
//! returns the key at which the next page starts. So a long list neither stalls the learner nor
//! fills its memory or the client's.
//!
//! Some requests that aren't about keys are encoded as range queries too, so that they share their
//! retries and quorum reads. Each has its own constructor, and [`RangeQuery::decode`] tells them
//! apart. No other code needs to know how they are encoded.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::reads::Consistency;
use super::watch::{WatchCursor, WatchEvent};
use crate::command::Refusal;
use crate::ids::{LeaseId, Revision, Slot};
use crate::keys::{KeyRange, KeyValue};
use crate::rights::Rights;

/// The kind of result that a [`RangeQuery`] requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueryKind {
    /// Keys and records.
    Records,
    /// Keys, and records without their values.
    Keys,
    /// Only the number of keys.
    Count,
    /// Leases instead of keys: see [`RangeQuery::leases`].
    Leases,
    /// Only the keys that are currently attached to this lease, without records.
    Attached(LeaseId),
    /// Users and roles instead of keys: see [`RangeQuery::rights`].
    Rights,
    /// The connected gateways instead of keys: see [`RangeQuery::gateways`].
    Gateways,
    /// A transaction's results instead of keys: see [`RangeQuery::txn_results`].
    Steps,
}

impl QueryKind {
    /// Whether the query reads keys of the store. If not, its range has another meaning, or none.
    pub fn reads_keys(self) -> bool {
        match self {
            QueryKind::Records | QueryKind::Keys | QueryKind::Count | QueryKind::Attached(_) => true,
            QueryKind::Leases | QueryKind::Rights | QueryKind::Gateways | QueryKind::Steps => false,
        }
    }
}

/// What a [`RangeQuery`] asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query<'a> {
    /// The records, keys or number of keys in this range.
    Range(&'a KeyRange),
    /// The keys that are attached to this lease.
    Attached(LeaseId),
    /// See [`RangeQuery::raised_value_limit`].
    ValueLimit,
    /// The leases whose ids are in this range: see [`RangeQuery::leases`].
    Leases(&'a KeyRange),
    /// See [`RangeQuery::rights`].
    Rights {
        /// The only user that is asked for, if there is one.
        user: Option<&'a [u8]>,
        /// See [`RangeQuery::with_etcd_passwords`].
        has_etcd_passwords: bool,
    },
    /// See [`RangeQuery::roster_number`].
    RosterNumber,
    /// The connected gateways, and the sender's own card: see [`RangeQuery::gateways`].
    Gateways(&'a Bytes),
    /// See [`RangeQuery::txn_results`].
    TxnResults,
}

/// A request for one page of a key range. Constructors without an `id` parameter leave the id at 0,
/// for the sender to fill in.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeQuery {
    /// The client's id for the request.
    pub id: u64,
    /// How fresh the result must be.
    pub consistency: Consistency,
    /// The revision to read at; `None` for the newest.
    pub revision: Option<Revision>,
    /// The range.
    pub keys: KeyRange,
    /// The maximum number of keys.
    pub limit: u64,
    /// The kind of query.
    pub want: QueryKind,
}

impl RangeQuery {
    fn without_keys(want: QueryKind, consistency: Consistency) -> RangeQuery {
        RangeQuery { id: 0, consistency, revision: None, keys: KeyRange::none(), limit: 0, want }
    }

    /// What this query asks for.
    #[inline]
    pub fn decode(&self) -> Query<'_> {
        match self.want {
            QueryKind::Count if self.limit == RangeQuery::LIMIT_FOR_SIZES && self.keys.is_empty() => {
                Query::ValueLimit
            }
            QueryKind::Records | QueryKind::Keys | QueryKind::Count => Query::Range(&self.keys),
            QueryKind::Attached(lease) => Query::Attached(lease),
            QueryKind::Leases => Query::Leases(&self.keys),
            QueryKind::Rights => {
                Query::Rights { user: self.keys.single(), has_etcd_passwords: self.limit == 1 }
            }
            QueryKind::Gateways if *self == RangeQuery::roster_number(self.id) => Query::RosterNumber,
            QueryKind::Gateways => Query::Gateways(&self.keys.first),
            QueryKind::Steps => Query::TxnResults,
        }
    }

    /// A read barrier: a linearizable count of an empty range. Its reply proves that the learner
    /// has applied every write that was acknowledged before the request.
    pub fn read_barrier(id: u64) -> RangeQuery {
        RangeQuery { id, ..RangeQuery::without_keys(QueryKind::Count, Consistency::Linearizable) }
    }

    /// Whether this is a [`RangeQuery::read_barrier`].
    pub fn is_read_barrier(&self) -> bool {
        *self == RangeQuery::read_barrier(self.id)
    }

    /// Asks for the limit on the size of a value, if an operator has raised it. The reply has the
    /// limit as the count of a [`RangePage`], or 0 if the limit was never raised. The query needs
    /// no permissions.
    pub fn raised_value_limit() -> RangeQuery {
        RangeQuery { limit: RangeQuery::LIMIT_FOR_SIZES, ..RangeQuery::read_barrier(0) }
    }

    /// Lists the leases whose ids, as 8 big-endian bytes, are in the range `ids`.
    pub fn leases(ids: KeyRange) -> RangeQuery {
        let query = RangeQuery::without_keys(QueryKind::Leases, Consistency::Linearizable);
        RangeQuery { keys: ids, limit: u64::MAX, ..query }
    }

    /// Asks for the users and roles that the client may see.
    pub fn rights(consistency: Consistency) -> RangeQuery {
        RangeQuery::without_keys(QueryKind::Rights, consistency)
    }

    /// Like [`RangeQuery::rights`], but asks for only one user and no roles.
    pub fn user(name: &str, consistency: Consistency) -> RangeQuery {
        let keys = KeyRange::one(Bytes::copy_from_slice(name.as_bytes()));
        RangeQuery { keys, ..RangeQuery::rights(consistency) }
    }

    /// Changes a query for users and roles, so that the reply has each password's
    /// [bcrypt hash](crate::rights::EtcdPassword) instead of Synod's own hash. Below cluster
    /// version 5, the reply still has Synod's own hashes.
    #[must_use]
    pub fn with_etcd_passwords(self) -> RangeQuery {
        RangeQuery { limit: 1, ..self }
    }

    /// Changes the query so that it returns all keys of its range, with each value replaced by its
    /// length as four little-endian bytes.
    #[must_use]
    pub fn with_sizes(self) -> RangeQuery {
        RangeQuery { want: QueryKind::Keys, limit: RangeQuery::LIMIT_FOR_SIZES, ..self }
    }

    /// Whether this query was made by [`RangeQuery::with_sizes`].
    pub fn wants_sizes(&self) -> bool {
        self.want == QueryKind::Keys && self.limit == RangeQuery::LIMIT_FOR_SIZES
    }

    /// A sentinel `limit` that marks the queries of `with_sizes` and `raised_value_limit`. It is
    /// far from any limit that a real query uses.
    const LIMIT_FOR_SIZES: u64 = 0xd51e_5000_0000_0000;

    /// Registers a gateway with a learner, and lists all gateways that are connected to that
    /// learner. A `card` is a gateway's encoded description of itself.
    ///
    /// The reply has the cards as the keys of a [`RangePage`]. It also includes the card of the
    /// gateway that disconnected last. That card is marked by a leading zero byte, which no valid
    /// card has.
    pub fn gateways(card: Bytes) -> RangeQuery {
        let query = RangeQuery::without_keys(QueryKind::Gateways, Consistency::Stale);
        RangeQuery { keys: KeyRange { first: card, end: None }, ..query }
    }

    /// Asks for the number of the roster that is in effect. The reply has the number as the count
    /// of a [`RangePage`]. The number is at least that of any roster that a quorum has recorded,
    /// because a quorum read restarts when it learns of a newer roster. The query needs cluster
    /// version 4 or later.
    pub fn roster_number(id: u64) -> RangeQuery {
        RangeQuery { id, ..RangeQuery::without_keys(QueryKind::Gateways, Consistency::Linearizable) }
    }

    /// Asks for the results of the client's own transaction at `revision`. A client needs this
    /// after deleting a large range. Learners hide such a range immediately, but count its keys in
    /// the background, so the first reply lacks the count. The reply to this query is
    /// [`ToClient::Done`](super::ToClient::Done), or `Busy` while the keys are being counted.
    pub fn txn_results(revision: Option<Revision>) -> RangeQuery {
        RangeQuery { revision, ..RangeQuery::without_keys(QueryKind::Steps, Consistency::Linearizable) }
    }

    /// Advances this query to the page after `page`, at the same revision. Returns false if there
    /// is no further page.
    pub fn next_page(&mut self, page: &RangePage) -> bool {
        self.revision = Some(page.revision);
        self.limit = self.limit.saturating_sub(page.count);
        let next = page.next.clone().filter(|_| self.limit > 0);
        let has_more = next.is_some();
        self.keys.first = next.unwrap_or_default();
        has_more
    }
}

/// The reply to a [`RangeQuery`] or a [`WatchRequest`](super::WatchRequest).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QueryReply {
    /// The id of the request.
    pub id: u64,
    /// The learner's applied slot when it replied.
    pub slot: Slot,
    /// The result.
    pub sight: QueryResult,
}

/// The result of a range query or a watch request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueryResult {
    /// One page of the range.
    Part(RangePage),
    /// The next changes of a watch.
    Changes {
        /// The changes, in order.
        events: Vec<WatchEvent>,
        /// The cursor for the next request.
        upto: WatchCursor,
    },
    /// One page of leases, in order. Empty after the last one.
    Leases(Vec<LeaseInfo>),
    /// This learner's history lacks the revision, but another learner's may have it.
    Elsewhere {
        /// The oldest revision that this learner has. 0 means [`QueryResult::OTHER_HISTORY`].
        oldest: Revision,
    },
    /// The requested revision doesn't exist yet.
    Future,
    /// Backpressure: the learner is overloaded, or the client's tenant has reached a memory limit.
    Busy {
        /// Milliseconds after which the client may try again.
        retry_ms: u64,
    },
    /// The request is refused, for example for lack of permission.
    Refused(Refusal),
    /// The users and roles that the client may see.
    Rights(Box<Rights>),
}

impl QueryResult {
    /// The watch can't continue, because the cluster was restored from an older backup, and the
    /// watch's revision belongs to the history before the restore. No other learner can continue
    /// the watch either.
    pub const OTHER_HISTORY: QueryResult = QueryResult::Elsewhere { oldest: Revision::ZERO };

    /// A `Busy` that doesn't mean overload. The learner has done one step of the request, and the
    /// client should ask again immediately for the next step.
    pub const RETRY_AT_ONCE: QueryResult = QueryResult::Busy { retry_ms: 1 };

    /// Whether the learner has served the request, or done a step of it.
    pub fn is_progress(&self) -> bool {
        !matches!(self, QueryResult::Busy { retry_ms: 2.. })
    }

    /// The result which says that this learner's history begins at `oldest`. It is never mistaken
    /// for `OTHER_HISTORY`, even if `oldest` is 0.
    pub fn unavailable_before(oldest: Revision) -> QueryResult {
        QueryResult::Elsewhere { oldest: oldest.max(Revision(1)) }
    }
}

/// A lease that hasn't ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseInfo {
    /// The lease.
    pub lease: LeaseId,
    /// The lease's time to live, in milliseconds.
    pub ttl_ms: u64,
    /// Milliseconds for which this learner has seen no renewal.
    pub idle_ms: u64,
    /// The number of keys that are attached to the lease.
    pub keys: u64,
}

/// One page of a range.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangePage {
    /// The revision at which the page was read.
    pub revision: Revision,
    /// The number of keys in the page.
    pub count: u64,
    /// The keys with their records, in order; empty if they were only counted.
    pub found: Vec<KeyValue>,
    /// The key at which the next page starts; `None` after the last page.
    pub next: Option<Bytes>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_revision_zero_means_another_history() {
        for (oldest, sent) in [(0, 1), (1, 1), (9, 9)] {
            let result = QueryResult::unavailable_before(Revision(oldest));
            assert_eq!(result, QueryResult::Elsewhere { oldest: Revision(sent) });
            assert_ne!(result, QueryResult::OTHER_HISTORY);
        }
    }

    #[test]
    fn requests_that_read_no_keys_are_these_range_queries() {
        use Consistency::{Linearizable, Stale};
        let query = |want, consistency, keys, limit| RangeQuery {
            id: 0,
            consistency,
            revision: None,
            keys,
            limit,
            want,
        };
        let (none, revision) = (KeyRange::none, Some(Revision(7)));
        let card = KeyRange { first: "card".into(), end: None };
        for (built, expected) in [
            (
                RangeQuery::leases(KeyRange::all()),
                query(QueryKind::Leases, Linearizable, KeyRange::all(), u64::MAX),
            ),
            (RangeQuery::rights(Stale), query(QueryKind::Rights, Stale, none(), 0)),
            (RangeQuery::gateways("card".into()), query(QueryKind::Gateways, Stale, card, 0)),
            (
                RangeQuery::txn_results(revision),
                RangeQuery { revision, ..query(QueryKind::Steps, Linearizable, none(), 0) },
            ),
        ] {
            assert_eq!(built, expected);
            assert!(!built.want.reads_keys() && !built.is_read_barrier());
        }
    }

    #[test]
    fn each_request_decodes_to_what_it_asks_for() {
        let (stale, all, card) = (Consistency::Stale, KeyRange::all(), Bytes::from("card"));
        let user = RangeQuery::user("bob", stale);
        for (query, expected) in [
            (RangeQuery::read_barrier(5), Query::Range(&KeyRange::none())),
            (RangeQuery { keys: all.clone(), ..RangeQuery::raised_value_limit() }, Query::Range(&all)),
            (RangeQuery::raised_value_limit(), Query::ValueLimit),
            (RangeQuery::leases(all.clone()), Query::Leases(&all)),
            (RangeQuery::rights(stale), Query::Rights { user: None, has_etcd_passwords: false }),
            (user.with_etcd_passwords(), Query::Rights { user: Some(b"bob"), has_etcd_passwords: true }),
            (RangeQuery::roster_number(5), Query::RosterNumber),
            (RangeQuery::gateways(card.clone()), Query::Gateways(&card)),
            (RangeQuery::txn_results(None), Query::TxnResults),
        ] {
            assert_eq!(query.decode(), expected);
        }
    }

    #[test]
    fn a_read_barrier_is_a_linearizable_count_of_no_keys() {
        let barrier = RangeQuery::read_barrier(5);
        assert_eq!((barrier.id, barrier.want, barrier.limit), (5, QueryKind::Count, 0));
        assert!(barrier.is_read_barrier() && barrier.keys.is_empty() && barrier.want.reads_keys());
        assert!(!RangeQuery { consistency: Consistency::Stale, ..barrier }.is_read_barrier());
    }
}
