//! Replies that carry stored values, one chunk at a time.
//!
//! A value that was evicted from memory becomes a *hole* in the message. The hole is filled from
//! the journal when the message is released.

use synod_protocol::message::{Address, Fetch, Fetched, Message, Promise, ToProposer};
use synod_protocol::{ClientId, NodeId, Slot};

use crate::durable::{Durable, Head};

/// The bytes that a slot adds to a chunk besides its value.
pub(crate) const SLOT_OVERHEAD_BYTES: u64 = 64;

/// The holes of a message: the index of each among the message's values, and its slot.
pub(crate) type Fills = Vec<(usize, Slot)>;

/// An operator's client that has requested the votes. It gets them in the form of a promise.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VoteReader(pub(crate) ClientId);

impl From<VoteReader> for NodeId {
    fn from(VoteReader(client): VoteReader) -> NodeId {
        client.into()
    }
}

impl Address for VoteReader {
    type Message = Promise;
    fn wrap(votes: Promise) -> Message {
        Message::Proposer(ToProposer::Promise(votes))
    }
}

/// The reply to a `Fetch`: the requested values that lie in the held prefix and fit in one chunk.
pub(crate) fn fetched(durable: &Durable, fetch: Fetch, chunk_bytes: u64) -> (Fetched, Fills) {
    let (mut values, mut bytes, mut fills) = (Vec::new(), 0, Fills::new());
    for (slot, stored) in durable.held_values(fetch.first, fetch.last) {
        if bytes >= chunk_bytes {
            break;
        }
        bytes += stored.bytes() + SLOT_OVERHEAD_BYTES;
        let value = stored.to_send();
        if value.is_hole() {
            fills.push((values.len(), slot));
        }
        values.push(value);
    }
    let Head { held, floor, .. } = *durable.head();
    (Fetched { first: fetch.first, values, held, floor }, fills)
}
