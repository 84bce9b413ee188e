//! Tells a client that reads a response slowly from one that has stopped.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use http_body_util::StreamBody;
use hyper::body::{Body as _, Frame};
use tokio::time::Instant;
use tonic::body::Body;

use crate::util::lock;

/// Reading this much of a large response counts as progress.
const SLICE_BYTES: usize = 128 << 10;
/// How long a client may read nothing while other responses need the memory that it holds.
pub(crate) const MAX_STALL: Duration = Duration::from_secs(10);

/// Removes the next slice from `rest`.
pub(crate) fn take_slice(rest: &mut Bytes) -> Bytes {
    if rest.len() > SLICE_BYTES { rest.split_to(SLICE_BYTES) } else { std::mem::take(rest) }
}

/// When a connection has last taken a part of one call's response.
#[derive(Clone, Debug)]
pub(crate) struct ReadProgress(Arc<Mutex<Instant>>);

impl ReadProgress {
    pub(crate) fn new() -> ReadProgress {
        ReadProgress(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) fn idle_time(&self) -> Duration {
        lock(&self.0).elapsed()
    }

    pub(crate) fn note(&self) {
        *lock(&self.0) = Instant::now();
    }

    /// Cuts a body of HTTP/2 into slices, and notes when each is taken.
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
