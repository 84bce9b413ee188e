//! Queues the responses of one watch stream until they are written to the client. The queue lets
//! the small responses of hundreds of watchers go out in one write.
//!
//! The queue's size is limited in bytes. Responses also count against the tenant's memory quota
//! until they are written (rule I14: memory stays within its limits). Once the quota is exhausted,
//! a stream can queue only one response at a time. A large response then also needs an
//! [`Overdraft`], which is a permit to exceed the quota.

use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::{Stream, stream};
use prost::Message;
use synod_protocol::metamorphic::Cap;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::api::etcdserverpb::WatchResponse;
use crate::grpc::{JOINED_BYTES, WithTail};
use crate::limits::CallerLimiter;
use crate::limits::memory_quota::Reservation;
use crate::limits::response_budget::Share;
use crate::read_progress::{MAX_STALL, ReadProgress};
use crate::util::lock;

/// The capacity of a queue. A larger response must wait until the queue is empty.
const QUEUE_BYTES: Cap<usize> = Cap::size(256 << 10, 1..=2_000);
/// The memory that a response needs in addition to its encoded fields.
pub(super) const RESPONSE_OVERHEAD_BYTES: usize = 512;

/// One entry of the queue. It is either a group of responses that must be sent with no other
/// response in between, or the error that ends the stream.
type Fragments = Result<Vec<WithTail<WatchResponse>>, Status>;

/// The error that reports that the watch or its stream has ended.
pub(super) struct Closed;

/// A permit to exceed the memory quota with one response. A stream may hold at most one such
/// permit, and a tenant may hold a few.
pub(super) struct Overdraft {
    _of_stream: OwnedMutexGuard<()>,
    _of_caller: Option<OwnedSemaphorePermit>,
}

/// How the memory of a response is accounted for.
pub(super) enum Charge {
    /// The response is small. It is charged to the quota when it is queued.
    None,
    Reservation {
        _held: Reservation,
    },
    Overdraft {
        _held: Overdraft,
        _share: Share,
    },
}

/// The queue space and the memory that a response holds until it is written.
struct Held {
    space: OwnedSemaphorePermit,
    _charge: Charge,
}

#[derive(Clone)]
pub(super) struct ResponseSender {
    queue: mpsc::UnboundedSender<Box<(Fragments, Held)>>,
    limiter: Arc<CallerLimiter>,
    /// The queue's free space, with one permit per byte.
    free_bytes: Arc<Semaphore>,
    overdraft: Arc<tokio::sync::Mutex<()>>,
    /// The time at which the connection started writing its current batch. `None` if it isn't
    /// writing.
    writing_since: Arc<Mutex<Option<Instant>>>,
}

/// Creates a queue. Returns its sender, and a stream of its responses in batches. A batch counts as
/// written when the stream is polled for the next batch.
pub(super) fn response_queue(
    limiter: &Arc<CallerLimiter>,
) -> (ResponseSender, impl Stream<Item = Fragments> + use<>) {
    let (queue, mut queued) = mpsc::unbounded_channel();
    let sender = ResponseSender {
        queue,
        limiter: Arc::clone(limiter),
        free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES.get())),
        overdraft: Arc::default(),
        writing_since: Arc::default(),
    };

    let writing_since = Arc::clone(&sender.writing_since);
    let mut writing: Vec<Held> = Vec::new();
    let mut error = None;
    let batches = stream::poll_fn(move |context| {
        // The previous batch is written, so its memory is released.
        drop(std::mem::take(&mut writing));
        *lock(&writing_since) = None;
        if let Some(error) = error.take() {
            return Poll::Ready(Some(Err(error)));
        }

        let Some(first) = ready!(queued.poll_recv(context)) else { return Poll::Ready(None) };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for next in [first].into_iter().chain(std::iter::from_fn(|| queued.try_recv().ok())) {
            let (fragments, held) = *next;
            bytes += held.space.num_permits();
            writing.push(held);
            error = fragments.map(|fragments| batch.extend(fragments)).err();
            if error.is_some() || bytes >= 2 * JOINED_BYTES {
                break;
            }
        }

        *lock(&writing_since) = Some(Instant::now());
        Poll::Ready(Some(Ok(batch)))
    });
    (sender, batches)
}

impl ResponseSender {
    /// Waits until the queue has space for the responses, and queues them. If the stream is
    /// dropped, all its space is freed, so the wait ends.
    pub(super) async fn send(
        &self,
        fragments: Result<Vec<WatchResponse>, Status>,
        charge: Charge,
    ) -> Result<(), Closed> {
        let whole = |head| WithTail { head, tail: Bytes::new() };
        self.send_with_tails(fragments.map(|all| all.into_iter().map(whole).collect()), charge).await
    }

    /// Like `send`, but each response may have a *tail*: events that are already encoded, and are
    /// appended to the response.
    pub(super) async fn send_with_tails(
        &self,
        fragments: Fragments,
        mut charge: Charge,
    ) -> Result<(), Closed> {
        let encoded_bytes: usize =
            fragments.iter().flatten().map(|it| it.head.encoded_len() + it.tail.len()).sum();
        let mut bytes = RESPONSE_OVERHEAD_BYTES + encoded_bytes;
        if let Charge::None = charge {
            let mut reservation = self.limiter.empty_reservation();
            if reservation.grow_for_watch(bytes) {
                charge = Charge::Reservation { _held: reservation };
            } else {
                // The quota is exhausted. Claim all of the queue's space, so that no other response
                // is queued until this one has been written.
                bytes = QUEUE_BYTES.get();
            }
        }

        let space = Arc::clone(&self.free_bytes).acquire_many_owned(bytes.min(QUEUE_BYTES.get()) as u32);
        let held = Held { space: space.await.map_err(|_| Closed)?, _charge: charge };
        self.queue.send(Box::new((fragments, held))).map_err(|_| Closed)
    }

    /// Returns an overdraft permit, if one is free and all queued responses have been written.
    pub(super) fn try_overdraft(&self) -> Option<Overdraft> {
        let of_stream = Arc::clone(&self.overdraft).try_lock_owned().ok()?;
        drop(self.free_bytes.try_acquire_many(QUEUE_BYTES.get() as u32).ok()?);
        let of_caller = Arc::clone(self.limiter.watch_overdrafts()).try_acquire_owned().ok()?;
        Some(Overdraft { _of_stream: of_stream, _of_caller: Some(of_caller) })
    }

    /// Waits until all queued responses have been written, and then waits for an overdraft permit.
    pub(super) async fn overdraft(&self) -> Overdraft {
        let of_stream = Arc::clone(&self.overdraft).lock_owned().await;
        drop(self.free_bytes.acquire_many(QUEUE_BYTES.get() as u32).await);
        let of_caller = Arc::clone(self.limiter.watch_overdrafts()).acquire_owned().await.ok();
        Overdraft { _of_stream: of_stream, _of_caller: of_caller }
    }

    /// Completes when the stream should be closed to free its memory. Two conditions must hold: the
    /// client has read nothing for `MAX_STALL`, and other responses may be waiting for that memory.
    pub(super) async fn stalled(&self, progress: Option<&ReadProgress>) {
        loop {
            sleep(MAX_STALL / 2).await;
            let is_stalled = lock(&self.writing_since).is_some_and(|since| since.elapsed() >= MAX_STALL)
                && progress.is_none_or(|progress| progress.idle_time() >= MAX_STALL);
            let is_needed = self.limiter.watch_overdrafts().available_permits() == 0
                || Share::is_contested(&self.limiter);
            if is_stalled && is_needed {
                return;
            }
        }
    }

    /// Waits until the stream is dropped.
    pub(super) async fn closed(&self) {
        self.queue.closed().await;
    }
}
