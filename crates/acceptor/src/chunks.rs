//! Pagination of votes, a chunk at a time: in promises to candidates, and as chosen values in reply
//! to a Fetch.
//!
//! Upholds S4 (a promise names the slots that it covers, and has no votes below the floor) and S6
//! (only the held prefix is served). A value that is on disk only becomes a hole in the message,
//! with the slot that fills it.

use synod_protocol::message::{Address, Fetch, Fetched, Message, Promise, ToProposer, Vote};
use synod_protocol::{Ballot, ClientId, NodeId, Slot};

use crate::durable::{Durable, Head};

/// Which values of a message are holes, and the slots that fill them.
pub(crate) type Fills = Vec<(usize, Slot)>;

/// An operator's client that has asked for votes. It reads them as a candidate does.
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

/// The votes above `after` and the held prefix, as many as fit a chunk, and the slots whose
/// values are on disk. The promise names the range that it covers (S4).
pub(crate) fn promise(durable: &Durable, ballot: Ballot, after: Slot, chunk_bytes: u64) -> (Promise, Fills) {
    let held = durable.head().held;
    let after = after.max(held);
    votes(durable, ballot, after, chunk_bytes)
}

/// Like [`promise`], with the votes of the held prefix too.
pub(crate) fn votes(durable: &Durable, ballot: Ballot, after: Slot, chunk_bytes: u64) -> (Promise, Fills) {
    let (floor, held) = (durable.head().floor, durable.head().held);
    let after = after.min(Slot(u64::MAX - 1));
    let mut promise = Promise {
        ballot,
        disk: durable.head().disk(),
        positions: durable.head().positions.clone(),
        rosters: Box::new(durable.head().rosters.clone()),
        floor,
        held,
        after,
        upto: after,
        complete: true,
        votes: Vec::new(),
    };
    let (mut bytes, mut fills) = (0, Fills::new());
    for (slot, voted) in durable.votes_above(after) {
        if bytes >= chunk_bytes {
            promise.complete = false;
            break;
        }
        bytes += voted.value.bytes() + 64;
        promise.upto = slot;
        let value = voted.value.to_send();
        if value.is_hole() {
            fills.push((promise.votes.len(), slot));
        }
        promise.votes.push(Vote { slot, ballot: voted.ballot, value });
    }
    (promise, fills)
}

/// The chosen values that `fetch` asks for, as many as are held and fit a chunk.
pub(crate) fn fetched(durable: &Durable, fetch: Fetch, chunk_bytes: u64) -> (Fetched, Fills) {
    let (mut values, mut bytes, mut fills) = (Vec::new(), 0, Fills::new());
    for (slot, stored) in durable.held_values(fetch.first, fetch.last) {
        if bytes >= chunk_bytes {
            break;
        }
        bytes += stored.bytes() + 64;
        let value = stored.to_send();
        if value.is_hole() {
            fills.push((values.len(), slot));
        }
        values.push(value);
    }
    let Head { held, floor, .. } = *durable.head();
    (Fetched { first: fetch.first, values, held, floor }, fills)
}
