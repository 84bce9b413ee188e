//! Transcodes a JSON request into protobuf, field by field.
//!
//! The request is checked against the tenant's limits while it arrives (rule A8: no user can take
//! all memory). It isn't parsed into a JSON tree, because a tree would take many times the
//! request's size.

use std::fmt;

use base64::Engine;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper::header::{CONTENT_ENCODING, HeaderMap};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;

use super::MAX_BYTES;
use crate::context::CallContext;
use crate::grpc::PREFIX_BYTES;
use crate::grpc::gzip::decompress;
use crate::limits::memory_quota::SMALL_MESSAGE_BYTES;
use crate::limits::request_size::LARGE_MESSAGE_BYTES;

const ANY_PADDING: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);
static BASE64: [GeneralPurpose; 2] =
    [GeneralPurpose::new(&STANDARD, ANY_PADDING), GeneralPurpose::new(&URL_SAFE, ANY_PADDING)];
/// Maximum length of a string that isn't base64: a name, a password or a number.
const MAX_TEXT_BYTES: usize = 1 << 20;
/// The messages in which an unknown field is an error, because ignoring a misspelt field would set
/// the wrong password.
const STRICT_MESSAGES: [&str; 3] = ["AuthUserAddRequest", "AuthUserChangePasswordRequest", "UserAddOptions"];

/// Reads the whole body of a JSON request. Returns its messages as gRPC frames.
pub(super) async fn read(
    ctx: &CallContext,
    headers: &HeaderMap,
    mut body: Body,
    descriptor: &MessageDescriptor,
) -> Result<Bytes, Status> {
    let unreadable = || Status::invalid_argument("the request body is unreadable or too large");
    let mut json = Vec::new();
    let mut reservation = ctx.limiter.empty_reservation();
    let announced = body.size_hint().lower();

    while let Some(frame) = body.frame().await {
        let data = frame.map_err(|_| unreadable())?.into_data().unwrap_or_default();
        let bytes = json.len() + data.len();
        if announced.max(bytes as u64) > MAX_BYTES as u64 {
            return Err(unreadable());
        }
        // Charge the data first, because the authorization may wait for the cluster.
        if bytes > SMALL_MESSAGE_BYTES {
            reservation.resize(2 * bytes)?;
        }
        if bytes > LARGE_MESSAGE_BYTES {
            ctx.authorize_large_request().await?;
        }
        json.extend_from_slice(&data);
    }

    ctx.limiter.take_turn(json.len()).await;
    if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding == "gzip") {
        (json, reservation) = decompress(&json, MAX_BYTES, &ctx.limiter, Some(ctx)).await?;
        // Reserve the same size again, for the transcoded messages.
        reservation.grow(json.len())?;
    }

    let descriptor = descriptor.clone();
    let bytes = json.len();
    let convert =
        move || transcode(&descriptor, &json).map(|frames| reservation.attach_to_bytes(frames.into()));
    ctx.limiter.offload(bytes, convert).await?.map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Transcodes one JSON object, or several in a row, into gRPC frames.
fn transcode(descriptor: &MessageDescriptor, json: &[u8]) -> serde_json::Result<Vec<u8>> {
    let (mut rest, mut out) =
        (serde_json::Deserializer::from_slice(json), Vec::with_capacity(json.len() + PREFIX_BYTES));
    let mut starts = serde_json::Deserializer::from_slice(json).into_iter::<IgnoredAny>();
    while starts.next().transpose()?.is_some() {
        let start = out.len() + PREFIX_BYTES;
        out.resize(start, 0);
        rest.deserialize_map(MessageEncoder(descriptor, &mut out))?;
        let length = (out.len() - start) as u32;
        out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    }

    // An empty body means one empty message.
    out.resize(out.len().max(PREFIX_BYTES), 0);
    Ok(out)
}

/// Encodes the fields of a JSON object as protobuf, and appends them to the buffer.
struct MessageEncoder<'a>(&'a MessageDescriptor, &'a mut Vec<u8>);

impl<'de> Visitor<'de> for MessageEncoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let MessageEncoder(descriptor, out) = self;
        while let Some(name) = map.next_key::<String>()? {
            match descriptor.get_field_by_json_name(&name).or_else(|| descriptor.get_field_by_name(&name)) {
                Some(field) => {
                    map.next_value_seed(FieldEncoder { is_list: field.is_list(), field: &field, out })?
                }
                None if STRICT_MESSAGES.contains(&descriptor.name()) => {
                    let known =
                        Vec::from_iter(descriptor.fields().map(|field| field.name().to_string())).join(", ");
                    return Err(A::Error::custom(format!(
                        "unknown field \"{name:.64}\": the valid fields are {known}"
                    )));
                }
                None => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

/// Encodes a field, or one element of a repeated field.
struct FieldEncoder<'a> {
    field: &'a FieldDescriptor,
    /// Whether a JSON array is expected. It is false for the elements of a repeated field.
    is_list: bool,
    out: &'a mut Vec<u8>,
}

impl FieldEncoder<'_> {
    /// Encodes a length-delimited field, whose contents `write` appends.
    fn with_length<E>(self, write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> Result<(), E> {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        let (start, mut length) = (self.out.len(), Vec::new());
        write(self.out)?;
        encode_varint((self.out.len() - start) as u64, &mut length);
        self.out.splice(start..start, length);
        Ok(())
    }

    /// Encodes a number, string, boolean or null. To reuse the JSON mapping of `prost_reflect`, it
    /// builds a message that has only this field.
    fn scalar<E: Error>(self, value: Value) -> Result<(), E> {
        let value = if self.field.is_list() && !self.is_list { json!([value]) } else { value };
        let descriptor = self.field.parent_message().clone();
        let message = DynamicMessage::deserialize(descriptor, json!({ self.field.name(): value }));
        message.map(|message| message.encode_raw(self.out)).map_err(E::custom)
    }
}

impl<'de> DeserializeSeed<'de> for FieldEncoder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldEncoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for `{}`", if self.is_list { "a list" } else { "another value" }, self.field.name())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.scalar(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let (base64, name) =
            (&BASE64[usize::from(text.contains('-') || text.contains('_'))], self.field.name());
        match self.field.kind() {
            Kind::Bytes if !self.is_list => {
                let result = self.with_length(|out| base64.decode_vec(text, out));
                result.map_err(|error| E::custom(format!("invalid base64 in `{name}`: {error}")))
            }
            _ if text.len() > MAX_TEXT_BYTES => Err(E::custom(format!("`{name}` is too long"))),
            _ => self.scalar(text.into()),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if !self.is_list {
            return Err(Error::invalid_type(Unexpected::Seq, &self));
        }
        while list
            .next_element_seed(FieldEncoder { field: self.field, is_list: false, out: self.out })?
            .is_some()
        {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        match self.field.kind() {
            Kind::Message(descriptor) if !self.is_list => {
                self.with_length(|out| MessageEncoder(&descriptor, out).visit_map(map))
            }
            _ => Err(Error::invalid_type(Unexpected::Map, &self)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streaming_transcoding_matches_parsing_a_json_tree() {
        let long = format!(r#""{}""#, "YWJj".repeat(99));
        let values = r#"null true 0 1 -1 1.0 1.5 "" "7" "YQ" "YQ==" "YR==" "-_-_" "+/+/" "?" "NOPUT" "MOD" [] [1,"NOPUT"] [null] [[]] {} [{}]"#;
        for (name, frame) in [
            (
                "TxnRequest",
                r#"{"success":[{},{"requestTxn":{"failure":[{"request_put":{"value":$,"x":$}}]}}]}"#,
            ),
            ("TxnRequest", r#"{"compare":[{"version":$}]}"#),
            ("TxnRequest", r#"{"compare":[{"target":$}]}"#),
            ("TxnRequest", r#"{"compare":$}"#),
            ("WatchRequest", r#"{"create_request":{"filters":$}}"#),
            ("WatchRequest", r#"{"progress_request":$}"#),
            ("AuthenticateRequest", r#"{"name":$}"#),
            ("PutRequest", r#"{"prevKv":$}"#),
            ("PutRequest", "$"),
        ] {
            let descriptor =
                crate::api::DESCRIPTORS.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap();
            for text in values.split(' ').chain([&long[..]]).map(|value| frame.replace('$', value)) {
                // As in etcd, a field that its API doesn't have is skipped.
                let known = text
                    .split_once(r#","x":"#)
                    .map_or(text.clone(), |(known, _)| known.to_owned() + "}}]}}]}");
                let expected =
                    DynamicMessage::deserialize(descriptor.clone(), known.parse::<Value>().unwrap()).ok();
                let actual = transcode(&descriptor, text.as_bytes())
                    .ok()
                    .map(|out| DynamicMessage::decode(descriptor.clone(), &out[PREFIX_BYTES..]).unwrap());
                assert_eq!(
                    actual.map(|it| it.encode_to_vec()),
                    expected.map(|it| it.encode_to_vec()),
                    "{text}"
                );
            }
        }
    }
}
