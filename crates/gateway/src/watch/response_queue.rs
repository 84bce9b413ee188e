//! The responses of one watch stream that the client hasn't read.
//!
//! The queue is bounded in bytes, and they count against the caller's memory quota until they are
//! written (I14). So the small responses of hundreds of watchers leave in one write. Beyond the
//! quota a stream has one response at a time, and a large one needs an [`Overdraft`].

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

/// The capacity of a queue. A larger response is queued alone.
const QUEUE_BYTES: Cap<usize> = Cap::size(256 << 10, 1..=2_000);
/// Memory that a response takes beside its encoded fields.
pub(super) const RESPONSE_OVERHEAD_BYTES: usize = 512;

/// Responses that must not be interleaved with others, or the stream's error.
type Fragments = Result<Vec<WithTail<WatchResponse>>, Status>;

/// The watch or its stream has ended.
pub(super) struct Closed;

/// The right to exceed the memory quota with one response. A stream has at most one, and a caller a
/// few.
pub(super) struct Overdraft {
    _of_stream: OwnedMutexGuard<()>,
    _of_caller: Option<OwnedSemaphorePermit>,
}

/// What pays for the memory of a response.
pub(super) enum Charge {
    /// Nothing yet: the response is small.
    None,
    Reservation {
        _held: Reservation,
    },
    Overdraft {
        _held: Overdraft,
        _share: Share,
    },
}

/// What a response holds until it is written.
struct Held {
    space: OwnedSemaphorePermit,
    _charge: Charge,
}

#[derive(Clone)]
pub(super) struct ResponseSender {
    queue: mpsc::UnboundedSender<Box<(Fragments, Held)>>,
    limiter: Arc<CallerLimiter>,
    /// One permit for each free byte.
    free_bytes: Arc<Semaphore>,
    overdraft: Arc<tokio::sync::Mutex<()>>,
    /// Since when the connection has had responses that it hasn't written.
    writing_since: Arc<Mutex<Option<Instant>>>,
}

/// Creates a queue, and the stream of its responses in batches. A batch counts as written when the
/// next one is asked for.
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
    /// Waits until the response fits, and queues it. A dropped stream frees all its bytes.
    pub(super) async fn send(
        &self,
        fragments: Result<Vec<WatchResponse>, Status>,
        charge: Charge,
    ) -> Result<(), Closed> {
        let whole = |head| WithTail { head, tail: Bytes::new() };
        self.send_with_tails(fragments.map(|all| all.into_iter().map(whole).collect()), charge).await
    }

    /// The same for responses whose events may be encoded already.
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
                bytes = QUEUE_BYTES.get();
            }
        }
        let space = Arc::clone(&self.free_bytes).acquire_many_owned(bytes.min(QUEUE_BYTES.get()) as u32);
        let held = Held { space: space.await.map_err(|_| Closed)?, _charge: charge };
        self.queue.send(Box::new((fragments, held))).map_err(|_| Closed)
    }

    /// An overdraft, if one is free, and the client has read everything.
    pub(super) fn try_overdraft(&self) -> Option<Overdraft> {
        let of_stream = Arc::clone(&self.overdraft).try_lock_owned().ok()?;
        drop(self.free_bytes.try_acquire_many(QUEUE_BYTES.get() as u32).ok()?);
        let of_caller = Arc::clone(self.limiter.watch_overdrafts()).try_acquire_owned().ok()?;
        Some(Overdraft { _of_stream: of_stream, _of_caller: Some(of_caller) })
    }

    /// Waits until the client has read everything, and then for an overdraft.
    pub(super) async fn overdraft(&self) -> Overdraft {
        let of_stream = Arc::clone(&self.overdraft).lock_owned().await;
        drop(self.free_bytes.acquire_many(QUEUE_BYTES.get() as u32).await);
        let of_caller = Arc::clone(self.limiter.watch_overdrafts()).acquire_owned().await.ok();
        Overdraft { _of_stream: of_stream, _of_caller: of_caller }
    }

    /// Completes if the client has stopped reading, and other responses may wait for the memory
    /// that it holds.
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
