//! Serializes single values within size limits, and hashes their encodings. [`crate::wire`] builds
//! network frames on top of this module.
//!
//! The format is bincode's, with little-endian integers of fixed width. bincode 2.0.1 is
//! unmaintained (RUSTSEC-2025-0141), so only this module uses it, and always with a size limit. The
//! tests of `wire` check the exact bytes, so bincode can be replaced without changing the format.

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::de::{Decode, Decoder};
pub(crate) use bincode::error::DecodeError;
use bincode::serde::Compat;
use bytes::Bytes;
use serde::de::{DeserializeOwned, Deserializer, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};

/// Maximum bytes of a frame at the start of the handshake, before the peer has identified itself.
pub const CAP_BEFORE_HELLO: usize = 4 << 10;
/// Maximum bytes of the handshake message that lists all members.
pub const CAP_MEMBERS: usize = 64 << 10;
/// Maximum bytes of a frame from a client.
pub const CAP_CLIENT: usize = 8 << 20;
/// Maximum bytes of a frame from an acceptor, proposer or learner.
pub const CAP_PEER: usize = 64 << 20;

const CONFIG: Configuration<LittleEndian, Fixint, Limit<CAP_PEER>> =
    bincode::config::standard().with_little_endian().with_fixed_int_encoding().with_limit();

/// Appends the encoding of `value` to `out`.
pub(crate) fn encode<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    bincode::serde::encode_into_std_write(value, out, CONFIG)
        .expect("writing to memory can't fail, and our types have known lengths");
}

/// Encodes a value that messages carry as opaque bytes, such as a snapshot cursor or a transaction.
pub fn encode_opaque<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    bytes.into()
}

/// Decodes a value from the start of `bytes`. Also returns the number of bytes that were read.
///
/// When the input claims a length, bincode allocates that much memory before it checks whether the
/// bytes really follow. Only its size limit prevents a huge allocation. So the limit is lowered to
/// about the length of `bytes`.
#[inline]
pub(crate) fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), DecodeError> {
    let unused = CAP_PEER.saturating_sub(bytes.len() + CAP_BEFORE_HELLO);
    let decoded = bincode::decode_from_slice_with_context(bytes, CONFIG, unused);
    decoded.map(|(Bounded(value), read)| (value, read))
}

/// Like [`decode_prefix`], for a value that borrows from `bytes`.
#[inline]
pub(crate) fn decode_borrowed_prefix<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
) -> Result<(T, usize), DecodeError> {
    bincode::serde::borrow_decode_from_slice(bytes, CONFIG)
}

/// Decodes a value that takes up all of `bytes`.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, read) = decode_prefix(bytes).ok()?;
    (read == bytes.len()).then_some(value)
}

/// Like [`decode`], for a value that borrows from `bytes`.
pub(crate) fn decode_borrowed<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let (value, read) = decode_borrowed_prefix(bytes).ok()?;
    (read == bytes.len()).then_some(value)
}

/// Decodes a `T` with a lower size limit than `CAP_PEER`. The decoder's context is the difference
/// between the two limits. Those bytes are counted as already read, so only the lower limit
/// remains. Configuring a lower limit isn't practical: it is part of the decoder's type, so every
/// decoder would be compiled once per limit.
struct Bounded<T>(T);

impl<T: DeserializeOwned> Decode<usize> for Bounded<T> {
    fn decode<D: Decoder<Context = usize>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let unused = *decoder.context();
        decoder.claim_bytes_read(unused)?;
        Compat::decode(decoder).map(|Compat(value)| Bounded(value))
    }
}

/// Decodes a list without reserving memory in advance. By default, serde reserves up to 1 MiB for
/// the length that a list claims. Handshake messages use this function, so that unauthenticated
/// peers can't cause such allocations.
pub(crate) fn growing_list<'a, D: Deserializer<'a>, T: Deserialize<'a>>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    struct List<T>(Vec<T>);

    impl<'a, T: Deserialize<'a>> Visitor<'a> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            out.write_str("a sequence")
        }

        fn visit_seq<A: SeqAccess<'a>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    input.deserialize_seq(List(Vec::new()))
}

/// The xxh3-64 hash of these parts in order, each preceded by its length.
pub fn checksum_of(parts: &[&[u8]]) -> u64 {
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.digest()
}

/// The xxh3-128 hash of a value's encoding. It identifies a cluster's fixed parameters or a
/// formation, for example.
pub fn hash_of<T: Serialize>(value: &T) -> u128 {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    xxhash_rust::xxh3::xxh3_128(&bytes)
}
