//! Serves HTTP/2 connections with the h2 crate, and sets h2's limits to suit the traffic of etcd
//! clients.
//!
//! h2 is used directly because hyper's server exposes neither h2's limit on unread frames nor
//! manual flow control. The [inbox](super::inbox), which buffers a request's unread body, needs
//! both. Each RPC has its own task, which is cancelled if the client resets the stream, its
//! deadline passes, or the connection ends. The connection limits are documented in
//! `deploy/docs/etcd.md`.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong, Reason, SendStream};
use hyper::body::Body as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use synod_link::host;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep, timeout};
use tonic::Code;
use tonic::body::Body;

use crate::grpc::{Paced, deadline_exceeded};
use crate::limits::CallerLimiter;
use crate::limits::memory_quota::SMALL_MESSAGE_BYTES;
use crate::metrics::client_timeout;
use crate::server::authority::MAX_FRAME_BYTES;
use crate::server::inbox::Inbox;
use crate::server::router::head_bytes;
use crate::server::rules::PortRules;
use crate::server::unread;

/// The largest flow-control window of one stream. The window limits the stream's unread bytes. This
/// size holds about 70,000 lease renewals. A client can send one window per round trip, so a value
/// of 1.5 MiB needs two round trips.
const STREAM_WINDOW_BYTES: u64 = 1 << 20;
/// A connection's window is this many times as large as a stream's, so an RPC that reads nothing
/// doesn't block the others. With a small memory quota, both windows shrink so that the
/// connection's window fits into the quota, but a stream's window keeps at least 64 KiB.
const WINDOWS_PER_CONNECTION: u32 = 16;
/// Maximum size of a request's headers. For comparison, a token has about 200 bytes.
const MAX_HEADER_BYTES: u32 = 16 << 10;
/// The value for each of h2's three limits on reset streams. It is high because clients cancel all
/// their requests at once when a deadline passes.
const MAX_RESETS: usize = 1 << 16;
/// How long h2 ignores frames for a stream that it has reset. The client may have sent them before
/// it learned of the reset.
const RESET_DURATION: Duration = Duration::from_secs(10);

/// Maximum number of concurrent RPCs on a connection, given the per-tenant memory quota
/// `held_bytes`. A client that reaches this maximum silently queues its further RPCs, whereas a
/// client that reaches the quota gets an error. The error is preferable, so the maximum is normally
/// twice the number of RPCs that fit into the quota.
pub fn max_calls(held_bytes: u64) -> u32 {
    (held_bytes / SMALL_MESSAGE_BYTES as u64 * 2).clamp(1 << 10, 1 << 20) as u32
}

/// Builds h2's settings for a connection, given the per-tenant memory quota `held_bytes`.
fn settings(held_bytes: u64, rules: &PortRules) -> Builder {
    let window =
        (held_bytes / u64::from(WINDOWS_PER_CONNECTION)).clamp(u16::MAX.into(), STREAM_WINDOW_BYTES) as u32;
    let max_calls = max_calls(held_bytes);

    let mut builder = Builder::new();
    builder
        .initial_window_size(window)
        .initial_connection_window_size(WINDOWS_PER_CONNECTION * window)
        .max_concurrent_streams(max_calls.min(rules.max_streams))
        .max_frame_size(MAX_FRAME_BYTES as u32)
        .max_header_list_size(MAX_HEADER_BYTES)
        // Disable h2's limit on unread small frames. It is unnecessary, because the inbox takes all
        // frames out of h2 immediately. It would also keep counting the frames of RPCs that have
        // ended.
        .data_frame_budget(usize::MAX)
        .max_pending_accept_reset_streams(MAX_RESETS)
        .max_concurrent_reset_streams(MAX_RESETS)
        .max_local_error_reset_streams(Some(MAX_RESETS))
        .reset_stream_duration(RESET_DURATION)
        // With a buffer of one byte, a stream has send capacity only when all its earlier data has
        // been written. `BodySender` uses that to wait until a frame is written.
        .max_send_buffer_size(1);
    builder
}

/// Serves a connection until it ends. `limiter` belongs to the client's address. A request's memory
/// is charged to it until the request has been authenticated.
pub(super) async fn serve<F: Future<Output = Response<Body>> + Send + 'static>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    limiter: &Arc<CallerLimiter>,
    held_bytes: u64,
    (rules, was_heard): (&PortRules, &AtomicBool),
    mut stopping: watch::Receiver<()>,
    handle: impl Fn(Box<Request<Body>>, Inbox) -> F,
) -> Result<(), h2::Error> {
    let mut connection = settings(held_bytes, rules).handshake(stream).await?;
    let mut silence = pin!(until_silent(connection.ping_pong(), rules, was_heard));
    let mut stop = pin!(stopping.changed());
    let mut is_stopping = false;

    loop {
        tokio::select! {
            biased;
            _changed = &mut stop, if !is_stopping => {
                is_stopping = true;
                connection.graceful_shutdown();
            }
            accepted = connection.accept() => {
                let Some((request, respond)) = accepted.transpose()? else { return Ok(()) };
                let head_bytes = head_bytes(&request);
                let (head, stream) = request.into_parts();
                let kind = RequestKind::of(&head);
                let deadline = Deadline::of(&head);
                let (inbox, body) = Inbox::new(stream, head_bytes, limiter);
                let response = handle(Box::new(Request::from_parts(head, body)), inbox.clone());
                host::spawn(serve_call(Box::pin(response), inbox, respond, kind, deadline, Arc::clone(limiter)));
            }
            () = &mut silence => return Ok(()),
        }
    }
}

/// The kinds of request whose responses are sent differently.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    /// A `HEAD` request, whose response has no body.
    Head,
    /// An RPC in which the client may keep its request stream open while it waits for a response.
    /// The response must not wait for the end of the request.
    ClientStream,
    Other,
}

impl RequestKind {
    fn of(head: &Parts) -> RequestKind {
        match head.uri.path() {
            _ if head.method == Method::HEAD => RequestKind::Head,
            "/etcdserverpb.Watch/Watch" | "/etcdserverpb.Lease/LeaseKeepAlive" => RequestKind::ClientStream,
            path if path.starts_with("/grpc.") => RequestKind::ClientStream,
            _ => RequestKind::Other,
        }
    }
}

/// The deadline in the `grpc-timeout` header of a gRPC request. A client cancels its request at the
/// deadline too, but that may not arrive if the client is paused or its link stalls. A request for
/// a lock would then succeed for a client that has given up.
struct Deadline(Option<Pin<Box<Sleep>>>);

impl Deadline {
    fn of(head: &Parts) -> Deadline {
        // The JSON API has its own rules for this header, and its own form of the error.
        let is_grpc =
            head.headers.get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
        let timeout = if is_grpc { client_timeout(&head.headers) } else { None };
        Deadline(timeout.map(|timeout| Box::pin(sleep(timeout))))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(context))
    }
}

/// Sends keepalive pings, and completes if the client stays silent for the whole timeout after a
/// ping. Any bytes from the client count as a reply, because the pong may be queued behind other
/// data.
async fn until_silent(pings: Option<PingPong>, rules: &PortRules, was_heard: &AtomicBool) {
    let is_off = rules.ping_interval.is_zero() || rules.ping_timeout.is_zero();
    let (Some(mut pings), false) = (pings, is_off) else { return std::future::pending().await };

    loop {
        sleep(rules.ping_interval).await;
        let mut pong = pin!(pings.ping(Ping::opaque()));
        loop {
            was_heard.store(false, Ordering::Relaxed);
            match timeout(rules.ping_timeout, &mut pong).await {
                Ok(Ok(_)) => break,
                Err(_) if was_heard.load(Ordering::Relaxed) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }
}

/// Runs the handler of one RPC and sends its response. Meanwhile, moves arriving request frames
/// into the inbox. An error only means that the client has disconnected or reset the stream.
async fn serve_call(
    mut handler: Pin<Box<impl Future<Output = Response<Body>>>>,
    inbox: Inbox,
    mut respond: SendResponse<Bytes>,
    kind: RequestKind,
    mut deadline: Deadline,
    limiter: Arc<CallerLimiter>,
) -> Result<(), h2::Error> {
    let response = poll_fn(|context| {
        // The deadline comes first, so that no handler acquires a lock after it.
        if deadline.poll(context).is_ready() {
            return Poll::Ready(Ok(None));
        }

        inbox.fill(context);
        match handler.as_mut().poll(context) {
            Poll::Ready(response) => Poll::Ready(Ok(Some(response))),
            Poll::Pending => respond.poll_reset(context).map(was_reset),
        }
    });
    let Some(mut response) = response.await? else {
        return respond.send_response(deadline_exceeded().into_http(), true).map(drop);
    };
    drop(handler);

    // If the handler hasn't read the whole request, read and discard the rest, so that the client
    // receives the response. Skip this if the address has reached its memory quota. Otherwise a
    // client could keep any number of rejected RPCs open (rule A8: no user can take all memory).
    if let Some(drain) = inbox.drain()
        && let Ok(reservation) = limiter.reserve(SMALL_MESSAGE_BYTES)
    {
        let patience = if kind == RequestKind::ClientStream { Duration::ZERO } else { unread::PATIENCE };
        Box::pin(unread::discard(drain.map(|()| drop(reservation)), patience)).await;
    }

    if let Some(length @ 1..) = response.body().size_hint().exact() {
        response = charge_text(response, length, &limiter);
    }
    let (head, body) = response.into_parts();
    let is_paced = head.extensions.get::<Paced>().is_some();
    let is_complete = kind == RequestKind::Head || body.is_end_stream();
    let stream = respond.send_response(Response::from_parts(head, ()), is_complete)?;
    if is_complete {
        return Ok(());
    }

    let mut sender = BodySender { stream, body, is_paced, is_writing: false };
    poll_fn(|context| {
        if deadline.poll(context).is_ready() {
            return Poll::Ready(sender.end_at_deadline());
        }

        inbox.fill(context);
        sender.poll(context)
    })
    .await
}

/// Charges a fixed-length body, such as the text of a health check or an error, to the memory quota
/// of the client's address. Otherwise a client could leave any number of such responses unread. If
/// the body doesn't fit into the quota, the response is sent without it.
fn charge_text(mut response: Response<Body>, length: u64, limiter: &Arc<CallerLimiter>) -> Response<Body> {
    let Ok(reservation) = limiter.reserve(SMALL_MESSAGE_BYTES + length as usize) else {
        return response.map(|_| Body::empty());
    };
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    reservation.attach_to_first_frame(response)
}

fn was_reset<T>(reset: Result<Reason, h2::Error>) -> Result<T, h2::Error> {
    Err(reset?.into())
}

/// Passes the frames of a response to h2.
struct BodySender {
    stream: SendStream<Bytes>,
    body: Body,
    /// Whether each frame must be written before the next frame is produced.
    is_paced: bool,
    /// Whether a paced response is waiting for its most recent frame to be written.
    is_writing: bool,
}

impl BodySender {
    fn end_at_deadline(&mut self) -> Result<(), h2::Error> {
        // Trailers would wait behind the unread frame. A reset discards it, and frees its memory.
        if self.is_writing {
            self.stream.send_reset(Reason::CANCEL);
            return Ok(());
        }
        self.stream.send_trailers(deadline_exceeded().into_http::<()>().into_parts().0.headers)
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        loop {
            if self.is_writing {
                while self.stream.capacity() == 0 {
                    ready!(self.stream.poll_capacity(context)).ok_or(Reason::CANCEL)??;
                }
                // Release the capacity, so that an idle stream holds no part of the connection's
                // window.
                self.stream.reserve_capacity(0);
                self.is_writing = false;
            }

            let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(context) else {
                return self.stream.poll_reset(context).map(was_reset);
            };
            match next.map(|frame| frame.map(|frame| frame.into_data())) {
                Some(Ok(Ok(data))) => self.stream.send_data(data, false)?,
                Some(Ok(Err(frame))) => {
                    return Poll::Ready(self.stream.send_trailers(frame.into_trailers().unwrap_or_default()));
                }
                Some(Err(status)) => {
                    // gRPC clients retry a refused stream. Only a read fails with this status.
                    let may_retry = status.code() == Code::Unavailable;
                    self.stream.send_reset(if may_retry {
                        Reason::REFUSED_STREAM
                    } else {
                        Reason::INTERNAL_ERROR
                    });
                    return Poll::Ready(Ok(()));
                }
                None => return Poll::Ready(self.stream.send_data(Bytes::new(), true)),
            }

            if self.is_paced {
                self.stream.reserve_capacity(1);
                self.is_writing = true;
            }
        }
    }
}
