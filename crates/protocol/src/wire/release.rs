//! Wire compatibility for rolling upgrades and downgrades: processes of neighbouring releases
//! understand each other.
//!
//! A greeting names the protocol versions that its sender supports. Every change of a message's
//! bytes makes a new version, and messages change in two ways only:
//!
//! 1. A new field is the last one of its message. If the sender doesn't know it, it reads as zeros:
//!    0, `None`, `false`, or an empty list.
//! 2. A new variant (of message, or of anything inside one) is the last one of its enum. A receiver
//!    that doesn't know it ignores the message, as if it were lost.
//!
//! So no process needs to know what an older one understands. Commands and formats on disk change
//! only with the [`ClusterVersion`](crate::ClusterVersion).

use bytes::{Buf, Bytes};
use serde::de::DeserializeOwned;

use super::{MAGIC, Payload, WireError, fill, head_of, malformed, trailer};
use crate::codec;

/// The range of protocol versions that a process supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The oldest one.
    pub oldest: u32,
    /// The newest one.
    pub newest: u32,
}

/// The protocol versions that this release supports.
pub const SUPPORTED_VERSIONS: Versions = Versions { oldest: 19, newest: 20 };

/// Maximum bytes by which a newer release may lengthen a message.
const NEW_FIELDS: usize = 256;

/// The peer's release, which determines how strictly its messages are decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The peer has the same newest protocol version. Every byte must be understood.
    Same,
    /// The peer has an older or newer release.
    Neighbour,
}

/// Reads the magic and the versions of a greeting. Returns the sender's release, and the rest.
pub(super) fn split_versions(body: &[u8]) -> Result<(Release, &[u8]), WireError> {
    let body = trailer::split(body).map_or(body, |(before, _)| before);
    let rest = body.strip_prefix(&MAGIC).ok_or(WireError::NotSynod)?;
    let (newest, rest) = rest.split_first_chunk::<4>().ok_or(WireError::NotSynod)?;
    let (oldest, rest) = rest.split_first_chunk::<4>().ok_or(WireError::NotSynod)?;
    let (newest, oldest) = (u32::from_le_bytes(*newest), u32::from_le_bytes(*oldest));
    if newest < SUPPORTED_VERSIONS.oldest {
        return Err(WireError::Older { newest });
    }
    if oldest > SUPPORTED_VERSIONS.newest {
        return Err(WireError::Newer { oldest });
    }
    Ok((if newest == SUPPORTED_VERSIONS.newest { Release::Same } else { Release::Neighbour }, rest))
}

/// The newest protocol version that the sender of this greeting supports.
pub fn protocol_of_greeting(body: &[u8]) -> Option<u32> {
    Some(u32::from_le_bytes(*body.strip_prefix(&MAGIC)?.first_chunk()?))
}

/// Decodes a message from a peer with the release `from`. `None` if only the peer's release knows
/// that kind of message.
#[inline]
pub fn decode_message<P: Payload>(body: Bytes, from: Release) -> Result<Option<P>, WireError> {
    match from {
        Release::Same => super::decode_frame(body).map(Some),
        Release::Neighbour => decode_neighbours_message(body),
    }
}

#[inline(never)]
fn decode_neighbours_message<P: Payload>(mut body: Bytes) -> Result<Option<P>, WireError> {
    let (head, tail_start) = head_of(&body)?;
    let Ok(mut payload) = decode_grown::<P>(head) else { return Ok(None) };
    body.advance(tail_start);
    let is_complete = fill(&mut payload, &mut body) && payload.adds_up();
    Ok(is_complete.then_some(payload))
}

/// Decodes bytes that may lack trailing fields, which read as zeros, or have unknown ones.
pub(super) fn decode_grown<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let mut longer = Vec::with_capacity(bytes.len() + NEW_FIELDS);
    longer.extend_from_slice(bytes);
    longer.resize(bytes.len() + NEW_FIELDS, 0);
    codec::decode_prefix(&longer).map(|(value, _)| value).map_err(malformed)
}

/// Rewrites the frame at `start` as a later release might send it: with a new field, and preceded
/// by a message of a new kind. Tests run processes in this mode.
pub fn as_next_release(frames: &mut Vec<u8>, start: usize) {
    let frame = frames.split_off(start);
    let (mut length, mut head, rest) = (&frame[..4], &frame[4..8], &frame[8..]);
    const NEW_FIELD: [u8; 8] = [7; 8];
    let longer = |length: u32| (length + NEW_FIELD.len() as u32).to_le_bytes();
    frames.extend_from_slice(&[8, 0, 0, 0, 4, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]);
    frames.extend_from_slice(&longer(length.get_u32_le()));
    frames.extend_from_slice(&longer(head.get_u32_le()));
    frames.extend_from_slice(rest);
    frames.extend_from_slice(&NEW_FIELD);
}
