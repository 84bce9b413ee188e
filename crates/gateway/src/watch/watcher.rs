//! The task that serves one watch of a watch stream. It fetches events from the cluster, and sends
//! them in responses of a size that clients accept.
//!
//! Unsent events count against the memory limits (rule I14: memory stays within its limits). If
//! there is no memory for them, the watcher drops them, waits for its turn, and fetches them again.
//! A revision of any size can be sent, because its fragments are sent while it is being fetched.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use synod_client::{CallError, Consistency, Failure, KeyRange, Revision, WatchEvent};
use synod_link::host;
use synod_protocol::Lineage;
use synod_protocol::message::KeyValue;
use synod_protocol::metamorphic::Cap;
use synod_protocol::selection::{OldValues, Selection};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::backlog::Backlog;
use super::commands::{CommandReceiver, WatcherCommand};
use super::response_queue::{Charge, Closed, FragmentSender, ResponseSender};
use super::responses::{Fragmenter, cut_responses, encoded_events, memory_bytes};
use crate::api::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use crate::context::CallContext;
use crate::convert::{etcd_revision, parse_revision};
use crate::error::EtcdError;
use crate::grpc::WithTail;
use crate::limits::memory_quota::SMALL_MESSAGE_BYTES;
use crate::metrics::activity::{Counted, OPEN_WATCHES, SENT_EVENTS, SLOW_WATCHES};
use crate::origin::Origin;
use crate::shared_watch::{Changes, Events, SharedWatch};

/// A watch that starts in the past fetches at most this many batches of events before its first
/// response. Each batch has up to 4 MiB.
const CATCH_UP_BATCHES: Cap<usize> = Cap::size(16, 1..=3);

/// The maximum number of attempts in `first_watchable`. An attempt fails if the learner has
/// discarded more history meanwhile.
const START_ATTEMPTS: usize = 3;

/// The cost that fair scheduling charges a tenant for each response with events. It stands for the
/// work of fetching the next events from the cluster.
const REFETCH_COST_BYTES: usize = 8 << 10;

/// The interval of progress notifications is divided into this many *ticks*. Notifications are sent
/// only at a tick.
const NOTIFY_TICKS: u128 = 10;

/// Returns the time of a watcher's next progress notification: one interval from now, rounded up to
/// a tick. Each notification needs a quorum read, and all watchers that are due at the same tick
/// can share that read. etcd also delays notifications by up to a tenth of the interval.
fn next_notification(ctx: &CallContext) -> Instant {
    let interval = ctx.membership.settings().watch_progress_notify_interval;
    let tick_us = (interval.as_micros() / NOTIFY_TICKS).max(1);
    let due_us = (host::unix_time() + interval).as_micros();
    Instant::now() + interval + Duration::from_micros((due_us.next_multiple_of(tick_us) - due_us) as u64)
}

/// Formats an error as a watch's `cancel_reason`, in the way that Go prints gRPC errors. Also logs
/// the error if it is a denial.
pub(super) fn cancel_reason(ctx: &CallContext, origin: &Origin, error: EtcdError) -> String {
    let status = Status::from(error);
    origin.log_denial(ctx.user(), &status);
    as_go_prints(&status)
}

pub(super) fn as_go_prints(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

pub(super) fn old_values(request: &WatchCreateRequest) -> OldValues {
    if request.prev_kv { OldValues::Included } else { OldValues::Omitted }
}

/// Whether the event has no previous record, although its key existed before.
fn lacks_previous(event: &WatchEvent) -> bool {
    event.before.is_none() && event.after.as_ref().is_none_or(|after| after.stamp.version > 1)
}

/// The state of one watch.
pub(super) struct Watcher {
    id: i64,
    ctx: Arc<CallContext>,
    origin: Origin,
    sender: ResponseSender,
    request: WatchCreateRequest,
    changes: SharedWatch,
    /// The events that have been fetched but not yet sent.
    backlog: Backlog,
    /// Whether the events of the watch's first revision are sent without their previous records.
    hides_previous: bool,
    /// The watch reports only the events after this revision.
    after: Revision,
    /// Every event up to this revision has been fetched.
    fetched: Revision,
    /// Every event up to this revision has been sent.
    sent: Revision,
    /// The time of the next progress notification. Sending events postpones it, but events that a
    /// filter drops don't.
    notify_at: Instant,
    /// The number of responses with events that the watcher has sent.
    responses: usize,
    _open: Counted,
}

impl Watcher {
    pub(super) fn new(
        id: i64,
        request: WatchCreateRequest,
        keys: KeyRange,
        now: Revision,
        ctx: Arc<CallContext>,
        origin: Origin,
        sender: ResponseSender,
    ) -> Watcher {
        let after =
            parse_revision(request.start_revision).map_or(now, |first| Revision(first.0.saturating_sub(1)));
        let old_values = old_values(&request);
        let changes =
            SharedWatch::new(ctx.client.clone(), Arc::clone(&ctx.watch_polls), keys, old_values, after);
        Watcher {
            id,
            notify_at: next_notification(&ctx),
            ctx,
            origin,
            sender,
            request,
            changes,
            backlog: Backlog::default(),
            hides_previous: false,
            after,
            fetched: after,
            responses: 0,
            sent: after.min(now),
            _open: OPEN_WATCHES.enter(),
        }
    }

    /// The revision after which the watch starts.
    pub(super) fn after(&self) -> Revision {
        self.after
    }

    /// Serves the watch until it ends. `now` is the current revision.
    ///
    /// There may be many idle watches, and a task is as large as its largest inline future. So the
    /// futures of rare steps are boxed.
    pub(super) async fn run(mut self: Box<Self>, now: Revision, mut commands: CommandReceiver) {
        if Box::pin(self.catch_up(now)).await.is_err() {
            return;
        }

        let mut is_paused = false;
        loop {
            let result = tokio::select! {
                biased;
                command = commands.next() => match command {
                    Some(WatcherCommand::Pause(up_to, reply)) => {
                        is_paused = true;
                        let result = Box::pin(self.advance_to(up_to)).await;
                        self.release_for_pause();
                        // This fails only if the stream has ended.
                        let _ = reply.send(self.sent);
                        result
                    }
                    Some(WatcherCommand::Resume) => {
                        is_paused = false;
                        Box::pin(self.send_all()).await
                    }
                    None => return,
                },
                changes = self.changes.next_batch(), if !is_paused => self.buffer_and_send(changes).await,
                () = async { sleep_until(self.notify_at).await }, if !is_paused && self.request.progress_notify => {
                    Box::pin(self.notify_progress()).await
                }
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// Sends the events up to revision `now`. They go into a single response, unless there are too
    /// many.
    async fn catch_up(&mut self, now: Revision) -> Result<(), Closed> {
        if self.request.start_revision == 1 {
            // etcd's revision 1 is the empty store, which is Synod's revision 0. It has no events,
            // so a watch wouldn't notice that it was compacted. Check with a read.
            if let Some(compacted) = self.compaction_error(Revision::ZERO).await {
                self.buffer(Err(compacted)).await?;
            }
        }

        // The previous records of the first revision's events belong to the revision before the
        // watch's start. If that revision is compacted, they are omitted, as in etcd. Kubernetes
        // reacts to a missing previous record by listing the keys again.
        self.hides_previous =
            self.request.prev_kv && self.after < now && self.compaction_error(self.after).await.is_some();

        let _slow = (self.fetched < now).then(|| SLOW_WATCHES.enter());
        for _ in 0..CATCH_UP_BATCHES.get() {
            if self.fetched >= now
                || !self.backlog.may_grow()
                || self.backlog.ends_in_huge_revision(self.fetched)
            {
                break;
            }
            self.fetch_batch().await?;
        }
        self.send_all().await
    }

    /// Tries a read at `revision`, and returns its error if that error is `Compacted`.
    async fn compaction_error(&self, revision: Revision) -> Option<CallError> {
        let read = self.ctx.client.list(KeyRange::none()).at(revision).with(Consistency::Stale).next().await;
        read.err().filter(|error| matches!(error, CallError::Failed(Failure::Compacted { .. })))
    }

    /// Returns the first revision at which a watch can start. `oldest` is the first revision that
    /// can be read. There are two cases:
    ///
    /// - After a compaction, the history still has the changes of `oldest`, so a watch can start
    ///   there. After a restore, `loaded_events` supplies them.
    /// - On a new learner, or after a learner has trimmed its history, the history begins with the
    ///   state at `oldest`. A watch can start only at the next revision.
    ///
    /// Learners report both cases in the same way, so this function tries a watch to tell them
    /// apart.
    async fn first_watchable(&self, oldest: Revision) -> Revision {
        // `oldest` is 0 if the cluster was replaced after the watch began. The search then starts
        // at the new cluster's first revision.
        let mut first = oldest.max(Revision(1));
        for _ in 0..START_ATTEMPTS {
            let mut watch = self.ctx.client.watch(KeyRange::none()).after(Revision(first.0 - 1));
            match watch.next_batch(true).await {
                Ok(_) => return first,
                Err(CallError::Failed(Failure::Compacted { oldest })) if oldest > first => first = oldest,
                Err(_) if self.lineage_ending_at(first).await.is_some() => return first,
                Err(_) => break,
            }
        }
        first.next()
    }

    /// Sends newly fetched events. If possible, reuses their encoding from other watchers of the
    /// same keys.
    async fn buffer_and_send(&mut self, changes: Result<Events, CallError>) -> Result<(), Closed> {
        let Some((tail, charge)) = changes.as_ref().ok().and_then(|changes| self.shared_encoding(changes))
        else {
            Box::pin(self.buffer(changes)).await?;
            return Box::pin(self.send_all()).await;
        };

        SENT_EVENTS.add(changes.map_or(0, |changes| changes.events.len()));
        self.ctx.limiter.take_turn(REFETCH_COST_BYTES).await;
        self.fetched = self.changes.revision();
        self.sent = self.sent.max(self.fetched);
        self.responses += 1;
        self.postpone_progress();
        self.sender.send_with_tails(Ok(vec![WithTail { head: self.empty_response(), tail }]), charge).await
    }

    /// Watchers of the same keys receive the same `changes`, which are encoded only once. Returns
    /// that encoding, and a charge for its memory unless it is small. Returns `None` in these
    /// cases:
    ///
    /// - The watcher can't send exactly these events: it has filters or older unsent events, must
    ///   hide previous records, or the last revision in `changes` is incomplete.
    /// - `changes` is empty, or too large to be shared.
    /// - A memory limit is reached.
    fn shared_encoding(&self, changes: &Changes) -> Option<(Bytes, Option<Box<Charge>>)> {
        let has_whole_revisions =
            self.backlog.is_empty() && changes.events.last()?.revision <= self.changes.revision();
        let has_hidden_records = self.hides_previous && self.sent <= self.after;
        if !has_whole_revisions || has_hidden_records || !self.request.filters.is_empty() {
            return None;
        }

        let tail = encoded_events(changes, self.request.prev_kv)?;
        if tail.len() <= SMALL_MESSAGE_BYTES {
            return Some((tail, None));
        }
        let mut charge = Charge::new(&self.ctx.limiter);
        charge.try_cover(tail.len()).then_some((tail, Some(charge)))
    }

    /// Buffers fetched events. If there is no memory for them, waits for it, and fetches the first
    /// unsent events again. If a fetch has failed, reports the error to the client and ends the
    /// watch.
    async fn buffer(&mut self, mut changes: Result<Events, CallError>) -> Result<(), Closed> {
        loop {
            if let Err(CallError::Failed(Failure::Compacted { oldest })) = changes
                && oldest == self.fetched.next()
                && let Some(events) = Box::pin(self.loaded_events(oldest)).await
            {
                self.changes.rewind(oldest);
                changes = Ok(Arc::new(Changes { events, ..Changes::default() }));
            }

            let batch = match changes {
                Ok(batch) => batch,
                Err(error) => {
                    self.backlog = Backlog::default();
                    let last = Box::pin(self.last_response(error)).await;
                    self.sender.send(last.map(|response| vec![response]), None).await?;
                    return Err(Closed);
                }
            };

            if self.backlog.try_append(&batch.events, self.changes.revision(), &self.ctx.limiter) {
                self.fetched = self.changes.revision();
                return Ok(());
            }

            let first = self.backlog.discard().or(batch.events.first().map(|event| event.revision));
            drop(batch);
            self.rewind_to(first);
            let _slow = SLOW_WATCHES.enter();
            Box::pin(self.backlog.wait(&self.sender)).await;
            changes = Box::pin(self.fetch()).await;
        }
    }

    /// The cluster's lineage, if its history begins at `revision` because it was loaded there.
    async fn lineage_ending_at(&self, revision: Revision) -> Option<Lineage> {
        self.ctx.membership.poller().lineage().await.filter(|lineage| lineage.loaded_revision() == revision)
    }

    /// The events of `revision`, if the cluster was loaded at that revision. The history lacks
    /// them, but a client that lists keys and watches from the list's revision asks for them.
    ///
    /// A revision that was reached by skipping has no events. Otherwise, its puts are found among
    /// the keys. Its deletes aren't, because a backup has no trace of them.
    async fn loaded_events(&self, revision: Revision) -> Option<Vec<WatchEvent>> {
        let mut events = Vec::new();
        if self.lineage_ending_at(revision).await?.skip > 0 {
            return Some(events);
        }

        let _permits = self.ctx.limiter.begin_scan().await;
        let selection = Selection { modified: [revision; 2], ..Selection::ALL };
        let mut list = self.ctx.client.list(self.changes.keys().clone()).at(revision).selecting(selection);
        while let Some(KeyValue { key, record }) = list.next().await.ok()? {
            if record.stamp.modified == revision {
                events.push(WatchEvent { revision, key, before: None, after: Some(record) });
            }
        }
        Some(events)
    }

    /// Makes the watcher fetch again from the revision `first`, if there is one.
    fn rewind_to(&mut self, first: Option<Revision>) {
        if let Some(first) = first {
            self.fetched = Revision(first.0 - 1);
            self.changes.rewind(self.fetched);
        }
    }

    /// Drops the unsent events and releases their memory. They will be fetched again.
    fn forget_backlog(&mut self) {
        let first = std::mem::take(&mut self.backlog).discard();
        self.rewind_to(first);
    }

    /// A pause lasts until all watchers of the stream have caught up, and until the client reads.
    /// Those watchers may need memory, so a paused watcher must hold none.
    fn release_for_pause(&mut self) {
        if self.backlog.is_charged() {
            self.forget_backlog();
        }
        if self.sender.is_full() {
            self.changes.leave_poll();
        }
    }

    /// Returns the response that cancels the watch after a failed fetch, or else the error that
    /// ends the stream.
    async fn last_response(&self, error: CallError) -> Result<WatchResponse, Status> {
        match error {
            // This error also occurs if the cluster was replaced, which makes the watch's revision
            // meaningless. Reporting a compaction suits that case too, because etcd clients then
            // read everything again.
            CallError::Failed(Failure::Compacted { oldest }) => {
                let compact_revision = etcd_revision(Box::pin(self.first_watchable(oldest)).await);
                // Set the header's revision to 0. Any other revision would tell the client that it
                // has received the events up to that revision.
                let header =
                    self.empty_response().header.map(|header| ResponseHeader { revision: 0, ..header });
                Ok(WatchResponse { header, canceled: true, compact_revision, ..self.empty_response() })
            }
            CallError::Failed(Failure::Refused(refusal)) => {
                let cancel_reason = cancel_reason(&self.ctx, &self.origin, refusal.into());
                Ok(WatchResponse { canceled: true, cancel_reason, ..self.empty_response() })
            }
            error => Err(EtcdError::from(error).into()),
        }
    }

    /// Sends every event up to revision `up_to`, and no later events. The watcher may lag by
    /// gigabytes, so each batch is sent before the next is fetched (rule I14: memory stays within
    /// its limits).
    async fn advance_to(&mut self, up_to: Revision) -> Result<(), Closed> {
        loop {
            self.send_up_to(up_to).await?;
            if self.fetched >= up_to {
                return Ok(());
            }
            self.fetch_batch().await?;
        }
    }

    /// Buffers the next events, or else learns up to which revision there are none.
    async fn fetch_batch(&mut self) -> Result<(), Closed> {
        let changes = self.fetch().await;
        self.buffer(changes).await
    }

    async fn fetch(&mut self) -> Result<Events, CallError> {
        // Only a few of a tenant's watchers may read the history at once. A watcher that already
        // has a long poll at the learner has no backlog to read, so it needs no permit.
        let _permits = if self.changes.is_polling() { None } else { self.ctx.limiter.begin_scan().await };
        self.changes.next_batch_or_progress().await
    }

    /// Brings the watch up to the cluster's current revision, and sends a progress notification
    /// unless that has sent events. Skips this notification if the current revision can't be read,
    /// or if the watch starts in the future.
    async fn notify_progress(&mut self) -> Result<(), Closed> {
        self.postpone_progress();
        let responses = self.responses;
        let now = self.ctx.newest_revision().await;
        let Some(now) = now.ok().map(|(now, _)| now).filter(|now| *now >= self.after) else { return Ok(()) };
        self.advance_to(now).await?;
        self.send_all().await?;
        if self.responses > responses {
            return Ok(());
        }

        // Events that arrive while the watcher waits for its client would be counted nowhere.
        if self.sender.is_full() {
            self.changes.leave_poll();
        }
        self.sender.send(Ok(vec![self.empty_response()]), None).await
    }

    fn postpone_progress(&mut self) {
        if self.request.progress_notify {
            self.notify_at = next_notification(&self.ctx);
        }
    }

    /// Sends all buffered events. Does nothing while the watch's start revision is still in the
    /// future.
    async fn send_all(&mut self) -> Result<(), Closed> {
        if self.fetched <= self.after && self.backlog.is_empty() {
            return Ok(());
        }
        self.send_up_to(Revision(u64::MAX)).await
    }

    /// Sends the buffered events up to revision `up_to`. If a huge revision has begun to arrive,
    /// fetches and sends the rest of it too.
    async fn send_up_to(&mut self, up_to: Revision) -> Result<(), Closed> {
        loop {
            self.send_whole_revisions(up_to.min(self.fetched)).await?;
            if self.fetched >= up_to || !self.backlog.ends_in_huge_revision(self.fetched) {
                return Ok(());
            }
            Box::pin(self.stream_revision()).await?;

            // The last fetch may have brought later events. They must not keep the memory from
            // others, or a series of huge revisions would do so forever.
            if self.ctx.limiter.is_contested() {
                self.forget_backlog();
            }
        }
    }

    /// Sends the buffered events up to revision `up_to`, which must be completely fetched.
    async fn send_whole_revisions(&mut self, up_to: Revision) -> Result<(), Closed> {
        let events = self.take_events(up_to);
        let charge = self.backlog.split_charge(&events, self.fetched, &self.ctx.limiter);
        self.sent = self.sent.max(up_to);
        if events.is_empty() {
            return Ok(());
        }

        self.ctx.limiter.take_turn(REFETCH_COST_BYTES).await;
        let responses = cut_responses(events, &self.request, &self.empty_response());
        if responses.is_empty() {
            return Ok(());
        }

        SENT_EVENTS.add(responses.iter().map(|response| response.events.len()).sum());
        self.responses += responses.len();
        self.postpone_progress();
        self.sender.send(Ok(responses), charge).await
    }

    /// Sends the revision after `fetched` in fragments. Events that don't fit into the budget are
    /// fetched as the client reads the earlier ones. If they are compacted by then, the watch is
    /// cancelled in place of the next fragment. etcd's clients then discard the earlier fragments.
    async fn stream_revision(&mut self) -> Result<(), Closed> {
        let revision = self.fetched.next();
        let empty = WatchResponse { header: self.ctx.header(revision), ..self.empty_response() };
        let mut fragmenter = Fragmenter::new(&self.request, empty);
        let mut sender = self.sender.fragments();
        let _slow = SLOW_WATCHES.enter();
        let mut batch_bytes = self.backlog.bytes();
        let mut has_previous = false;

        while self.fetched < revision {
            match self.fetch_ahead(revision, batch_bytes).await {
                Ok(last_bytes) => batch_bytes = last_bytes,
                Err(error) => return self.cut_short(sender, error).await,
            }

            let mut unsent_bytes = self.backlog.bytes();
            for event in self.take_events(revision) {
                // A compaction at this very revision keeps its events, but not their previous
                // records. A client wouldn't expect that to affect only a part of a revision.
                if has_previous && lacks_previous(&event) {
                    return self.cut_short(sender, Failure::Compacted { oldest: revision }.into()).await;
                }
                has_previous |= self.request.prev_kv && event.before.is_some();

                unsent_bytes -= memory_bytes(std::slice::from_ref(&event));
                if let Some(fragment) = fragmenter.push(event, &self.request) {
                    self.ctx.limiter.take_turn(fragment.tail.len()).await;
                    sender.send(Ok(fragment)).await?;
                    self.backlog.release_beyond(unsent_bytes + batch_bytes);
                }
            }
        }

        self.sent = revision;
        let Some(last) = fragmenter.finish() else { return Ok(()) };
        self.responses += 1;
        self.postpone_progress();
        sender.send(Ok(last)).await
    }

    /// Fills the backlog with the events of a huge `revision`, as far as the budget has room, so
    /// that a compaction can't take them from a slow client. An empty backlog gets at least one
    /// batch. `batch_bytes` is the size of the latest batch, and so is the result.
    async fn fetch_ahead(&mut self, revision: Revision, mut batch_bytes: usize) -> Result<usize, CallError> {
        let mut bytes = self.backlog.bytes();
        while self.fetched < revision && (bytes == 0 || self.backlog.try_reserve(bytes + batch_bytes)) {
            let changes = self.changes.continue_revision().await?;
            batch_bytes = memory_bytes(&changes.events);
            bytes += batch_bytes;
            self.backlog.refill(&changes.events, bytes, &self.ctx.limiter);
            self.fetched = self.changes.revision();
            self.ctx.limiter.note_progress();
        }
        Ok(batch_bytes)
    }

    /// Ends the watch in the middle of a revision's fragments.
    async fn cut_short(&self, mut sender: FragmentSender, error: CallError) -> Result<(), Closed> {
        let last = self.last_response(error).await;
        sender.send(last.map(|head| WithTail { head, tail: Bytes::new() })).await?;
        Err(Closed)
    }

    fn take_events(&mut self, up_to: Revision) -> Vec<WatchEvent> {
        if self.hides_previous {
            self.backlog.hide_previous(self.after.next());
        }
        self.backlog.take(up_to)
    }

    fn empty_response(&self) -> WatchResponse {
        WatchResponse { header: self.ctx.header(self.sent), watch_id: self.id, ..WatchResponse::default() }
    }
}
