//! Encodes and decodes the optional [`Trailer`] at the end of a greeting, which is the first frame
//! of a connection. A trailer carries the secret key with which a member authenticates, or a
//! related request or reply.
//!
//! The layout is `[trailer][its length: u16][MARK]`. It is read from the end of the frame, so it
//! doesn't matter what else the frame contains.

use crate::codec;
use crate::member_key::Trailer;

const MARK: [u8; 8] = *b"\0TRAILER";

/// Appends a trailer to the last frame in `out`, which begins at offset `start`, and updates that
/// frame's length.
pub fn append_trailer(trailer: &Trailer, out: &mut Vec<u8>, start: usize) {
    let before = out.len();
    codec::encode(trailer, out);
    out.extend(((out.len() - before) as u16).to_le_bytes());
    out.extend(MARK);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Splits the body of a greeting's frame into the bytes before the trailer, and the trailer's
/// bytes. Returns `None` if there is no trailer.
pub(super) fn split(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, length) = body.strip_suffix(&MARK)?.split_last_chunk()?;
    Some(rest.split_at(rest.len().checked_sub(u16::from_le_bytes(*length).into())?))
}

/// The trailer in the body of a greeting's frame, if it has one.
pub fn trailer_of_greeting(body: &[u8]) -> Option<Trailer> {
    codec::decode_prefix(split(body)?.1).ok().map(|(trailer, _)| trailer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member_key::MemberKey;
    use crate::transport::handshake::Greeting;
    use crate::wire::{decode_greeting, encode_greeting};

    #[test]
    fn a_trailer_has_fixed_bytes_and_leaves_its_greeting_as_it_is() {
        let (greeting, mut frame) = (Greeting::Made(vec![7]), Vec::new());
        encode_greeting(&greeting, &mut frame);
        assert_eq!(trailer_of_greeting(&frame[4..]), None);
        let (key, before) = (Trailer::Key(MemberKey { number: 3, secret: u128::MAX }), frame.len());
        append_trailer(&key, &mut frame, 0);
        assert_eq!(frame[before..], [&[0, 0, 0, 0, 3, 0][..], &[255; 16], b"\x16\0\0TRAILER"].concat());
        assert_eq!(decode_greeting(&frame[4..]).unwrap().0, greeting);
        assert_eq!(trailer_of_greeting(&frame[4..]), Some(key));
        assert_eq!(trailer_of_greeting(&frame[before + 1..]), None);
    }
}
