//! The *inbox* of an HTTP/2 request: a buffer for the part of its body that has arrived, but that
//! the handler hasn't read yet.
//!
//! etcd clients send each lease renewal and each watch request in a frame of a few bytes, but the
//! h2 crate needs a few hundred bytes of memory per unread frame. The inbox therefore takes frames
//! out of h2 immediately, and concatenates them.
//!
//! Flow control still limits the buffered bytes, because the client's window reopens only when the
//! handler reads them (RFC 9113, 5.2). The bytes also count against the tenant's memory quota (rule
//! A8: no user can take all memory).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use hyper::body::Frame;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use crate::limits::CallerLimiter;
use crate::limits::memory_quota::{Reservation, SMALL_MESSAGE_BYTES};

/// Frames below this size are joined into chunks of about this size, because each chunk has an
/// overhead. A frame that arrives in an empty inbox becomes a chunk of its own.
const CHUNK_BYTES: usize = 4 << 10;

/// A handle to the unread bytes of one request.
#[derive(Clone)]
pub(super) struct Inbox(Arc<Mutex<Unread>>);

struct Unread {
    /// h2's stream for the request's body. It is `None` only if the request is abandoned, and
    /// either the body has ended or `drain` has taken the stream.
    stream: Option<RecvStream>,
    /// Whether the handler has dropped the body, or the request has exceeded the memory quota.
    /// Further data is then discarded.
    is_abandoned: bool,
    chunks: VecDeque<Bytes>,
    /// The concatenated small frames that follow `chunks`.
    tail: BytesMut,
    /// The total size of `chunks` and `tail`.
    bytes: usize,
    /// The memory that is charged for the request's headers. It is 0 unless they are large.
    head_bytes: usize,
    reservation: Reservation,
    /// Set when the request's body has ended, normally or with an error.
    end: Option<Result<(), Status>>,
    /// Wakes the handler's task, if it is waiting for more data.
    reader: Option<Waker>,
}

/// The request body that the handler reads, backed by an [`Inbox`].
struct Reader(Inbox);

impl Inbox {
    /// Returns an inbox that charges its memory to `limiter`, and the request body that reads from
    /// the inbox.
    pub(super) fn new(stream: RecvStream, head_bytes: usize, limiter: &Arc<CallerLimiter>) -> (Inbox, Body) {
        // Large headers keep the buffers into which they were read alive, so charge a multiple of
        // their size.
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

    /// Moves the charge for the inbox's memory from the client's address to the user's `limiter`,
    /// once the request is authenticated.
    pub(super) fn charge_to(&self, limiter: &Arc<CallerLimiter>) {
        let mut unread = self.0.lock();
        unread.reservation = limiter.empty_reservation();
        unread.charge();
    }

    /// Moves all frames that have arrived from h2 into the inbox. The task of `context` is woken
    /// when more frames arrive.
    pub(super) fn fill(&self, context: &mut Context<'_>) {
        let unread = &mut *self.0.lock();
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
                Some(Ok(data)) => unread.push(&data),
                Some(Err(error)) => unread.end = Some(Err(Status::cancelled(error.to_string()))),
                None => unread.end = Some(Ok(())),
            }
        }

        if has_news {
            unread.charge();
            unread.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    /// If the request was abandoned and the client may still be sending it, returns a future that
    /// reads and discards the rest.
    pub(super) fn drain(&self) -> Option<impl Future<Output = ()> + use<>> {
        let unread = &mut *self.0.lock();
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
    /// Stores a copy of a frame. The frame itself would keep h2's whole read buffer alive, which is
    /// far larger than the bytes that are charged.
    fn push(&mut self, data: &[u8]) {
        let is_first = self.bytes == 0;
        self.bytes += data.len();
        if self.tail.is_empty() && (is_first || data.len() >= CHUNK_BYTES) {
            self.chunks.extend((!data.is_empty()).then(|| Bytes::copy_from_slice(data)));
            return;
        }

        self.tail.extend_from_slice(data);
        if self.tail.len() >= CHUNK_BYTES {
            self.chunks.push_back(Bytes::copy_from_slice(&std::mem::take(&mut self.tail)));
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let tail = || Some(std::mem::take(&mut self.tail).freeze()).filter(|tail| !tail.is_empty());
        let chunk = self.chunks.pop_front().or_else(tail)?;
        self.release(chunk.len());
        Some(chunk)
    }

    /// Reopens the client's flow-control window by `bytes`, which have left the inbox.
    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if let Some(stream) = &mut self.stream {
            // This fails only if h2 has closed the stream, and then h2 has released its window
            // already.
            let _closed = stream.flow_control().release_capacity(bytes);
        }
        self.charge();
    }

    /// Resizes the reservation to cover `head_bytes` and the unread bytes. The unread bytes are
    /// charged only if they exceed `SMALL_MESSAGE_BYTES`. If the reservation would exceed the
    /// memory quota, the request fails.
    fn charge(&mut self) {
        let bytes = if self.bytes > SMALL_MESSAGE_BYTES { self.bytes } else { 0 };
        if let Err(error) = self.reservation.resize(self.head_bytes + bytes) {
            self.discard();
            self.end = Some(Err(error.into()));
        }
    }

    /// Drops the buffered data, and marks the request as abandoned so that later data is dropped
    /// too.
    fn discard(&mut self) {
        self.chunks = VecDeque::new();
        if self.bytes > 0 {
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
        let mut unread = self.0.0.lock();
        if let Some(chunk) = unread.pop() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if let Some(end) = &unread.end {
            return Poll::Ready(end.clone().err().map(Err));
        }

        // A stream may stay idle for a long time (I14).
        unread.chunks.shrink_to_fit();
        unread.reader = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.0.lock().discard();
    }
}
