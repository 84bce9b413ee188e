//! The core of a recovery: which values follow a state, given the votes of any set of acceptors.
//! Pure, with the argument in numbered steps.
//!
//! It is the rule of Phase 1 ("Paxos Made Simple", section 2.2), applied to acceptors that may be
//! no quorum. So it also says how far the result is certain. Unlike a leader, it fills no gap with
//! a noop: a lost acceptor may have had a value there, on which the later commands depend.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::command::{Call, Command, Operation, commands};
use synod_protocol::message::Promise;
use synod_protocol::{
    AcceptorId, Ballot, DiskPosition, DiskPositions, Revision, Rosters, Slot, Value, Voter,
};

/// An acceptor's latest vote for a slot.
#[derive(Clone, Debug)]
pub(crate) struct Vote {
    pub(crate) ballot: Ballot,
    pub(crate) value: Value,
    /// Whether the acceptor knew this value to be chosen (S6).
    pub(crate) is_held: bool,
}

/// What one acceptor's disk has.
#[derive(Clone, Debug)]
pub struct AcceptorVotes {
    pub(crate) acceptor: AcceptorId,
    pub(crate) disk: DiskPosition,
    /// The positions of the other disks, as far as this one knows them (S12).
    pub(crate) positions: DiskPositions,
    pub(crate) rosters: Rosters,
    /// Every slot up to here is chosen, whether or not its vote is still there.
    pub(crate) held: Slot,
    /// Whether `votes` has every vote above the base. It hasn't if the journal is damaged.
    pub(crate) is_whole: bool,
    pub(crate) votes: BTreeMap<Slot, Vote>,
}

impl AcceptorVotes {
    /// Begins with the first chunk of a running acceptor's votes.
    pub(crate) fn new(acceptor: AcceptorId, chunk: Promise) -> AcceptorVotes {
        let mut all = AcceptorVotes {
            acceptor,
            disk: chunk.disk,
            positions: chunk.positions.clone(),
            rosters: (*chunk.rosters).clone(),
            held: Slot::ZERO,
            is_whole: false,
            votes: BTreeMap::new(),
        };
        all.extend(chunk);
        all
    }

    /// Adds the next chunk.
    pub(crate) fn extend(&mut self, chunk: Promise) {
        (self.held, self.is_whole) = (chunk.held, chunk.complete);
        for vote in chunk.votes {
            let is_held = vote.slot <= chunk.held;
            self.votes.insert(vote.slot, Vote { ballot: vote.ballot, value: vote.value, is_held });
        }
    }

    /// Whether `known` or the disk's own record shows that it was rolled back (S12).
    pub(crate) fn is_rolled_back(&self, known: &DiskPositions) -> bool {
        known.rolled_back_from(self.disk).is_some()
            || self.positions.all().any(|disk| disk.id == self.disk.id)
    }
}

/// What the votes add to a base.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Choice {
    /// The values of the slots after the base, in order, up to the first slot without a vote.
    pub values: Vec<Value>,
    /// Up to this slot, the values are those that were chosen. Later ones may never have been.
    pub certain: Slot,
    /// The best vote for each slot after the first gap. These are reported, and not applied.
    pub stranded: Vec<(Slot, Value)>,
    /// Every slot up to here is known to be chosen, even if its value is lost.
    pub chosen: Slot,
    /// Whether `values` includes every acknowledged write after the base.
    pub is_complete: bool,
}

/// The revision at which the acceptor's cluster was loaded, if it still has that vote.
pub(crate) fn loaded_revision(acceptor: &AcceptorVotes) -> Option<Revision> {
    let all = acceptor.votes.values().flat_map(|vote| commands(vote.value.bytes()).flatten());
    let ends = all.filter_map(|command| match command {
        // A restore asks which one is under way by an end at the highest revision.
        Command::Call(Call { operation: Operation::RestoreEnd { revision, .. }, .. }) => {
            Some(revision).filter(|revision| revision.0 < u64::MAX)
        }
        _ => None,
    });
    ends.max()
}

/// The positions of all disks, as far as any of `acceptors` knows them.
pub(crate) fn known_positions(acceptors: &[AcceptorVotes]) -> DiskPositions {
    let mut known = DiskPositions::default();
    acceptors.iter().for_each(|acceptor| _ = known.merge(&acceptor.positions));
    known
}

/// The newest rosters that any of these acceptors knows.
pub(crate) fn newest_rosters(acceptors: &[AcceptorVotes]) -> Rosters {
    let mut rosters = Rosters::default();
    acceptors.iter().for_each(|acceptor| _ = rosters.merge(&acceptor.rosters));
    rosters
}

/// Whether the acceptors whose disks are whole are a Phase-1 quorum of the newest rosters that any
/// of them knows, including the next one during a reconfiguration (M5).
pub(crate) fn has_quorum(acceptors: &[AcceptorVotes]) -> bool {
    let rosters = newest_rosters(acceptors);
    let known = known_positions(acceptors);
    let whole = acceptors.iter().filter(|acceptor| acceptor.is_whole && !acceptor.is_rolled_back(&known));
    let voters: BTreeSet<Voter> = whole.map(|acceptor| (acceptor.acceptor, acceptor.disk.id)).collect();
    rosters.is_phase1(&Vec::from_iter(voters))
}

/// The lowest slot for which two acceptors hold different values, with their indices.
pub(crate) fn find_dispute(acceptors: &[AcceptorVotes]) -> Option<([usize; 2], Slot)> {
    let mut first: BTreeMap<Slot, (usize, &Value)> = BTreeMap::new();
    let votes =
        acceptors.iter().enumerate().flat_map(|(index, it)| it.votes.iter().map(move |vote| (index, vote)));
    let disputes = votes.filter(|(_, (_, vote))| vote.is_held).filter_map(|(index, (slot, vote))| {
        let (other, value) = *first.entry(*slot).or_insert((index, &vote.value));
        (*value != vote.value).then_some(([other, index], *slot))
    });
    disputes.min_by_key(|(_, slot)| *slot)
}

/// Chooses the values of the slots after `base`, from the votes of acceptors of one cluster.
pub fn choose(base: Slot, acceptors: &[AcceptorVotes]) -> Choice {
    // 1. Of several votes for a slot, a held one is the chosen value. Otherwise the one at the
    //    highest ballot counts, as in Phase 1. Each ballot had one leader, so it doesn't matter in
    //    which roster the voter was a member.
    let mut best: BTreeMap<Slot, &Vote> = BTreeMap::new();
    // Two held values for one slot mean that a quorum was rolled back, and has chosen anew.
    let mut disputed = BTreeSet::new();
    for (slot, vote) in acceptors.iter().flat_map(|acceptor| acceptor.votes.range(base.next()..)) {
        let best = best.entry(*slot).or_insert(vote);
        if best.is_held && vote.is_held && best.value != vote.value {
            disputed.insert(*slot);
        }
        if (vote.is_held, vote.ballot) > (best.is_held, best.ballot) {
            *best = vote;
        }
    }

    // 2. The values are applied up to the first gap. They are certain up to the first one that no
    //    acceptor holds. It is no proof that a slot lies below some floor: the vote that survives
    //    may be for another value than the one that was chosen and dropped.
    let mut values = Vec::new();
    let mut stranded = Vec::new();
    let mut last = base;
    let mut certain = base;
    for (slot, vote) in best {
        if slot != last.next() {
            stranded.push((slot, vote.value.clone()));
            continue;
        }
        if certain == last && vote.is_held && !disputed.contains(&slot) {
            certain = slot;
        }
        last = slot;
        values.push(vote.value.clone());
    }

    // 3. A Phase-1 quorum has a vote for every chosen slot above its held prefixes, and the highest
    //    one is the chosen value. A slot without any vote wasn't chosen, so no later one was
    //    applied or acknowledged.
    let chosen = acceptors.iter().map(|acceptor| acceptor.held).fold(base, Slot::max);
    Choice { values, certain, stranded, chosen, is_complete: certain >= chosen && has_quorum(acceptors) }
}

#[cfg(test)]
pub(crate) mod tests;
