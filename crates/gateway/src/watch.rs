//! etcd's Watch service: one stream multiplexes many watches (D17, D18).
//!
//! Each watch has its own task, which fetches more events only once the stream has taken the
//! earlier ones. With this backpressure, a client that doesn't read costs about one response per
//! watch. Watches of the same keys [share](crate::shared_watch) their requests to the learner.
//!
//! A progress notification speaks for all watches of a stream: each has sent every event up to its
//! revision, and none beyond. To get there, all of them pause at the same revision
//! ([`WatcherCommand::Pause`]).
//!
//! As in etcd, watches need no quorum, and wait through any outage: Go's client recreates its
//! watches after each reconnect, and never revives one that was cancelled.

mod response_queue;
mod watcher;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::{Stream, StreamExt};
use synod_client::{CallError, Consistency, Failure, KeyRange, Revision};
use synod_link::host;
use synod_protocol::metamorphic::Cap;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::Status;

use crate::api::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcdserverpb::watch_request::RequestUnion;
use crate::api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use response_queue::{ResponseSender, response_queue};
use watcher::{Watcher, WatcherCommand, cancel_reason_of};

use crate::context::CallContext;
use crate::convert::key_range;
use crate::error::EtcdError;
use crate::grpc::Requests;
use crate::limits::memory_quota::SMALL_MESSAGE_BYTES;
use crate::settings::RETRY_PAUSE;

/// Maximum number of requests that are handled as one batch.
const REQUEST_BATCH: Cap<usize> = Cap::size(1_024, 1..=3);
/// The watch id in a response about no watch, or about all.
const NO_WATCH_ID: i64 = -1;

/// The watches of one stream.
struct WatchSession {
    ctx: Arc<CallContext>,
    sender: ResponseSender,
    /// Locked by the one watcher that may buffer events beyond the caller's memory quota.
    overdraft: Arc<tokio::sync::Mutex<()>>,
    /// Each watch, and the revision after which it starts.
    watchers: BTreeMap<i64, (mpsc::Sender<WatcherCommand>, Revision)>,
    /// The watchers' tasks, which end with the stream. Each returns its watch id.
    tasks: JoinSet<i64>,
    /// The next id for a watch whose request names none.
    next_id: i64,
    /// The current revision, as of the cluster's last reply.
    revision: Revision,
}

/// Serves one stream.
pub(crate) fn watch(
    ctx: Arc<CallContext>,
    requests: Requests<WatchRequest>,
) -> impl Stream<Item = Result<WatchResponse, Status>> {
    let (sender, responses) = response_queue();
    let (watchers, tasks, next_id, revision, overdraft) = Default::default();
    let mut session =
        WatchSession { ctx, sender: sender.clone(), overdraft, watchers, tasks, next_id, revision };
    host::spawn(async move {
        // A client that has closed its side of the stream still receives events.
        tokio::select! {
            biased;
            Err(status) = session.serve(requests) => drop(sender.send(Err(EtcdError(status))).await),
            () = sender.closed() => {}
        }
    });
    responses
}

impl WatchSession {
    async fn serve(&mut self, requests: Requests<WatchRequest>) -> Result<(), Status> {
        let mut requests = requests.ready_chunks(REQUEST_BATCH.get());
        while let Some(batch) = requests.next().await {
            let received = batch
                .into_iter()
                .filter_map(|request| request.map(|request| request.request_union).transpose());
            self.handle_requests(received.collect::<Result<_, _>>()?).await?;
        }
        Ok(())
    }

    async fn handle_requests(&mut self, requests: Vec<RequestUnion>) -> Result<(), EtcdError> {
        // Free the ids of watches that have ended by themselves.
        while let Some(Ok(id)) = self.tasks.try_join_next() {
            if self.watchers.get(&id).is_some_and(|(watch, _)| watch.is_closed()) {
                self.watchers.remove(&id);
            }
        }
        let mut refreshed = None;
        let starts_now =
            requests.iter().any(|it| matches!(it, RequestUnion::CreateRequest(it) if it.start_revision == 0));
        for request in requests {
            if refreshed.is_none() && !matches!(request, RequestUnion::CancelRequest(_)) {
                refreshed = Some(self.refresh_revision(starts_now).await?);
            }
            match request {
                RequestUnion::CancelRequest(cancel) => {
                    if let Some((watch, _)) = self.watchers.remove(&cancel.watch_id) {
                        let _closed = watch.send(WatcherCommand::Cancel).await;
                        // The watch's last response must be queued before its id is reused.
                        watch.closed().await;
                    }
                }
                RequestUnion::CreateRequest(create) => {
                    self.create_watch(create, refreshed == Some(true)).await
                }
                RequestUnion::ProgressRequest(_) => self.report_progress().await,
            }
        }
        Ok(())
    }

    /// Reads the newest revision, however long no learner answers. Returns whether permissions may
    /// hide some keys from this client.
    async fn refresh_revision(&mut self, starts_now: bool) -> Result<bool, EtcdError> {
        // This uses the watches' own connection, so that the reply also shows that they have missed
        // nothing, and that their learner knows the caller's rights.
        self.revision = loop {
            match self.ctx.newest_revision().await {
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
        let first = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
        let keys = key_range(&first, &create.range_end);
        while create.watch_id == 0 && self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = if create.watch_id == 0 { self.next_id } else { create.watch_id };
        // The keys are stored three times: in the request, the range and the query to the learner.
        let bytes = SMALL_MESSAGE_BYTES + 3 * (create.key.len() + create.range_end.len());
        // Schedule before any refusal, or repeated refused requests would escape fair scheduling.
        self.ctx.limiter.take_turn(bytes).await;
        let mut reservation = self.ctx.limiter.empty_reservation();
        if !reservation.grow_for_watch(bytes) {
            return self.refuse(cancel_reason_of(synod_client::Refusal::MEMORY_QUOTA_EXCEEDED.into())).await;
        }
        if let Some(reason) = self.reason(id, &create, &keys, is_restricted).await {
            return self.refuse(reason).await;
        }
        self.send_response(WatchResponse { watch_id: id, created: true, ..WatchResponse::default() }).await;
        self.next_id += i64::from(create.watch_id == 0);
        let (commands, received) = mpsc::channel(1);
        let (ctx, sender, overdraft) =
            (Arc::clone(&self.ctx), self.sender.clone(), Arc::clone(&self.overdraft));
        let watcher = Watcher::new(id, create, keys, self.revision, ctx, sender, overdraft);
        self.watchers.insert(id, (commands, watcher.after()));
        let watch = watcher.run(self.revision, received);
        self.tasks.spawn(host::inherit(futures::FutureExt::map(watch, move |()| {
            drop(reservation);
            id
        })));
    }

    /// The reason why a watch can't be created, if there is one.
    async fn reason(
        &self,
        id: i64,
        create: &WatchCreateRequest,
        keys: &KeyRange,
        is_restricted: bool,
    ) -> Option<String> {
        Some(match () {
            () if create.start_revision < 0 => EtcdError::compacted().0.message().into(),
            () if keys.is_empty() => "mvcc: watcher range is empty".into(),
            () if !create.filters.iter().all(|filter| FilterType::is_valid(*filter)) => {
                "a watch's filters are NOPUT and NODELETE".into()
            }
            () if self.watchers.contains_key(&id) => {
                "mvcc: duplicate watch ID provided on the WatchStream".into()
            }
            () if is_restricted => {
                match self.ctx.client.list(keys.clone()).with(Consistency::Stale).limit(0).next().await {
                    Err(CallError::Failed(Failure::Refused(refusal))) => cancel_reason_of(refusal.into()),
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
            .send(Ok(vec![WatchResponse { header: self.ctx.header(self.revision), ..response }]))
            .await;
    }

    /// Sends a progress notification for all watches of the stream.
    async fn report_progress(&mut self) {
        let mut up_to = self.revision;
        // A client resumes all its watches from this revision, which must not be before the start
        // of any of them.
        let latest_start =
            self.watchers.values().filter(|(watch, _)| !watch.is_closed()).map(|(_, after)| *after).max();
        if latest_start.is_none_or(|after| after > up_to) {
            return;
        }
        loop {
            let paused = join_all(self.watchers.values().map(|(watch, _)| async {
                let (reply, reached) = oneshot::channel();
                watch.send(WatcherCommand::Pause(up_to, reply)).await.ok()?;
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
        join_all(self.watchers.values().map(|(watch, _)| watch.send(WatcherCommand::Resume))).await;
    }
}
