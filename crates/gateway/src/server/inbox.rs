//! The body of an HTTP/2 request that has arrived, and that its call hasn't read yet.
//!
//! etcd's clients send each renewal and each watch request in a frame of a few bytes, and h2 keeps
//! some hundred bytes for an unread frame. So frames are taken from h2 at once, and joined here.
//! The client's window reopens only when the call reads them: flow control bounds the bytes (RFC
//! 9113, 5.2), and they count against the caller's memory quota (A8).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;

use crate::limits::CallerLimiter;
use crate::limits::memory_quota::{Reservation, SMALL_MESSAGE_BYTES};
use crate::util::lock;

/// Smaller frames are joined into chunks of this size. Each would keep its whole read buffer alive.
const CHUNK_BYTES: usize = 4 << 10;

/// A handle to the unread bytes of one request.
#[derive(Clone)]
pub(super) struct Inbox(Arc<Mutex<Unread>>);

struct Unread {
    /// `None` once it is abandoned, and has ended or was taken.
    stream: Option<RecvStream>,
    /// Whether nobody will read any more.
    is_abandoned: bool,
    chunks: VecDeque<Bytes>,
    /// The small frames that follow those chunks.
    tail: BytesMut,
    /// The bytes of both.
    bytes: usize,
    /// The memory of the request's headers, if they are large.
    head_bytes: usize,
    reservation: Reservation,
    /// How the request has ended, if it has.
    end: Option<Result<(), Status>>,
    /// The task that waits for more.
    reader: Option<Waker>,
}

/// The side of an [`Inbox`] that the call reads.
struct Reader(Inbox);

impl Inbox {
    /// An inbox that charges its memory to `limiter`, and the body that reads from it.
    pub(super) fn new(stream: RecvStream, head_bytes: usize, limiter: &Arc<CallerLimiter>) -> (Inbox, Body) {
        // Large headers keep their read buffers alive too.
        let head_bytes = if head_bytes > SMALL_MESSAGE_BYTES / 2 { 3 * head_bytes } else { 0 };
        let mut unread = Unread {
            head_bytes,
            stream: Some(stream),
            is_abandoned: false,
            chunks: VecDeque::new(),
            tail: BytesMut::new(),
            bytes: 0,
            reservation: limiter.empty_reservation(),
            end: None,
            reader: None,
        };
        unread.charge();
        let inbox = Inbox(Arc::new(Mutex::new(unread)));
        (inbox.clone(), Body::new(Reader(inbox)))
    }

    /// Charges the memory to the caller, once that is identified.
    pub(super) fn charge_to(&self, limiter: &Arc<CallerLimiter>) {
        let mut unread = lock(&self.0);
        unread.reservation = limiter.empty_reservation();
        unread.charge();
    }

    /// Takes all frames that have arrived. The task is woken when there are more.
    pub(super) fn fill(&self, context: &mut Context<'_>) {
        let unread = &mut *lock(&self.0);
        let mut has_news = false;
        if unread.is_abandoned {
            unread.stream.take_if(|stream| poll_drain(stream, context).is_ready());
            return;
        }

        while unread.end.is_none()
            && let Some(stream) = &mut unread.stream
            && let Poll::Ready(next) = stream.poll_data(context)
        {
            has_news = true;
            match next {
                Some(Ok(data)) => unread.push(data),
                Some(Err(error)) => unread.end = Some(Err(Status::cancelled(error.to_string()))),
                None => unread.end = Some(Ok(())),
            }
        }

        if has_news {
            unread.charge();
            unread.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Drops the rest of a request that the call has abandoned, if the client still sends it.
    pub(super) fn drain(&self) -> Option<impl Future<Output = ()> + use<>> {
        let unread = &mut *lock(&self.0);
        let mut stream = unread.stream.take_if(|_| unread.is_abandoned)?;
        Some(poll_fn(move |context| poll_drain(&mut stream, context)))
    }
}

fn poll_drain(stream: &mut RecvStream, context: &mut Context<'_>) -> Poll<()> {
    while let Some(Ok(data)) = ready!(stream.poll_data(context)) {
        let _closed = stream.flow_control().release_capacity(data.len());
    }
    Poll::Ready(())
}

impl Unread {
    fn push(&mut self, data: Bytes) {
        let is_first = self.bytes == 0;
        self.bytes += data.len();
        if self.tail.is_empty() && (is_first || data.len() >= CHUNK_BYTES) {
            self.chunks.extend(Some(data).filter(|data| !data.is_empty()));
            return;
        }
        self.tail.extend_from_slice(&data);
        if self.tail.len() >= CHUNK_BYTES {
            self.chunks.push_back(Bytes::copy_from_slice(&self.tail));
            self.tail.clear();
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let tail = || Some(std::mem::take(&mut self.tail).freeze()).filter(|tail| !tail.is_empty());
        let chunk = self.chunks.pop_front().or_else(tail)?;
        self.release(chunk.len());
        Some(chunk)
    }

    /// Reopens the client's window by bytes that have left the inbox.
    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if let Some(stream) = &mut self.stream {
            // It fails only for a stream that h2 has closed, and whose window it has released.
            let _closed = stream.flow_control().release_capacity(bytes);
        }
        self.charge();
    }

    /// Makes the reservation cover the unread bytes. At the quota, the request fails.
    fn charge(&mut self) {
        let bytes = if self.bytes > SMALL_MESSAGE_BYTES { self.bytes } else { 0 };
        if let Err(error) = self.reservation.resize(self.head_bytes + bytes) {
            self.discard();
            self.end = Some(Err(error.into()));
        }
    }

    /// Drops what has arrived, and what will.
    fn discard(&mut self) {
        if self.bytes > 0 {
            self.chunks = VecDeque::new();
            self.tail = BytesMut::new();
            self.release(self.bytes);
        }
        self.stream.take_if(|_| matches!(self.end, Some(Ok(()))));
        self.is_abandoned = true;
    }
}

impl hyper::body::Body for Reader {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut unread = lock(&self.0.0);
        if let Some(chunk) = unread.pop() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if let Some(end) = &unread.end {
            return Poll::Ready(end.clone().err().map(Err));
        }
        unread.reader = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        lock(&self.0.0).discard();
    }
}
