//! Handles the HTTP headers of a JSON request that etcd's grpc-gateway passes on to gRPC: the
//! metadata and the deadline.

use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::authentication::identity::looks_like_token;
use crate::grpc::deadline_exceeded;
use crate::metrics::client_timeout;

/// The gRPC metadata that etcd uses, as pairs of the header's name in JSON and in gRPC. Other
/// `Grpc-Metadata-*` headers aren't renamed, so that they can't impersonate ordinary HTTP headers.
const METADATA: [(&str, &str); 3] = [
    ("grpc-metadata-token", "token"),
    ("grpc-metadata-authorization", "authorization"),
    ("grpc-metadata-hasleader", "hasleader"),
];

/// Renames the metadata headers of a JSON request to their gRPC names.
pub(crate) fn rename(headers: &mut HeaderMap) {
    // In JSON, etcd ignores the `Token` header, but the gateway prefers it to `Authorization`. To
    // behave like etcd, remove `Token` from a request that has both headers. Keep `Token` if its
    // value looks like a Synod token: a program written for Synod may send its token there, and use
    // `Authorization` for a proxy.
    let has_other =
        headers.contains_key(AUTHORIZATION) || headers.contains_key("grpc-metadata-authorization");
    if has_other && !headers.get("token").is_some_and(looks_like_token) {
        headers.remove("token");
    }

    for (in_json, in_grpc) in METADATA {
        if let Some(value) = headers.remove(in_json).filter(|value| value.to_str().is_ok()) {
            headers.insert(in_grpc, value);
        }
    }
}

/// The deadline from a request's `Grpc-Timeout` header.
#[derive(Clone, Copy)]
pub(super) struct Deadline(Option<Instant>);

impl Deadline {
    pub(super) fn of(headers: &HeaderMap) -> Result<Deadline, Status> {
        if headers.get("grpc-timeout").is_none_or(|value| value.is_empty()) {
            return Ok(Deadline(None));
        }
        let timeout = client_timeout(headers).ok_or_else(|| {
            Status::invalid_argument("invalid grpc-timeout: write a number and one of H, M, S, m, u and n")
        })?;
        Ok(Deadline((!timeout.is_zero()).then(|| Instant::now() + timeout)))
    }

    /// Runs `work`, and cancels it with `DEADLINE_EXCEEDED` at the deadline.
    pub(super) async fn limit<T>(self, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let Some(deadline) = self.0 else { return work.await };
        timeout_at(deadline, work).await.map_err(|_| deadline_exceeded())?
    }
}
