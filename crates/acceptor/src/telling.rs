//! How an acceptor tells its votes, a chunk at a time: in promises to candidates, and as chosen
//! values to whoever fetches them.
//!
//! Upholds S4 (a promise names the slots that it covers, and has no votes below the floor) and S6
//! (only the held prefix is served). A value that is on disk only becomes a hole in the message,
//! with the slot that fills it.

use synod_protocol::message::{AcceptorStatus, Fetch, Fetched, Promise, ToLearner, Vote};
use synod_protocol::roster::Newness;
use synod_protocol::{Ballot, LearnerId, Slot};

use crate::{Acceptor, Head, Out};

/// Which values of a message are holes, and the slots that fill them.
pub(crate) type Fills = Vec<(usize, Slot)>;

impl Acceptor {
    /// The votes above `after` and the held prefix, as many as fit a chunk, and the slots whose
    /// values are on disk. The promise names the range that it covers (S4).
    pub(crate) fn promise_chunk(&self, ballot: Ballot, after: Slot) -> (Promise, Fills) {
        let (floor, held) = (self.durable.head().floor, self.durable.head().held);
        let after = after.max(held);
        let mut promise = Promise {
            ballot,
            disk: self.disk(),
            positions: self.durable.head().positions.clone(),
            rosters: Box::new(self.durable.head().rosters.clone()),
            floor,
            held,
            after,
            upto: after,
            complete: true,
            votes: Vec::new(),
        };
        let (mut bytes, mut fills) = (0, Fills::new());
        for (slot, voted) in self.durable.votes_above(after) {
            if bytes >= self.config.chunk_bytes {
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

    /// Tells a reader the highest slot that it voted on (S10).
    pub(crate) fn on_quorum_read(&self, from: LearnerId, round: u64, known: Newness, effects: &mut Out) {
        let Head { highest, positions, rosters, .. } = self.durable.head();
        let (highest, positions, news) = (*highest, positions.clone(), rosters.news_for(known));
        effects.send(from, ToLearner::QuorumReadReply { round, highest, disk: self.disk(), positions, news });
    }

    pub(crate) fn on_fetch(&self, fetch: Fetch) -> (Fetched, Fills) {
        let (mut values, mut bytes, mut fills) = (Vec::new(), 0, Fills::new());
        for (slot, kept) in self.durable.held_values(fetch.first, fetch.last) {
            if bytes >= self.config.chunk_bytes {
                break;
            }
            bytes += kept.bytes() + 64;
            let value = kept.to_send();
            if value.is_hole() {
                fills.push((values.len(), slot));
            }
            values.push(value);
        }
        let Head { held, floor, .. } = *self.durable.head();
        (Fetched { first: fetch.first, values, held, floor }, fills)
    }

    pub(crate) fn on_status(&self) -> AcceptorStatus {
        AcceptorStatus {
            formation: self.durable.head().formation.clone(),
            promised: self.durable.head().promised,
            silent: self.leader_silent,
            floor: self.durable.head().floor,
            held: self.durable.head().held,
            highest: self.durable.head().highest,
            full: self.room.is_full(),
        }
    }
}
