//! Builds the acceptor's replies that carry stored values. Each reply is limited in size, and is
//! called a *chunk*.
//!
//! If a value was evicted from memory, the reply is built with a placeholder for it, called a
//! *hole*. The value is read from the journal just before the reply is sent.

use synod_protocol::message::{Address, Fetch, Fetched, Message, Promise, ToProposer};
use synod_protocol::{ClientId, NodeId, Slot};

use crate::durable::{Durable, Head};

/// The bytes that a slot adds to a chunk besides its value.
pub(crate) const SLOT_OVERHEAD_BYTES: u64 = 64;

/// The holes of a message. Each entry has the hole's index among the message's values, and the slot
/// whose value belongs there.
pub(crate) type Fills = Vec<(usize, Slot)>;

/// The address of an operator's client that has requested this acceptor's votes. The votes are sent
/// to it in a `Promise` message.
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
