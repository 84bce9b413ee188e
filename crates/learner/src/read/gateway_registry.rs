//! The registry through which gateways discover each other. Each gateway registers a descriptor of
//! itself, and receives all registered descriptors.
//!
//! A descriptor isn't replicated state, and normally lasts as long as its connection.
//!
//! A descriptor may also carry the keys with which gateways sign authentication tokens. Those keys
//! exist only in memory. So the last deregistered descriptor that had keys stays in the list, and a
//! restarted gateway can get its keys back from it.
//!
//! The registry also remembers the other gateways that have left, without their keys. From these,
//! `synod status` knows which of the listed addresses were gateways.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bytes::Bytes;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::message::{KeyValue, RangePage};
use synod_protocol::{ClientId, Revision};

/// Maximum number of descriptors.
const MAX_DESCRIPTORS: usize = 1_024;
/// Maximum number of remembered gateways that have left.
const MAX_DEPARTED: usize = 64;
/// Maximum bytes of one descriptor.
const MAX_DESCRIPTOR_BYTES: usize = 2_048;
/// A descriptor that has signing keys ends with this header and a key of `KEY_BYTES`. The header is
/// the tag of protobuf field 1001, followed by the key's length.
const KEY_HEADER: [u8; 3] = [0xca, 0x3e, KEY_BYTES as u8];
const KEY_BYTES: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct GatewayRegistry {
    descriptors: BTreeMap<ClientId, Descriptor>,
    /// The last deregistered descriptor that had signing keys. A zero byte is prepended to it,
    /// which tells the other gateways that its gateway has left.
    last_departed: Option<Descriptor>,
    /// The public parts of the deregistered descriptors, oldest first. Each also begins with a zero
    /// byte.
    departed: VecDeque<Descriptor>,
}

/// An encoded descriptor. It may contain signing keys, which must never be logged.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Descriptor(Bytes);

impl Descriptor {
    fn has_keys(&self) -> bool {
        self.0.split_last_chunk::<KEY_BYTES>().is_some_and(|(before, _)| before.ends_with(&KEY_HEADER))
    }

    /// The leading fields, which are etcd's `Member` message. They have one-byte protobuf tags,
    /// whereas the heartbeat and the keys that follow have longer ones.
    fn public_part(&self) -> &[u8] {
        let mut rest = &self.0[..];
        while let Some(after) = skip_short_field(rest) {
            rest = after;
        }
        &self.0[..self.0.len() - rest.len()]
    }
}

/// The bytes after the first protobuf field, if that field has a one-byte tag.
fn skip_short_field(bytes: &[u8]) -> Option<&[u8]> {
    const VARINT: u8 = 0;
    const LENGTH_DELIMITED: u8 = 2;

    let (tag, rest) = bytes.split_first().filter(|(tag, _)| **tag < 0x80)?;
    let (varint, rest) = rest.split_at(rest.iter().position(|byte| *byte < 0x80)? + 1);
    match tag & 7 {
        VARINT => Some(rest),
        LENGTH_DELIMITED if varint.len() <= 2 => {
            rest.get(varint.iter().rfold(0, |length, byte| (length << 7) | usize::from(byte & 0x7f))..)
        }
        _ => None,
    }
}

impl fmt::Debug for Descriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a descriptor")
    }
}

impl GatewayRegistry {
    /// Registers a gateway's descriptor. Returns all descriptors, in the form of a range query's
    /// result in which each descriptor is a key.
    pub(super) fn register(&mut self, client: ClientId, descriptor: &[u8]) -> RangePage {
        if self.descriptors.len() < MAX_DESCRIPTORS && descriptor.len() <= MAX_DESCRIPTOR_BYTES {
            self.descriptors.insert(client, Descriptor(Bytes::copy_from_slice(descriptor)));
        }
        let stamp = KeyMetadata { created: Revision::ZERO, modified: Revision::ZERO, version: 0 };
        let record = Record { stamp, value: Bytes::new(), lease: None };

        // Gateways poll every second, and don't need the list of those that have left.
        let is_gateway = self.descriptors.get(&client).is_some_and(Descriptor::has_keys);
        let departed = self.departed.range(..if is_gateway { 0 } else { self.departed.len() });
        let descriptors = self.descriptors.values().chain(&self.last_departed).chain(departed);
        let found = Vec::from_iter(
            descriptors
                .map(|Descriptor(descriptor)| KeyValue { key: descriptor.clone(), record: record.clone() }),
        );
        RangePage { revision: Revision::ZERO, count: found.len() as u64, found, next: None }
    }

    pub(super) fn deregister(&mut self, client: ClientId) {
        // Keep only a descriptor that has signing keys. Command-line tools, and gateways of release
        // 0.1.0, register descriptors without keys.
        let Some(descriptor) = self.descriptors.remove(&client).filter(Descriptor::has_keys) else { return };
        let marked = |bytes: &[u8]| Descriptor([&[0], bytes].concat().into());
        self.last_departed = Some(marked(&descriptor.0));

        let public = marked(descriptor.public_part());
        self.departed.retain(|other| *other != public);
        self.departed.push_back(public);
        if self.departed.len() > MAX_DEPARTED {
            self.departed.pop_front();
        }
    }
}
