//! A baseline for benchmarks: the gateway's HTTP/2 server with canned responses and no store. A
//! real store could only add latency, so this program's latency is a lower bound, or *floor*.
//! `scripts/etcd-clients.sh floor` runs this program.
//!
//! Each argument is an address to listen on, and is served by its own thread.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use prost::Message;
use synod_gateway::api::etcdserverpb::watch_request::RequestUnion;
use synod_gateway::api::etcdserverpb::{
    Event, KeyValue, PutResponse, RangeRequest, RangeResponse, ResponseHeader, WatchRequest, WatchResponse,
};
use tonic::Status;
use tonic::body::Body;

/// Size of the prefix before each gRPC message.
const PREFIX_BYTES: usize = 5;

static ONE_KEY: LazyLock<Bytes> = LazyLock::new(|| range(1, 256));
static PAGE: LazyLock<Bytes> = LazyLock::new(|| range(500, 2_048));
static REVISION: AtomicI64 = AtomicI64::new(1);
static STREAMS: Mutex<Vec<Arc<WatchStream>>> = Mutex::new(Vec::new());

struct WatchStream {
    responses: UnboundedSender<Bytes>,
    /// The number of watches that the client has created on this stream. Cancellations are ignored,
    /// so each watch lasts as long as the stream.
    watches: AtomicI64,
}

fn main() -> anyhow::Result<()> {
    let addresses = Vec::from_iter(std::env::args().skip(1));
    let mut threads = Vec::new();
    for address in &addresses {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = runtime.block_on(tokio::net::TcpListener::bind(address))?;
        let accept = async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(synod_gateway::serve_bare(socket, answer));
            }
        };
        threads.push(std::thread::spawn(move || runtime.block_on(accept)));
    }

    synod_console::println!("{}", synod_gateway::ready_message(&addresses));
    threads.into_iter().for_each(|thread| drop(thread.join()));
    Ok(())
}

async fn answer(request: Box<Request<Body>>) -> Response<Body> {
    let (head, body) = request.into_parts();
    if head.uri.path().ends_with("/Watch") {
        let (responses, sent) = unbounded();
        tokio::spawn(create_watches(body, responses));
        return respond(sent);
    }

    let body = body.collect().await.unwrap_or_default().to_bytes();
    let message = match head.uri.path() {
        "/etcdserverpb.KV/Put" => put(),
        "/etcdserverpb.KV/Range" => match body.get(PREFIX_BYTES..).map(RangeRequest::decode) {
            Some(Ok(request)) if request.range_end.is_empty() => ONE_KEY.clone(),
            _ => PAGE.clone(),
        },
        _ => return Status::unimplemented("synod-floor doesn't implement this method").into_http(),
    };
    respond(stream::iter([message]))
}

async fn create_watches(mut requests: Body, responses: UnboundedSender<Bytes>) -> Option<()> {
    let stream = Arc::new(WatchStream { responses, watches: AtomicI64::new(0) });
    STREAMS.lock().push(Arc::clone(&stream));

    let mut bytes = BytesMut::new();
    loop {
        bytes.put(requests.frame().await?.ok()?.into_data().ok()?);
        while let Some(length) = bytes.get(1..PREFIX_BYTES).map(|mut length| length.get_u32() as usize)
            && bytes.len() >= PREFIX_BYTES + length
        {
            let request =
                WatchRequest::decode(&bytes.split_to(PREFIX_BYTES + length)[PREFIX_BYTES..]).ok()?;
            if let Some(RequestUnion::CreateRequest(_)) = request.request_union {
                let header = header(REVISION.load(Relaxed));
                let watch_id = stream.watches.fetch_add(1, Relaxed);
                let created = WatchResponse { header, watch_id, created: true, ..Default::default() };
                stream.responses.unbounded_send(frames([created], &[])).ok()?;
            }
        }
    }
}

/// Sends an event to every watch, and returns the response to the put.
fn put() -> Bytes {
    let revision = REVISION.fetch_add(1, Relaxed) + 1;
    let kv = Some(KeyValue { mod_revision: revision, ..record(256) });
    let events = vec![Event { kv, prev_kv: Some(record(256)), ..Default::default() }];
    let shared = WatchResponse { header: header(revision), events, ..Default::default() }.encode_to_vec();
    STREAMS.lock().retain(|stream| {
        let ids = 0..stream.watches.load(Relaxed);
        let heads = ids.map(|watch_id| WatchResponse { watch_id, ..Default::default() });
        stream.responses.unbounded_send(frames(heads, &shared)).is_ok()
    });
    frames([PutResponse { header: header(revision), prev_kv: None }], &[])
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { cluster_id: u64::MAX, member_id: u64::MAX, revision, raft_term: 2 })
}

fn record(value_bytes: usize) -> KeyValue {
    let value = vec![b'v'; value_bytes].into();
    KeyValue {
        key: "objects/00000000".into(),
        create_revision: 1,
        mod_revision: 1,
        version: 1,
        value,
        lease: 0,
    }
}

fn range(count: usize, value_bytes: usize) -> Bytes {
    let kvs = vec![record(value_bytes); count];
    frames([RangeResponse { header: header(1), kvs, more: false, count: count as i64 }], &[])
}

/// Encodes `messages` with their gRPC prefixes. `shared` holds protobuf fields that are already
/// encoded, and is appended to every message.
fn frames(messages: impl IntoIterator<Item = impl Message>, shared: &[u8]) -> Bytes {
    let mut bytes = Vec::new();
    for message in messages {
        bytes.put_u8(0);
        bytes.put_u32((message.encoded_len() + shared.len()) as u32);
        message.encode_raw(&mut bytes);
        bytes.put(shared);
    }
    bytes.into()
}

fn respond(messages: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let ok = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]);
    let frames = messages.map(Frame::data).chain(stream::iter([Frame::trailers(ok)]));
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
