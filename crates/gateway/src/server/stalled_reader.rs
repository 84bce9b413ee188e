//! Closes the connection of a client that has stopped reading a large response, once other requests
//! wait for the memory that it holds (A8). A client may pause for any time while memory is free.
//!
//! A connection drops a buffer when it has written it. So the response is handed over in slices,
//! and each dropped slice counts as progress.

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
use crate::limits::response_budget::Share;
use crate::origin::Origin;
use crate::read_progress::{MAX_STALL, ReadProgress, take_slice};

/// Time between two checks of an unfinished response.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Smaller frames aren't worth a check.
const MIN_FRAME_BYTES: usize = 4 << 10;

/// Keeps the kernel from queueing megabytes for a client, which would make a slow reader look
/// stalled. This doesn't limit the bytes in flight.
#[cfg(target_os = "linux")]
pub(super) fn limit_unsent_bytes(socket: &std::net::TcpStream) {
    const MAX_UNSENT_BYTES: u32 = 256 << 10;

    // The connection also works on a kernel that lacks this option.
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
}

/// Returns the same body, and evicts its client if that stalls.
pub(super) fn supervise(body: Body, may_slice: bool, limiter: Arc<CallerLimiter>, origin: Origin) -> Body {
    Body::new(Supervised { body, may_slice, rest: Bytes::new(), unwritten: Weak::new(), limiter, origin })
}

struct Supervised {
    body: Body,
    /// Whether a frame may be handed over in several parts.
    may_slice: bool,
    /// The part of the current frame that the connection hasn't taken.
    rest: Bytes,
    /// Lives while the connection holds a slice, so a response that waits for data isn't stalled.
    unwritten: Weak<ReadProgress>,
    limiter: Arc<CallerLimiter>,
    origin: Origin,
}

/// Goes with one slice, and records progress when that has been written.
struct Receipt(Arc<ReadProgress>);

impl Drop for Receipt {
    fn drop(&mut self) {
        self.0.note();
    }
}

impl Supervised {
    fn receipt(&mut self) -> Receipt {
        if let Some(progress) = self.unwritten.upgrade() {
            return Receipt(progress);
        }

        let progress = Arc::new(ReadProgress::new());
        self.unwritten = Arc::downgrade(&progress);
        host::spawn(evict_if_stalled(self.unwritten.clone(), Arc::clone(&self.limiter), self.origin.clone()));
        Receipt(progress)
    }
}

async fn evict_if_stalled(unwritten: Weak<ReadProgress>, limiter: Arc<CallerLimiter>, origin: Origin) {
    while let Some(idle_time) = unwritten.upgrade().map(|progress| progress.idle_time()) {
        if idle_time >= MAX_STALL && Share::is_contested(&limiter) {
            return origin
                .evict("it has stopped reading a response, and other requests wait for that memory");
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
            let is_large =
                |frame: &Frame<Bytes>| frame.data_ref().is_some_and(|data| data.len() >= MIN_FRAME_BYTES);
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) if is_large(&frame) => self.rest = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }

        let slice = if self.may_slice { take_slice(&mut self.rest) } else { std::mem::take(&mut self.rest) };
        Poll::Ready(Some(Ok(Frame::data(keep_with(slice, self.receipt())))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map(|bytes| SizeHint::with_exact(bytes + self.rest.len() as u64)).unwrap_or_default()
    }
}
