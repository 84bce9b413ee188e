//! Serves HTTP/1 connections with hyper. Each frame of a response is sent as one HTTP chunk,
//! however large it is, because some clients parse each chunk of a watch as one response.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tonic::body::Body;

use crate::read_progress::ReadProgress;
use crate::server::rules::IDLE_TIMEOUT;
use crate::server::unread;

/// Maximum size of a request's line and headers. A streamed response also pauses while this many
/// bytes are waiting to be written.
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of a request's headers.
const MAX_HEADERS: usize = 100;

/// Serves a connection until it ends.
pub(super) async fn serve<F: Future<Output = Response<Body>>>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut stopping: watch::Receiver<()>,
    handle: impl Fn(Box<Request<Body>>) -> F,
) -> hyper::Result<()> {
    let service = service_fn(|request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let shared = Arc::new(Mutex::new(body));
        let response = handle(Box::new(Request::from_parts(head, Body::new(LentBody(Arc::clone(&shared))))));
        async move {
            let mut response = response.await;

            // If the handler has dropped the request's body before its end, read and discard the
            // rest, so that the client receives the response.
            if let Some(mut rest) = Arc::into_inner(shared).map(Mutex::into_inner)
                && !rest.is_end_stream()
            {
                let drain = async move { while let Some(Ok(_)) = rest.frame().await {} };
                unread::discard(drain, unread::PATIENCE).await;
            }

            let progress = response.extensions_mut().remove();
            Ok::<_, Infallible>(response.map(|inner| Tracked { inner, progress }))
        }
    });

    let mut http = Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    // Disallow half-closed connections. A client that closes its side has given up, so its request
    // should be cancelled.
    http.max_buf_size(BUFFER_BYTES).max_headers(MAX_HEADERS).half_close(false);
    // With vectored writes, hyper consumes a chunk only as it writes the chunk, which lets
    // `Tracked` see how fast the client reads. Otherwise hyper would copy the whole chunk at once.
    http.writev(true);

    let mut served = pin!(http.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        result = &mut served => return result,
        _changed = stopping.changed() => served.as_mut().graceful_shutdown(),
    }
    served.await
}

/// A request body that is shared with the connection, so that the connection can drain it after the
/// handler has dropped it.
struct LentBody(Arc<Mutex<Incoming>>);

impl hyper::body::Body for LentBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(context)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().size_hint()
    }
}

/// Wraps a response body, or one chunk of it, and records progress whenever the connection consumes
/// bytes.
struct Tracked<T> {
    inner: T,
    progress: Option<ReadProgress>,
}

impl hyper::body::Body for Tracked<Body> {
    type Data = Tracked<Bytes>;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context)?);
        Poll::Ready(
            frame.map(|frame| Ok(frame.map_data(|inner| Tracked { inner, progress: self.progress.clone() }))),
        )
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl Buf for Tracked<Bytes> {
    fn remaining(&self) -> usize {
        self.inner.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.inner.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.inner.advance(count);
        self.progress.iter().for_each(ReadProgress::note);
    }
}
