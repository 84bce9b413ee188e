//! The core of a recovery: chooses the values that follow a state, given the votes of any set of
//! acceptors. This module does no I/O. The numbered comments in `choose` explain why it is correct.
//!
//! It applies the rule of Phase 1 ("Paxos Made Simple", section 2.2) to acceptors that may not form
//! a quorum. It therefore also determines up to which slot the result is certain. Unlike a leader,
//! it doesn't fill gaps with no-ops, because a lost acceptor may have had a value in the gap on
//! which later commands depend.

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
    /// Whether the acceptor knew that this value was chosen, which means that a quorum had voted
    /// for it in one ballot (S6).
    pub(crate) is_held: bool,
}

/// The votes and the related state on one acceptor's disk.
#[derive(Clone, Debug)]
pub struct AcceptorVotes {
    pub(crate) acceptor: AcceptorId,
    pub(crate) disk: DiskPosition,
    /// The highest positions of the other disks that this acceptor has seen. They reveal disks that
    /// were rolled back (S12).
    pub(crate) positions: DiskPositions,
    pub(crate) rosters: Rosters,
    /// The held prefix. Every slot up to here is chosen, even if its vote has been discarded.
    pub(crate) held: Slot,
    /// Whether `votes` contains all of the acceptor's votes above the base. This is false if the
    /// journal is corrupt.
    pub(crate) is_whole: bool,
    pub(crate) votes: BTreeMap<Slot, Vote>,
}

impl AcceptorVotes {
    /// Starts collecting a running acceptor's votes, from the first chunk.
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

    /// Whether this disk was rolled back, so that it must not count towards a quorum (S12). Either
    /// `known` has a higher position for the disk, or the disk has recorded its own rollback by
    /// listing itself in `positions`.
    pub(crate) fn is_rolled_back(&self, known: &DiskPositions) -> bool {
        known.rolled_back_from(self.disk).is_some()
            || self.positions.all().any(|disk| disk.id == self.disk.id)
    }
}

/// The values that the surviving votes add to a base, and how certain they are.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Choice {
    /// The values of the slots after the base, in order, up to the first slot without a vote.
    pub values: Vec<Value>,
    /// The values up to this slot are known to have been chosen. Later values may never have been
    /// chosen.
    pub certain: Slot,
    /// The best vote for each slot after the first gap. These votes are reported, but not applied.
    pub stranded: Vec<(Slot, Value)>,
    /// Every slot up to here is known to be chosen, even if its value is lost.
    pub chosen: Slot,
    /// Whether `values` includes every acknowledged write after the base.
    pub is_complete: bool,
}

/// The revision at which the acceptor's cluster finished loading, if the acceptor still has the
/// vote for that `RestoreEnd` command.
pub(crate) fn loaded_revision(acceptor: &AcceptorVotes) -> Option<Revision> {
    let all = acceptor.votes.values().flat_map(|vote| commands(vote.value.bytes()).flatten());
    let ends = all.filter_map(|command| match command {
        // A `RestoreEnd` with the maximum revision doesn't end a restore. It only queries which
        // restore is in progress.
        Command::Call(Call { operation: Operation::RestoreEnd { revision, .. }, .. }) => {
            Some(revision).filter(|revision| revision.0 < u64::MAX)
        }
        _ => None,
    });
    ends.max()
}

/// The highest position of each disk that any of `acceptors` has seen.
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

/// Whether the acceptors whose disks are intact and not rolled back form a Phase-1 quorum of the
/// newest roster that any acceptor knows. During a reconfiguration, the next roster's acceptors are
/// needed too (M5).
pub(crate) fn has_quorum(acceptors: &[AcceptorVotes]) -> bool {
    let rosters = newest_rosters(acceptors);
    let known = known_positions(acceptors);
    let whole = acceptors.iter().filter(|acceptor| acceptor.is_whole && !acceptor.is_rolled_back(&known));
    let voters: BTreeSet<Voter> = whole.map(|acceptor| (acceptor.acceptor, acceptor.disk.id)).collect();
    rosters.is_phase1(&Vec::from_iter(voters))
}

/// Finds the lowest slot for which two acceptors hold different chosen values. Returns the indices
/// of the two acceptors, and the slot.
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
    // 1. If a slot has several votes, a held vote is the chosen value. Otherwise, the vote with the
    //    highest ballot wins, as in Phase 1. Each ballot had a single leader, so it doesn't matter
    //    to which roster the voter belonged.
    let mut best: BTreeMap<Slot, &Vote> = BTreeMap::new();
    // Two different held values for one slot mean that a quorum was rolled back, and then chose
    // another value.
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

    // 2. The values are applied up to the first gap. They are certain up to the first value that no
    //    acceptor holds. A slot isn't certain merely because it is below some acceptor's floor: the
    //    surviving vote may be for a different value than the one that was chosen and then
    //    discarded.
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

    // 3. A Phase-1 quorum has a vote for every chosen slot above its held prefixes, and the vote
    //    with the highest ballot is for the chosen value. A slot without any vote was therefore not
    //    chosen, and no later slot can have been applied or acknowledged.
    let chosen = acceptors.iter().map(|acceptor| acceptor.held).fold(base, Slot::max);
    Choice { values, certain, stranded, chosen, is_complete: certain >= chosen && has_quorum(acceptors) }
}

#[cfg(test)]
pub(crate) mod tests;
