//! Serves etcd's JSON API over plain HTTP, as etcd's grpc-gateway does, for programs without gRPC.
//!
//! A JSON request is transcoded into the equivalent gRPC request, and the responses are transcoded
//! back, so both protocols behave the same.

pub(super) mod metadata;
mod request;
mod response;

use std::pin::pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::header::WWW_AUTHENTICATE;
use hyper::{Method, Request, Response, StatusCode};
use prost::Message as _;
use prost_reflect::MessageDescriptor;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::api::DESCRIPTORS;
use crate::context::CallContext;
use crate::error::details;
use crate::grpc::{self, RequestReader};
use crate::kv::split_page;
use crate::limits::CallerLimiter;
use crate::limits::memory_quota::{SMALL_MESSAGE_BYTES, keep_with};
use crate::limits::response_budget::Share;
use crate::metrics::RpcRecorder;
use crate::origin::Origin;
use crate::server::http::{not_found, paced_response, respond, text_response};
use crate::server::router;
use metadata::Deadline;
use response::{JsonParts, PART_BYTES, append_json};

/// Maximum size of a JSON request.
const MAX_BYTES: usize = 16 << 20;

/// The JSON paths, and their gRPC methods.
const ROUTES: &[(&str, &str)] = &[
    ("kv/range", "etcdserverpb.KV/Range"),
    ("kv/rangestream", "etcdserverpb.KV/RangeStream"),
    ("kv/put", "etcdserverpb.KV/Put"),
    ("kv/deleterange", "etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "etcdserverpb.KV/Txn"),
    ("kv/compaction", "etcdserverpb.KV/Compact"),
    ("watch", "etcdserverpb.Watch/Watch"),
    ("lease/grant", "etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "etcdserverpb.Maintenance/HashKV"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "v3lockpb.Lock/Lock"),
    ("lock/unlock", "v3lockpb.Lock/Unlock"),
    ("election/campaign", "v3electionpb.Election/Campaign"),
    ("election/proclaim", "v3electionpb.Election/Proclaim"),
    ("election/leader", "v3electionpb.Election/Leader"),
    ("election/observe", "v3electionpb.Election/Observe"),
    ("election/resign", "v3electionpb.Election/Resign"),
];

/// Returns the gRPC method for a JSON request, as `SERVICE/METHOD`. If the path or the HTTP method
/// is wrong, returns the error response instead.
pub(crate) fn method(request: &Request<Body>) -> Result<&'static str, Box<Response<Body>>> {
    let path =
        ["/v3/", "/v3beta/", "/v3alpha/"].iter().find_map(|base| request.uri().path().strip_prefix(base));
    match ROUTES.iter().find(|(known, _)| path == Some(known)) {
        Some((_, call)) if request.method() == Method::POST => Ok(call),
        Some(_) => Err(error_response(&Status::unimplemented("Method Not Allowed")).into()),
        None if path.is_some() => Err(error_response(&Status::not_found("Not Found")).into()),
        None => Err(not_found().into()),
    }
}

/// Runs a JSON request as the gRPC method `call`, and transcodes the response.
pub(crate) async fn transcode_call(
    ctx: Arc<CallContext>,
    call: &str,
    request: Request<Body>,
    origin: &Origin,
    recorder: RpcRecorder,
) -> Result<Response<Body>, Status> {
    let (service, name) = call.split_once('/').expect("routes name SERVICE/METHOD");
    let service = DESCRIPTORS.get_service_by_name(service).expect("the descriptors have this name");
    let method =
        service.methods().find(|method| method.name() == name).expect("the descriptors have this name");

    let (mut head, body) = request.into_parts();
    let fail = |recorder: RpcRecorder, status: Status| {
        origin.log_denial(ctx.user(), &status);
        recorder.finish(status.code());
        Err(status)
    };
    let deadline = match Deadline::of(&head.headers) {
        Ok(deadline) => deadline,
        Err(status) => return fail(recorder, status),
    };
    let body = match request::read(&ctx, &head.headers, body, &method.input()).await {
        Ok(body) => body,
        Err(status) => return fail(recorder, status),
    };

    head.uri = format!("/{call}").parse().expect("calls are paths");
    let request = Request::from_parts(head, Body::new(Full::new(body)));

    if name == "Range" {
        return match deadline.limit(pin!(transcode_range(&ctx, request, method.output()))).await {
            Ok(response) => {
                recorder.finish(Code::Ok);
                Ok(response)
            }
            Err(status) => fail(recorder, ctx.with_refusal(status)),
        };
    }

    let response =
        deadline.limit(pin!(router::dispatch(Arc::clone(&ctx), request.into(), origin).map(Ok))).await?;
    let response = recorder.observe(response);
    if method.is_server_streaming() {
        let lines = transcode_stream(Arc::clone(&ctx.limiter), response, method.output());
        let lines = stream::try_unfold(lines, move |mut lines| async move {
            Ok(deadline.limit(lines.try_next()).await?.map(|line| (line, lines)))
        });
        return Ok(stream_response(lines.boxed(), matches!(name, "Watch" | "Observe")).await);
    }

    let (head, body) = response.into_parts();
    let body = body.collect().await?;
    let final_status =
        body.trailers().and_then(Status::from_header_map).or_else(|| Status::from_header_map(&head.headers));
    if let Some(status) = final_status.filter(|status| status.code() != Code::Ok) {
        return Err(status);
    }

    // The body is a single frame, so `to_bytes` doesn't copy it. That matters because the original
    // bytes hold the request's memory reservations, and a copy wouldn't.
    let frame = body.to_bytes();
    if frame.len() < grpc::PREFIX_BYTES {
        return Err(Status::internal("the request produced no response"));
    }
    let response = unary_response(method.output(), frame.slice(grpc::PREFIX_BYTES..))?;
    Ok(ctx.limiter.empty_reservation().attach_to_response(response))
}

/// Transcodes one protobuf message into a JSON response. `message` holds a memory reservation, so
/// it is kept until all of the JSON text is written.
fn unary_response(descriptor: MessageDescriptor, message: Bytes) -> Result<Response<Body>, Status> {
    if message.len() <= PART_BYTES.get() {
        let mut text = Vec::new();
        append_json(&descriptor, message.clone(), &mut text)?;
        let body = Body::new(Full::new(keep_with(text.into(), message)));
        return Ok(respond(StatusCode::OK, "application/json", body));
    }

    let parts = stream::iter(JsonParts::new(descriptor, message.clone()));
    let frames = parts.map_ok(move |part| Frame::data(keep_with(part, message.clone())));
    Ok(paced_response(Body::new(StreamBody::new(frames))))
}

/// Handles a `Range` request. A large range is streamed as a single JSON object while its pages are
/// read. If a later page fails, the response is cut off in the middle.
async fn transcode_range(
    ctx: &CallContext,
    request: Request<Body>,
    descriptor: MessageDescriptor,
) -> Result<Response<Body>, Status> {
    ctx.needs_leader(request.headers())?;
    let _call = ctx.limiter.reserve(SMALL_MESSAGE_BYTES)?;
    let request = RequestReader::new(&ctx.limiter, None, request.into(), MAX_BYTES).unary().await?;
    let mut share = Share::new(&ctx.limiter);
    let (first, rest) = ctx.begin_range(request, &mut share).await?;
    let Some(rest) = rest else {
        let message = Bytes::from(first.encode_to_vec());
        return Ok(share
            .into_encoded(message.len())
            .attach_to_response(unary_response(descriptor, message)?));
    };

    let key =
        DESCRIPTORS.get_message_by_name("etcdserverpb.KeyValue").expect("the descriptors have this name");
    let mut separator = "{\"kvs\":[";
    let pages = stream::iter([Ok(first)]).chain(rest.stream());
    let parts = pages.map_ok(|page| stream::iter(split_page(page).map(Ok::<_, Status>))).try_flatten();
    let chunks = parts.map(move |part| {
        let mut part = part?;
        let mut text = Vec::new();
        for kv in part.kvs.drain(..) {
            text.extend(std::mem::replace(&mut separator, ",").bytes());
            append_json(&key, kv.encode_to_vec().into(), &mut text)?;
        }
        if part.header.is_some() {
            // The last part has the response's other fields. Close the array of keys, and merge
            // those fields into the same object by replacing their opening brace with a comma.
            text.push(b']');
            let brace = text.len();
            append_json(&descriptor, part.encode_to_vec().into(), &mut text)?;
            text[brace] = b',';
        }
        Ok::<_, Status>(Frame::data(Bytes::from(text)))
    });
    Ok(share.into_reservation().attach_to_response(paced_response(Body::new(StreamBody::new(chunks)))))
}

/// Transcodes one message of a stream into the line `{"result":...}`.
fn result_line(descriptor: &MessageDescriptor, message: Bytes) -> Result<Bytes, Status> {
    let mut line = br#"{"result":"#.to_vec();
    append_json(descriptor, message, &mut line)?;
    line.extend(b"}\n");
    Ok(line.into())
}

/// Transcodes a response stream into one line of JSON per message.
fn transcode_stream(
    limiter: Arc<CallerLimiter>,
    response: Response<Body>,
    descriptor: MessageDescriptor,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let final_status = Status::from_header_map(response.headers());
    let initial = (limiter, response.into_body(), BytesMut::new(), descriptor, final_status);
    let lines = stream::unfold(Some(initial), |state| async {
        let (limiter, mut body, mut bytes, descriptor, mut final_status) = state?;
        loop {
            if let Some(status) = final_status.take().filter(|status| status.code() != Code::Ok) {
                return Some((Err(status), None));
            }

            if let Some(message) = grpc::take_frame(&mut bytes) {
                if bytes.is_empty() {
                    // Replace the empty buffer, which would otherwise keep the capacity of the
                    // largest message.
                    bytes = BytesMut::new();
                }
                let own = descriptor.clone();
                let json = limiter.offload(message.len(), move || result_line(&own, message)).await;
                let json = json.unwrap_or_else(|error| Err(error.into()));
                return Some((json, Some((limiter, body, bytes, descriptor, final_status))));
            }

            match body.frame().await?.map(Frame::into_data) {
                Ok(Ok(data)) => bytes.extend_from_slice(&data),
                Ok(Err(frame)) => {
                    final_status = frame.trailers_ref().and_then(Status::from_header_map);
                }
                Err(status) => final_status = Some(status),
            }
        }
    });
    lines.fuse().boxed()
}

/// Builds the HTTP response for a stream of JSON lines. As in etcd, an error in the first line
/// determines the HTTP status. If `may_be_quiet` is true, the first line may take arbitrarily long,
/// so the headers are sent without waiting for it.
async fn stream_response(
    mut lines: BoxStream<'static, Result<Bytes, Status>>,
    may_be_quiet: bool,
) -> Response<Body> {
    let first = if may_be_quiet { lines.next().now_or_never().flatten() } else { lines.next().await };
    let code = if let Some(Err(status)) = &first { status.code() } else { Code::Ok };
    let frames = stream::iter(first).chain(lines).map(|line| {
        let error = |status: Status| format!("{}\n", json!({"error": stream_error(&status)})).into();
        Ok::<_, Status>(Frame::data(line.unwrap_or_else(error)))
    });
    let mut response = paced_response(Body::new(StreamBody::new(frames)));
    *response.status_mut() = http_code(code);
    response
}

fn stream_error(status: &Status) -> Value {
    let http = http_code(status.code());
    json!({
        "code": i32::from(status.code()),
        "grpc_code": i32::from(status.code()),
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason(),
    })
}

pub(crate) fn error_response(status: &Status) -> Response<Body> {
    let (text, code) = (json!(status.message()), i32::from(status.code()));
    let details = details::to_json(status).map(|list| format!(r#","details":{list}"#)).unwrap_or_default();
    let json = format!(r#"{{"error":{text},"code":{code},"message":{text}{details}}}"#);
    let mut response = text_response(http_code(status.code()), "application/json", json);
    if status.code() == Code::Unauthenticated
        && let Ok(why) = status.message().parse()
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, why);
    }
    response
}

fn http_code(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}
