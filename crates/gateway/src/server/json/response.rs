//! Transcodes a protobuf response to JSON in parts, so that a large response needs little extra
//! memory (rule I14: memory stays within its limits).
//!
//! A decoded `DynamicMessage` takes many times the size of its encoding. A large message is
//! therefore transcoded field by field, and only small messages are decoded whole. Fields keep the
//! same order as in etcd, because scripts search the JSON text.

use bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};
use synod_protocol::metamorphic::Cap;
use tonic::Status;

/// The approximate size of one part of the JSON text. It is also the largest size of a message that
/// is decoded whole.
pub(super) const PART_BYTES: Cap<usize> = Cap::size(16 << 10, 20..=200);

/// Appends a message as JSON.
pub(super) fn append_json(
    descriptor: &MessageDescriptor,
    message: Bytes,
    text: &mut Vec<u8>,
) -> Result<(), Status> {
    reserve_for(&message, text);
    let mut parts = JsonParts { open: Vec::new() };
    parts.begin(descriptor, message, text)?;
    parts.fill(text, usize::MAX)
}

/// An iterator over the parts of one message's JSON text. All entries of a repeated field must be
/// adjacent in the encoded message, which is how prost encodes them.
pub(super) struct JsonParts {
    /// The JSON objects that have been opened but not closed, with the innermost last.
    open: Vec<Object>,
}

/// A message that is being transcoded field by field.
struct Object {
    descriptor: MessageDescriptor,
    /// The fields that aren't transcoded yet.
    rest: Bytes,
    last_field: Option<FieldDescriptor>,
}

impl JsonParts {
    pub(super) fn new(descriptor: MessageDescriptor, message: Bytes) -> JsonParts {
        JsonParts { open: vec![Object { descriptor, rest: message, last_field: None }] }
    }

    /// Appends a small message whole. A large message is only pushed onto `open`, and `fill`
    /// appends its fields later.
    fn begin(
        &mut self,
        descriptor: &MessageDescriptor,
        message: Bytes,
        text: &mut Vec<u8>,
    ) -> Result<(), Status> {
        if message.len() <= PART_BYTES.get() {
            return append_decoded(descriptor, message, text);
        }
        self.open.push(Object { descriptor: descriptor.clone(), rest: message, last_field: None });
        Ok(())
    }

    /// Appends fields until `text` has at least `max_bytes`, or all objects are closed.
    fn fill(&mut self, text: &mut Vec<u8>, max_bytes: usize) -> Result<(), Status> {
        while text.len() < max_bytes
            && let Some(object) = self.open.last_mut()
        {
            if object.rest.is_empty() {
                object.end_field(text);
                text.extend(if object.last_field.is_some() { "}" } else { "{}" }.bytes());
                self.open.pop();
            } else if let Some((descriptor, message)) = object.append_field(text)? {
                self.begin(&descriptor, message, text)?;
            }
        }
        Ok(())
    }
}

impl Iterator for JsonParts {
    type Item = Result<Bytes, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        self.open.last()?;
        let mut text = Vec::new();
        Some(self.fill(&mut text, PART_BYTES.get()).map(|()| text.into()))
    }
}

impl Object {
    /// Appends the next field. If its value is a message, appends only the text before that
    /// message, and returns the message for the caller to transcode.
    fn append_field(&mut self, text: &mut Vec<u8>) -> Result<Option<(MessageDescriptor, Bytes)>, Status> {
        let (number, mut length) =
            first_entry(&self.rest).ok_or_else(|| internal("a response is malformed"))?;
        let field =
            self.descriptor.get_field(number).ok_or_else(|| internal("a response has an unknown field"))?;
        let is_new_field = self.last_field.as_ref() != Some(&field);
        if is_new_field {
            self.end_field(text);
        }
        let separator = if self.last_field.is_some() { b',' } else { b'{' };
        self.last_field = Some(field.clone());

        let Kind::Message(descriptor) = field.kind() else {
            while let Some((next, more)) = first_entry(&self.rest[length..])
                && next == number
            {
                length += more;
            }

            // Transcode the scalar field as a separate object. Then replace the opening brace with
            // the separator, and remove the closing brace.
            let start = text.len();
            append_decoded(&self.descriptor, self.rest.split_to(length), text)?;
            text[start] = separator;
            text.pop();
            return Ok(None);
        };

        text.push(separator);
        if is_new_field {
            text.extend(format!("\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" }).bytes());
        }

        // Skip the entry's key and length, which leaves the nested message.
        let mut entry = self.rest.split_to(length);
        decode_key(&mut entry).and_then(|_| decode_varint(&mut entry)).map_err(internal)?;
        Ok(Some((descriptor, entry)))
    }

    /// Closes the last field, if it is an array of objects.
    fn end_field(&self, text: &mut Vec<u8>) {
        if self
            .last_field
            .as_ref()
            .is_some_and(|field| field.is_list() && field.kind().as_message().is_some())
        {
            text.push(b']');
        }
    }
}

/// The field number and the encoded length of a message's first *entry*. An entry is one key-value
/// pair in protobuf's encoding. A repeated field may have many entries.
fn first_entry(message: &[u8]) -> Option<(u32, usize)> {
    let mut rest = message;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
    Some((number, message.len() - rest.len()))
}

fn append_decoded(descriptor: &MessageDescriptor, message: Bytes, text: &mut Vec<u8>) -> Result<(), Status> {
    reserve_for(&message, text);
    let message = DynamicMessage::decode(descriptor.clone(), message).map_err(internal)?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut serde_json::Serializer::new(text), &options).map_err(internal)
}

/// Reserves space for the JSON text of a message in advance, because a buffer that grows on demand
/// doubles in size. The estimate is 1.4 times the message's size: base64 adds a third, and field
/// names add a little more.
fn reserve_for(message: &[u8], text: &mut Vec<u8>) {
    if text.capacity() - text.len() < message.len() / 3 * 4 {
        text.reserve(message.len() / 5 * 7 + 256);
    }
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

#[test]
fn the_parts_concatenate_to_the_whole_object() {
    use prost::Message;

    use crate::api::etcdserverpb::response_op::Response;
    use crate::api::etcdserverpb::{
        KeyValue, LeaseTimeToLiveResponse, RangeResponse, ResponseOp, TxnResponse,
    };

    let header = Some(Default::default());
    let kv =
        |bytes| KeyValue { key: "k".into(), value: vec![7; bytes].into(), lease: 3, ..Default::default() };
    let range = RangeResponse { header, kvs: [1, 20_000, 0, 20_001].map(kv).into(), more: true, count: 9 };
    let twice = |response| TxnResponse {
        header,
        succeeded: true,
        responses: vec![ResponseOp { response: Some(response) }; 2],
    };
    let nested = twice(Response::ResponseTxn(twice(Response::ResponseRange(range))));
    let keys = LeaseTimeToLiveResponse { id: 1, keys: vec!["".into(), "k".into()], ..Default::default() };

    for (name, message) in
        [("Txn", nested.encode_to_vec()), ("LeaseTimeToLive", keys.encode_to_vec()), ("Put", Vec::new())]
    {
        let descriptor =
            crate::api::DESCRIPTORS.get_message_by_name(&format!("etcdserverpb.{name}Response")).unwrap();
        let mut whole = Vec::new();
        append_decoded(&descriptor, message.clone().into(), &mut whole).unwrap();

        let parts = Vec::from_iter(JsonParts::new(descriptor, message.into()).map(Result::unwrap));
        assert!(parts.concat() == whole && parts.iter().all(|part| part.len() < 30_000), "{name}");
    }
}
