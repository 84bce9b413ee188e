//! Giving a snapshot to a peer, or to a client that makes a backup, chunk by chunk (I10).
//!
//! The learner keeps one image of its state while anybody fetches it. An image costs next to
//! nothing to take, and the learner goes on applying. If a peer fetches it, acceptors keep the log
//! above it, which the peer needs next (S11; without this, a transfer may never end: Consul's issue
//! 9609). Clients don't need that log. The image is dropped when nobody has asked for a while, or
//! when the log has outgrown its budget: `pin_bytes`, and three times the bytes given so far. So
//! only a transfer that is slower than the log must start over. Peers that have the whole image are
//! followed while they fetch the log ([`Following`]). Absent on purpose: how far each transfer has
//! come. Whoever fetches names the place.

use std::fmt;
use std::hash::{Hash, Hasher};

use bytes::Bytes;
use synod_protocol::message::{NoSnapshot, SnapshotChunk, SnapshotFetch, ToClient, ToLearner};
use synod_protocol::role::{Delay, Misdirected};
use synod_protocol::{NodeId, Slot, wire};
use synod_store::{Cursor, Image, Storage};
use tracing::{info, warn};

use crate::following::Following;
use crate::state::State;
use crate::{Out, Timer};

/// Bytes of log that may be pinned for each byte given. A joining learner never needs more
/// ([`crate::pace`]).
const LOG_BYTES: u64 = 3;

/// The image that others fetch, if any, and the followers.
#[derive(Clone)]
pub(crate) struct Giving<S: Storage> {
    given: Option<Given<S>>,
    /// Peers that have the image, and fetch the log after it.
    pub(crate) following: Following,
}

#[derive(Clone)]
struct Given<S: Storage> {
    image: Image<S::Snapshot>,
    /// Whether anybody has asked for it since the timer was set.
    asked: bool,
    /// Whether a learner has asked for it.
    is_pinned: bool,
    /// Bytes of values applied since it was taken.
    since_bytes: u64,
    /// The furthest place up to which it was given, and the bytes before that place.
    furthest: Cursor,
    given_bytes: u64,
}

/// The values that are compared and hashed. Slot and chain stand for the image.
type Identity = (Slot, u64, bool, bool, u64, u64);

impl<S: Storage> Given<S> {
    fn identity(&self) -> Identity {
        let Given { image, asked, is_pinned, since_bytes, given_bytes, .. } = self;
        (image.applied(), image.chain(), *asked, *is_pinned, *since_bytes, *given_bytes)
    }

    /// A part was given that ends before `next`. A part that is given again doesn't count:
    /// otherwise repeated requests would pin the log for ever.
    fn note_given(&mut self, next: &Cursor, bytes: u64) {
        if *next > self.furthest {
            self.furthest = next.clone();
            self.given_bytes += bytes;
        }
    }

    /// Bytes of values that may be applied before the image is dropped.
    fn budget_bytes(&self, pin_bytes: u64) -> u64 {
        pin_bytes.saturating_add(self.given_bytes.saturating_mul(LOG_BYTES))
    }
}

impl<S: Storage> Giving<S> {
    fn identity(&self) -> (Option<Identity>, &Following) {
        (self.given.as_ref().map(Given::identity), &self.following)
    }

    /// The slot whose image is kept.
    pub(crate) fn slot(&self) -> Option<Slot> {
        self.given.as_ref().map(|given| given.image.applied())
    }

    /// Drops the image.
    pub(crate) fn drop_image(&mut self) {
        self.given = None;
    }

    /// A slot was applied.
    pub(crate) fn note_applied(&mut self, value_bytes: u64, pin_bytes: u64) {
        self.following.note_applied(value_bytes);
        if let Some(given) = &mut self.given {
            given.since_bytes += value_bytes;
            let budget_bytes = given.budget_bytes(pin_bytes);
            if given.since_bytes > budget_bytes {
                warn!(
                    slot = %given.image.applied(),
                    budget_bytes,
                    "the log grew over pin_bytes while a snapshot was fetched: drops the snapshot, and the transfer starts over"
                );
                self.given = None;
            }
        }
    }
}

impl<S: Storage> Default for Giving<S> {
    fn default() -> Self {
        Giving { given: None, following: Following::default() }
    }
}

impl<S: Storage> PartialEq for Giving<S> {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl<S: Storage> Eq for Giving<S> {}

impl<S: Storage> Hash for Giving<S> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl<S: Storage> fmt::Debug for Giving<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Giving").field(&self.identity()).finish()
    }
}

impl<S: Storage> Giving<S> {
    pub(crate) fn on_snapshot_fetch(
        &mut self,
        from: NodeId,
        fetch: SnapshotFetch,
        state: &State<S>,
        effects: &mut Out,
    ) -> Result<(), Misdirected> {
        let SnapshotFetch { slot, least, cursor } = fetch;
        let start = cursor.is_empty();
        let place = if start { Ok(Cursor::start()) } else { wire::decode_place(&cursor) };
        let place =
            place.map_err(|error| Misdirected::new(from, format!("the place of a snapshot: {error}")))?;
        if slot.is_none() && start {
            self.take_image(least, state, effects);
        }
        let kept = self.given.as_mut().filter(|given| {
            let applied = given.image.applied();
            slot.map_or(start && applied >= least, |slot| slot == applied)
        });
        // Nobody gets a state that may be wrong (S7).
        let Some(given) = kept.filter(|_| !state.in_doubt) else {
            answer_no_snapshot(from, NoSnapshot { slot, applied: state.machine.applied() }, effects);
            return Ok(());
        };
        given.asked = true;
        given.is_pinned |= matches!(from, NodeId::Learner(_));
        let chunk = given.image.chunk(&place, state.config.tuning.chunk_bytes);
        let (slot, bytes) = (given.image.applied(), chunk.bytes);
        match (&chunk.next, from) {
            (Some(next), _) => given.note_given(next, bytes.len() as u64),
            (None, NodeId::Learner(peer)) => {
                let budget_bytes = given.budget_bytes(state.config.tuning.pin_bytes);
                self.following.begin(peer, slot, given.since_bytes, budget_bytes);
            }
            (None, NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Client(_)) => {}
        }
        let next = chunk.next.map(|next| wire::encode_place(&next));
        let checksum = SnapshotChunk::checksum(slot, &cursor, &bytes, next.as_deref());
        answer_chunk(from, SnapshotChunk { slot, cursor, bytes, next, checksum }, effects);
        Ok(())
    }

    /// Takes an image of the state, unless there is one of `least` or a later slot already.
    fn take_image(&mut self, least: Slot, state: &State<S>, effects: &mut Out) {
        let kept = self.slot().is_some_and(|slot| slot >= least);
        if kept || state.machine.applied() < least || state.machine.applied() == Slot::ZERO {
            return;
        }
        info!(slot = %state.machine.applied(), "keeps a snapshot to be fetched");
        let image = state.machine.image();
        let (furthest, given_bytes) = (Cursor::start(), 0);
        let (is_pinned, since_bytes) = (false, 0);
        self.given = Some(Given { image, asked: true, is_pinned, since_bytes, furthest, given_bytes });
        effects.set_timer(Timer::Give, Delay::exactly(state.config.tuning.snapshot_keep_ms));
    }

    pub(crate) fn on_give_timer(&mut self, keep_ms: u64, effects: &mut Out) {
        let Some(given) = &mut self.given else { return };
        if std::mem::take(&mut given.asked) {
            effects.set_timer(Timer::Give, Delay::exactly(keep_ms));
        } else {
            info!(slot = %given.image.applied(), "nobody fetches the snapshot: drops it");
            self.drop_image();
        }
    }

    /// The slot above which acceptors must keep the log, for a transfer or for followers.
    pub(crate) fn pinned(&self) -> Option<Slot> {
        let given = self.given.as_ref().filter(|given| given.is_pinned);
        let given = given.map(|given| given.image.applied());
        given.into_iter().chain(self.following.lowest()).min()
    }
}

fn answer_chunk(to: NodeId, chunk: SnapshotChunk, effects: &mut Out) {
    match to {
        NodeId::Learner(peer) => effects.send(peer, ToLearner::SnapshotChunk(chunk)),
        NodeId::Client(client) => effects.send(client, ToClient::SnapshotChunk(chunk)),
        NodeId::Acceptor(_) | NodeId::Proposer(_) => unreachable!("learners and clients ask for snapshots"),
    }
}

fn answer_no_snapshot(to: NodeId, none: NoSnapshot, effects: &mut Out) {
    match to {
        NodeId::Learner(peer) => effects.send(peer, ToLearner::NoSnapshot(none)),
        NodeId::Client(client) => effects.send(client, ToClient::NoSnapshot(none)),
        NodeId::Acceptor(_) | NodeId::Proposer(_) => unreachable!("learners and clients ask for snapshots"),
    }
}

/// The place at which a snapshot begins, on the wire.
pub(crate) const START: Bytes = Bytes::new();
