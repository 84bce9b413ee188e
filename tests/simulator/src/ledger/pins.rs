//! Pins (S11): a learner that sends a snapshot pins the slots above it. No leader that knows of the
//! pin lets acceptors drop them.

use std::collections::BTreeMap;

use synod_protocol::message::{Accept, Message, ToProposer};
use synod_protocol::{LearnerId, NodeId, ProposerId, Roster, Slot};

use super::Ledger;
use crate::coverage::{Coverage, Happening};
use crate::plan::Us;
use crate::violation::{Check, check};

/// Which learner sends which snapshot, and which leader knows of its pin.
pub(super) struct Pins {
    /// Microseconds for which a learner keeps a snapshot after it sent a chunk of it, however its
    /// clock runs.
    keep_us: Us,
    /// Bytes of values above a snapshot after which the snapshot is dropped.
    budget_bytes: u64,
    /// Whether a leader has ever reported full acceptors. A learner then pins nothing, and may
    /// learn late that there is free space again.
    were_full: bool,
    /// For each learner: the slot of the snapshot of which it last sent a chunk, and when.
    given: BTreeMap<LearnerId, (Slot, Us)>,
    /// Pins that proposers know of, by connected learner.
    heard: BTreeMap<ProposerId, BTreeMap<LearnerId, Pin>>,
}

/// A pin that a proposer knows of.
#[derive(Clone, Copy)]
struct Pin {
    slot: Slot,
    /// The first floor that the proposer stated since. It may have had that floor before.
    stated: Option<Slot>,
}

impl Pins {
    pub(super) fn new(keep_us: Us, budget_bytes: u64) -> Pins {
        Pins { keep_us, budget_bytes, were_full: false, given: BTreeMap::new(), heard: BTreeMap::new() }
    }

    /// A leader reports the acceptors' free space to learners.
    pub(super) fn on_free_space(&mut self, free_bytes: u64) {
        self.were_full |= free_bytes == 0;
    }

    /// A learner has sent a chunk of a snapshot.
    pub(super) fn on_given(&mut self, id: LearnerId, slot: Slot, now: Us) {
        self.given.insert(id, (slot, now));
    }

    /// A learner has started, or installed another learner's state: it sends no snapshot any more.
    pub(super) fn on_dropped(&mut self, id: LearnerId) {
        self.given.remove(&id);
    }
}

impl Pins {
    /// Only members' pins count.
    pub(super) fn regroup(&mut self, now: &Roster) {
        self.heard.values_mut().for_each(|pins| pins.retain(|learner, _| now.contains(*learner)));
    }
}

impl Ledger {
    /// A proposer has started.
    pub(crate) fn on_proposer_started(&mut self, id: ProposerId) {
        self.pins.heard.remove(&id);
    }

    /// A proposer handles an input.
    pub(crate) fn on_heard(&mut self, own: NodeId, from: NodeId, message: &Message) {
        let (NodeId::Proposer(id), NodeId::Learner(from)) = (own, from) else { return };
        let Message::Proposer(ToProposer::Subscribe(subscribe)) = message else { return };
        // Observers pin nothing: a learner that fetches from one may have to start over.
        if self.stores.is_configured(from) {
            let heard = self.pins.heard.entry(id).or_default();
            match (subscribe.pinned, heard.get_mut(&from)) {
                (None, _) => drop(heard.remove(&from)),
                // The snapshot's slot rose: the new pin follows from the old one.
                (Some(slot), Some(pin)) if slot >= pin.slot => pin.slot = slot,
                (Some(slot), _) => drop(heard.insert(from, Pin { slot, stated: None })),
            }
        }
    }

    /// A pin ends with its connection.
    pub(crate) fn on_hung_up(&mut self, own: NodeId, peer: NodeId) {
        if let (NodeId::Proposer(id), NodeId::Learner(peer)) = (own, peer) {
            self.pins.heard.entry(id).or_default().remove(&peer);
        }
    }

    /// A learner reports its pin to proposers. The pin must cover the snapshot that it sends, while
    /// that is wanted and within the budget.
    pub(super) fn on_pinned(&mut self, id: LearnerId, next: Slot, pinned: Option<Slot>, now: Us) -> Check {
        let Some((slot, at)) = self.pins.given.get(&id).copied() else { return Ok(()) };
        let since = self.chosen.range(slot.next()..next.max(slot.next()));
        let bytes: u64 = since.map(|(_, (_, value))| value.len() as u64).sum();
        if now - at > self.pins.keep_us || bytes > self.pins.budget_bytes {
            self.pins.given.remove(&id);
            return Ok(());
        }
        check(self.pins.were_full || pinned.is_some_and(|pinned| pinned <= slot), "S11", || {
            format!("{id} gives the state of slot {slot}, and pins {pinned:?}")
        })
    }

    /// A leader states a floor. It may be above a pin that the leader knows of only if the leader
    /// had that floor before, or an acceptor has it.
    pub(super) fn is_pinned(&mut self, accept: &Accept, seen: &mut Coverage) -> Check {
        let (leader, floor) = (accept.ballot.proposer, accept.floor);
        let (durable, enough) = (self.stores.floor(), self.stores.enough());
        let heard = self.pins.heard.entry(leader).or_default();
        for (learner, pin) in heard {
            let stated = *pin.stated.get_or_insert(floor);
            let max = stated.max(pin.slot.next()).max(durable);
            check(floor <= max, "S11", || {
                format!(
                    "{leader} drops the slots below {floor}, though {learner} has pinned those above {}",
                    pin.slot
                )
            })?;
            if floor == pin.slot.next() && floor <= enough {
                seen.see(Happening::PinHeldFloor);
            }
        }
        Ok(())
    }
}
