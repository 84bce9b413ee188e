//! Times requests for the slow request log. The time runs from the arrival of a request's headers
//! until the end of its response, or until the client gives up.

use std::any::Any;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::{Request, Response};
use synod_console::request_log::{Finished, SlowLog};
use synod_protocol::request_log::LoggedKeys;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use crate::api::etcdserverpb::request_op::Request as Op;
use crate::api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use crate::context::CallContext;
use crate::convert::key_range;

/// Stored in the HTTP request's extensions. When the message is decoded, `note_keys` puts its keys
/// here for the timer.
#[derive(Clone, Default)]
struct KeySlot(Arc<OnceLock<Option<LoggedKeys>>>);

/// Times one request. When the timer is dropped, it logs the request if the request was slow.
pub(crate) struct CallTimer {
    /// `None` if the request isn't timed.
    log: Option<&'static SlowLog>,
    method: &'static str,
    client: IpAddr,
    began: Instant,
    /// The request's context, once the client has been identified.
    ctx: Option<Arc<CallContext>>,
    keys: Option<KeySlot>,
    response_bytes: u64,
}

impl CallTimer {
    pub(crate) fn start(
        method: &'static str,
        began: Instant,
        client: IpAddr,
        request: &mut Request<Body>,
    ) -> CallTimer {
        let waits_by_design =
            matches!(method, "Watch" | "LeaseKeepAlive" | "Observe" | "Lock" | "Campaign" | "Snapshot");
        let log = if waits_by_design { None } else { SlowLog::get() };

        let keys = log.is_some_and(SlowLog::has_keys).then(KeySlot::default);
        if let Some(keys) = &keys {
            request.extensions_mut().insert(keys.clone());
        }
        CallTimer { log, method, client, began, ctx: None, keys, response_bytes: 0 }
    }

    pub(crate) fn set_caller(&mut self, ctx: &Arc<CallContext>) {
        self.ctx = self.log.map(|_| Arc::clone(ctx));
    }

    /// Call this when the response is ready. If the response is streamed or already slow, moves the
    /// timer into its body, so that the timer runs until the body is dropped. Otherwise discards
    /// the timer without logging.
    #[inline]
    pub(crate) fn observe(
        mut self,
        response: &mut Response<Body>,
        is_streamed: impl FnOnce(&Response<Body>) -> bool,
    ) {
        if self.log.is_some_and(|log| is_streamed(response) || log.is_slow(self.began.elapsed())) {
            let body = std::mem::take(response.body_mut());
            *response.body_mut() = Body::new(TimedBody { body, timer: self });
        } else {
            self.log = None;
        }
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        let Some(log) = self.log else { return };

        let duration = self.began.elapsed();
        if log.is_slow(duration) {
            log.write(&Finished {
                operation: self.method,
                user: self.ctx.as_ref().map_or("", |ctx| ctx.user()),
                client: self.client,
                keys: self.keys.as_ref().and_then(|slot| slot.0.get()?.as_ref()),
                response_bytes: self.response_bytes,
                duration,
            });
        }
    }
}

/// Passes the keys of `message` to the timer of `request`, if the slow request log includes keys.
#[inline]
pub(crate) fn note_keys(request: &Request<Body>, message: &dyn Any) {
    if let Some(KeySlot(keys)) = request.extensions().get() {
        keys.get_or_init(|| keys_of(message));
    }
}

/// Returns the keys of a KV request, or of a transaction's first operation.
fn keys_of(message: &dyn Any) -> Option<LoggedKeys> {
    let range = |key, end| Some(LoggedKeys::range(key_range(key, end).borrowed()));
    if let Some(RangeRequest { key, range_end, .. }) = message.downcast_ref() {
        return range(key, range_end);
    }
    if let Some(DeleteRangeRequest { key, range_end, .. }) = message.downcast_ref() {
        return range(key, range_end);
    }
    if let Some(PutRequest { key, .. }) = message.downcast_ref() {
        return Some(LoggedKeys::one(key));
    }

    let TxnRequest { success, failure, .. } = message.downcast_ref()?;
    success.iter().chain(failure).find_map(|operation| match operation.request.as_ref()? {
        Op::RequestRange(request) => keys_of(request),
        Op::RequestPut(request) => keys_of(request),
        Op::RequestDeleteRange(request) => keys_of(request),
        Op::RequestTxn(request) => keys_of(request),
    })
}

/// A response body that counts its bytes for the timer. Unlike `map_frame`, this wrapper preserves
/// the body's size hint, which the response headers need.
struct TimedBody {
    body: Body,
    timer: CallTimer,
}

impl hyper::body::Body for TimedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            self.timer.response_bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
