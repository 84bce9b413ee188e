//! Range queries with pagination: each page is small, and all pages show one revision (D14).
//!
//! A page costs little, so other clients hardly wait for it. Among deleted keys, a page may be
//! empty. If more pages follow, a snapshot of the keys is kept until the client comes back for
//! them: it costs next to nothing, and lets the state machine go on. Only a few snapshots are kept,
//! and none for long. An older revision without a snapshot is read by undoing the changes in the
//! MVCC history.
//!
//! Queries for leases, rights and gateways arrive in the same message, and are answered here too.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::num::NonZeroU64;

use bytes::Bytes;
use synod_protocol::message::{
    Consistency, KeyRange, LeaseInfo, QueryKind, QueryResult, RangePage, RangeQuery,
};
use synod_protocol::metamorphic::Cap;
use synod_protocol::role::Delay;
use synod_protocol::{ClientId, LeaseId, Revision};
use synod_store::history::{History, HistoryReadError, UndoScans};
use synod_store::{FilteredSnapshot, Lease, Leases, RecordRef, Storage};

use super::gateway_registry::GatewayRegistry;
use super::page::{Keys, MAX_PAGE_KEYS, OldRecords, PageBuilder, build_page};
use super::quorum_read::QuorumReads;
use crate::admission::{Admission, Request};
use crate::history::{read_error_result, unchanged_until};
use crate::lease_expiry::LeaseExpiry;
use crate::query::{RETRY_AT_ONCE, busy, send_result, truncate_bounds};
use crate::replication::Demand;
use crate::state::State;
use crate::timer::{Out, Timer};

/// Maximum number of snapshots that are kept at once.
const MAX_SNAPSHOTS: Cap<usize> = Cap::size(4, 1..=3);
/// Maximum number of page cursors of one snapshot that stay valid after a compaction.
const MAX_CURSORS: usize = 64;
/// Chunks of the history that are scanned for one query at an older revision.
const UNDO_SCAN_CHUNKS: Cap<u64> = Cap::size(16, 2..=8);

/// The keys as they were at a revision.
#[derive(Clone)]
struct RangeSnapshot<S: Storage> {
    revision: Revision,
    keys: FilteredSnapshot<S::Snapshot>,
    /// Which lease each of them has.
    leases: Leases,
    /// Whether a page was read from it since the timer was set.
    was_used: bool,
    /// The latest keys at which clients may continue. A list that has begun may finish after a
    /// compaction, but no other list may begin (D9).
    cursors: VecDeque<PageCursor>,
}

/// The key at which a client's list continues.
#[derive(Clone)]
struct PageCursor {
    client: ClientId,
    key: Bytes,
    /// Whether the page from this key was served. The client may still ask for it again.
    is_served: bool,
}

impl<S: Storage> RangeSnapshot<S> {
    fn add_cursor(&mut self, client: ClientId, page: &RangePage) {
        self.cursors.extend(page.next.clone().map(|key| PageCursor { client, key, is_served: false }));
        self.cursors.drain(..self.cursors.len().saturating_sub(MAX_CURSORS));
    }

    /// Notes that the client's page is served, unless the query asks for no keys and only keeps the
    /// snapshot alive. Returns whether it continues a list.
    fn take_cursor(&mut self, client: ClientId, query: &RangeQuery) -> bool {
        let first = &query.keys.first;
        let own = self.cursors.iter_mut().filter(|cursor| cursor.client == client && cursor.key == first);
        own.fold(false, |_, cursor| {
            cursor.is_served |= query.limit > 0;
            true
        })
    }

    /// Whether every list that began here has had its last page.
    fn is_finished(&self) -> bool {
        self.cursors.iter().all(|cursor| cursor.is_served)
    }
}

/// What range queries borrow from other subsystems.
pub(crate) struct QueryContext<'a, S: Storage> {
    pub(crate) admission: &'a mut Admission,
    pub(crate) history: &'a History,
    pub(crate) lease_expiry: &'a LeaseExpiry,
    pub(crate) state: &'a State<S>,
}

/// The state that range queries keep between their pages.
#[derive(Clone)]
pub(crate) struct RangeQueries<S: Storage> {
    snapshots: VecDeque<RangeSnapshot<S>>,
    /// Scans of the history for older revisions, which may take several requests.
    undo_scans: UndoScans,
    gateways: GatewayRegistry,
}

impl<S: Storage> RangeQueries<S> {
    /// What is compared and hashed of the snapshots. The revision stands for the keys.
    fn identity(&self) -> impl Iterator<Item = (Revision, bool)> {
        self.snapshots.iter().map(|snapshot| (snapshot.revision, snapshot.was_used))
    }

    /// Returns a stale query, which is ready to be answered, or queues a linearizable one.
    pub(crate) fn on_query(
        from: ClientId,
        mut query: RangeQuery,
        queue: &mut QuorumReads,
        demand: &mut Demand,
        state: &State<S>,
        effects: &mut Out,
    ) -> Option<RangeQuery> {
        let id = query.id;
        truncate_bounds(&mut query.keys, state);
        let reads_keys = matches!(query.want, QueryKind::Records | QueryKind::Keys | QueryKind::Count);
        if query.consistency == Consistency::Stale && !(reads_keys && queue.delays_stale_reads(from)) {
            return Some(query);
        }
        if !queue.try_enqueue_query(from, query, demand) {
            send_result(from, id, busy(state), state, effects);
        }
        None
    }

    /// Answers a query from the applied state.
    pub(crate) fn answer(
        &mut self,
        client: ClientId,
        query: &RangeQuery,
        QueryContext { admission, history, lease_expiry, state }: QueryContext<'_, S>,
        effects: &mut Out,
    ) {
        if let Err(rejection) = admission.admit(client, Request::RangeQuery(query), state) {
            return send_result(client, query.id, rejection.into_result(state), state, effects);
        }
        let result = match query.want {
            QueryKind::Rights => QueryResult::Rights(admission.visible_rights(client, state).into()),
            QueryKind::Gateways => QueryResult::Part(self.gateways.register(client, &query.keys.first)),
            // The results of a range delete are served only to a linearizable query.
            QueryKind::Steps => QueryResult::Elsewhere { oldest: state.machine.revision() },
            QueryKind::Leases => list_leases(
                &query.keys,
                state.machine.leases(),
                lease_expiry,
                admission.is_restricted(client),
            ),
            QueryKind::Attached(lease) => list_lease_keys(query, lease, state),
            QueryKind::Records | QueryKind::Keys | QueryKind::Count => {
                if let Some(revision) = query.revision
                    && self.snapshots.iter().all(|snapshot| snapshot.revision != revision)
                {
                    admission.charge_history_scan(client, revision, state);
                }
                self.read_page(client, query, history, state, effects)
            }
        };
        admission.charge_result(client, &result);
        send_result(client, query.id, result, state, effects);
    }

    /// The first page of a range: from a kept snapshot, from the history, or from the present keys.
    fn read_page(
        &mut self,
        client: ClientId,
        query: &RangeQuery,
        history: &History,
        state: &State<S>,
        effects: &mut Out,
    ) -> QueryResult {
        let newest = state.machine.revision();
        let revision = query.revision.unwrap_or(newest);
        let max_bytes = state.config.tuning.chunk_bytes;
        if revision > newest {
            return QueryResult::Future;
        }
        if let Some(snapshot) = self.snapshots.iter_mut().find(|snapshot| snapshot.revision == revision) {
            let continues_list = snapshot.take_cursor(client, query);
            if revision < history.compacted() && !continues_list {
                return read_error_result(HistoryReadError::Forgotten, history, state);
            }
            snapshot.was_used = true;
            let keys = Keys::<S>::Snapshot(&snapshot.keys, &snapshot.leases);
            let page = build_page(query, revision, keys, OldRecords::new(), max_bytes);
            snapshot.add_cursor(client, &page);
            return QueryResult::Part(page);
        }
        if revision < newest {
            return self.read_older_page(query, revision, history, state, effects);
        }
        let page = build_page(query, revision, Keys::Current(&state.machine), OldRecords::new(), max_bytes);
        if page.next.is_some() {
            if self.snapshots.is_empty() {
                effects.set_timer(Timer::Look, Delay::exactly(state.config.tuning.snapshot_keep_ms));
            }
            if self.snapshots.len() == MAX_SNAPSHOTS.get() {
                // A young list loses least: little history lies between its revision and the
                // present.
                let finished = self.snapshots.iter().position(RangeSnapshot::is_finished);
                self.snapshots.remove(finished.unwrap_or(MAX_SNAPSHOTS.get() - 1));
            }
            let (keys, leases) = (state.machine.storage().snapshot(), state.machine.leases().clone());
            let mut snapshot = RangeSnapshot { revision, keys, leases, was_used: true, cursors: [].into() };
            snapshot.add_cursor(client, &page);
            self.snapshots.push_back(snapshot);
        }
        QueryResult::Part(page)
    }

    /// The first page of a range at an older revision.
    fn read_older_page(
        &mut self,
        query: &RangeQuery,
        revision: Revision,
        history: &History,
        state: &State<S>,
        effects: &mut Out,
    ) -> QueryResult {
        let tuning = &state.config.tuning;
        if self.snapshots.is_empty() {
            effects.set_timer(Timer::Look, Delay::exactly(tuning.snapshot_keep_ms));
        }
        let unchanged = unchanged_until(history, &query.keys, revision, state);
        let undo = if query.want == QueryKind::Records { UndoScans::undo } else { UndoScans::undo_keys };
        let old_records = match undo(
            &mut self.undo_scans,
            history,
            &query.keys,
            unchanged,
            UNDO_SCAN_CHUNKS.get() * tuning.chunk_bytes,
        ) {
            Ok(Some(old_records)) => old_records,
            Ok(None) => return RETRY_AT_ONCE,
            Err(error) => return read_error_result(error, history, state),
        };
        let mut query = query.clone();
        query.keys.end = old_records.next.clone().or(query.keys.end);
        let keys = Keys::Current(&state.machine);
        let page = build_page(&query, revision, keys, old_records.records, tuning.chunk_bytes);
        QueryResult::Part(RangePage { next: page.next.or(old_records.next), ..page })
    }

    /// Drops the snapshots and scans that no client has paged since the last tick.
    pub(crate) fn on_tick(&mut self, keep_ms: u64, effects: &mut Out) {
        self.snapshots.retain_mut(|snapshot| std::mem::take(&mut snapshot.was_used));
        if self.undo_scans.evict_idle() || !self.snapshots.is_empty() {
            effects.set_timer(Timer::Look, Delay::exactly(keep_ms));
        }
    }

    /// A peer's snapshot was installed, which replaces the storage that these snapshots read.
    pub(crate) fn on_installed(&mut self) {
        self.snapshots.clear();
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.gateways.deregister(client);
    }
}

/// The first leases whose ids are in a range. Users don't get the number of a lease's keys (A7).
fn list_leases(numbers: &KeyRange, leases: &Leases, expiry: &LeaseExpiry, is_for_user: bool) -> QueryResult {
    let number = numbers.first.first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
    let after = NonZeroU64::new(number.saturating_sub(1)).map(LeaseId);
    let all = leases.iter_after(after).take_while(|(id, _)| numbers.contains(&id.0.get().to_be_bytes()));
    let granted = all.map(|(lease, found @ Lease { ttl_ms, .. })| {
        let idle_ms = expiry.idle_ms(&found);
        LeaseInfo { lease, ttl_ms, idle_ms, keys: if is_for_user { 0 } else { leases.key_count(lease) } }
    });
    QueryResult::Leases(granted.take(MAX_PAGE_KEYS.get() as usize).collect())
}

/// The first keys of a range that are attached to a lease.
fn list_lease_keys<S: Storage>(query: &RangeQuery, lease: LeaseId, state: &State<S>) -> QueryResult {
    let mut builder = PageBuilder::new(query, state.machine.revision(), state.config.tuning.chunk_bytes);
    for key in state.machine.leases().keys_of(lease, query.keys.first.clone()) {
        let record = state.machine.get(key);
        if record.is_some_and(|record| builder.push(key, RecordRef::of(&record), Some(lease)).is_break()) {
            break;
        }
    }
    QueryResult::Part(builder.finish())
}

impl<S: Storage> Default for RangeQueries<S> {
    fn default() -> Self {
        RangeQueries {
            snapshots: VecDeque::new(),
            undo_scans: UndoScans::default(),
            gateways: GatewayRegistry::default(),
        }
    }
}

impl<S: Storage> PartialEq for RangeQueries<S> {
    fn eq(&self, other: &Self) -> bool {
        self.identity().eq(other.identity()) && self.gateways == other.gateways
    }
}

impl<S: Storage> Eq for RangeQueries<S> {}

impl<S: Storage> Hash for RangeQueries<S> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().for_each(|snapshot| snapshot.hash(state));
        self.gateways.hash(state);
    }
}

impl<S: Storage> fmt::Debug for RangeQueries<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let snapshots = Vec::from_iter(self.identity());
        f.debug_struct("RangeQueries")
            .field("snapshots", &snapshots)
            .field("gateways", &self.gateways)
            .finish()
    }
}
