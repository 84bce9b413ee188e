//! The wire format: frames of messages, greetings, trace and control messages.
//!
//! A frame is `[length: u32][head length: u32][head][tail]`, little-endian. `length` counts the
//! bytes after it. The head is the serialized message, with only the length of each [`Value`]. The
//! tail is the bytes of all values, in order. Decoding is thus zero-copy: a received value shares
//! the memory of its frame, and is never encoded again. Trailing bytes are refused. The golden
//! files in the tests pin the format.

mod page;
mod payload;
mod release;
mod trailer;

use bytes::{Buf, Bytes};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::codec::{self, DecodeError, encode};
pub use crate::codec::{
    CAP_BEFORE_HELLO, CAP_CLIENT, CAP_MEMBERS, CAP_PEER, checksum_of, encode_opaque, hash_of,
};
use crate::control::Control;
use crate::identity::Introduction;
use crate::ids::NodeId;
use crate::message::Message;
use crate::trace::events::TraceMessage;
use crate::transport::handshake::Greeting;
use crate::value::Value;
pub use page::encode_page;
pub use payload::Payload;
pub use release::{
    Release, SUPPORTED_VERSIONS, Versions, as_next_release, decode_message, protocol_of_greeting,
};
pub use trailer::{append_trailer, trailer_of_greeting};

/// The body of a keepalive ping: one byte. Every message is longer.
pub const PING: u8 = b'?';
/// The body of the pong that answers it.
pub const PONG: u8 = b'!';

const MAGIC: [u8; 8] = *b"SYNOD\r\n\0";
/// How the body of a control message begins: an empty head, and a third variant of
/// [`TraceMessage`].
const CONTROL: [u8; 8] = [0, 0, 0, 0, 2, 0, 0, 0];

/// Why bytes were refused.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// Not a message of the expected kind.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// There are bytes after the message.
    #[error("{0} unexpected bytes after the end of a message")]
    Trailing(usize),
    /// The frame is too short.
    #[error("the message is truncated")]
    Short,
    /// The peer isn't a Synod process.
    #[error("the other side isn't a Synod process")]
    NotSynod,
    /// The peer's release is too old.
    #[error(
        "the other side's release is too old: it supports protocol versions up to {newest}, but this \
         process needs at least version {}; upgrade the other side to release 0.1.6 or later, or rebuild \
         it if it is an application",
        SUPPORTED_VERSIONS.oldest
    )]
    Older {
        /// The newest version that the other side speaks.
        newest: u32,
    },
    /// The peer's release is too new.
    #[error(
        "the other side's release is too new: it needs at least protocol version {oldest}, but this \
         process supports versions up to {}; upgrade this program",
        SUPPORTED_VERSIONS.newest
    )]
    Newer {
        /// The oldest version that the other side speaks.
        oldest: u32,
    },
}

/// Fills a message's values from `tail`. False if `tail` is too short.
fn fill<P: Payload>(payload: &mut P, tail: &mut Bytes) -> bool {
    let mut is_complete = true;
    payload.values_mut(&mut |value| is_complete &= value.fill(tail));
    is_complete
}

/// Decodes a body (a frame without its length): `[head length][head][tail]`. No bytes may be left.
#[inline]
pub fn decode_frame<P: Payload>(mut body: Bytes) -> Result<P, WireError> {
    // The head is only borrowed: splitting it off would cost a reference count for each message.
    let (head, tail_start) = head_of(&body)?;
    if let Some(decode) = P::DECODE_SHARED
        && head.len() >= page::MIN_SHARED_BYTES
        && tail_start == body.len()
        && let Some(payload) = decode(&body.slice_ref(head))
    {
        return Ok(payload);
    }
    let mut payload: P = decode_head(head)?;
    body.advance(tail_start);
    match (fill(&mut payload, &mut body), body.len()) {
        (false, _) => Err(WireError::Short),
        (true, 0) if payload.adds_up() => Ok(payload),
        (true, 0) => Err(WireError::Malformed("the lengths in the message are inconsistent".into())),
        (true, left) => Err(WireError::Trailing(left)),
    }
}

/// The head of a body, and the offset at which its tail starts.
#[inline]
fn head_of(body: &[u8]) -> Result<(&[u8], usize), WireError> {
    let Some((length, rest)) = body.split_first_chunk() else { return Err(WireError::Short) };
    let Some(head) = rest.get(..u32::from_le_bytes(*length) as usize) else { return Err(WireError::Short) };
    Ok((head, length.len() + head.len()))
}

/// Appends `[length][head length][head]` of a message's frame to `out`. Calls `tail` with each
/// value; their bytes complete the frame.
pub fn encode_frame<'a>(message: &'a Message, out: &mut Vec<u8>, tail: &mut dyn FnMut(&'a Value)) {
    match message {
        Message::Acceptor(message) => encode_payload_frame(message, out, tail),
        Message::Proposer(message) => encode_payload_frame(message, out, tail),
        Message::Learner(message) => encode_payload_frame(message, out, tail),
        Message::Client(message) => encode_payload_frame(message, out, tail),
    }
}

fn encode_payload_frame<'a, P: Payload>(payload: &'a P, out: &mut Vec<u8>, tail: &mut dyn FnMut(&'a Value)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    let length = encode_body(payload, out, tail);
    let length = u32::try_from(length).expect("chunk limits keep frames far under 4 GiB");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Appends `[head length][head]` to `out`. Calls `tail` with each value; their bytes complete the
/// body. Returns the body's length.
pub fn encode_body<'a, P: Payload>(
    payload: &'a P,
    out: &mut Vec<u8>,
    tail: &mut dyn FnMut(&'a Value),
) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    encode(payload, out);
    let head_length = out.len() - start - 4;
    out[start..start + 4].copy_from_slice(&(head_length as u32).to_le_bytes());
    let mut tail_length = 0;
    payload.values(&mut |value| {
        tail_length += value.len();
        tail(value);
    });
    4 + head_length + tail_length
}

/// Appends the frame of a trace message to `out`. Its head is empty, unlike a role's message's.
pub fn encode_trace(trace: &TraceMessage, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; 8]);
    encode(trace, out);
    let length = u32::try_from(out.len() - start - 4).expect("an answer is far smaller than 4 GiB");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes the body of a trace message's frame; `None` if it is a role's message.
pub fn decode_trace(body: &[u8], from: Release) -> Option<Result<TraceMessage, WireError>> {
    body.strip_prefix(&[0; 4]).map(|trace| decode_from(trace, from))
}

/// Appends the frame of a control message to `out`. It looks like a variant that [`TraceMessage`]
/// lacks, so releases without control messages skip it.
pub fn encode_control(control: &Control, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&CONTROL);
    encode(control, out);
    let length = u32::try_from(out.len() - start - 4).expect("a control message is far smaller than 4 GiB");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes the body of a control message's frame; `None` if it is another kind of frame.
pub fn decode_control(body: &[u8], from: Release) -> Option<Result<Control, WireError>> {
    body.strip_prefix(&CONTROL).map(|control| decode_from(control, from))
}

fn decode_from<T: DeserializeOwned>(bytes: &[u8], from: Release) -> Result<T, WireError> {
    match from {
        Release::Same => decode_head(bytes),
        Release::Neighbour => release::decode_grown(bytes),
    }
}

/// Visits every value of a message, in the order of serialisation.
pub(crate) fn values_mut(message: &mut Message, visit: &mut dyn FnMut(&mut Value)) {
    match message {
        Message::Acceptor(message) => message.values_mut(visit),
        Message::Proposer(message) => message.values_mut(visit),
        Message::Learner(message) => message.values_mut(visit),
        Message::Client(message) => message.values_mut(visit),
    }
}

/// Visits every value of a message, in the order of serialisation.
pub fn values<'a>(message: &'a Message, visit: &mut dyn FnMut(&'a Value)) {
    match message {
        Message::Acceptor(message) => message.values(visit),
        Message::Proposer(message) => message.values(visit),
        Message::Learner(message) => message.values(visit),
        Message::Client(message) => message.values(visit),
    }
}

/// Appends a greeting's frame to `out`: `[length][magic][newest][oldest][greeting]`, with the
/// protocol versions that this process supports.
pub fn encode_greeting(greeting: &Greeting, out: &mut Vec<u8>) {
    encode_greeting_from(SUPPORTED_VERSIONS.oldest, greeting, out);
}

/// Like [`encode_greeting`], for a receiver that must support at least `min_protocol`. An older one
/// doesn't read the greeting, and logs that it needs an upgrade.
pub fn encode_greeting_from(min_protocol: u32, greeting: &Greeting, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&MAGIC);
    let Versions { oldest, newest } = SUPPORTED_VERSIONS;
    out.extend_from_slice(&newest.to_le_bytes());
    out.extend_from_slice(&oldest.max(min_protocol).to_le_bytes());
    encode(greeting, out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Like [`encode_greeting`], for the first greeting to `to`. Roles may share an address, so a
/// request for the roster, which has no field for it, ends with its addressee.
pub fn encode_greeting_to(to: NodeId, greeting: &Greeting, out: &mut Vec<u8>) {
    let start = out.len();
    encode_greeting(greeting, out);
    if let Greeting::AskRosters { .. } = greeting {
        encode(&to, out);
        let length = (out.len() - start - 4) as u32;
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }
}

/// Lets an introduction follow the greeting in the frame at `start`, which is the last one.
pub fn append_introduction(introduction: &Introduction, out: &mut Vec<u8>, start: usize) {
    encode(introduction, out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// The introduction in the body of a greeting's frame, if it has one.
pub fn introduction_of_greeting(body: &[u8]) -> Option<Introduction> {
    let (_, bytes) = release::split_versions(body).ok()?;
    codec::decode_prefix::<(Greeting, Introduction)>(bytes).ok().map(|((_, introduction), _)| introduction)
}

/// The node that the body of a greeting's frame is meant for, if it says so.
pub fn addressee_of_greeting(body: &[u8]) -> Option<NodeId> {
    let (release, bytes) = release::split_versions(body).ok()?;
    match decode_greeting(body).ok()?.0 {
        Greeting::Hello(hello) | Greeting::Stop(hello, _) => Some(hello.to),
        Greeting::AskBack(request) => Some(request.to),
        Greeting::AskRosters { .. } => {
            decode_from::<(Greeting, NodeId)>(bytes, release).ok().map(|(_, to)| to)
        }
        Greeting::Refused(_) | Greeting::Made(_) | Greeting::Rosters(_) => None,
    }
}

/// Decodes the body of a greeting's frame. Also returns how to decode its sender's messages.
pub fn decode_greeting(body: &[u8]) -> Result<(Greeting, Release), WireError> {
    let (release, bytes) = release::split_versions(body)?;
    let greeting =
        decode_from(bytes, release).or_else(|error| match decode_head::<(Greeting, NodeId)>(bytes) {
            Ok((ask @ Greeting::AskRosters { .. }, _addressee)) => Ok(ask),
            Ok(_) | Err(_) => decode_head::<(Greeting, Introduction)>(bytes).map(|(it, _)| it).or(Err(error)),
        })?;
    Ok((greeting, release))
}

/// Appends a command to `out`.
#[cfg(test)]
pub(crate) fn encode_command(command: &crate::command::Command<'_>, out: &mut Vec<u8>) {
    encode(command, out);
}

/// Decodes a command, or a transaction in one; it borrows from `bytes`.
pub fn decode_command<'a, C: Deserialize<'a>>(bytes: &'a [u8]) -> Result<C, WireError> {
    let (command, read) = codec::decode_borrowed_prefix(bytes).map_err(malformed)?;
    if read == bytes.len() { Ok(command) } else { Err(WireError::Trailing(bytes.len() - read)) }
}

/// Decodes the bytes of [`encode_opaque`].
pub fn decode_opaque<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    decode_head(bytes)
}

fn decode_head<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let (value, read) = codec::decode_prefix(bytes).map_err(malformed)?;
    if read == bytes.len() { Ok(value) } else { Err(WireError::Trailing(bytes.len() - read)) }
}

fn malformed(error: DecodeError) -> WireError {
    WireError::Malformed(error.to_string())
}

#[cfg(test)]
mod tests;
