//! Disconnects a client that has stopped reading a large response, if other requests need the
//! memory (rule A8: no user can take all memory). Large responses take their memory from the
//! response budget, which all clients share. As long as no request is waiting for that budget, a
//! client may pause for any length of time.
//!
//! To see whether the client is reading, the response is passed to the connection in slices. The
//! connection drops each slice after writing it, and each drop counts as progress.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use synod_link::host;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

use crate::limits::CallerLimiter;
use crate::limits::memory_quota::keep_with;
use crate::limits::response_budget::EXEMPT_BYTES;
use crate::origin::Origin;
use crate::read_progress::{MAX_STALL, ReadProgress, take_slice};

/// Time between two checks of an unfinished response.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Limits the unsent bytes that the kernel queues for a client, with the socket option
/// `TCP_NOTSENT_LOWAT`. With megabytes in that queue, the gateway would see no progress for a long
/// time, and a slow reader would look stalled. The option doesn't limit the bytes in flight.
#[cfg(target_os = "linux")]
pub(super) fn limit_unsent_bytes(socket: &std::net::TcpStream) {
    const MAX_UNSENT_BYTES: u32 = 256 << 10;

    // Ignore an error, because the connection also works on a kernel that lacks this option.
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
}

/// How a response is passed to its connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    /// All frames at once. A small frame is then a small response, which holds no share.
    Whole,
    /// Each frame after the previous one is written, so even a small frame can hold up the rest.
    Paced,
    /// Like `Paced`, but a frame must not be split into slices.
    PacedUnsliced,
}

/// Wraps a response body, so that the client is disconnected if it stops reading while other
/// requests need the memory.
pub(super) fn supervise(body: Body, delivery: Delivery, limiter: Arc<CallerLimiter>, origin: Origin) -> Body {
    Body::new(Supervised { body, delivery, rest: Bytes::new(), unwritten: Weak::new(), limiter, origin })
}

struct Supervised {
    body: Body,
    delivery: Delivery,
    /// The part of the current frame that hasn't been passed to the connection yet.
    rest: Bytes,
    /// The client's progress. Only the unwritten slices hold strong references to it, so it exists
    /// only while the response is waiting for the client. A response that is waiting for data from
    /// the cluster thus doesn't count as stalled.
    unwritten: Weak<ReadProgress>,
    limiter: Arc<CallerLimiter>,
    origin: Origin,
}

/// A guard that is attached to one slice. It is dropped when the slice has been written, and then
/// records progress.
struct SliceGuard {
    progress: Arc<ReadProgress>,
    limiter: Arc<CallerLimiter>,
}

impl Drop for SliceGuard {
    fn drop(&mut self) {
        self.progress.note();
        self.limiter.note_progress();
    }
}

impl Supervised {
    /// Returns the guard for the next slice. If all earlier slices have been written, also starts a
    /// task that checks for a stall.
    fn slice_guard(&mut self) -> SliceGuard {
        if let Some(progress) = self.unwritten.upgrade() {
            return SliceGuard { progress, limiter: Arc::clone(&self.limiter) };
        }

        let progress = Arc::new(ReadProgress::new());
        self.unwritten = Arc::downgrade(&progress);
        host::spawn(evict_if_stalled(self.unwritten.clone(), Arc::clone(&self.limiter), self.origin.clone()));
        SliceGuard { progress, limiter: Arc::clone(&self.limiter) }
    }
}

async fn evict_if_stalled(unwritten: Weak<ReadProgress>, limiter: Arc<CallerLimiter>, origin: Origin) {
    while let Some(idle_time) = unwritten.upgrade().map(|progress| progress.idle_time()) {
        if idle_time >= MAX_STALL && limiter.is_contested() {
            return origin.evict("the client stopped reading a response, and other requests need the memory");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

impl hyper::body::Body for Supervised {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.rest.is_empty() {
            let min_bytes = if self.delivery == Delivery::Whole { EXEMPT_BYTES } else { 1 };
            let is_large =
                |frame: &Frame<Bytes>| frame.data_ref().is_some_and(|data| data.len() >= min_bytes);
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) if is_large(&frame) => self.rest = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }

        let may_slice = self.delivery != Delivery::PacedUnsliced;
        let slice = if may_slice { take_slice(&mut self.rest) } else { std::mem::take(&mut self.rest) };
        Poll::Ready(Some(Ok(Frame::data(keep_with(slice, self.slice_guard())))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map(|bytes| SizeHint::with_exact(bytes + self.rest.len() as u64)).unwrap_or_default()
    }
}
