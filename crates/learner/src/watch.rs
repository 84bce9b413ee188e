//! Watches: a client asks for the next changes of some keys, and is answered once there are any.
//!
//! A watch is a long poll. The [history](crate::history) is its only source, both for changes that
//! were just applied and for older ones. A request that is answered is forgotten, and the client
//! asks again from the cursor at which the reply ends. So no queue can grow here (I14), and the
//! client may continue at any learner, getting each change once and in order (D17, D18, D21).
//!
//! As in etcd's watchable store, a watch is either [unsynced], and scans the history, or
//! [synced], and waits for the next slot that changes its keys.
//!
//! A synced watch that loses its permission ends with that change, and not in place of its next
//! event, which a client that watches again would miss (A7).
//!
//! A restored cluster reuses revisions of the old one. So in a restored cluster, a watch from a
//! revision that the cluster hasn't reached belongs to another history, and ends. Whether the
//! cluster was restored is replicated state; below cluster version 3, only the history records it.

mod event_batch;
mod synced;
mod unsynced;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use synod_protocol::command::Refusal;
use synod_protocol::message::{KeyRange, QueryResult, RangeQuery, WatchCursor, WatchRequest};
use synod_protocol::selection::OldValues;
use synod_protocol::{ClientId, Revision};
use synod_store::Storage;
use synod_store::history::History;

use crate::admission::{Admission, Rejection, Request, may_serve};
use crate::history::{cursor_after, defer_miss, read_error_result};
use crate::query::{busy, send_result, truncate_bounds};
use crate::read::QuorumReads;
use crate::replication::Demand;
use crate::state::State;
use crate::timer::Out;
use event_batch::EventBatch;
use synced::{Reservation, SyncedWatches, WatchId};
use unsynced::{MIN_BATCHED_WATCHES, SharedScan};

/// The watches that haven't been answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Watches {
    /// Watches that arrived in a row, and will be handled together. Empty between batches.
    arrived: Vec<(Watcher, WatchRequest)>,
    synced: SyncedWatches,
    /// Watches whose cursor is ahead of this learner, and that would end as denied or as of another
    /// history, until a quorum read has shown whether the learner only lags.
    ahead: BTreeSet<WatchId>,
    /// The number of changes of users and roles when the synced watches were last checked.
    checked_rights: u64,
}

/// Who has sent a watch, and what its events carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Watcher {
    client: ClientId,
    old_values: OldValues,
}

/// What new watches borrow from other subsystems.
pub(crate) struct WatchContext<'a, S: Storage> {
    pub(crate) history: &'a History,
    pub(crate) admission: &'a mut Admission,
    pub(crate) quorum_reads: &'a mut QuorumReads,
    pub(crate) demand: &'a mut Demand,
    pub(crate) state: &'a State<S>,
}

fn is_restored<S: Storage>(history: &History, state: &State<S>) -> bool {
    state.machine.is_restored() || history.is_restored()
}

impl Watches {
    /// Queues a watch. [`Watches::handle_arrived`] must be called before any other kind of message
    /// is handled: from the reply to a later range query, a client concludes that its unanswered
    /// watches have missed nothing (D18).
    pub(crate) fn on_watch(&mut self, client: ClientId, watch: WatchRequest, old_values: OldValues) {
        self.arrived.push((Watcher { client, old_values }, watch));
    }

    #[inline]
    pub(crate) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Answers the queued watches, or makes them synced.
    pub(crate) fn handle_arrived<S: Storage>(
        &mut self,
        context: &mut WatchContext<'_, S>,
        effects: &mut Out,
    ) {
        let mut unsynced = Vec::new();
        for (from, watch) in std::mem::take(&mut self.arrived) {
            match unsynced::needs_scan(&watch, context.state) {
                true => unsynced.push((from, watch)),
                false => self.handle(from, watch, None, context, effects),
            }
        }
        unsynced.sort_by_key(|(_, watch)| watch.after);
        let (is_batched, mut shared) = (unsynced.len() >= MIN_BATCHED_WATCHES.get(), SharedScan::default());
        for (from, watch) in unsynced {
            self.handle(from, watch, is_batched.then_some(&mut shared), context, effects);
        }
    }

    /// Handles one watch. In a batched catch-up, it shares its scan of the history with others.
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
        // The request may have been sent twice.
        self.cancel(from, id);
        // A client that has seen more than is applied here waits until this learner has caught up.
        let newest = state.machine.revision();
        let upto = after.max(cursor_after(newest));
        let no_events = || at_once.then(|| QueryResult::Changes { events: Vec::new(), upto });
        let admitted = admission.admit(from, Request::Watch(&keys), state);
        // A learner that is behind the client may not know its rights yet.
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
            if !history.index().covers(after.revision) {
                admission.charge_history_scan(from, after.revision, state);
            }
            match unsynced::scan(&keys, after, old_values, shared, history, state) {
                Ok(found) => found.or_else(no_events),
                Err(error) => {
                    let result = read_error_result(error, history, state);
                    Some(defer_miss(result, after.revision.next(), from, history, state, effects))
                }
            }
        };
        match result.inspect(|result| admission.charge_result(from, result)) {
            Some(result) => send_result(from, id, result, state, effects),
            None => self.synced.insert((from, id), keys, upto, old_values, reservation),
        }
    }

    /// A quorum read is complete: everything that was acknowledged before request `id` arrived is
    /// applied. Returns whether that request was the read barrier of a watch.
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

    /// The client doesn't wait for this watch any more.
    pub(crate) fn cancel(&mut self, client: ClientId, id: u64) {
        self.synced.remove((client, id));
    }

    /// A slot was applied on top of revision `before`. Answers the synced watches whose keys it
    /// changed.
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
            // The slot has changed more than the history retains, or has ended a restore.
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
            // Watches of keys under a range tombstone retry until those are collected. Silence
            // would mean that nothing has changed (D18).
            self.end_synced(
                |keys, _| history.has_pending_deletes(keys, before),
                &busy(state),
                state,
                effects,
            );
        }
        let mut batches: BTreeMap<WatchId, EventBatch> = BTreeMap::new();
        let scanned = history.changes(before.max(watchable_after), u64::MAX, &mut |_, change| {
            let mut shared = [None, None];
            for watch @ (client, _) in self.synced.for_key(change.key) {
                let old_values = self.synced.old_values(watch);
                let batch = batches
                    .entry(watch)
                    .or_insert_with(|| EventBatch::new(self.synced.cursor(watch), old_values, state));
                if !batch.is_full() {
                    if let Err(rejection) = admission.admit(client, Request::ReplySpace, state) {
                        batch.throttle(rejection.retry_ms(state));
                    }
                    let bytes_before = batch.bytes();
                    batch.push(change, &mut shared[old_values as usize]);
                    admission.charge_reply(client, batch.bytes() - bytes_before);
                }
            }
            ControlFlow::Continue(())
        });
        if scanned.is_err() {
            return self.end_synced(|_, _| true, &busy(state), state, effects);
        }
        // A batch stays empty if its client has had these changes from another learner.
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

    /// Ends the synced watches whose clients may not read their keys any more.
    #[cold]
    fn end_denied<S: Storage>(&mut self, admission: &mut Admission, state: &State<S>, effects: &mut Out) {
        self.checked_rights = state.machine.authorizer().rights().changes;
        for watch @ (client, id) in self.synced.matching(|_, _| true) {
            let admitted = admission.admit(client, Request::WatchEvents(self.synced.keys(watch)), state);
            let Err(Rejection::Denied(refusal)) = admitted else { continue };
            // Its read barrier decides.
            if self.ahead.contains(&watch) {
                continue;
            }

            // A learner that is behind the client may have yet to apply a later grant. The retry
            // waits for a read barrier.
            let may_lag = self.synced.cursor(watch).revision > state.machine.revision();
            let result = if may_lag { QueryResult::RETRY_AT_ONCE } else { QueryResult::Refused(refusal) };
            self.synced.remove(watch);
            send_result(client, id, result, state, effects);
        }
    }

    /// A snapshot was installed. The changes that it skipped aren't known here, so the watches that
    /// need them must go to another learner, or wait for the backfill.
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

    /// Answers with `result` the synced watches whose keys and cursor match.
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
