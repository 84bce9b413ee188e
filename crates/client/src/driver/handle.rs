//! `DriverHandle`, through which every part of the library submits its requests. The requests are
//! queued for the *driver*, the task that owns the client's connections and its `Session` (the
//! protocol state machine).
//!
//! A handle refuses a write if too many writes are waiting, so that the queue stays bounded.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use synod_protocol::Receipt;
use synod_protocol::command::{Operation, Outcome};
use synod_protocol::message::{Consistency, KeyRange, LeaseInfo, RangeQuery};
use synod_protocol::{Cluster, LearnerId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::backpressure::WriteCredit;
use super::crowd::Crowd;
use crate::clock::{FOREVER, timeout_at};
use crate::outcome::{At, CallError, CallResult, Failure, Response};
use crate::session::{QueryOptions, QueryRequest};

/// The default deadline of a request. The client's background requests also use it.
pub(crate) const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);
/// How long `diagnose` waits for the driver. If the driver takes longer, its runtime is assumed to
/// be blocked.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(20);

/// The channel on which the driver sends the result of a request.
pub(super) type ReplySender = oneshot::Sender<CallResult>;
/// Receives the result of a request. The channel closes without a result if the driver's runtime
/// shuts down first.
pub(crate) type ReplyReceiver = oneshot::Receiver<CallResult>;

/// A request from a handle to the driver. For a request that goes to the cluster, the `Duration` is
/// its deadline, counted from when the driver dequeues it.
#[derive(Debug)]
pub(super) enum Request {
    Write(ReplySender, Operation<Bytes>, Duration),
    /// A write, with a channel for its receipt (extra details for a gateway's etcd response). Not
    /// every write gets a receipt.
    WriteWithReceipt(ReplySender, Box<(Operation<Bytes>, oneshot::Sender<Receipt>)>, Duration),
    Read(ReplySender, Bytes, Consistency, Duration),
    Query(ReplySender, Box<(QueryRequest, QueryOptions)>, Duration),
    /// Read the current revision, after which a watch of these keys will start. The client's later
    /// writes wait for the reply. Otherwise, a write could overtake this read, and the watch would
    /// start too late to see that write.
    StartWatch(ReplySender, KeyRange),
    Settle(ReplySender, Duration),
    /// Reply immediately with an error that describes the faults that the session has observed.
    /// This is the error of a request that no node accepts before its deadline.
    Diagnose(ReplySender),
    /// Cancel the watches whose receivers were dropped.
    CancelDroppedWatches,
    /// Make the learner reply soon to the pending watches of these keys. A watch is a long poll,
    /// which normally gets a reply only when a key changes.
    WatchProgress(KeyRange),
    WaitForCounts(Duration),
    LeaveIdleSessions,
    MakeFrugal(Arc<Crowd>),
    WaitForDisks,
    AttachTo(Box<Cluster>, LearnerId),
    Attachment(oneshot::Sender<Option<(Arc<Cluster>, LearnerId)>>),
    Close(ReplySender, Duration),
}

/// The counters that the driver publishes to its handles. The atomics don't guard any other data,
/// so relaxed ordering is enough.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) write_credit: WriteCredit,
    /// How many times the client has switched to a different cluster, for example to a successor
    /// after a disaster recovery.
    pub(super) cluster_generation: AtomicU64,
}

/// A handle to a driver, with the deadline for the requests that are made through it. The driver
/// ends when its last handle is dropped.
#[derive(Clone, Debug)]
pub(crate) struct DriverHandle {
    requests: mpsc::UnboundedSender<Request>,
    shared: Arc<Shared>,
    deadline: Duration,
}

/// A handle for a task that must not keep the driver alive.
#[derive(Debug)]
pub(crate) struct WeakDriverHandle {
    requests: mpsc::WeakUnboundedSender<Request>,
    shared: Arc<Shared>,
}

impl WeakDriverHandle {
    /// Returns a strong handle with this deadline, or `None` if all strong handles were dropped.
    pub(crate) fn upgrade(&self, deadline: Duration) -> Option<DriverHandle> {
        Some(DriverHandle::new(self.requests.upgrade()?, Arc::clone(&self.shared), deadline))
    }
}

impl DriverHandle {
    pub(super) fn new(
        requests: mpsc::UnboundedSender<Request>,
        shared: Arc<Shared>,
        deadline: Duration,
    ) -> DriverHandle {
        DriverHandle { requests, shared, deadline: deadline.min(FOREVER) }
    }

    pub(crate) fn downgrade(&self) -> WeakDriverHandle {
        WeakDriverHandle { requests: self.requests.downgrade(), shared: Arc::clone(&self.shared) }
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(crate) fn with_deadline(&self, deadline: Duration) -> DriverHandle {
        DriverHandle { deadline: deadline.min(FOREVER), ..self.clone() }
    }

    /// Returns a number that changes whenever a different cluster replaces the client's cluster.
    /// Revisions from different generations can't be compared.
    pub(crate) fn cluster_generation(&self) -> u64 {
        self.shared.cluster_generation.load(Ordering::Relaxed)
    }

    fn submit(&self, request: impl FnOnce(ReplySender) -> Request) -> Result<ReplyReceiver, CallError> {
        let (sender, receiver) = oneshot::channel();
        self.requests.send(request(sender)).map(|()| receiver).map_err(|_| Failure::Closed.into())
    }

    /// Queues a write, unless too many are waiting already.
    pub(crate) fn submit_write(&self, operation: Operation<Bytes>) -> Result<ReplyReceiver, CallError> {
        self.acquire_write_credit()?;
        self.submit(|reply_to| Request::Write(reply_to, operation, self.deadline))
    }

    #[inline]
    fn acquire_write_credit(&self) -> Result<(), CallError> {
        if !self.shared.write_credit.try_acquire() {
            return Err(if self.requests.is_closed() { Failure::Closed } else { Failure::Busy }.into());
        }
        Ok(())
    }

    /// Queues a read of one key.
    pub(crate) fn submit_read(
        &self,
        key: Bytes,
        consistency: Consistency,
    ) -> Result<ReplyReceiver, CallError> {
        self.submit(|reply_to| Request::Read(reply_to, key, consistency, self.deadline))
    }

    /// Queues a range query or a watch.
    pub(crate) fn submit_query(
        &self,
        request: QueryRequest,
        options: QueryOptions,
    ) -> Result<ReplyReceiver, CallError> {
        self.submit(|reply_to| Request::Query(reply_to, Box::new((request, options)), self.deadline))
    }

    /// Queues a read of the revision after which a watch of these keys will start.
    pub(crate) fn submit_watch_start(&self, keys: KeyRange) -> Result<ReplyReceiver, CallError> {
        self.submit(|reply_to| Request::StartWatch(reply_to, keys))
    }

    /// Waits until every write that was queued earlier has either taken effect, or never will.
    pub(crate) async fn settle(&self) -> Result<(), CallError> {
        let receiver = self.submit(|reply_to| Request::Settle(reply_to, self.deadline))?;
        receiver.await.unwrap_or(Err(Failure::Closed.into())).map(drop)
    }

    /// Returns a timeout error that describes the faults that the session has observed. A single
    /// request gets this error from the session when its deadline passes. Call this method for an
    /// operation that keeps its own timer, once the operation has timed out without any effect.
    pub(crate) async fn diagnose(&self) -> CallError {
        let Ok(reply) = self.submit(Request::Diagnose) else { return Failure::Closed.into() };
        match timeout_at(Instant::now() + DIAGNOSIS_TIMEOUT, reply).await {
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok(_)) | Err(_)) => Failure::Closed.into(),
            None => Failure::OUT_OF_TIME.into(),
        }
    }

    /// Sends a write that isn't a transaction, and waits for its outcome.
    pub(crate) async fn write(&self, operation: Operation<Bytes>) -> Result<At<Outcome>, CallError> {
        match self.submit_write(operation)?.await.unwrap_or(Err(CallError::Unknown))? {
            At { value: Response::Outcome(value), slot } => Ok(At { value, slot }),
            _ => Err(CallError::Unknown),
        }
    }

    /// Like [`DriverHandle::write`], but also returns the write's receipt, if the learner sent one
    /// before the reply.
    pub(crate) async fn write_with_receipt(
        &self,
        operation: Operation<Bytes>,
    ) -> Result<(Outcome, Option<Receipt>), CallError> {
        self.acquire_write_credit()?;
        let (receipt_to, mut receipt) = oneshot::channel();
        let write = Box::new((operation, receipt_to));
        let reply = self.submit(|reply_to| Request::WriteWithReceipt(reply_to, write, self.deadline))?;
        match reply.await.unwrap_or(Err(CallError::Unknown))?.value {
            Response::Outcome(outcome) => Ok((outcome, receipt.try_recv().ok())),
            _ => Err(CallError::Unknown),
        }
    }

    /// Sends a range query. The query is queued immediately, before the future is polled, so that
    /// many queries can share a round trip.
    pub(crate) fn query(
        &self,
        query: RangeQuery,
    ) -> impl Future<Output = Result<Response, CallError>> + use<> {
        let receiver = self.submit_query(QueryRequest::Look(query), QueryOptions::default());
        async move { Ok(receiver?.await.unwrap_or(Err(Failure::Closed.into()))?.value) }
    }

    /// Queries a page of a list.
    pub(crate) async fn query_page(
        &self,
        query: RangeQuery,
        options: QueryOptions,
    ) -> Result<At<Response>, CallError> {
        self.submit_query(QueryRequest::Look(query), options)?.await.unwrap_or(Err(Failure::Closed.into()))
    }

    /// Queries the first page of the leases whose IDs are in `ids`; see [`lease_key`]. The query is
    /// queued immediately, before the future is polled.
    pub(crate) fn query_leases(
        &self,
        ids: KeyRange,
    ) -> impl Future<Output = Result<Vec<LeaseInfo>, CallError>> + use<> {
        let response = self.query(RangeQuery::leases(ids));
        async move {
            match response.await? {
                Response::Leases(leases) => Ok(leases),
                _ => Err(Failure::Closed.into()),
            }
        }
    }

    /// Cancels the watches whose receivers were dropped.
    pub(crate) fn cancel_dropped_watches(&self) {
        let _closed = self.requests.send(Request::CancelDroppedWatches);
    }

    /// Makes the learner reply soon to the pending watches of these keys, even if no key has
    /// changed.
    pub(crate) fn request_watch_progress(&self, keys: KeyRange) {
        let _closed = self.requests.send(Request::WatchProgress(keys));
    }

    /// See [`Client::wait_for_counts`](crate::Client::wait_for_counts).
    pub(crate) fn wait_for_counts(&self, longer: Duration) {
        let _closed = self.requests.send(Request::WaitForCounts(longer.min(FOREVER)));
    }

    pub(crate) fn wait_for_disks(&self) {
        // The send fails only if the client is closed, and then the setting doesn't matter.
        let _ = self.requests.send(Request::WaitForDisks);
    }

    pub(crate) fn make_frugal(&self, crowd: Arc<Crowd>) {
        // The send fails only if the client is closed, and then the setting doesn't matter.
        let _ = self.requests.send(Request::MakeFrugal(crowd));
    }

    pub(crate) fn leave_idle_sessions(&self) {
        let _closed = self.requests.send(Request::LeaveIdleSessions);
    }

    /// See [`Client::attach_to`](crate::Client::attach_to).
    pub(crate) fn attach_to(&self, cluster: Cluster, learner: LearnerId) {
        let _closed = self.requests.send(Request::AttachTo(Box::new(cluster), learner));
    }

    /// The current members and the attached learner, if there is one.
    pub(crate) async fn attachment(&self) -> Option<(Arc<Cluster>, LearnerId)> {
        let (reply_to, reply) = oneshot::channel();
        self.requests.send(Request::Attachment(reply_to)).ok()?;
        reply.await.ok()?
    }

    /// Waits for the requests in flight, and ends the session in the cluster.
    pub(crate) async fn close(&self, deadline: Duration) -> Result<(), CallError> {
        let receiver = self.submit(|reply_to| Request::Close(reply_to, deadline))?;
        receiver.await.unwrap_or(Err(CallError::Unknown)).map(drop)
    }
}

/// Encodes a lease ID as a key. A query for leases specifies its range of IDs as a range of such
/// keys.
pub(crate) fn lease_key(id: u64) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}
