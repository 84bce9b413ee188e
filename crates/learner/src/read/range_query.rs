//! Answers range queries, one page at a time. A *list* is the series of queries with which a client
//! reads a whole range. All its pages show the keys at one revision (rule D14).
//!
//! Each page is small, so that building it barely delays other clients. A page may be empty if it
//! covers only deleted keys.
//!
//! If more pages follow, the learner keeps an in-memory snapshot of the keys for them. Such a
//! snapshot costs almost nothing, and the state machine keeps applying slots. But only a few
//! snapshots are kept, and only briefly. Without a snapshot, an older revision is read by undoing
//! the changes in the history. In both cases, a [cursor](super::list_cursors) lets the list finish
//! even if its revision is compacted meanwhile.
//!
//! Queries for leases, permissions and gateways use the same message, and are answered here too.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::num::NonZeroU64;

use synod_protocol::command::KeyMetadata;
use synod_protocol::fair_scheduling::CALL_BYTES;
use synod_protocol::message::{
    Consistency, KeyRange, LeaseInfo, Query, QueryKind, QueryResult, RangePage, RangeQuery,
};
use synod_protocol::metamorphic::Cap;
use synod_protocol::role::Delay;
use synod_protocol::selection::Detail;
use synod_protocol::{ClientId, Control, LeaseId, Revision};
use synod_store::history::{History, HistoryReadError};
use synod_store::{FilteredSnapshot, Lease, Leases, RecordRef, Storage};

use super::gateway_registry::GatewayRegistry;
use super::list_cursors::ListCursors;
use super::older_page::read_older_page;
use super::page::{Keys, MAX_PAGE_KEYS, OldRecords, PageBuilder, build_page};
use super::quorum_read::QuorumReads;
use crate::admission::{Admission, Rejection, Request};
use crate::history::{LocalHistory, defer_miss, read_error_result};
use crate::lease_expiry::LeaseExpiry;
use crate::query::{busy, report_progress, send_result, truncate_bounds};
use crate::replication::Demand;
use crate::state::State;
use crate::timer::{Out, Timer};

/// Maximum number of snapshots that are kept at once.
const MAX_SNAPSHOTS: Cap<usize> = Cap::size(16, 1..=3);
/// Maximum number of *spare* snapshots, which may be evicted. A snapshot is spare if no list has
/// requested a further page from it yet, or if all its lists have ended.
const MAX_SPARE_SNAPSHOTS: usize = 4;
/// The cost of finding the start of a range with the disk engine, expressed as bytes read.
const DISK_SEEK_BYTES: u64 = 16 << 10;

/// The keys as they were at a revision.
#[derive(Clone)]
struct RangeSnapshot<S: Storage> {
    revision: Revision,
    keys: FilteredSnapshot<S::Snapshot>,
    /// The leases of those keys at the same revision.
    leases: Leases,
    /// Whether a page was read from this snapshot since the last tick.
    was_used: bool,
    /// Whether a list has requested a further page from this snapshot.
    is_continued: bool,
}

/// The other subsystems that a range query borrows.
pub(crate) struct QueryContext<'a, S: Storage> {
    pub(crate) admission: &'a mut Admission,
    pub(crate) history: &'a LocalHistory,
    pub(crate) lease_expiry: &'a LeaseExpiry,
    pub(crate) state: &'a State<S>,
}

/// The state that range queries keep between their pages.
#[derive(Clone)]
pub(crate) struct RangeQueries<S: Storage> {
    /// The kept snapshots, least recently used first.
    snapshots: VecDeque<RangeSnapshot<S>>,
    cursors: ListCursors,
    is_timer_set: bool,
    gateways: GatewayRegistry,
}

impl<S: Storage> RangeQueries<S> {
    /// The fields of the snapshots that `Eq` and `Hash` use. The keys are left out, because the
    /// revision determines them.
    fn identity(&self) -> impl Iterator<Item = (Revision, bool)> {
        self.snapshots.iter().map(|snapshot| (snapshot.revision, snapshot.was_used))
    }

    /// Returns the query if it is a stale read that can be answered immediately. Otherwise queues
    /// it for a quorum read, or replies `Busy` if the queue is full.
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
        if query.consistency == Consistency::Stale
            && !(reads_keys && (queue.delays_stale_reads(from) || state.is_blank()))
        {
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
        let selection = admission.hints().take_selection(client, query.id);
        admission.count_step_work(CALL_BYTES);
        if let Err(rejection) = admission.admit(client, Request::RangeQuery(query), state) {
            // The memory for replies is freed as the earlier replies are sent.
            if matches!(rejection, Rejection::Throttled { .. }) {
                report_progress(client, query.id, effects);
            }
            return send_result(client, query.id, rejection.into_result(state), state, effects);
        }

        let mut result = match query.decode() {
            Query::ValueLimit => QueryResult::Part(RangePage {
                revision: state.machine.revision(),
                count: state.machine.raised_value_bytes(),
                found: Vec::new(),
                next: None,
            }),
            Query::Rights { user, has_etcd_passwords } => {
                let mut rights = admission.visible_rights(client, user, state);
                if has_etcd_passwords
                    && state.machine.cluster_version() >= Some(synod_protocol::ClusterVersion::V5)
                {
                    state.machine.authorizer().put_etcd_passwords_into(&mut rights);
                }
                QueryResult::Rights(rights.into())
            }
            Query::RosterNumber => {
                let count = state.rosters.now.number;
                QueryResult::Part(RangePage {
                    revision: Revision::ZERO,
                    count,
                    found: Vec::new(),
                    next: None,
                })
            }
            Query::Gateways(card) => QueryResult::Part(self.gateways.register(client, card)),
            // `lib.rs` serves these if the query is linearizable. A stale query gets no results.
            Query::TxnResults => QueryResult::Elsewhere { oldest: state.machine.revision() },
            Query::Leases(ids) => {
                list_leases(ids, state.machine.leases(), lease_expiry, admission.is_restricted(client))
            }
            Query::Attached(lease) => {
                list_lease_keys(query, lease, selection.map_or(Detail::Metadata, |it| it.detail), state)
            }
            Query::Range(_) => {
                let work_before = history.work_bytes();
                let result = self.read_page(query, history, state, effects);
                let history_bytes = history.work_bytes() - work_before;
                admission.charge_work(client, history_bytes + storage_cost_bytes(query, &result, state));

                if matches!(&result, QueryResult::Part(page) if page.revision < history.compacted()) {
                    effects.send_control(client, Control::Compacted(history.compacted()));
                }
                defer_miss(result, query.revision.unwrap_or_default(), client, history, state, effects)
            }
        };

        if history.is_filling() && !result.is_progress() {
            report_progress(client, query.id, effects);
        }

        admission.charge_result(client, &result);
        if let (Some(selection), QueryResult::Part(page)) = (selection, &mut result) {
            selection.retain(&mut page.found);
        }
        send_result(client, query.id, result, state, effects);
    }

    /// Reads the first page of a range from a kept snapshot, the current keys, or the history.
    fn read_page(
        &mut self,
        query: &RangeQuery,
        history: &History,
        state: &State<S>,
        effects: &mut Out,
    ) -> QueryResult {
        let newest = state.machine.revision();
        let revision = query.revision.unwrap_or(newest);
        let tuning = &state.config.tuning;
        if revision > newest {
            return QueryResult::Future;
        }

        let continues_list = self.cursors.take(query);
        if revision < history.compacted() && !continues_list {
            return read_error_result(HistoryReadError::Forgotten, history, state);
        }

        let mut changed_keys = None;
        let kept = self.snapshots.iter().position(|snapshot| snapshot.revision == revision);
        let page = if let Some(mut snapshot) = kept.and_then(|index| self.snapshots.remove(index)) {
            snapshot.was_used = true;
            snapshot.is_continued |= continues_list;
            let keys = Keys::<S>::Snapshot(&snapshot.keys, &snapshot.leases);
            let page = build_page(query, revision, keys, OldRecords::new(), tuning.chunk_bytes);
            self.snapshots.push_back(snapshot);
            page
        } else if revision == newest || (continues_list && query.limit == 0) {
            let keys = Keys::Current(&state.machine);
            let page = build_page(query, revision, keys, OldRecords::new(), tuning.chunk_bytes);
            if page.next.is_some() {
                self.keep_snapshot(state);
            }
            page
        } else {
            let mut after = self.cursors.take_retry(query, revision);
            let previous_changed_keys = self.cursors.changed_keys(query);
            let read = read_older_page(query, revision, &mut after, previous_changed_keys, history, state);
            if matches!(read, Ok(None) | Err(HistoryReadError::Failed)) {
                self.cursors.add_retry(query, revision, after);
                self.ensure_timer(tuning.snapshot_keep_ms, effects);
            }

            match read {
                Ok(Some(older)) => {
                    changed_keys = Some(older.changed_keys);
                    older.page
                }
                Ok(None) => return QueryResult::RETRY_AT_ONCE,
                Err(error) => return read_error_result(error, history, state),
            }
        };

        if page.next.is_some() {
            self.ensure_timer(tuning.snapshot_keep_ms, effects);
        }
        if self.cursors.add(query, &page, changed_keys) { QueryResult::Part(page) } else { busy(state) }
    }

    /// Keeps a snapshot of the current keys for a new list. If there are too many snapshots, a
    /// spare one is evicted. If none is spare, no snapshot is taken, and the new list's later pages
    /// are read from the history.
    fn keep_snapshot(&mut self, state: &State<S>) {
        let is_spare = |it: &RangeSnapshot<S>| !it.is_continued || !self.cursors.is_listing(it.revision);
        let spare =
            Vec::from_iter((0..self.snapshots.len()).filter(|index| is_spare(&self.snapshots[*index])));
        if spare.len() >= MAX_SPARE_SNAPSHOTS || self.snapshots.len() >= MAX_SNAPSHOTS.get() {
            let Some(least_used) = spare.first() else { return };
            self.snapshots.remove(*least_used);
        }

        let machine = &state.machine;
        self.snapshots.push_back(RangeSnapshot {
            revision: machine.revision(),
            keys: machine.storage().snapshot(),
            leases: machine.leases().clone(),
            was_used: true,
            is_continued: false,
        });
    }

    /// The oldest revision that a list in progress may still read.
    pub(crate) fn oldest_listed(&self) -> Option<Revision> {
        self.cursors.oldest()
    }

    fn ensure_timer(&mut self, keep_ms: u64, effects: &mut Out) {
        if !std::mem::replace(&mut self.is_timer_set, true) {
            effects.set_timer(Timer::Look, Delay::exactly(keep_ms));
        }
    }

    /// Drops the snapshots and cursors that no client has used since the last tick.
    pub(crate) fn on_tick(&mut self, keep_ms: u64, effects: &mut Out) {
        self.is_timer_set = false;
        self.snapshots.retain_mut(|snapshot| std::mem::take(&mut snapshot.was_used));
        self.cursors.on_tick();
        if !self.snapshots.is_empty() || self.cursors.oldest().is_some() {
            self.ensure_timer(keep_ms, effects);
        }
    }

    /// Drops the snapshots that were kept for lists. They refer to the old storage, which a peer's
    /// state has just replaced.
    pub(crate) fn on_installed(&mut self) {
        self.snapshots.clear();
        self.cursors.clear_retries();
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.gateways.deregister(client);
    }
}

/// The work that the storage engine has done for a result, beyond what its size shows.
fn storage_cost_bytes<S: Storage>(query: &RangeQuery, result: &QueryResult, state: &State<S>) -> u64 {
    match result {
        // The scan has spent its whole budget on deleted keys.
        QueryResult::Part(RangePage { count: 0, next: Some(_), .. }) => state.config.tuning.chunk_bytes,
        QueryResult::Part(_) if S::IS_SLOW && query.limit > 0 && !query.keys.is_empty() => DISK_SEEK_BYTES,
        _ => 0,
    }
}

/// Lists the first page of the leases whose ids are in a range. A client that acts for a user isn't
/// told how many keys each lease has. That would reveal something about keys that the user may not
/// read (rule A7).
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

/// Lists the first page of the keys in the query's range that are attached to `lease`.
fn list_lease_keys<S: Storage>(
    query: &RangeQuery,
    lease: LeaseId,
    detail: Detail,
    state: &State<S>,
) -> QueryResult {
    let mut builder = PageBuilder::new(query, state.machine.revision(), state.config.tuning.chunk_bytes);
    // Look up each key if its metadata is wanted, or if a large range delete is still in progress.
    // During such a delete, the lease still lists the deleted keys, and only a lookup shows that
    // they are gone.
    let needs_lookup = detail != Detail::Key || !state.machine.storage().is_collected();
    let blank = KeyMetadata { created: Revision::ZERO, modified: Revision::ZERO, version: 0 };
    for key in state.machine.leases().keys_of(lease, query.keys.first.clone()) {
        let metadata =
            if needs_lookup { state.machine.get(key).map(|record| record.stamp) } else { Some(blank) };
        if metadata
            .is_some_and(|stamp| builder.push(key, RecordRef { stamp, value: &[] }, Some(lease)).is_break())
        {
            break;
        }
    }
    QueryResult::Part(builder.finish())
}

impl<S: Storage> Default for RangeQueries<S> {
    fn default() -> Self {
        RangeQueries {
            snapshots: VecDeque::new(),
            cursors: ListCursors::default(),
            is_timer_set: false,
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
