//! Tracks a client's progress in reading a response, to distinguish a slow client from a client
//! that has stopped reading.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use http_body_util::StreamBody;
use hyper::body::{Body as _, Frame};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;

/// A large response is sent in slices of this size. Each slice that the client reads counts as
/// progress.
const SLICE_BYTES: usize = 128 << 10;
/// How long a client may go without reading, if other responses are waiting for the memory that its
/// response holds. After that, its connection is closed.
pub(crate) const MAX_STALL: Duration = Duration::from_secs(10);

/// Removes the next slice from `rest`.
pub(crate) fn take_slice(rest: &mut Bytes) -> Bytes {
    if rest.len() > SLICE_BYTES { rest.split_to(SLICE_BYTES) } else { std::mem::take(rest) }
}

/// The time at which the connection last consumed a part of one RPC's response.
#[derive(Clone, Debug)]
pub(crate) struct ReadProgress(Arc<Mutex<Instant>>);

impl ReadProgress {
    pub(crate) fn new() -> ReadProgress {
        ReadProgress(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) fn idle_time(&self) -> Duration {
        self.0.lock().elapsed()
    }

    /// Records that the client has made progress just now.
    pub(crate) fn note(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Splits an HTTP/2 response body into slices, and records progress whenever the connection
    /// consumes a slice.
    pub(crate) fn track(self, mut body: Body) -> Body {
        let mut rest = Bytes::new();
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            if rest.is_empty() {
                match ready!(Pin::new(&mut body).poll_frame(context)) {
                    Some(Ok(frame)) if frame.is_data() => rest = frame.into_data().unwrap_or_default(),
                    other => return Poll::Ready(other),
                }
            }
            self.note();
            Poll::Ready(Some(Ok(Frame::data(take_slice(&mut rest)))))
        })))
    }
}
