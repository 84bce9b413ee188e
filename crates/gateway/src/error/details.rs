//! Adds an explanation to a gRPC error without changing the error's message.
//!
//! etcd's clients recognize an error by its exact message, so the gateway can't append a cause that
//! is specific to Synod. It puts the cause into the status's details instead. The details are an
//! encoded `google.rpc.Status` that contains a `google.rpc.LocalizedMessage`.

use prost::Message;
use serde_json::{Value, json};
use tonic::Status;

const TYPE_URL: &str = "type.googleapis.com/google.rpc.LocalizedMessage";
const LOCALE: &str = "en-US";

#[derive(Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Detail>,
}

/// A `google.protobuf.Any` that holds a [`LocalizedMessage`].
#[derive(Message)]
struct Detail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(message, optional, tag = "2")]
    value: Option<LocalizedMessage>,
}

#[derive(Message)]
struct LocalizedMessage {
    #[prost(string, tag = "1")]
    locale: String,
    #[prost(string, tag = "2")]
    message: String,
}

/// Returns a copy of `status` whose details contain `cause`.
pub(super) fn with_cause(status: &Status, cause: String) -> Status {
    let value = Some(LocalizedMessage { locale: LOCALE.into(), message: cause });
    let details = vec![Detail { type_url: TYPE_URL.into(), value }];
    let encoded = RpcStatus { code: status.code().into(), message: status.message().into(), details };
    Status::with_details(status.code(), status.message(), encoded.encode_to_vec().into())
}

/// The cause in the details of a status, if it has one.
pub(crate) fn cause(status: &Status) -> Option<String> {
    Some(RpcStatus::decode(status.details()).ok()?.details.pop()?.value?.message)
}

/// Returns the `details` field for the JSON form of an error, or `None` if the status has no cause.
pub(crate) fn to_json(status: &Status) -> Option<Value> {
    Some(json!([{"@type": TYPE_URL, "locale": LOCALE, "message": cause(status)?}]))
}
