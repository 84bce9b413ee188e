//! Simulated clients list ranges, a page at a time, and watch some keys for as long as they live.

use std::time::Duration;

use synod_client::session::QueryRequest;
use synod_client::{CallError, CallResult, Failure, Response};
use synod_protocol::command::Refusal;
use synod_protocol::message::{
    Consistency, KeyRange, KeyValue, QueryKind, RangePage, RangeQuery, WatchCursor, WatchRequest,
};
use synod_protocol::{Revision, Slot};

use super::txns::{ACCOUNTS, sum_is_preserved};
use super::{ClientProcess, WATCH, What, heaps};
use crate::coverage::Happening;
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::World;

/// A list under way.
pub(super) struct Listing {
    /// The query for the first page.
    pub(super) asked: RangeQuery,
    /// The highest revision in any reply to a client before the list began.
    since: Revision,
    /// The query for the next page.
    pub(super) query: RangeQuery,
    found: Vec<KeyValue>,
    /// Keys that the pages have counted.
    count: u64,
    /// Number of pages so far.
    parts: u64,
    /// The revision of the last page.
    revision: Revision,
}

impl Listing {
    /// Lists the accounts, or the keys that are in use since `age` and the ones before.
    pub(super) fn new(age: u64, since: Revision, random: &mut Random) -> Listing {
        let recent = KeyRange { first: format!("k{:04}", age.saturating_sub(1)).into(), end: None };
        let keys = random.pick(&[KeyRange::prefix(ACCOUNTS), recent]).clone();
        let query = query(keys, u64::MAX, QueryKind::Records);
        Listing {
            asked: query.clone(),
            count: 0,
            since,
            query,
            found: Vec::new(),
            parts: 0,
            revision: Revision::ZERO,
        }
    }

    /// Lists some of the heaps instead, in any way that a list can.
    pub(super) fn vary(&mut self, random: &mut Random) {
        let limit = if random.happens(300) { random.between(1, 8) } else { u64::MAX };
        let mut keys = heaps::range(random);
        if random.happens(200) {
            keys = KeyRange::one(keys.first);
        }
        self.query =
            query(keys, limit, *random.pick(&[QueryKind::Records, QueryKind::Keys, QueryKind::Count]));
        if random.happens(500) {
            self.since = Revision(self.since.0.saturating_sub(random.magnitude(1, 50)));
            self.query.revision = Some(self.since);
        }
        self.asked = self.query.clone();
    }

    /// Adds a page. Returns whether more pages follow.
    pub(super) fn go_on(&mut self, part: &RangePage) -> bool {
        self.found.extend(part.found.iter().cloned());
        self.parts += 1;
        self.count += part.count;
        self.revision = part.revision;
        self.query.next_page(part)
    }
}

fn query(keys: KeyRange, limit: u64, want: QueryKind) -> RangeQuery {
    RangeQuery { id: 0, consistency: Consistency::Linearizable, revision: None, keys, limit, want }
}

/// A client's watch and its cursor.
pub(crate) struct Watcher {
    keys: KeyRange,
    /// The highest revision in any reply to a client before the watch began.
    since: Revision,
    /// The watch has delivered every change up to this cursor. Absent until its first query has a
    /// reply.
    after: Option<WatchCursor>,
    /// Whether the watch was denied. It begins anew after the client's next call.
    pub(super) is_denied: bool,
}

impl Watcher {
    pub(super) fn new(has_heaps: bool, random: &mut Random) -> Watcher {
        let account = KeyRange::one(format!("{ACCOUNTS}0"));
        let keys = random.pick(&[KeyRange::all(), KeyRange::prefix(ACCOUNTS), account]).clone();
        let keys = if has_heaps && random.happens(400) { heaps::range(random) } else { keys };
        Watcher { keys, since: Revision::ZERO, after: None, is_denied: false }
    }
}

impl ClientProcess {
    /// Starts a watch at the present revision. Clients have seen revisions up to `since`.
    pub(super) fn watch(&mut self, since: Revision) {
        let keys = self.watcher.keys.clone();
        self.watcher = Watcher { keys, since, after: None, is_denied: false };
        let query = query(self.watcher.keys.clone(), 0, QueryKind::Count);
        self.session.query(WATCH, QueryRequest::Look(query), Default::default(), Duration::MAX);
    }
}

impl<T: Tracer> World<T> {
    /// Checks the reply to a client's watch, and sends the next request.
    pub(super) fn client_hears(
        &mut self,
        index: usize,
        client: &mut ClientProcess,
        ended: CallResult,
    ) -> Check {
        if let Err(CallError::Failed(Failure::Refused(Refusal::Denied))) = ended {
            client.watcher.is_denied = true;
            return self.denied(client, Slot::ZERO);
        }
        if ended == Err(Failure::Refused(Refusal::MEMORY_QUOTA_EXCEEDED).into()) {
            client.watcher.is_denied = true;
            self.see(Happening::WatchBeyondLimit);
            return Ok(());
        }
        ended.iter().try_for_each(|answer| self.may_know(client, &client.watcher.keys, answer.slot))?;
        let Watcher { keys, since, after, .. } = &mut client.watcher;
        self.story.ended(self.now, self.nodes[index].id, &keys.first, &ended);
        let next = match (ended.map(|answer| answer.value), *after) {
            (Ok(Response::Part(part)), None) => {
                self.ledger.is_fresh("I20", part.revision, *since)?;
                WatchCursor { revision: part.revision, more: 0 }
            }
            (Ok(Response::Changes(events, upto)), Some(after)) => {
                self.ledger.is_heard(keys, after, upto, &events)?;
                self.coverage.add(Happening::ChangeHeard, events.len() as u64);
                self.coverage.add(Happening::ChangesInParts, u64::from(upto.more > 0));
                upto
            }
            (Err(CallError::Failed(Failure::Compacted { oldest })), Some(after))
                if oldest > after.revision =>
            {
                self.see(Happening::ChangesForgotten);
                client.watch(self.ledger.highest_replied());
                return Ok(());
            }
            (other, after) => {
                let what = format!("a watcher with the cursor {after:?} gets {other:?}");
                return Err(Violation { rule: "I20", what });
            }
        };
        self.ledger.record_reply(next.revision);
        *after = Some(next);
        let watch = WatchRequest { id: 0, keys: keys.clone(), after: next, at_once: false };
        client.session.query(WATCH, QueryRequest::Watch(watch), Default::default(), Duration::MAX);
        Ok(())
    }

    /// Whether a client has received every change of the keys that it watches, or may not watch.
    pub(crate) fn has_heard_all(&self, client: &ClientProcess) -> bool {
        let Watcher { keys, after, is_denied, .. } = &client.watcher;
        *is_denied || after.is_some_and(|after| self.ledger.is_level(keys, after))
    }

    /// Checks a list after its last page.
    pub(super) fn listed(&mut self, listing: &Listing) -> Check {
        let Listing { asked, count, since, found, parts, revision, .. } = listing;
        self.see(if *parts > 1 { Happening::ListInParts } else { Happening::ListInOnePart });
        self.coverage.add(Happening::ListAtOlderRevision, u64::from(asked.revision.is_some()));
        self.ledger.is_range(asked, *revision, *since, (*count, found))?;
        self.ledger.record_reply(*revision);
        if asked.keys == KeyRange::prefix(ACCOUNTS) { sum_is_preserved(found) } else { Ok(()) }
    }

    /// Checks that a call which has certainly failed did so for a possible reason.
    pub(super) fn may_fail(&mut self, what: &What, failure: &Failure) -> Check {
        let may = match failure {
            Failure::Compacted { .. } => {
                self.see(Happening::ListForgotten);
                matches!(what, What::List(listing) if listing.query.revision.is_some())
            }
            Failure::Refused(Refusal::FULL) => {
                self.see(Happening::PutBeyondLimit);
                true
            }
            Failure::Refused(Refusal::NoLease) => matches!(what, What::Lease(_) | What::Heap),
            // The ledger has checked these when they were chosen.
            Failure::Refused(
                Refusal::TooManyKeys { .. } | Refusal::LeaseFull { .. } | Refusal::TooManyLeases { .. },
            ) => self.plan.caps.is_some_and(|small| small.with_rules),
            Failure::Refused(Refusal::Unfit(_)) => matches!(what, What::Rights),
            Failure::Refused(refusal) => !refusal.is_cached(),
            Failure::Future | Failure::Mismatch { .. } | Failure::Closed => false,
            Failure::NoQuorum { .. } | Failure::Busy | Failure::TooManySessions => true,
        };
        check(may, "I9", || format!("a call has failed: {failure}"))
    }
}
