//! One watcher: it fetches events from the cluster, and sends them in responses of a size that
//! clients accept.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use prost::Message;
use synod_client::{
    CallError, Consistency, Failure, KeyRange, KeyValue as StoredKeyValue, Revision, WatchEvent,
};
use synod_protocol::metamorphic::Cap;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::response_queue::{Closed, ResponseSender};
use crate::api::etcdserverpb::event::EventType;
use crate::api::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcdserverpb::{self as api, KeyValue, ResponseHeader, WatchCreateRequest, WatchResponse};
use crate::context::CallContext;
use crate::convert::{etcd_revision, key_value, parse_revision};
use crate::error::EtcdError;
use crate::limits::memory_quota::Reservation;
use crate::metrics::OPEN_WATCHES;
use crate::shared_watch::{Events, SharedWatch};

/// Maximum bytes of events in a response, for clients that ask for fragments.
const FRAGMENT_BYTES: Cap<usize> = Cap::size(1 << 20, 1..=200);
/// The same for all other clients. gRPC clients accept 4 MiB, and the header needs some of that.
const RESPONSE_BYTES: Cap<usize> = Cap::size((4 << 20) - 128, 1..=400);
/// Maximum number of batches of history, about 1 MiB each, in a watch's first response.
const CATCH_UP_BATCHES: Cap<usize> = Cap::size(16, 1..=3);

/// What each response costs its caller in fair scheduling, for the next fetch from the cluster.
const REFETCH_COST_BYTES: usize = 8 << 10;

/// A command from the session to one watcher.
pub(super) enum WatcherCommand {
    /// Send every event up to this revision, and then pause. The reply is the revision up to which
    /// all is sent, which is higher if the watcher was already beyond it.
    Pause(Revision, oneshot::Sender<Revision>),
    Resume,
    Cancel,
}

/// An error as a watch's `cancel_reason`, in the form in which Go prints gRPC errors.
pub(super) fn cancel_reason_of(EtcdError(status): EtcdError) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// The state of one watch.
pub(super) struct Watcher {
    id: i64,
    ctx: Arc<CallContext>,
    sender: ResponseSender,
    overdraft: Arc<Mutex<()>>,
    request: WatchCreateRequest,
    changes: SharedWatch,
    /// Events that are fetched and not yet sent.
    events: Vec<WatchEvent>,
    /// Only events after this revision are requested.
    after: Revision,
    /// Every event up to this revision has been fetched.
    fetched: Revision,
    /// Every event up to this revision has been sent.
    sent: Revision,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        OPEN_WATCHES.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Watcher {
    pub(super) fn new(
        id: i64,
        request: WatchCreateRequest,
        keys: KeyRange,
        now: Revision,
        ctx: Arc<CallContext>,
        sender: ResponseSender,
        overdraft: Arc<Mutex<()>>,
    ) -> Watcher {
        let after =
            parse_revision(request.start_revision).map_or(now, |first| Revision(first.0.saturating_sub(1)));
        let changes = SharedWatch::new(ctx.client.clone(), Arc::clone(&ctx.watch_polls), keys, after);
        OPEN_WATCHES.fetch_add(1, Ordering::Relaxed);
        Watcher {
            id,
            ctx,
            sender,
            overdraft,
            request,
            changes,
            events: Vec::new(),
            after,
            fetched: after,
            sent: after.min(now),
        }
    }

    /// The revision after which the watch starts.
    pub(super) fn after(&self) -> Revision {
        self.after
    }

    pub(super) async fn run(mut self, now: Revision, mut commands: mpsc::Receiver<WatcherCommand>) {
        if self.catch_up(now).await.is_err() {
            return;
        }
        let mut is_paused = false;
        let interval = self.ctx.membership.settings().watch_progress_notify_interval;
        let mut notify_at = Instant::now() + interval;
        loop {
            let result = tokio::select! {
                biased;
                command = commands.recv() => match command {
                    Some(WatcherCommand::Pause(up_to, reply)) => {
                        is_paused = true;
                        let result = self.advance_to(up_to).await.map(drop);
                        let _closed = reply.send(self.sent);
                        result
                    }
                    Some(WatcherCommand::Resume) => {
                        is_paused = false;
                        self.send_all().await
                    }
                    Some(WatcherCommand::Cancel) => {
                        let _closed = self.send_response(WatchResponse { canceled: true, ..self.empty_response() }).await;
                        return;
                    }
                    None => return,
                },
                changes = self.changes.next_batch(), if !is_paused => {
                    notify_at = Instant::now() + interval;
                    self.buffer_and_send(changes).await
                }
                () = sleep_until(notify_at), if !is_paused && self.request.progress_notify => {
                    notify_at = Instant::now() + interval;
                    self.notify_progress().await
                }
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// Sends the events up to `now`: in one response, unless they are many.
    async fn catch_up(&mut self, now: Revision) -> Result<(), Closed> {
        if self.request.start_revision == 1 {
            // Revision 1 has no events, so only a range read shows whether it was compacted.
            if let Some(compacted) = self.compaction_of(Revision::ZERO).await {
                self.buffer(Err(compacted)).await?;
            }
        }
        for _ in 0..CATCH_UP_BATCHES.get() {
            let mut reservation = self.ctx.limiter.empty_reservation();
            if self.fetched < now && reservation.grow_refetchable(self.buffered_bytes()) {
                self.fetch_batch().await?;
            }
        }
        // Previous records from before a compaction are gone. Kubernetes then lists again.
        let first = self.events.partition_point(|event| event.revision <= self.after.next());
        if first > 0
            && self.request.prev_kv
            && self.after < now
            && self.compaction_of(self.after).await.is_some()
        {
            self.events[..first].iter_mut().for_each(|event| event.before = None);
        }
        self.send_all().await
    }

    /// The error of a read at this revision, if it is compacted.
    async fn compaction_of(&self, revision: Revision) -> Option<CallError> {
        let read = self.ctx.client.list(KeyRange::none()).at(revision).with(Consistency::Stale).next().await;
        read.err().filter(|error| matches!(error, CallError::Failed(Failure::Compacted { .. })))
    }

    /// Sends newly fetched events.
    async fn buffer_and_send(&mut self, changes: Result<Events, CallError>) -> Result<(), Closed> {
        self.buffer(changes).await?;
        self.send_all().await
    }

    /// Buffers fetched events. After an error, it reports the error and ends the watch.
    async fn buffer(&mut self, changes: Result<Events, CallError>) -> Result<(), Closed> {
        match changes {
            Ok(events) => self.events.extend_from_slice(&events),
            Err(CallError::Failed(failure @ Failure::Compacted { oldest })) => {
                // Another history is reported as a compaction, after which etcd's clients read
                // everything again.
                let oldest = if failure == Failure::OTHER_HISTORY {
                    self.ctx.current_revision().await.unwrap_or(oldest)
                } else {
                    oldest
                };
                let compact_revision = etcd_revision(oldest);
                // The header has no revision, since the client has seen none.
                let header =
                    self.empty_response().header.map(|header| ResponseHeader { revision: 0, ..header });
                let canceled =
                    WatchResponse { header, canceled: true, compact_revision, ..self.empty_response() };
                self.send_response(canceled).await?;
                return Err(Closed);
            }
            Err(CallError::Failed(Failure::Refused(refusal))) => {
                let cancel_reason = cancel_reason_of(refusal.into());
                self.send_response(WatchResponse { canceled: true, cancel_reason, ..self.empty_response() })
                    .await?;
                return Err(Closed);
            }
            Err(error) => {
                let _closed = self.sender.send(Err(error.into())).await;
                return Err(Closed);
            }
        }
        self.fetched = self.changes.revision();
        Ok(())
    }

    /// Sends every event up to a revision, and none beyond. Returns whether there were none. Each
    /// batch is sent before the next is fetched, since the watcher may lag by gigabytes (I14).
    async fn advance_to(&mut self, up_to: Revision) -> Result<bool, Closed> {
        let mut is_quiet = true;
        loop {
            is_quiet &= self.events.is_empty();
            let is_fetched = self.fetched >= up_to;
            self.send_up_to(up_to).await?;
            if is_fetched {
                return Ok(is_quiet);
            }
            if self.fetched < up_to {
                self.fetch_batch().await?;
            }
        }
    }

    /// Fetches the next events, or else learns up to which revision there are none.
    async fn fetch_batch(&mut self) -> Result<(), Closed> {
        let changes = self.changes.next_batch_or_progress().await;
        self.buffer(changes).await
    }

    /// Sends a progress notification, unless there are events to send.
    async fn notify_progress(&mut self) -> Result<(), Closed> {
        let now = self.ctx.newest_revision().await;
        let Some(now) = now.ok().map(|(now, _)| now).filter(|now| *now >= self.after) else { return Ok(()) };
        let is_quiet = self.advance_to(now).await?;
        self.send_up_to(self.fetched).await?;
        self.send_all().await?;
        if is_quiet { self.send_response(self.empty_response()).await } else { Ok(()) }
    }

    /// Sends all buffered events. A watch that starts at a future revision has none yet.
    async fn send_all(&mut self) -> Result<(), Closed> {
        // More events may arrive while dropped ones are fetched again.
        while self.fetched > self.after {
            self.send_up_to(self.fetched).await?;
            if self.sent >= self.fetched {
                break;
            }
        }
        Ok(())
    }

    /// The memory of the unsent events.
    fn buffered_bytes(&self) -> usize {
        let values = |event: &WatchEvent| {
            event.before.iter().chain(&event.after).map(|it| it.value.len()).sum::<usize>()
        };
        self.events.iter().map(|event| size_of::<WatchEvent>() + event.key.len() + values(event)).sum()
    }

    /// Reserves memory for the buffered events until the stream takes them. Beyond the quota, only
    /// one watcher of a stream may keep its events. The others drop theirs, wait, and fetch them
    /// again.
    async fn reserve_events(
        &mut self,
        up_to: Revision,
    ) -> Result<Option<(Reservation, Option<OwnedMutexGuard<()>>)>, Closed> {
        let Some(first) = self.events.first().filter(|first| first.revision <= up_to) else {
            return Ok(None);
        };
        let (mut reservation, mut overdraft) = (self.ctx.limiter.empty_reservation(), None);
        if !reservation.grow_refetchable(self.buffered_bytes()) {
            overdraft = Arc::clone(&self.overdraft).try_lock_owned().ok();
            if overdraft.is_none() {
                (self.fetched, self.events) = (Revision(first.revision.0 - 1), Vec::new());
                self.changes.rewind(self.fetched);
                overdraft = Some(Arc::clone(&self.overdraft).lock_owned().await);
                while self.fetched < up_to {
                    Box::pin(self.fetch_batch()).await?;
                }
            }
        }
        self.ctx.limiter.take_turn(REFETCH_COST_BYTES).await;
        Ok(Some((reservation, overdraft)))
    }

    /// Sends the buffered events up to this revision.
    async fn send_up_to(&mut self, up_to: Revision) -> Result<(), Closed> {
        // The events of one revision are sent together.
        let up_to = up_to.min(self.fetched);
        let _reservation = self.reserve_events(up_to).await?;
        let count = self.events.partition_point(|event| event.revision <= up_to);
        self.sent = self.sent.max(up_to);
        let WatchCreateRequest { prev_kv, fragment, .. } = self.request;
        let filters: Vec<FilterType> = self.request.filters().collect();
        let wanted = |event: &WatchEvent| {
            !filters.contains(if event.after.is_some() { &FilterType::Noput } else { &FilterType::Nodelete })
        };
        let events = self.events.drain(..count).filter(wanted).map(|event| etcd_event(event, prev_kv));
        let fragments =
            fragment_events(events, if fragment { FRAGMENT_BYTES.get() } else { RESPONSE_BYTES.get() });
        // Clients that know fragments reassemble them, even if they haven't asked for any.
        let response = |events| WatchResponse { events, fragment: true, ..self.empty_response() };
        let mut responses: Vec<_> = fragments.into_iter().map(response).collect();
        let Some(last) = responses.last_mut() else { return Ok(()) };
        last.fragment = false;
        self.sender.send(Ok(responses)).await
    }

    fn empty_response(&self) -> WatchResponse {
        WatchResponse { header: self.ctx.header(self.sent), watch_id: self.id, ..WatchResponse::default() }
    }

    async fn send_response(&self, response: WatchResponse) -> Result<(), Closed> {
        self.sender.send(Ok(vec![response])).await
    }
}

/// Splits events into fragments of at most `max_bytes`. It splits between revisions, unless one
/// revision is too large.
fn fragment_events(events: impl Iterator<Item = api::Event>, max_bytes: usize) -> Vec<Vec<api::Event>> {
    let size = |event: &api::Event| event.encoded_len() + 5;
    let revision = |event: &api::Event| event.kv.as_ref().map(|kv| kv.mod_revision);
    let (mut fragments, mut fragment_buffer, mut bytes) = (Vec::new(), Vec::new(), 0);
    for event in events {
        while !fragment_buffer.is_empty() && bytes + size(&event) > max_bytes {
            let earlier = fragment_buffer.partition_point(|other| revision(other) < revision(&event));
            let same = if earlier > 0 { fragment_buffer.split_off(earlier) } else { Vec::new() };
            fragments.push(std::mem::replace(&mut fragment_buffer, same));
            bytes = fragment_buffer.iter().map(size).sum();
        }
        bytes += size(&event);
        fragment_buffer.push(event);
    }
    fragments.extend(Some(fragment_buffer).filter(|fragment_buffer| !fragment_buffer.is_empty()));
    fragments
}

/// An event as etcd's message.
fn etcd_event(event: WatchEvent, with_previous: bool) -> api::Event {
    let WatchEvent { revision, key, before, after } = event;
    let record = |record| key_value(StoredKeyValue { key: key.clone(), record });
    let prev_kv = before.filter(|_| with_previous).map(record);
    match after {
        Some(after) => api::Event { r#type: EventType::Put.into(), kv: Some(record(after)), prev_kv },
        None => {
            let kv =
                KeyValue { key: key.clone(), mod_revision: etcd_revision(revision), ..KeyValue::default() };
            api::Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv }
        }
    }
}

#[test]
fn fragments_respect_their_size_and_split_only_oversized_revisions() {
    let event = |mod_revision| api::Event {
        kv: Some(KeyValue { mod_revision, ..KeyValue::default() }),
        ..Default::default()
    };
    let fragments = fragment_events(
        [1, 2, 2, 3, 3, 4, 4, 5, 6, 6, 6, 6, 7].map(event).into_iter(),
        3 * (event(1).encoded_len() + 5),
    );
    assert_eq!(Vec::from_iter(fragments.iter().map(Vec::len)), [3, 2, 3, 3, 2]);
}
