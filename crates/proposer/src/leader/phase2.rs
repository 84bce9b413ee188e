//! The Paxos core, part 10: a leader proposes values and counts votes (Phase 2). Part 1, the
//! outline of the algorithm, is `paxos.rs` in the protocol crate.
//!
//! The leader gives each slot one value, and never changes it within its ballot (S1). Slots that
//! Phase 1 found get the inherited values. New commands get only slots above all of those. A slot
//! is chosen when a Phase-2 quorum of distinct acceptors has voted for it in this ballot (S6).
//!
//! Many slots are in flight at once, and their votes may arrive in any order. The leader announces
//! only the *chosen prefix*: the slot up to which all slots are chosen. It sends that number to the
//! acceptors in every Accept, and the values up to there to the learners in `Chosen` messages.
//!
//! A leader needn't notice that a higher ballot has replaced it. Any Phase-2 quorum includes an
//! acceptor that has promised the higher ballot. That acceptor either voted earlier, and so
//! reported the value to the new leader, or it refuses the Accept.
//!
//! Batching, flow control and retransmission are in `pipeline.rs`.

use std::collections::BTreeMap;

use synod_protocol::message::{Accept, Accepted};
use synod_protocol::value::Entry;
use synod_protocol::{Ballot, Rosters, Slot, Value, Voter};
use tracing::debug;

use crate::election::safe_value::Inheritance;

/// The slots of one ballot, from the end of its Phase 1.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Phase2 {
    ballot: Ballot,
    /// The chosen prefix. It never decreases.
    chosen: Slot,
    /// The first unused slot. Every slot below it is chosen, or is in `in_flight` or `required`.
    next: Slot,
    /// Values that have a slot but haven't been sent yet: the inherited values, and no-ops.
    required: BTreeMap<Slot, Value>,
    /// The slots that were proposed, and aren't in the chosen prefix yet.
    in_flight: BTreeMap<Slot, Proposal>,
    /// The latest values of the chosen prefix, for learners and for acceptors that missed them.
    chosen_values: BTreeMap<Slot, Value>,
}

/// A value that was proposed for a slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Proposal {
    pub(super) value: Value,
    /// The acceptors that have voted for the value in this ballot, each listed once.
    pub(super) voters: Vec<Voter>,
}

impl Phase2 {
    /// Starts from the result of Phase 1 of `ballot`.
    pub(super) fn new(ballot: Ballot, inheritance: Inheritance) -> Phase2 {
        let Inheritance { chosen, entries, next, floor: _ } = inheritance;
        assert!(next > chosen, "S4: new slots from {next}, but chosen up to {chosen}");

        let required = entries.into_iter().map(|entry| (entry.slot, entry.value)).collect();
        Phase2 { ballot, chosen, next, required, in_flight: BTreeMap::new(), chosen_values: BTreeMap::new() }
    }

    /// Proposes the value of the lowest required slot, if there is one.
    pub(super) fn propose_required(&mut self) -> Option<Entry> {
        let (slot, value) = self.required.pop_first()?;
        Some(self.propose(slot, value))
    }

    /// Proposes a new value in the first unused slot. No acceptor of the Phase-1 quorum has voted
    /// there, so no lower ballot can choose a value for it, and any value is safe.
    pub(super) fn propose_new(&mut self, value: Value) -> Entry {
        let slot = self.next;
        self.next = slot.next();
        self.propose(slot, value)
    }

    /// Fills the unused slots up to `slot` with no-ops, because a read is waiting for that slot.
    pub(super) fn fill_up_to(&mut self, slot: Slot) {
        if slot >= self.next {
            self.required.extend((self.next.0..=slot.0).map(|number| (Slot(number), Value::NOOP)));
            self.next = slot.next();
        }
    }

    fn propose(&mut self, slot: Slot, value: Value) -> Entry {
        assert!(slot > self.chosen, "S6: slot {slot} proposed anew though chosen up to {}", self.chosen);
        let proposal = Proposal { value: value.clone(), voters: Vec::with_capacity(4) };
        let old = self.in_flight.insert(slot, proposal);
        assert!(old.is_none(), "S1: slot {slot} proposed twice in one ballot");
        debug!(ballot = %self.ballot, %slot, "accept: proposing a value to the acceptors");
        Entry { slot, value }
    }

    /// Phase 2a: the request to vote for `entries`. It may go to any acceptor, any number of times.
    ///
    /// Each entry must come from a `propose` method, or be a slot of the chosen prefix with its
    /// chosen value. The leader sends entries of the second kind to acceptors that missed them. If
    /// it doesn't have such a value, it fetches the value from an acceptor's held prefix.
    #[inline]
    pub(super) fn accept(&self, entries: Vec<Entry>, floor: Slot) -> Accept {
        Accept { ballot: self.ballot, chosen: self.chosen, floor, entries }
    }

    /// Records the votes in an acceptor's reply.
    pub(super) fn count_votes(&mut self, voter: Voter, accepted: &Accepted) {
        // A vote in another ballot may be for another value.
        if accepted.ballot != self.ballot {
            return;
        }

        for range in accepted.slots.iter().filter(|range| range.first <= range.last) {
            for (slot, proposal) in self.in_flight.range_mut(range.first..=range.last) {
                // A duplicated reply must not count twice.
                if !proposal.voters.contains(&voter) {
                    proposal.voters.push(voter);
                    debug!(ballot = %self.ballot, %slot, from = %voter.0, "accepted: received a vote");
                }
            }
        }
    }

    /// Extends the chosen prefix over each following slot that has a Phase-2 quorum of votes. Calls
    /// `on_chosen` with the value of each such slot.
    pub(super) fn advance_chosen(&mut self, rosters: &Rosters, mut on_chosen: impl FnMut(&Value)) {
        while let Some(lowest) = self.in_flight.first_entry()
            && *lowest.key() == self.chosen.next()
            && rosters.is_phase2(&lowest.get().voters)
        {
            let (slot, Proposal { value, .. }) = lowest.remove_entry();
            self.chosen = slot;
            debug!(ballot = %self.ballot, %slot, "chosen: a quorum has voted for the value");
            on_chosen(&value);
            self.chosen_values.insert(slot, value);
        }
    }

    /// Removes the oldest chosen value from memory. The acceptors still have it.
    pub(super) fn evict_oldest(&mut self) -> Option<Value> {
        self.chosen_values.pop_first().map(|(_, value)| value)
    }

    pub(super) fn ballot(&self) -> Ballot {
        self.ballot
    }

    pub(super) fn chosen(&self) -> Slot {
        self.chosen
    }

    pub(super) fn next_free(&self) -> Slot {
        self.next
    }

    pub(super) fn in_flight(&self) -> &BTreeMap<Slot, Proposal> {
        &self.in_flight
    }

    pub(super) fn chosen_values(&self) -> &BTreeMap<Slot, Value> {
        &self.chosen_values
    }
}
