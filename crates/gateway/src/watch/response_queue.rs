//! Queues the responses of one watch stream until they are written to the client. The queue lets
//! the small responses of hundreds of watchers go out in one write.
//!
//! The queue's size is limited in bytes. A response also counts against a memory limit until it is
//! written (rule I14: memory stays within its limits). A small response counts against the tenant's
//! memory quota, and a large one against the response budget. Once the quota is exhausted, a stream
//! can queue only one small response at a time.

use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures::{Stream, stream};
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::{decode_key, decode_varint};
use synod_protocol::metamorphic::Cap;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::api::etcdserverpb::WatchResponse;
use crate::grpc::{JOINED_BYTES, WithTail};
use crate::limits::CallerLimiter;
use crate::limits::memory_quota::Reservation;
use crate::limits::response_budget::{EXEMPT_BYTES, Share};
use crate::metrics::activity::{Counted, PENDING_EVENTS};
use crate::read_progress::{MAX_STALL, ReadProgress};

/// The capacity of a queue. A larger response must wait until the queue is empty.
const QUEUE_BYTES: Cap<usize> = Cap::size(256 << 10, 1..=2_000);
/// The memory that a response needs in addition to its encoded fields.
const RESPONSE_OVERHEAD_BYTES: usize = 512;

/// One entry of the queue. It is either a group of responses that must be sent with no other
/// response in between, or the error that ends the stream.
type Fragments = Result<Vec<WithTail<WatchResponse>>, Status>;

/// The error that reports that the watch or its stream has ended.
pub(super) struct Closed;

/// The memory for a watcher's events.
pub(super) struct Charge {
    /// Covers the events if they are large.
    share: Share,
    /// Covers the events if they are exempt from the response budget.
    reservation: Reservation,
    /// The stream's turn, if the watcher had to wait for memory.
    turn: Option<OwnedMutexGuard<()>>,
}

impl Charge {
    pub(super) fn new(limiter: &Arc<CallerLimiter>) -> Box<Charge> {
        Box::new(Charge { share: Share::new(limiter), reservation: limiter.empty_reservation(), turn: None })
    }

    /// Makes this a charge for `bytes` in total. Returns false if that would require waiting.
    pub(super) fn try_cover(&mut self, bytes: usize) -> bool {
        self.share.rewind(0);
        if bytes > EXEMPT_BYTES {
            return self.share.add_buffer(bytes).is_ok();
        }

        // The stream's own fixed charge covers one small response, that of the watcher whose turn
        // it is.
        self.turn.is_some()
            || (self.reservation.resize(0).is_ok()
                && self.reservation.grow_for_response(RESPONSE_OVERHEAD_BYTES + bytes))
    }

    /// Makes this a charge for `bytes` in total, even if the response budget is exhausted.
    pub(super) fn force(&mut self, bytes: usize) {
        if !self.try_cover(bytes) {
            self.share.rewind(0);
            self.share.force_buffer(bytes);
        }
    }

    /// Like `try_cover`, for events that could also be fetched later.
    pub(super) fn try_read_ahead(&mut self, bytes: usize) -> bool {
        self.share.try_read_ahead(bytes)
    }

    /// Returns the memory beyond `bytes` to the response budget.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        self.share.rewind(bytes);
        self.share.trim();
    }

    pub(super) fn has_plenty(&self) -> bool {
        self.share.has_plenty()
    }

    /// Waits for the memory that `try_cover` was denied. A stream's watchers wait one at a time,
    /// each until the stream has written all earlier responses. So a stream that isn't read has no
    /// place in the queue of the response budget.
    pub(super) async fn wait(&mut self, sender: &ResponseSender) {
        self.share.release();
        if self.turn.is_none() {
            self.turn = Some(Arc::clone(&sender.turn).lock_owned().await);
            drop(sender.free_bytes.acquire_many(QUEUE_BYTES.get() as u32).await);
        }
        // If the queue has stopped, the watcher fetches its events, finds no memory, and waits
        // again. Unlike a request, a watch never gives up.
        let _ = self.share.wait_to_retry(0).await;
    }
}

/// What a response holds until it is written.
enum Held {
    Queued {
        space: OwnedSemaphorePermit,
        _charge: Option<Box<Charge>>,
        _reservation: Option<Reservation>,
        _pending: Counted,
    },
    /// A fragment of a [`FragmentSender`], which waits until this channel is dropped.
    Fragment { _written: oneshot::Sender<()> },
}

/// Counts the events of these responses as pending. Each field of a tail is one event.
fn count_pending<'a>(responses: impl IntoIterator<Item = &'a WithTail<WatchResponse>>) -> Counted {
    let mut events = 0;
    for response in responses {
        events += response.head.events.len();
        let mut tail = &response.tail[..];
        while !tail.is_empty()
            && let Ok(length) = decode_key(&mut tail).and_then(|_| decode_varint(&mut tail))
        {
            tail = &tail[length as usize..];
            events += 1;
        }
    }
    PENDING_EVENTS.hold(events)
}

/// Sends the fragments of one response one by one. From the first fragment until this value is
/// dropped, the stream sends nothing else, because clients expect fragments to be adjacent.
pub(super) struct FragmentSender {
    sender: ResponseSender,
    exclusive: Option<(OwnedMutexGuard<()>, OwnedSemaphorePermit)>,
}

impl FragmentSender {
    /// Sends a fragment, or the response or error that cuts the fragments short. Waits until it is
    /// written.
    pub(super) async fn send(
        &mut self,
        fragment: Result<WithTail<WatchResponse>, Status>,
    ) -> Result<(), Closed> {
        let _pending = count_pending(&fragment);
        if self.exclusive.is_none() {
            let guard = self.sender.between_responses().await;
            let space = Arc::clone(&self.sender.free_bytes).acquire_many_owned(QUEUE_BYTES.get() as u32);
            self.exclusive = Some((guard, space.await.map_err(|_| Closed)?));
        }

        let (written, is_written) = oneshot::channel();
        let entry = (fragment.map(|fragment| vec![fragment]), Held::Fragment { _written: written });
        self.sender.queue.send(Box::new(entry)).map_err(|_| Closed)?;
        // The channel is only ever dropped, so this error is the signal.
        let _ = is_written.await;
        Ok(())
    }
}

#[derive(Clone)]
pub(super) struct ResponseSender {
    queue: mpsc::UnboundedSender<Box<(Fragments, Held)>>,
    limiter: Arc<CallerLimiter>,
    /// The queue's free space, with one permit per byte.
    free_bytes: Arc<Semaphore>,
    /// Held by the one watcher that may wait for memory, until its events are written.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Held by a [`FragmentSender`] that has begun its response.
    fragmenting: Arc<tokio::sync::Mutex<()>>,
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
        turn: Arc::default(),
        fragmenting: Arc::default(),
        writing_since: Arc::default(),
    };

    let writing_since = Arc::clone(&sender.writing_since);
    let mut writing: Vec<Held> = Vec::new();
    let mut error = None;
    let batches = stream::poll_fn(move |context| {
        // The previous batch is written, so its memory is released.
        drop(std::mem::take(&mut writing));
        *writing_since.lock() = None;
        if let Some(error) = error.take() {
            return Poll::Ready(Some(Err(error)));
        }

        let Some(first) = ready!(queued.poll_recv(context)) else { return Poll::Ready(None) };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for next in [first].into_iter().chain(std::iter::from_fn(|| queued.try_recv().ok())) {
            let (fragments, held) = *next;
            if let Held::Queued { space, .. } = &held {
                bytes += space.num_permits();
            }
            writing.push(held);
            error = fragments.map(|fragments| batch.extend(fragments)).err();
            if error.is_some() || bytes >= 2 * JOINED_BYTES {
                break;
            }
        }

        *writing_since.lock() = Some(Instant::now());
        Poll::Ready(Some(Ok(batch)))
    });
    (sender, batches)
}

impl ResponseSender {
    /// Waits until the queue has space for the responses, and queues them. If the stream is
    /// dropped, all its space is freed, so the wait ends. Responses without a `charge` must be
    /// small, and are charged to the memory quota.
    pub(super) async fn send(
        &self,
        fragments: Result<Vec<WatchResponse>, Status>,
        charge: Option<Box<Charge>>,
    ) -> Result<(), Closed> {
        let whole = |head| WithTail { head, tail: Bytes::new() };
        self.send_with_tails(fragments.map(|all| all.into_iter().map(whole).collect()), charge).await
    }

    /// Like `send`, but each response may have a *tail*: events that are already encoded, and are
    /// appended to the response.
    pub(super) async fn send_with_tails(
        &self,
        fragments: Fragments,
        charge: Option<Box<Charge>>,
    ) -> Result<(), Closed> {
        let pending = count_pending(fragments.iter().flatten());
        let encoded_bytes: usize =
            fragments.iter().flatten().map(|it| it.head.encoded_len() + it.tail.len()).sum();
        let mut bytes = RESPONSE_OVERHEAD_BYTES + encoded_bytes;
        let mut reservation = charge.is_none().then(|| self.limiter.empty_reservation());
        if reservation.as_mut().is_some_and(|reservation| !reservation.grow_for_watch(bytes)) {
            // The quota is exhausted. Claim all of the queue's space, so that no other response is
            // queued until this one has been written.
            bytes = QUEUE_BYTES.get();
        }

        let space = Arc::clone(&self.free_bytes).acquire_many_owned(bytes.min(QUEUE_BYTES.get()) as u32);
        let held = Held::Queued {
            space: space.await.map_err(|_| Closed)?,
            _charge: charge,
            _reservation: reservation,
            _pending: pending,
        };
        self.queue.send(Box::new((fragments, held))).map_err(|_| Closed)
    }

    /// Whether even a small response would have to wait for the client.
    pub(super) fn is_full(&self) -> bool {
        self.free_bytes.available_permits() == 0
    }

    pub(super) fn fragments(&self) -> FragmentSender {
        FragmentSender { sender: self.clone(), exclusive: None }
    }

    /// Waits until no response is partly sent. None begins until the guard is dropped.
    pub(super) async fn between_responses(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.fragmenting).lock_owned().await
    }

    /// Completes when the stream should be closed to free its memory. Two conditions must hold: the
    /// client has read nothing for `MAX_STALL`, and other responses may be waiting for that memory.
    pub(super) async fn stalled(&self, progress: Option<&ReadProgress>) {
        loop {
            sleep(MAX_STALL / 2).await;
            let Some(writing_time) = self.writing_since.lock().map(|since| since.elapsed()) else { continue };
            if writing_time < MAX_STALL || progress.is_some_and(|progress| progress.idle_time() < MAX_STALL) {
                self.limiter.note_progress();
            } else if self.limiter.is_contested() {
                return;
            }
        }
    }

    /// Waits until the stream is dropped.
    pub(super) async fn closed(&self) {
        self.queue.closed().await;
    }
}
