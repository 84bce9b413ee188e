//! Watches: a client asks for the next changes of some keys, and is answered as soon as there are
//! any.
//!
//! A watch is a long poll. The request has a *cursor*, the position up to which the client has the
//! changes. The reply has the next changes from the [history](crate::history), and a new cursor.
//! The learner then forgets the watch, and the client asks again with the new cursor. So no queue
//! of events can grow here. The client may also continue at any other learner, and still gets each
//! change once and in order (rule D18).
//!
//! As in etcd's watchable store, a watch is either [unsynced] or [synced]. An unsynced watch is
//! behind, and scans the history. A synced watch is up to date, and waits for the next slot that
//! changes its keys.
//!
//! Thousands of unsynced watches may arrive at once, but one step serves only a bounded amount of
//! them. The others are *postponed*: their clients are told when to ask again. They can't wait in a
//! queue here, because no later range query of their client may overtake them. A gateway's other
//! clients would then wait for all of them.
//!
//! If a user loses the permission for a synced watch, the watch ends immediately (A7: users see
//! only the keys that their roles allow). Otherwise the client would get the refusal later, in
//! place of the next event. If it then started a new watch, it would miss that event.
//!
//! A cursor may be *ahead* of this learner. Usually the learner just lags, and the watch waits. But
//! a cluster that was restored from a backup reuses revision numbers of the original cluster. So in
//! a restored cluster, such a watch first waits for a read barrier, which rules out lag. If the
//! cursor is still ahead afterwards, it stems from the original cluster, and the watch ends.

mod event_batch;
mod synced;
mod unsynced;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use synod_protocol::command::Refusal;
use synod_protocol::fair_scheduling::CALL_BYTES;
use synod_protocol::message::{KeyRange, QueryResult, RangeQuery, WatchCursor, WatchRequest};
use synod_protocol::selection::OldValues;
use synod_protocol::{ClientId, Revision};
use synod_store::Storage;
use synod_store::history::History;

use crate::admission::{Admission, MAX_STEP_BYTES, Rejection, Request, may_serve};
use crate::history::{cursor_after, defer_miss, read_error_result};
use crate::query::{busy, send_result, truncate_bounds};
use crate::read::QuorumReads;
use crate::replication::Demand;
use crate::state::State;
use crate::timer::Out;
use event_batch::EventBatch;
use synced::{Reservation, SyncedWatches, WatchId};
use unsynced::{MIN_BATCHED_WATCHES, SharedScan};

/// The work that one step may spend on watches with recent cursors. It exceeds `MAX_STEP_BYTES`,
/// because those watches share their events, which makes their replies cheap for their size.
const MAX_RECENT_BYTES: u64 = 4 * MAX_STEP_BYTES;
/// The work of looking up a watch's single key with the disk engine.
const DISK_LOOKUP_BYTES: u64 = 16 << 10;
/// The estimated duration of a step that serves unsynced watches, in milliseconds.
const STEP_MS: u64 = 4;
/// The longest time for which a watch is postponed, in milliseconds.
const MAX_POSTPONE_MS: u64 = 250;

/// The watches that haven't been answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Watches {
    /// Watches that have arrived consecutively, and will be handled together. They are handled at
    /// the latest when the learner has processed its current batch of incoming messages.
    arrived: Vec<(Watcher, WatchRequest)>,
    synced: SyncedWatches,
    /// The watches that wait for a read barrier. Each has a cursor ahead of this learner. In
    /// addition, either its user lacks the permission, or the cluster was restored from a backup.
    /// Such a watch isn't refused before the barrier completes, because this learner may only be
    /// lagging.
    ahead: BTreeSet<WatchId>,
    /// The count of changes to users and roles when the permissions of the synced watches were last
    /// checked.
    checked_rights: u64,
}

/// The client that has sent a watch, and whether its events must include the keys' previous values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Watcher {
    client: ClientId,
    old_values: OldValues,
}

/// The other subsystems that are borrowed to handle new watches.
pub(crate) struct WatchContext<'a, S: Storage> {
    pub(crate) history: &'a History,
    pub(crate) admission: &'a mut Admission,
    pub(crate) quorum_reads: &'a mut QuorumReads,
    pub(crate) demand: &'a mut Demand,
    pub(crate) state: &'a State<S>,
}

/// Whether the cluster was restored from a backup. The replicated state records this from cluster
/// version 3 on. At lower versions, only the history does.
fn is_restored<S: Storage>(history: &History, state: &State<S>) -> bool {
    state.machine.is_restored() || history.is_restored()
}

/// Lets a storage on disk read in parallel the single keys of as many watches as one step serves.
fn read_ahead<S: Storage>(watches: &[(Watcher, WatchRequest)], state: &State<S>) {
    if S::IS_SLOW && watches.len() > 1 {
        let keys = watches.iter().filter_map(|(_, watch)| watch.keys.single());
        let keys = keys.filter(|key| key.len() as u64 <= state.config.limits.key_bytes);
        state.machine.storage().expect(keys.take((MAX_STEP_BYTES / DISK_LOOKUP_BYTES) as usize));
    }
}

/// Reorders watches so that the tenants take turns (A8: no user can take all resources).
fn interleave_tenants(
    watches: Vec<(Watcher, WatchRequest)>,
    admission: &Admission,
) -> Vec<(Watcher, WatchRequest)> {
    let mut counts = BTreeMap::new();
    let mut by_turn = BTreeMap::new();
    for (place, (from, watch)) in watches.into_iter().enumerate() {
        let turn: &mut u64 = counts.entry(admission.flow_of(from.client)).or_default();
        *turn += 1;
        by_turn.insert((*turn, place), (from, watch));
    }
    by_turn.into_values().collect()
}

impl Watches {
    /// Queues a watch. [`Watches::handle_arrived`] must be called before any other kind of message
    /// is handled.
    ///
    /// Clients rely on that order. A client may send a range query after a watch. If the query is
    /// answered while the watch isn't, the client concludes that the watched keys haven't changed.
    /// So answering the query first could make the client miss a change (D18).
    pub(crate) fn on_watch(&mut self, client: ClientId, watch: WatchRequest, old_values: OldValues) {
        self.arrived.push((Watcher { client, old_values }, watch));
    }

    #[inline]
    pub(crate) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Handles the queued watches. Each is answered, postponed, or stored to wait for changes.
    pub(crate) fn handle_arrived<S: Storage>(
        &mut self,
        context: &mut WatchContext<'_, S>,
        effects: &mut Out,
    ) {
        let mut unsynced = Vec::new();
        let mut far_behind = Vec::new();
        for (from, watch) in std::mem::take(&mut self.arrived) {
            if !unsynced::needs_scan(&watch, context.state) {
                self.handle(from, watch, None, context, effects);
            } else if context.history.index().is_recent(watch.after.revision) {
                unsynced.push((from, watch));
            } else {
                far_behind.push((from, watch));
            }
        }

        // Sort the watches by cursor, so that they can share one pass over the history.
        unsynced.sort_by_key(|(_, watch)| watch.after);
        let is_batched = unsynced.len() >= MIN_BATCHED_WATCHES.get();
        let mut shared = SharedScan::default();
        self.handle_unsynced(unsynced, is_batched.then_some(&mut shared), MAX_RECENT_BYTES, context, effects);

        // These watches have their own budget, so that neither kind starves the other.
        let far_behind = interleave_tenants(far_behind, context.admission);
        read_ahead(&far_behind, context.state);
        self.handle_unsynced(far_behind, None, MAX_STEP_BYTES, context, effects);
    }

    /// Handles watches in order until that has taken `max_bytes` of work, and postpones the rest.
    fn handle_unsynced<S: Storage>(
        &mut self,
        watches: Vec<(Watcher, WatchRequest)>,
        mut shared: Option<&mut SharedScan>,
        max_bytes: u64,
        context: &mut WatchContext<'_, S>,
        effects: &mut Out,
    ) {
        let limit_bytes = context.admission.step_bytes() + max_bytes;
        let mut served: u64 = 0;
        for (place, (from, watch)) in (0u64..).zip(watches) {
            if context.admission.step_bytes() <= limit_bytes {
                served += 1;
                self.handle(from, watch, shared.as_deref_mut(), context, effects);
            } else {
                // Spread the retries over the steps that they will need, so that few watches are
                // postponed again.
                let retry_ms = (STEP_MS * (place - served) / served).clamp(1, MAX_POSTPONE_MS);
                self.cancel(from.client, watch.id);
                send_result(from.client, watch.id, QueryResult::Busy { retry_ms }, context.state, effects);
            }
        }
    }

    /// Answers one watch, or stores it to wait for changes. `shared` is a scan of the history that
    /// it shares with other watches, if there is one.
    fn handle<S: Storage>(
        &mut self,
        Watcher { client: from, old_values }: Watcher,
        WatchRequest { id, mut keys, after, at_once }: WatchRequest,
        shared: Option<&mut SharedScan>,
        context: &mut WatchContext<'_, S>,
        effects: &mut Out,
    ) {
        let (history, admission, state) = (context.history, &mut *context.admission, context.state);
        let reservation = Reservation::new(admission.memory_owner(from), &keys);
        truncate_bounds(&mut keys, state);
        admission.count_step_work(CALL_BYTES);

        // Replace any watch with the same id, because the request may have been sent twice.
        self.cancel(from, id);

        // If the client's cursor is ahead of this learner, keep that cursor. The watch then waits
        // until the learner has caught up.
        let newest = state.machine.revision();
        let upto = after.max(cursor_after(newest));
        let no_events = || at_once.then(|| QueryResult::Changes { events: Vec::new(), upto });

        let admitted = admission.admit(from, Request::Watch(&keys), state);
        // If this learner is behind the client, it may not have applied the grant of the permission
        // yet. So don't refuse the watch before a read barrier.
        let may_lag = after.revision > newest && matches!(admitted, Err(Rejection::Denied(_)));
        let result = if !may_lag && let Err(rejection) = admitted {
            Some(rejection.into_result(state))
        } else if !self.synced.fits(reservation, state.config.tuning.held_bytes) {
            Some(QueryResult::Refused(Refusal::MEMORY_QUOTA_EXCEEDED))
        } else if may_lag || after.revision > newest && is_restored(history, state) {
            let is_queued =
                context.quorum_reads.try_enqueue_query(from, RangeQuery::read_barrier(id), context.demand);
            self.ahead.extend(is_queued.then_some((from, id)));
            (!is_queued).then(|| busy(state))
        } else if after.revision >= newest {
            no_events()
        } else {
            if S::IS_SLOW && shared.is_none() && keys.single().is_some() {
                admission.charge_work(from, DISK_LOOKUP_BYTES);
            }

            let work_before = history.work_bytes();
            let scanned = unsynced::scan(&keys, after, old_values, shared, history, state);
            admission.charge_work(from, history.work_bytes() - work_before);
            match scanned {
                Ok(found) => found.or_else(no_events),
                Err(error) => {
                    let result = read_error_result(error, history, state);
                    Some(defer_miss(result, after.revision.next(), from, history, state, effects))
                }
            }
        };

        let Some(result) = result else {
            return self.synced.insert((from, id), keys, upto, old_values, reservation);
        };
        let admitted = admission.admit_watch_result(from, &result);
        let result = admitted.map_or_else(|rejection| rejection.into_result(state), |()| result);
        send_result(from, id, result, state, effects);
    }

    /// Called when the quorum read for the client's request `id` is complete. This learner has then
    /// applied every write that was acknowledged before that request. Returns whether the request
    /// was the read barrier of a watch. If so, the watch is refused, or its client is asked to send
    /// it again.
    pub(crate) fn on_read_barrier<S: Storage>(
        &mut self,
        client: ClientId,
        id: u64,
        history: &History,
        admission: &mut Admission,
        state: &State<S>,
        effects: &mut Out,
    ) -> bool {
        let was_ahead = self.ahead.remove(&(client, id));
        if was_ahead && let Some((keys, cursor)) = self.synced.remove((client, id)) {
            let result = if let Err(Rejection::Denied(refusal)) =
                admission.admit(client, Request::WatchEvents(&keys), state)
            {
                QueryResult::Refused(refusal)
            } else if cursor.revision > state.machine.revision() && is_restored(history, state) {
                QueryResult::OTHER_HISTORY
            } else {
                QueryResult::RETRY_AT_ONCE
            };
            send_result(client, id, result, state, effects);
        }
        was_ahead
    }

    /// Forgets a watch for which the client is no longer waiting.
    pub(crate) fn cancel(&mut self, client: ClientId, id: u64) {
        self.synced.remove((client, id));
    }

    /// Answers the synced watches whose keys have changed in the slot that was just applied.
    /// `before` is the revision before that slot.
    #[inline]
    pub(crate) fn on_applied<S: Storage>(
        &mut self,
        before: Revision,
        history: &History,
        admission: &mut Admission,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if !self.synced.is_empty() {
            self.notify(before, history, admission, state, effects);
        }
    }

    fn notify<S: Storage>(
        &mut self,
        before: Revision,
        history: &History,
        admission: &mut Admission,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if !may_serve(state) {
            return self.end_synced(|_, _| true, &busy(state), state, effects);
        }

        let (watchable_after, newest) = (history.watchable_after(), state.machine.revision());
        if before < watchable_after {
            // The history lacks some of this slot's changes, because the slot has changed more than
            // the history retains, or has completed a restore. Watches that need those changes must
            // try another learner. Watches that are ahead must be sent again, so that `handle`
            // checks whether their cursors stem from before a restore.
            let result = QueryResult::Elsewhere { oldest: history.oldest_readable() };
            self.end_synced(|_, cursor| cursor.revision < watchable_after, &result, state, effects);
            self.end_synced(
                |_, cursor| cursor.revision > newest,
                &QueryResult::RETRY_AT_ONCE,
                state,
                effects,
            );
        }

        if history.has_pending_deletes(&KeyRange::all(), before) {
            // A large range delete hasn't added its events to the history yet. Tell the watches of
            // those keys to retry. If they got no answer, their clients would conclude that nothing
            // has changed (D18).
            self.end_synced(
                |keys, _| history.has_pending_deletes(keys, before),
                &busy(state),
                state,
                effects,
            );
        }

        // Collect the slot's events for each watch of a changed key.
        let mut batches: BTreeMap<WatchId, EventBatch> = BTreeMap::new();
        let scanned = history.changes(before.max(watchable_after), u64::MAX, &mut |_, change| {
            let mut shared = [None, None];
            for watch @ (client, _) in self.synced.for_key(change.key) {
                let old_values = self.synced.old_values(watch);
                let batch = batches
                    .entry(watch)
                    .or_insert_with(|| EventBatch::new(self.synced.cursor(watch), old_values, state));
                if !batch.is_full() {
                    let admitted = admission.admit(client, Request::ReplySpace, state);
                    if let Err(rejection) =
                        admitted.and_then(|()| admission.admit_events(client, batch.size_of(change)))
                    {
                        batch.throttle(rejection.retry_ms(state));
                    }
                    let bytes_before = batch.bytes();
                    batch.push(change, &mut shared[old_values as usize]);
                    admission.charge_events(client, batch.bytes() - bytes_before);
                }
            }
            ControlFlow::Continue(())
        });
        if scanned.is_err() {
            return self.end_synced(|_, _| true, &busy(state), state, effects);
        }

        // Skip the empty batches. A batch is empty if its client has already received these changes
        // from another learner.
        let due = batches.into_iter().filter(|(_, batch)| batch.is_full() || !batch.is_empty());
        for (watch @ (client, id), batch) in due {
            let admitted = admission.admit(client, Request::WatchEvents(self.synced.keys(watch)), state);
            let events = batch.into_result(newest);
            let result = admitted.map_or_else(|rejection| rejection.into_result(state), |()| events);
            self.synced.remove(watch);
            send_result(client, id, result, state, effects);
        }

        if self.checked_rights != state.machine.authorizer().rights().changes {
            self.end_denied(admission, state, effects);
        }
    }

    /// Ends the synced watches whose clients have lost the permission to read their keys.
    #[cold]
    fn end_denied<S: Storage>(&mut self, admission: &mut Admission, state: &State<S>, effects: &mut Out) {
        self.checked_rights = state.machine.authorizer().rights().changes;
        for watch @ (client, id) in self.synced.matching(|_, _| true) {
            let admitted = admission.admit(client, Request::WatchEvents(self.synced.keys(watch)), state);
            let Err(Rejection::Denied(refusal)) = admitted else { continue };
            // This watch is decided when its read barrier completes.
            if self.ahead.contains(&watch) {
                continue;
            }

            // If this learner is behind the client, a later slot may grant the permission again. So
            // ask the client to retry instead of refusing it. The retried watch waits for a read
            // barrier.
            let may_lag = self.synced.cursor(watch).revision > state.machine.revision();
            let result = if may_lag { QueryResult::RETRY_AT_ONCE } else { QueryResult::Refused(refusal) };
            self.synced.remove(watch);
            send_result(client, id, result, state, effects);
        }
    }

    /// Called after a peer's snapshot was installed. The history then lacks the changes before that
    /// snapshot, so this ends the watches that need them. Their clients must use another learner.
    /// If this learner expects to fetch those changes from its peers (a backfill), the clients may
    /// retry here instead. Also ends the watches that have lost their permission.
    pub(crate) fn on_installed<S: Storage>(
        &mut self,
        admission: &mut Admission,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let oldest = state.machine.revision();
        let result = if state.expects_history {
            QueryResult::RETRY_AT_ONCE
        } else {
            QueryResult::Elsewhere { oldest }
        };
        self.end_synced(|_, cursor| cursor.revision < oldest, &result, state, effects);

        // In a restored cluster, a cursor that is ahead may stem from the original cluster. The
        // clients must send those watches again, so that `handle` checks them.
        if state.machine.is_restored() {
            self.end_synced(
                |_, cursor| cursor.revision > oldest,
                &QueryResult::RETRY_AT_ONCE,
                state,
                effects,
            );
        }

        self.end_denied(admission, state, effects);
    }

    /// Ends the synced watches for whose keys and cursor `matches` is true, and sends them
    /// `result`.
    fn end_synced<S: Storage>(
        &mut self,
        matches: impl Fn(&KeyRange, WatchCursor) -> bool,
        result: &QueryResult,
        state: &State<S>,
        effects: &mut Out,
    ) {
        for (client, id) in self.synced.matching(matches) {
            self.synced.remove((client, id));
            send_result(client, id, result.clone(), state, effects);
        }
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.arrived.retain(|(other, _)| other.client != client);
        self.ahead.retain(|(other, _)| *other != client);
        self.synced.remove_client(client);
    }

    pub(crate) fn assert_invariants(&self) {
        self.synced.assert_invariants();
    }
}
