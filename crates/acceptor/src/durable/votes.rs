//! The Paxos core, part 6: an acceptor's durable state, and how records change it. The parts are
//! listed in `deploy/docs/architecture.md`.
//!
//! | field | meaning |
//! |---|---|
//! | `head.promised` | The highest ballot that the acceptor has promised or voted in. |
//! | `votes` | For each slot, the ballot and value of the latest vote. |
//! | `head.highest` | The highest slot with a vote. Quorum reads ask for it. |
//! | `head.held` | The held prefix: every slot up to here is chosen, and its vote has the chosen value. |
//!
//! `Durable::apply` calls `apply_promise` for a `Record::Promised`. For a `Record::Voted`, it calls
//! `apply_votes` and `store_vote`. Crash recovery replays the records through the same functions.
//!
//! # The held prefix
//!
//! In "Paxos Made Simple", a promise reports the votes in all slots that the proposer doesn't know
//! to be chosen. A Synod proposer stores no log, so after it starts, that would be every slot.
//! Acceptors therefore track up to which slot the log is chosen, and a promise reports that slot in
//! place of the votes up to it. They also serve the values of those slots to learners and leaders
//! that lack them.
//!
//! Each Accept carries the leader's *chosen prefix*: the slot up to which that leader knows all
//! slots to be chosen. It doesn't say which values were chosen, and an older vote may be for a
//! value that lost. A vote in that leader's own ballot is reliable, however. In its chosen prefix,
//! the only value that a leader ever sends for a slot is the chosen one. So the held prefix grows
//! only over slots whose vote is in the ballot of the Accept.
//!
//! For example, a3 has the held prefix 6, and these votes:
//!
//! | slot | 7 | 8 | 9 |
//! |---|---|---|---|
//! | vote | x in `5.p2` | y in `4.p1` | z in `5.p2` |
//!
//! An Accept of `5.p2` says that the slots up to 9 are chosen. The held prefix becomes 7, and stops
//! there: p2 may have chosen another value w for slot 8 with the votes of a1 and a2. When p2 later
//! sends a3 the value w for slot 8, that vote replaces y, and the held prefix becomes 9.

use std::cell::LazyCell;
use std::cmp::Ordering;
use std::collections::BTreeSet;

use synod_protocol::value::Entry;
use synod_protocol::{Ballot, Slot};

use super::{Durable, Head};
use crate::vote::{StoredVote, Voted};

/// Applies a promise. The promised ballot never decreases (S1).
pub(super) fn apply_promise(head: &mut Head, ballot: Ballot) {
    assert!(ballot > head.promised, "S1: promise {ballot:?} after {:?}", head.promised);
    head.promised = ballot;
}

/// Applies votes to the head. `held` is the held prefix that results from them.
#[inline]
pub(super) fn apply_votes(head: &mut Head, ballot: Ballot, held: Slot, entries: &[Entry]) {
    // An acceptor may vote in a ballot whose Prepare it never received. The vote then counts as a
    // promise too. Otherwise a lower ballot could later overwrite the vote.
    assert!(ballot >= head.promised, "S1: vote at {ballot:?} after promise {:?}", head.promised);
    head.promised = head.promised.max(ballot);

    assert!(held >= head.held, "S6: held prefix falls from {} to {held}", head.held);
    head.held = held;

    let highest = entries.iter().map(|entry| entry.slot).max();
    head.highest = highest.map_or(head.highest, |slot| slot.max(head.highest));
}

impl Durable {
    /// Stores a vote, and returns the one that it replaces. Only a higher ballot may change a
    /// slot's value (S1).
    #[inline]
    pub(super) fn store_vote(&mut self, ballot: Ballot, entry: &Entry) -> Option<Voted> {
        let Entry { slot, value } = entry;
        let old = self.votes.insert(*slot, Voted { ballot, value: StoredVote::Memory(value.clone()) });
        assert!(
            old.as_ref().is_none_or(|old| old.ballot < ballot || old.value.is(value)),
            "S1: two values for slot {slot} at {ballot:?}: {old:?}, then {value:?}"
        );
        old
    }

    /// The latest vote in `slot`.
    pub fn vote(&self, slot: Slot) -> Option<&Voted> {
        // Most lookups are for the newest slot or a later one, and need no search.
        let (newest, vote) = self.votes.last_key_value()?;
        match slot.cmp(newest) {
            Ordering::Greater => None,
            Ordering::Equal => Some(vote),
            Ordering::Less => self.votes.get(&slot),
        }
    }

    /// The latest votes in the slots above `slot`, in slot order.
    pub fn votes_above(&self, slot: Slot) -> impl Iterator<Item = (Slot, &Voted)> {
        self.votes.range(slot.next()..).map(|(slot, voted)| (*slot, voted))
    }

    /// The held prefix after voting for `entries` in `ballot`, whose leader states that all slots
    /// up to `chosen` are chosen. It grows only over slots with a vote in that same ballot.
    pub(crate) fn held_after(&self, ballot: Ballot, chosen: Slot, entries: &[Entry]) -> Slot {
        // The chosen slots usually have their votes already, so this set is seldom built.
        let new_slots = LazyCell::new(|| entries.iter().map(|entry| entry.slot).collect::<BTreeSet<Slot>>());
        let has_vote_in_ballot =
            |slot| self.vote(slot).is_some_and(|vote| vote.ballot == ballot) || new_slots.contains(&slot);

        let mut held = self.head.held;
        while held < chosen && has_vote_in_ballot(held.next()) {
            held = held.next();
        }
        held
    }

    /// The chosen values of consecutive slots from `first` up to `last`. They end at the held
    /// prefix, because a vote above it may be for a value that is never chosen.
    pub fn held_values(&self, first: Slot, last: Slot) -> impl Iterator<Item = (Slot, &StoredVote)> {
        let last = last.min(self.head.held);
        let mut next = first.max(Slot::FIRST);
        std::iter::from_fn(move || {
            let slot = next;
            let voted = (slot <= last).then(|| self.votes.get(&slot)).flatten()?;
            next = slot.next();
            Some((slot, &voted.value))
        })
    }
}
