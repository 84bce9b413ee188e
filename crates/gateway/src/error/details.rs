//! The details of a gRPC status, in the form of `google.rpc.Status`.
//!
//! etcd's clients recognize an error by its exact message. So a cause that etcd doesn't have is put
//! into the details, as a `google.rpc.LocalizedMessage`.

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

/// A status with the same code and message, and with this cause in its details.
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

/// The field `details` of an error in JSON, if the status has any.
pub(crate) fn to_json(status: &Status) -> Option<Value> {
    Some(json!([{"@type": TYPE_URL, "locale": LOCALE, "message": cause(status)?}]))
}
