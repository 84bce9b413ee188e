//! etcd's Watch service: one stream multiplexes many watches (D17, D18).
//!
//! Each watch has its own task, which fetches more events only once the stream has taken the
//! earlier ones. With this backpressure, a client that doesn't read costs only what its memory
//! quota allows. Watches of the same keys [share](crate::shared_watch) their requests to the
//! learner.
//!
//! A progress notification speaks for all watches of a stream: each has sent every event up to its
//! revision, and none beyond. To get there, all of them pause at the same revision
//! ([`WatcherCommand::Pause`]).
//!
//! As in etcd, watches need no quorum, and wait through any outage: Go's client recreates its
//! watches after each reconnect, and never revives one that was cancelled.

mod backlog;
mod commands;
mod response_queue;
mod responses;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::{Stream, StreamExt, TryStreamExt};
use synod_client::{CallError, Consistency, Failure, KeyRange, Revision};
use synod_link::host;
use synod_protocol::metamorphic::Cap;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tonic::Status;

use crate::api::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcdserverpb::watch_request::RequestUnion;
use crate::api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use commands::{Channels, CommandSender, WatcherCommand};
use response_queue::{ResponseSender, response_queue};
use watcher::{Watcher, as_go_prints, cancel_reason, old_values};

use crate::authentication::identity::Login;
use crate::context::CallContext;
use crate::convert::{etcd_revision, key_range};
use crate::error::EtcdError;
use crate::grpc::{Requests, WithTail};
use crate::limits::memory_quota::{Lasting, Reservation, SMALL_MESSAGE_BYTES};
use crate::origin::Origin;
use crate::settings::RETRY_PAUSE;

/// Maximum number of requests that are handled as one batch.
const REQUEST_BATCH: Cap<usize> = Cap::size(1_024, 1..=3);
/// The watch id in a response about no watch, or about all.
const NO_WATCH_ID: i64 = -1;
/// Memory that the id of an ended watch takes.
const ENDED_WATCH_BYTES: usize = 32;

/// The session's side of a watch.
struct WatchHandle {
    commands: CommandSender,
    task: AbortHandle,
    /// Closes when the watcher has been dropped.
    running: oneshot::Sender<()>,
    /// The revision after which it starts.
    after: Revision,
}

/// The watches of one stream.
struct WatchSession {
    ctx: Arc<CallContext>,
    origin: Origin,
    login: Option<Login>,
    sender: ResponseSender,
    channels: Channels,
    watchers: BTreeMap<i64, WatchHandle>,
    /// The watchers' tasks, which end with the stream. Each returns its watch id.
    tasks: JoinSet<i64>,
    /// Watches that have ended by themselves. As in etcd, their cancellation is still answered.
    ended: BTreeSet<i64>,
    ended_reservation: Reservation,
    /// The next id for a watch whose request names none.
    next_id: i64,
    /// The current revision, as of the cluster's last reply.
    revision: Revision,
}

/// Serves one stream.
pub(crate) fn watch(
    ctx: Arc<CallContext>,
    origin: Origin,
    login: Option<Login>,
    requests: Requests<WatchRequest>,
) -> impl Stream<Item = Result<Vec<WithTail<WatchResponse>>, Status>> {
    let (sender, responses) = response_queue(&ctx.limiter);
    let mut session = WatchSession {
        ended_reservation: ctx.limiter.empty_reservation(),
        ctx,
        origin: origin.clone(),
        login,
        sender: sender.clone(),
        channels: Channels::default(),
        watchers: BTreeMap::new(),
        tasks: JoinSet::new(),
        ended: BTreeSet::new(),
        next_id: 0,
        revision: Revision::ZERO,
    };

    host::spawn(async move {
        let serve = async {
            if let Err(status) = session.serve(requests).await {
                // This fails only if the client has gone.
                let _ = sender.send(Err(status), None).await;
            }
            // A client that has closed its side of the stream still receives events.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = sender.closed() => {}
            () = sender.stalled(origin.progress()) => {
                origin.evict("the client stopped reading watch events, and other requests need the memory");
            }
            () = serve => {}
        }
    });
    responses
}

/// Serves a stream whose token isn't valid. As in etcd, each watch is cancelled: after an error of
/// the stream, Node's client would connect again for ever, without a word.
pub(crate) fn refuse_all(
    ctx: &CallContext,
    requests: Requests<WatchRequest>,
) -> impl Stream<Item = Result<Vec<WatchResponse>, Status>> + use<> {
    let refusal = WatchResponse {
        header: ctx.header(Revision::ZERO),
        watch_id: NO_WATCH_ID,
        created: true,
        canceled: true,
        cancel_reason: as_go_prints(&EtcdError::BadToken.into()),
        ..WatchResponse::default()
    };
    requests.map_ok(move |request| {
        Vec::from_iter(
            matches!(request.request_union, Some(RequestUnion::CreateRequest(_))).then(|| refusal.clone()),
        )
    })
}

fn watched_keys(create: &WatchCreateRequest) -> KeyRange {
    let first = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
    key_range(&first, &create.range_end)
}

/// The smallest range with the keys of all new watches. One query checks the right to all of them.
fn hull_of_new_watches(requests: &[RequestUnion]) -> KeyRange {
    let ranges = requests.iter().filter_map(|request| match request {
        RequestUnion::CreateRequest(create) => Some(watched_keys(create)),
        RequestUnion::CancelRequest(_) | RequestUnion::ProgressRequest(_) => None,
    });
    let hull = ranges.reduce(|one, other| KeyRange {
        first: one.first.min(other.first),
        end: one.end.zip(other.end).map(|(one, other)| one.max(other)),
    });
    hull.unwrap_or_else(KeyRange::none)
}

impl WatchSession {
    async fn serve(&mut self, requests: Requests<WatchRequest>) -> Result<(), Status> {
        let mut requests = requests.ready_chunks(REQUEST_BATCH.get());
        while let Some(batch) = requests.next().await {
            // `batch` has room for a full batch, about 90 kB, which no quota counts. `collect`
            // would reuse that allocation, and keep it while the requests wait (I14).
            let mut received = Vec::new();
            for request in batch {
                received.extend(request?.request_union);
            }
            // Boxed, so that an idle stream's task is small.
            Box::pin(self.handle_requests(received)).await?;
        }
        Ok(())
    }

    async fn handle_requests(&mut self, requests: Vec<RequestUnion>) -> Result<(), EtcdError> {
        self.reap_ended();
        let starts_now =
            requests.iter().any(|it| matches!(it, RequestUnion::CreateRequest(it) if it.start_revision == 0));
        let hull = hull_of_new_watches(&requests);
        let mut refreshed = self.begin_locally(&requests, &hull).await.map(|()| false);

        let mut cancelled = Vec::new();
        for request in requests {
            if !matches!(request, RequestUnion::CancelRequest(_)) {
                self.cancel_watches(std::mem::take(&mut cancelled)).await;
                if refreshed.is_none() {
                    refreshed = Some(self.refresh_revision(&hull, starts_now).await?);
                }
            }
            match request {
                RequestUnion::CancelRequest(cancel) => cancelled.push(cancel.watch_id),
                RequestUnion::CreateRequest(create) => {
                    self.create_watch(create, refreshed == Some(true)).await
                }
                RequestUnion::ProgressRequest(_) => self.report_progress().await,
            }
        }

        self.cancel_watches(cancelled).await;
        Ok(())
    }

    /// Frees the ids of watches that have ended by themselves.
    fn reap_ended(&mut self) {
        while let Some(joined) = self.tasks.try_join_next() {
            if let Ok(id) = joined
                && self.watchers.get(&id).is_some_and(|watch| watch.commands.is_closed())
            {
                self.watchers.remove(&id);
                self.ended.insert(id);
            }
        }
        if self.ended_reservation.resize(self.ended.len() * ENDED_WATCH_BYTES).is_err() {
            self.ended.clear();
        }
    }

    /// Ends watches whatever they wait for, and answers in the order of the requests.
    async fn cancel_watches(&mut self, ids: Vec<i64>) {
        if ids.is_empty() {
            return;
        }

        // A watcher must not be stopped between two fragments. Go's client would take the next
        // response of another watch for a fragment too, and lose its events.
        let no_fragments = self.sender.between_responses().await;
        ids.iter().filter_map(|id| self.watchers.get(id)).for_each(|watch| watch.task.abort());
        drop(no_fragments);

        for id in ids {
            match self.watchers.remove(&id) {
                // No event may follow the response.
                Some(mut watch) => watch.running.closed().await,
                None if self.ended.remove(&id) => {}
                None => continue,
            }
            let header = self.ctx.header(self.ctx.membership.poller().high_water().get());
            let response = WatchResponse { header, watch_id: id, canceled: true, ..WatchResponse::default() };
            let _closed = self.sender.send(Ok(vec![response]), None).await;
        }
    }

    /// Watches that name their starts need no quorum, if their learner lets the caller read `keys`,
    /// and has all that this client can have seen here.
    async fn begin_locally(&mut self, requests: &[RequestUnion], keys: &KeyRange) -> Option<()> {
        let mut latest_start = None;
        for request in requests {
            match request {
                RequestUnion::CreateRequest(create) if create.start_revision > 0 => {
                    latest_start = latest_start.max(Some(create.start_revision))
                }
                RequestUnion::CreateRequest(_) | RequestUnion::ProgressRequest(_) => return None,
                RequestUnion::CancelRequest(_) => {}
            }
        }
        let seen = etcd_revision(self.ctx.membership.poller().high_water().get()).max(latest_start? - 1);
        self.revision =
            self.ctx.local_revision_soon(keys.clone()).await.filter(|local| etcd_revision(*local) >= seen)?;
        Some(())
    }

    /// Reads the newest revision, however long no learner answers. Returns whether permissions may
    /// hide some of `keys` from this client.
    async fn refresh_revision(&mut self, keys: &KeyRange, starts_now: bool) -> Result<bool, EtcdError> {
        // This uses the watches' own connection, so that the reply also shows that they have missed
        // nothing, and that their learner knows the caller's rights.
        self.revision = loop {
            let newest = match self.ctx.current_revision_soon(keys.clone()).await {
                Ok(current) => {
                    self.revision = current;
                    return Ok(false);
                }
                Err(error) if error.is_outage() => {
                    self.ctx.revision(Consistency::Stale).await.map(|local| (local, false))
                }
                Err(_) => self.ctx.newest_revision().await,
            };
            match newest {
                // While the cluster goes on, a lagging learner doesn't decide when "now" is (S10).
                Ok((_, false)) if starts_now && !self.ctx.membership.poller().is_leaderless() => {}
                Ok((newest, _)) => break newest,
                Err(error) if error.is_retryable() => {}
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        Ok(self.ctx.is_restricted().await)
    }

    async fn create_watch(&mut self, mut create: WatchCreateRequest, is_restricted: bool) {
        // Deduplicate the filters: there may be millions, and each event is compared with them.
        let mut seen = [false; 3];
        create
            .filters
            .retain(|filter| !std::mem::replace(&mut seen[filter.cast_unsigned().min(2) as usize], true));
        create.filters.shrink_to_fit();

        let keys = watched_keys(&create);
        while create.watch_id == 0 && self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = if create.watch_id == 0 { self.next_id } else { create.watch_id };

        // The keys are stored three times: in the request, the range and the query to the learner.
        let bytes = SMALL_MESSAGE_BYTES + 3 * (create.key.len() + create.range_end.len());
        // Schedule before any refusal, or repeated refused requests would escape fair scheduling.
        self.ctx.limiter.take_turn(bytes).await;
        let is_shared = self.ctx.watch_polls.has_poll(&keys, old_values(&create));
        let kind = if is_shared { Lasting::SharedWatch } else { Lasting::Watch };
        let Some(reservation) = self.ctx.limiter.reserve_lasting(kind, bytes).await else {
            return self.refuse(cancel_reason(&self.ctx, &self.origin, EtcdError::MemoryQuota)).await;
        };
        if let Some(reason) = self.reason(id, &create, &keys, is_restricted).await {
            return self.refuse(reason).await;
        }

        self.send_response(WatchResponse { watch_id: id, created: true, ..WatchResponse::default() }).await;
        self.next_id += i64::from(create.watch_id == 0);
        if let Some(start_revision) = self.start_after_move(&keys, create.start_revision).await {
            create.start_revision = start_revision;
        }

        let (commands, received) = self.channels.open();
        let (running, is_running) = oneshot::channel();
        let (ctx, origin) = (Arc::clone(&self.ctx), self.origin.clone());
        let watcher = Watcher::new(id, create, keys, self.revision, ctx, origin, self.sender.clone());
        let after = watcher.after();
        let watch = Box::new(watcher).run(self.revision, received);
        let task = self.tasks.spawn(host::inherit(futures::FutureExt::map(watch, move |()| {
            drop((reservation, is_running));
            id
        })));
        self.ended.remove(&id);
        self.watchers.insert(id, WatchHandle { commands, task, running, after });
    }

    /// Where a watch goes on that began at the etcd from which the cluster was loaded, before that
    /// revision. No history reaches back there. But a single key shows that it hasn't changed
    /// since, and so the waiters of a lock keep their places.
    async fn start_after_move(&self, keys: &KeyRange, start_revision: i64) -> Option<i64> {
        if keys.single().is_none() || start_revision <= 0 {
            return None;
        }
        let lineage = self.ctx.membership.poller().lineage().await?;
        let moved_at = lineage.revision;
        if lineage.base_round == 0 || lineage.skip > 0 || start_revision > etcd_revision(moved_at) {
            return None;
        }
        let found = self.ctx.client.list(keys.clone()).at(moved_at).keys_only().next().await.ok()??;
        (etcd_revision(found.record.stamp.modified) < start_revision).then(|| etcd_revision(moved_at) + 1)
    }

    /// The reason why a watch can't be created, if there is one.
    async fn reason(
        &self,
        id: i64,
        create: &WatchCreateRequest,
        keys: &KeyRange,
        is_restricted: bool,
    ) -> Option<String> {
        if let Some(login) = &self.login
            && Box::pin(login.has_expired()).await
        {
            return Some(cancel_reason(&self.ctx, &self.origin, EtcdError::BadToken));
        }

        Some(match () {
            () if create.start_revision < 0 => EtcdError::Compacted.message(),
            () if keys.is_empty() => "mvcc: watcher range is empty".into(),
            () if !create.filters.iter().all(|filter| FilterType::is_valid(*filter)) => {
                "invalid watch filter: the valid filters are NOPUT and NODELETE".into()
            }
            () if self.watchers.contains_key(&id) => {
                "mvcc: duplicate watch ID provided on the WatchStream".into()
            }
            () if is_restricted => {
                match self.ctx.client.list(keys.clone()).with(Consistency::Stale).limit(0).next().await {
                    Err(CallError::Failed(Failure::Refused(refusal))) => {
                        cancel_reason(&self.ctx, &self.origin, refusal.into())
                    }
                    // The watch itself will report any other error.
                    Ok(_) | Err(_) => return None,
                }
            }
            () => return None,
        })
    }

    /// Refuses a new watch, and leaves the others running.
    async fn refuse(&self, cancel_reason: String) {
        let refusal =
            WatchResponse { created: true, canceled: true, cancel_reason, ..WatchResponse::default() };
        self.send_response(WatchResponse { watch_id: NO_WATCH_ID, ..refusal }).await;
    }

    async fn send_response(&self, response: WatchResponse) {
        let _closed = self
            .sender
            .send(Ok(vec![WatchResponse { header: self.ctx.header(self.revision), ..response }]), None)
            .await;
    }

    /// Sends a progress notification for all watches of the stream.
    async fn report_progress(&mut self) {
        let mut up_to = self.revision;
        // A client resumes all its watches from this revision, which must not be before the start
        // of any of them.
        let latest_start =
            self.watchers.values().filter(|watch| !watch.commands.is_closed()).map(|watch| watch.after).max();
        if latest_start.is_none_or(|after| after > up_to) {
            return;
        }

        // A watch may be past `up_to` already. Then all the others must advance as far.
        loop {
            let paused = join_all(self.watchers.values().map(|watch| async {
                let (reply, reached) = oneshot::channel();
                self.channels.send(&watch.commands, WatcherCommand::Pause(up_to, reply));
                reached.await.ok()
            }));
            let farthest = paused.await.into_iter().flatten().max().unwrap_or(up_to);
            if farthest <= up_to {
                break;
            }
            up_to = farthest;
        }

        self.revision = up_to;
        self.send_response(WatchResponse { watch_id: NO_WATCH_ID, ..WatchResponse::default() }).await;
        for watch in self.watchers.values() {
            self.channels.send(&watch.commands, WatcherCommand::Resume);
        }
    }
}
