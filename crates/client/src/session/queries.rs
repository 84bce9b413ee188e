//! The range queries and watches of a client's session: sending them, retrying them, and resuming
//! them after a failover. Unlike reads of single keys, they are few and have large replies.
//!
//! A watch is a long poll: the learner replies only when a key has changed. So while there are
//! watches, the client sends a *progress probe*, normally every second. This is a linearizable
//! range query for an empty range. These probes correspond to etcd's progress notifications, and
//! have three uses:
//!
//! 1. A partitioned learner doesn't reply to a probe, so the client fails over.
//! 2. The reply gives a revision up to which the watches have missed nothing. After a failover,
//!    they resume from that revision, and so deliver each change once and in order (rules D17, D18
//!    and D21).
//! 3. The reply confirms that the learner has received all watches that were sent before the probe.
//!    The client limits the number of unconfirmed watches, so it never floods a learner.
//!
//! A watch without a start revision first needs a *start query*, which reads the current revision.
//! The session holds back its later writes until that query is answered. Otherwise, a write could
//! overtake the query, and the watch would start too late to see that write.
//!
//! This module relies on connections that deliver in order and lose nothing before they end, as TCP
//! does.

mod delete_counts;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use synod_protocol::message::{
    KeyRange, QueryKind, QueryReply, QueryResult, RangeQuery, ToLearner, WatchCursor, WatchRequest,
};
use synod_protocol::metamorphic::Cap;
use synod_protocol::random::Random;
use synod_protocol::selection::{OldValues, Selection};
use synod_protocol::{LearnerId, Revision};

use super::effect::Effects;
use super::starvation::Starvation;
use crate::outcome::{At, CallResult, Committed, Failure, Response, Results};
use delete_counts::{DeleteCounts, WriteId};

/// A range query without a reply is retried after this time, or later while replies are slow.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two progress probes, and the deadline of each.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The probe interval of a client that may share its learner with thousands of other clients. It is
/// longer than `PROBE_INTERVAL`, because each probe costs the learner a quorum read.
const RARE_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between two failovers that look for a learner with a longer history, or with a
/// quorum.
const FAILOVER_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of watches that have been sent but aren't known to have arrived. Further
/// watches wait.
const WATCH_WINDOW: Cap<usize> = Cap::size(4_096, 2..=8);

/// The due time of a request that is sent as soon as possible.
const IMMEDIATELY: Duration = Duration::ZERO;
/// The due time of a request that waits for a failover, because the attached learner's history
/// lacks the revision that the request needs.
const AFTER_FAILOVER: Duration = Duration::from_secs(u64::MAX);
/// A time that is never reached. It is the deadline of every watch, and the due time of a watch
/// that has been sent.
const NEVER: Duration = Duration::MAX;

/// A request to a learner about many keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryRequest {
    /// A range query, which reads the state of the keys at one revision.
    Look(RangeQuery),
    /// A watch, which waits for the next changes to the keys.
    Watch(WatchRequest),
}

/// How the session treats a request. None of this is part of the message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryOptions {
    /// Whether the request is for a later page of a list. A list may finish even if its revision is
    /// compacted between two pages, so the client accepts such a page at a compacted revision.
    pub(crate) continues_list: bool,
    /// Which records of the range the client needs. The learner may omit the others.
    pub(crate) selection: Option<Box<Selection>>,
    /// Whether the events of a watch must include the previous values of the keys.
    pub(crate) old_values: OldValues,
    /// If set, each sign of progress moves a range query's deadline to this long after that sign.
    pub(crate) progress_timeout: Option<Duration>,
}

/// The confirmed progress of the watches: every watch that was sent with an ID below `below_id` has
/// missed no change up to `revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Progress {
    below_id: u64,
    revision: Revision,
}

/// A request's *misses*: the replies in which a learner reported that its history lacks the
/// revision that the request needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HistoryMisses {
    count: usize,
    /// The oldest revision that any of those learners has.
    oldest: Option<Revision>,
}

/// Information about the learner that sent a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    pub(super) is_attached: bool,
    /// The revision of the latest compaction that this learner has reported.
    pub(super) compacted: Revision,
}

/// A range query or watch that hasn't completed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pending<T> {
    /// The recipient of the result, or `None` for the session's internal requests.
    reply_to: Option<T>,
    request: QueryRequest,
    deadline: Duration,
    /// When the request is sent next.
    due: Duration,
    /// Whether a learner has refused the request with Busy.
    was_busy: bool,
    /// Whether this is a range query that hasn't had a reply since it was last sent.
    is_unanswered: bool,
    misses: HistoryMisses,
    options: QueryOptions,
}

impl<T> Pending<T> {
    fn is_watch(&self) -> bool {
        matches!(self.request, QueryRequest::Watch(_))
    }

    /// Whether the request must be refused because it needs history before the revision
    /// `compacted`.
    fn is_compacted(&self, compacted: Revision) -> bool {
        match &self.request {
            QueryRequest::Look(query) => {
                // A query for the keys of a lease (`Attached`) always reads the current state, even
                // if it names an older revision.
                let reads_history = query.want.reads_keys() && !matches!(query.want, QueryKind::Attached(_));
                let needed = query.revision.filter(|_| reads_history && !self.options.continues_list);
                needed.is_some_and(|revision| revision < compacted)
            }
            // A compaction at revision 10 keeps the changes of revision 10, so a watch for the
            // changes after revision 9 still works.
            QueryRequest::Watch(watch) => watch.after.revision.next() < compacted,
        }
    }

    /// If this is a watch that has been sent, advances its cursor (the position from which it would
    /// resume) to the confirmed progress.
    fn advance_cursor(&mut self, id: u64, progress: Progress) {
        if let (QueryRequest::Watch(watch), NEVER) = (&mut self.request, self.due)
            && id < progress.below_id
        {
            watch.after = watch.after.max(WatchCursor { revision: progress.revision, more: 0 });
            // Try all learners again. A history that didn't reach back to the old cursor may reach
            // back to the new one.
            self.misses = HistoryMisses::default();
        }
    }

    /// The request's entries in [`Queries::timers`].
    fn timers(&self, id: u64) -> impl Iterator<Item = (Duration, u64)> + use<T> {
        [self.due, self.deadline]
            .into_iter()
            .filter(|time| *time < AFTER_FAILOVER)
            .map(move |time| (time, id))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Queries<T> {
    /// The requests by their ids.
    pending: BTreeMap<u64, Pending<T>>,
    /// The due time and the deadline of each request, with its id.
    timers: BTreeSet<(Duration, u64)>,
    /// The watches that are ready to be sent. They have no timers. They wait here while the number
    /// of unconfirmed watches is at [`WATCH_WINDOW`].
    unsent_watches: BTreeSet<u64>,
    next_id: u64,
    /// How many of the pending requests are watches.
    watch_count: usize,
    /// When the latest progress probe began.
    last_probe_at: Duration,
    last_probe_id: u64,
    probe_interval: Duration,
    /// The IDs of the watches that aren't known to have arrived, in ascending order. The reply to a
    /// range query confirms all watches that were sent before that query.
    unconfirmed_watches: VecDeque<u64>,
    progress: Progress,
    starvation: Starvation,
    /// Whether the client should switch learners, because a request needs a learner with a longer
    /// history or with a quorum.
    wants_failover: bool,
    /// When the client last failed over because of `wants_failover`.
    last_failover_at: Option<Duration>,
    delete_counts: DeleteCounts<T>,
    /// Maps the ID of each start query to the ID of the first write that began after it. That write
    /// and all later ones wait for the query. The map may still list queries that have completed.
    starts: BTreeMap<u64, u64>,
    /// How many times a different cluster has replaced the cluster that the client was using.
    cluster_generation: u64,
}

impl<T> Queries<T> {
    pub(super) fn new() -> Queries<T> {
        Queries {
            pending: BTreeMap::new(),
            timers: BTreeSet::new(),
            unsent_watches: BTreeSet::new(),
            next_id: 1,
            watch_count: 0,
            last_probe_at: Duration::ZERO,
            last_probe_id: 0,
            probe_interval: PROBE_INTERVAL,
            unconfirmed_watches: VecDeque::new(),
            progress: Progress { below_id: 0, revision: Revision::ZERO },
            starvation: Starvation::default(),
            wants_failover: false,
            last_failover_at: None,
            delete_counts: DeleteCounts::new(),
            starts: BTreeMap::new(),
            cluster_generation: 0,
        }
    }

    /// Queues a request, and returns its ID. A watch ignores `deadline`.
    pub(super) fn begin(
        &mut self,
        reply_to: Option<T>,
        mut request: QueryRequest,
        deadline: Duration,
    ) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let deadline = match &mut request {
            QueryRequest::Look(query) => {
                query.id = id;
                deadline
            }
            QueryRequest::Watch(watch) => {
                watch.id = id;
                self.watch_count += 1;
                NEVER
            }
        };

        let misses = HistoryMisses::default();
        self.insert(
            id,
            Pending {
                reply_to,
                request,
                deadline,
                due: IMMEDIATELY,
                was_busy: false,
                is_unanswered: false,
                misses,
                options: QueryOptions::default(),
            },
        );
        id
    }

    /// Sets the options of a request that was just queued.
    pub(super) fn set_options(&mut self, id: u64, options: QueryOptions) {
        self.pending.entry(id).and_modify(|pending| pending.options = options);
    }

    pub(super) fn options(&self, id: u64) -> Option<&QueryOptions> {
        self.pending.get(&id).map(|pending| &pending.options)
    }

    /// Queues a start query for a watch of `keys`. The query has no deadline. It returns no keys,
    /// but fails if the user may not read `keys`.
    ///
    /// The watch must know to which cluster its start revision belongs. So when the reply arrives,
    /// `on_reply` stores `cluster_generation` in the page's `count` field, which is otherwise
    /// unused.
    pub(super) fn begin_start(&mut self, reply_to: T, keys: KeyRange, next_write: u64) {
        let query = RangeQuery { keys, want: QueryKind::Keys, ..RangeQuery::read_barrier(0) };
        let id = self.begin(Some(reply_to), QueryRequest::Look(query), NEVER);
        self.starts.insert(id, next_write);
    }

    pub(super) fn has_starts(&self) -> bool {
        !self.starts.is_empty()
    }

    /// The first write that must wait for a start query.
    pub(super) fn first_paused_write(&mut self) -> Option<u64> {
        while let Some(first) = self.starts.first_entry() {
            if self.pending.contains_key(first.key()) {
                return Some(*first.get());
            }
            first.remove();
        }
        None
    }

    /// Puts a request into the table and its indexes.
    fn insert(&mut self, id: u64, pending: Pending<T>) {
        if pending.is_watch() && pending.due == IMMEDIATELY {
            self.unsent_watches.insert(id);
        } else {
            self.timers.extend(pending.timers(id));
        }
        let replaced = self.pending.insert(id, pending);
        assert!(
            replaced.is_none(),
            "D18: an id names one request, but {id} has two; the next is {}",
            self.next_id
        );
    }

    /// Takes a request out of the table and its indexes, so that it can be completed or inserted
    /// again.
    fn take(&mut self, id: u64) -> Option<Pending<T>> {
        let mut pending = self.pending.remove(&id)?;
        if !self.unsent_watches.remove(&id) {
            for timer in pending.timers(id) {
                self.timers.remove(&timer);
            }
        }
        pending.advance_cursor(id, self.progress);
        Some(pending)
    }

    /// Removes a request that has ended.
    fn remove(&mut self, id: u64) -> Option<Pending<T>> {
        let pending = self.take(id)?;
        self.watch_count -= usize::from(pending.is_watch());
        Some(pending)
    }

    fn reschedule(&mut self, id: u64, due: Duration) {
        if let Some(pending) = self.take(id) {
            self.insert(id, Pending { due, ..pending });
        }
    }

    /// The ids of the requests that satisfy `predicate`, in order.
    fn ids_where(&self, predicate: impl Fn(&Pending<T>) -> bool) -> Vec<u64> {
        self.pending.iter().filter(|(_, pending)| predicate(pending)).map(|(id, _)| *id).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether a range query waits for its reply, or a watch waits to be sent. A watch that was
    /// sent doesn't count, because its reply may take any time.
    pub(super) fn awaits_learner(&self) -> bool {
        self.pending.len() > self.watch_count || !self.unsent_watches.is_empty()
    }

    /// The time of the next deadline, retry, probe or failover. Requests that are already due are
    /// ignored, because they are waiting for a connection and not for a timer.
    pub(super) fn next_wake(&self, now: Duration) -> Option<Duration> {
        // Fast path for a client that only uses puts and gets. This function runs after every step.
        if self.is_empty() && !self.wants_failover {
            return None;
        }

        let probe = (self.watch_count > 0).then(|| self.last_probe_at + self.probe_interval);
        let failover = self.last_failover_at.filter(|_| self.wants_failover).map(|at| at + FAILOVER_INTERVAL);
        let timer = self.timers.range((now, u64::MAX)..).next().map(|(time, _)| *time);
        [timer, probe, failover].into_iter().flatten().min()
    }

    /// Sends the requests that are due. `reply_timeout` is how long a reply may take.
    pub(super) fn send(
        &mut self,
        to: LearnerId,
        reply_timeout: Duration,
        now: Duration,
        effects: &mut Effects<T>,
    ) {
        while let Some(message) = self.next_message(reply_timeout, now) {
            effects.send_to_learner(to, message);
        }
    }

    fn next_message(&mut self, reply_timeout: Duration, now: Duration) -> Option<ToLearner> {
        let mut elapsed = self.timers.range(..=(now, u64::MAX)).map(|(_, id)| *id);
        let id = elapsed.find(|id| self.pending[id].due <= now).or_else(|| self.next_watch_or_probe(now))?;
        let mut pending = self.take(id)?;

        let (id, message) = match &mut pending.request {
            QueryRequest::Look(query) => {
                if pending.due != IMMEDIATELY && pending.reply_to.is_some() {
                    self.wants_failover |= self.starvation.on_retry(query.consistency, now);
                }
                (pending.due, pending.is_unanswered) = (now + MIN_TIMEOUT.max(reply_timeout), true);
                (id, ToLearner::Look(query.clone()))
            }
            // Give a watch a new ID each time it is sent, so that its ID is higher than the IDs of
            // all range queries sent before it. `record_progress` relies on this to tell which
            // watches a reply confirms. Range queries keep their IDs.
            QueryRequest::Watch(watch) => {
                (watch.id, pending.due) = (self.next_id, NEVER);
                self.next_id += 1;
                self.unconfirmed_watches.push_back(watch.id);
                (watch.id, ToLearner::Watch(watch.clone()))
            }
        };

        self.insert(id, pending);
        Some(message)
    }

    /// Returns the ID of the next watch to send. If too many watches are unconfirmed, begins a
    /// progress probe and returns its ID instead. The probe's reply will confirm those watches.
    fn next_watch_or_probe(&mut self, now: Duration) -> Option<u64> {
        let first = *self.unsent_watches.first()?;
        if self.unconfirmed_watches.len() < WATCH_WINDOW.get() {
            return Some(first);
        }
        if self.pending.contains_key(&self.last_probe_id) {
            return None;
        }
        self.begin_probe(now);
        Some(self.last_probe_id)
    }

    /// Postpones the retries of all unanswered range queries to `until` at the earliest.
    pub(super) fn postpone_retries(&mut self, until: Duration) {
        let is_retry =
            |(at, id): &&(Duration, u64)| self.pending[id].is_unanswered && self.pending[id].due == *at;
        let early: Vec<u64> = self.timers.range(..(until, 0)).filter(is_retry).map(|(_, id)| *id).collect();
        early.into_iter().for_each(|id| self.reschedule(id, until));
    }

    /// Restarts the timeout of the range query `id`, which is queued at the attached learner.
    /// Returns whether the client is still waiting for a reply to that query.
    pub(super) fn on_queued(&mut self, id: u64, now: Duration) -> bool {
        let Some(pending) = self.pending.get(&id).filter(|pending| pending.is_unanswered) else {
            return false;
        };
        self.reschedule(id, pending.due.max(now + MIN_TIMEOUT));
        true
    }

    /// Moves the deadline of the range query `id` by its `progress_timeout`, if its `reply_to`
    /// satisfies `is_awaited`.
    pub(super) fn extend_deadline(&mut self, id: u64, now: Duration, is_awaited: impl Fn(&T) -> bool) {
        if let Some(Pending { reply_to: Some(reply_to), options, .. }) = self.pending.get(&id)
            && let Some(timeout) = options.progress_timeout
            && is_awaited(reply_to)
            && let Some(pending) = self.take(id)
        {
            self.insert(id, Pending { deadline: pending.deadline.max(now + timeout), ..pending });
        }
    }

    /// Begins a progress probe if there are watches, and the interval has passed.
    pub(super) fn probe_progress_if_due(&mut self, now: Duration) {
        if self.watch_count > 0 && now >= self.last_probe_at + self.probe_interval {
            self.begin_probe(now);
        }
    }

    pub(super) fn probe_rarely(&mut self) {
        self.probe_interval = RARE_PROBE_INTERVAL;
    }

    fn begin_probe(&mut self, now: Duration) {
        self.last_probe_at = now;
        self.last_probe_id =
            self.begin(None, QueryRequest::Look(RangeQuery::read_barrier(0)), now + self.probe_interval);
    }

    /// Handles a learner's reply. `learner_count` is the number of learners that the client can
    /// try.
    pub(super) fn on_reply(
        &mut self,
        QueryReply { id, slot, sight: result }: QueryReply,
        Sender { is_attached, compacted }: Sender,
        learner_count: usize,
        now: Duration,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) {
        if let Some(Pending { request: QueryRequest::Look(query), .. }) = self.pending.get(&id)
            && result.is_progress()
        {
            self.starvation.on_served(query.consistency);
        }

        let is_compacted = || self.pending.get(&id).is_some_and(|pending| pending.is_compacted(compacted));
        let response = match result {
            // A learner serves a compacted revision only for the later pages of a list, which it
            // recognizes by their revision and key range. This query begins a new list, but happens
            // to match the next page of another list. Fail the query, because a new list must not
            // begin at a compacted revision (rule D9).
            QueryResult::Part(_) if is_compacted() => Err(Failure::Compacted { oldest: compacted }),
            QueryResult::Part(mut page) => {
                if self.starts.contains_key(&id) {
                    page.count = self.cluster_generation;
                }
                if is_attached {
                    self.record_progress(id, page.revision);
                }
                Ok(Response::Part(page))
            }
            QueryResult::Changes { events, upto } => Ok(Response::Changes(events, upto)),
            QueryResult::Leases(leases) => Ok(Response::Leases(leases)),
            QueryResult::Rights(rights) => Ok(Response::Rights(rights)),
            QueryResult::Future => Err(Failure::Future),
            QueryResult::Refused(refusal) => Err(Failure::Refused(refusal)),
            QueryResult::Busy { retry_ms } => {
                return self.on_busy(id, Duration::from_millis(retry_ms), now, random);
            }
            QueryResult::OTHER_HISTORY => Err(Failure::OTHER_HISTORY),
            QueryResult::Elsewhere { oldest } => {
                // A compaction applies to all learners, so there is no point in trying another
                // learner.
                let learner_count = if is_compacted() { 1 } else { learner_count };
                let Some(oldest) = self.on_history_miss(id, oldest, learner_count) else { return };
                Err(Failure::Compacted { oldest })
            }
        };

        self.complete(id, response.map(|value| At { value, slot }).map_err(Into::into), effects);
    }

    /// Records that the attached learner has answered the range query `id` at `revision`. This
    /// confirms the pending watches with lower IDs, which were sent earlier on the same connection.
    /// None of their keys has changed up to `revision`, or the learner would have reported the
    /// change before this reply.
    fn record_progress(&mut self, id: u64, revision: Revision) {
        self.unconfirmed_watches.drain(..self.unconfirmed_watches.partition_point(|watch| *watch < id));
        // Never move the progress backwards, which a query for an old revision would do.
        if id > self.progress.below_id && revision >= self.progress.revision {
            self.progress = Progress { below_id: id, revision };
        }
    }

    /// Discards the confirmed progress after the cluster was replaced, because the new cluster's
    /// revisions are unrelated.
    pub(super) fn reset_progress(&mut self) {
        self.progress.revision = Revision::ZERO;
        self.cluster_generation += 1;
    }

    /// The learner is busy, so the request is retried after `retry_after`, or up to twice as long.
    fn on_busy(&mut self, id: u64, retry_after: Duration, now: Duration, random: &mut Random) {
        if let Some(pending) = self.pending.get_mut(&id) {
            (pending.was_busy, pending.is_unanswered) = (true, false);
            self.reschedule(id, now + random.between(retry_after, retry_after * 2));
        }
    }

    /// Handles a miss: the learner's history begins at `oldest`, which is after the revision that
    /// the request needs. The missing revisions must not be skipped (rule D9), so the request waits
    /// for a failover to the next learner, and this returns `None`.
    ///
    /// After `learner_count` misses, the request should fail. This then returns the oldest revision
    /// that any of those learners has.
    fn on_history_miss(&mut self, id: u64, oldest: Revision, learner_count: usize) -> Option<Revision> {
        let pending = self.pending.get_mut(&id)?;
        let misses = &mut pending.misses;
        misses.count += 1;
        misses.oldest = Some(misses.oldest.map_or(oldest, |known| known.min(oldest)));
        if misses.count >= learner_count {
            return misses.oldest;
        }

        self.wants_failover = true;
        self.reschedule(id, AFTER_FAILOVER);
        None
    }

    /// Requests a failover to find a learner with a longer history. Call this if the attached
    /// learner is still fetching the missing history from other learners. That doesn't count as a
    /// miss, because the learner may be able to serve the request later.
    pub(super) fn request_failover(&mut self) {
        self.wants_failover = true;
    }

    /// Whether to leave the attached learner now, because another learner may be able to serve a
    /// request. These failovers are rate-limited, since many requests may need one at the same
    /// time.
    pub(super) fn take_failover_request(&mut self, now: Duration) -> bool {
        let is_due =
            self.wants_failover && self.last_failover_at.is_none_or(|at| now >= at + FAILOVER_INTERVAL);
        if is_due {
            self.last_failover_at = Some(now);
        }
        is_due
    }

    /// Makes all requests due after a failover. Watches resume from the known progress.
    pub(super) fn resend_all(&mut self) {
        self.wants_failover = false;
        self.starvation = Starvation::default();
        for (id, pending) in &mut self.pending {
            pending.advance_cursor(*id, self.progress);
            (pending.due, pending.is_unanswered) = (IMMEDIATELY, false);
        }

        // There may be very many requests, so the indexes are rebuilt in bulk.
        let is_watch = |(_, pending): &(&u64, &Pending<T>)| pending.is_watch();
        self.unsent_watches = self.pending.iter().filter(is_watch).map(|(id, _)| *id).collect();
        let range_queries = self.pending.iter().filter(|entry| !is_watch(entry));
        self.timers = range_queries.flat_map(|(id, pending)| pending.timers(*id)).collect();

        assert_eq!(
            self.unsent_watches.len(),
            self.watch_count,
            "D21: every watch resumes after a failover, from {:?}",
            self.progress
        );
        for id in self.delete_counts.queries() {
            assert!(
                self.pending.contains_key(&id),
                "I14: a transaction waits for query {id}, which has ended"
            );
        }
    }

    /// Sets `at_once` on the watches of these keys, which makes the learner reply even if no key
    /// has changed. A watch that was already sent without this flag is sent again, under a new ID.
    /// Returns the old IDs of such watches, which the learner must cancel.
    pub(super) fn request_progress(&mut self, keys: &BTreeSet<KeyRange>) -> Vec<u64> {
        let mut replaced = Vec::new();
        for (id, pending) in &mut self.pending {
            if let QueryRequest::Watch(watch) = &mut pending.request
                && keys.contains(&watch.keys)
                && !std::mem::replace(&mut watch.at_once, true)
                && pending.due == NEVER
            {
                replaced.push(*id);
            }
        }
        replaced.iter().for_each(|id| self.reschedule(*id, IMMEDIATELY));
        replaced
    }

    /// Removes the watches and start queries whose `reply_to` satisfies `is_abandoned`. Returns the
    /// IDs of the watches, which the learner must cancel.
    pub(super) fn cancel_watches(&mut self, is_abandoned: impl Fn(&T) -> bool) -> Vec<u64> {
        let mut cancelled = self.ids_where(|pending| pending.reply_to.as_ref().is_some_and(&is_abandoned));
        cancelled.retain(|id| self.pending[id].is_watch() || self.starts.contains_key(id));
        cancelled.retain(|id| self.remove(*id).is_some_and(|pending| pending.is_watch()));
        cancelled
    }

    /// Ends the request `id` with this result, unless it has ended already.
    fn complete(&mut self, id: u64, result: CallResult, effects: &mut Effects<T>) {
        match self.remove(id).map(|pending| pending.reply_to) {
            Some(Some(reply_to)) => effects.complete(reply_to, result),
            // This is an internal query. If a committed transaction is still waiting for it, the
            // query has failed to get that transaction's results. Complete the transaction without
            // them.
            Some(None) => self.delete_counts.complete(id, None, effects),
            None => {}
        }
    }

    /// Fails a request that no learner has served. The error is Busy if a learner refused it with
    /// Busy, and otherwise `cause`.
    fn fail(&mut self, id: u64, cause: impl Fn() -> Failure, effects: &mut Effects<T>) {
        let failure = if self.pending[&id].was_busy { Failure::Busy } else { cause() };
        self.complete(id, Err(failure.into()), effects);
    }

    /// Fails the range queries whose deadline has passed.
    pub(super) fn expire(&mut self, now: Duration, cause: impl Fn() -> Failure, effects: &mut Effects<T>) {
        while !self.is_empty()
            && let Some(&(_, id)) =
                self.timers.range(..=(now, u64::MAX)).find(|(_, id)| self.pending[id].deadline <= now)
        {
            self.fail(id, &cause, effects);
        }
    }

    /// Fails all range queries and watches.
    pub(super) fn fail_all(&mut self, cause: impl Fn() -> Failure, effects: &mut Effects<T>) {
        while let Some((&id, _)) = self.pending.first_key_value() {
            self.fail(id, &cause, effects);
        }
    }

    /// Ends all watches with this failure.
    pub(super) fn fail_watches(&mut self, failure: &Failure, effects: &mut Effects<T>) {
        for id in self.ids_where(Pending::is_watch) {
            self.complete(id, Err(failure.clone().into()), effects);
        }
        assert_eq!(self.watch_count, 0, "I14: watches are left after all have ended as {failure:?}");
    }

    /// Ends all start queries with this failure.
    pub(super) fn fail_starts(&mut self, failure: &Failure, effects: &mut Effects<T>) {
        for id in Vec::from_iter(self.starts.keys().copied()) {
            self.complete(id, Err(failure.clone().into()), effects);
        }
    }

    /// Sets how long beyond its deadline a transaction waits until its deleted keys are counted.
    pub(super) fn set_delete_count_grace(&mut self, grace: Duration) {
        self.delete_counts.set_grace(grace);
    }

    /// Starts to track a transaction that has committed, but whose deleted keys are still being
    /// counted. Queues a query for its results.
    pub(super) fn await_delete_count(
        &mut self,
        write: WriteId,
        reply_to: T,
        committed: At<Committed>,
        deadline: Duration,
    ) {
        let request = QueryRequest::Look(RangeQuery::txn_results(committed.value.revision));
        let query = self.begin(None, request, self.delete_counts.extend_deadline(deadline));
        self.delete_counts.insert(write, query, reply_to, committed);
    }

    /// Completes a transaction that was waiting for its deleted keys to be counted, unless it has
    /// already completed.
    pub(super) fn on_delete_count(&mut self, write: WriteId, results: Results, effects: &mut Effects<T>) {
        if let Some(query) = self.delete_counts.query_of(write) {
            self.remove(query);
            self.delete_counts.complete(query, Some(results), effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    /// Begins a watch for the changes after revision 5.
    fn with_one_watch() -> Queries<u8> {
        let mut queries = Queries::new();
        let after = WatchCursor { revision: Revision(5), more: 0 };
        let watch = WatchRequest { id: 0, keys: KeyRange::all(), after, at_once: false };
        queries.begin(Some(1), QueryRequest::Watch(watch), NEVER);
        queries
    }

    /// Sends the watch. Returns its id, and the revision of its cursor.
    fn send(queries: &mut Queries<u8>) -> (u64, u64) {
        match queries.next_message(NOW, NOW) {
            Some(ToLearner::Watch(watch)) => (watch.id, watch.after.revision.0),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_history_miss_causes_one_failover() {
        let mut queries = with_one_watch();
        let (id, _) = send(&mut queries);
        assert_eq!(queries.on_history_miss(id, Revision(9), 2), None);
        assert!(queries.take_failover_request(NOW));
        queries.resend_all();
        assert!(
            !queries.take_failover_request(NOW + 9 * FAILOVER_INTERVAL),
            "the next learner hasn't replied yet"
        );
    }

    #[test]
    fn d9_history_misses_for_an_earlier_cursor_do_not_count_for_a_later_one() {
        let mut queries = with_one_watch();
        let (id, _) = send(&mut queries);
        assert_eq!(queries.on_history_miss(id, Revision(7), 2), None);
        queries.resend_all();
        let (id, _) = send(&mut queries);
        queries.record_progress(id + 1, Revision(8));
        queries.resend_all();
        let (id, after) = send(&mut queries);
        assert_eq!(
            (after, queries.on_history_miss(id, Revision(9), 2)),
            (8, None),
            "only one of two has missed"
        );
        queries.resend_all();
        let (id, _) = send(&mut queries);
        assert_eq!(queries.on_history_miss(id, Revision(10), 2), Some(Revision(9)));
    }
}
