//! The core of a disaster recovery: picks a value for each slot after the *base* (a surviving
//! state), from the votes of the surviving acceptors. This module does no I/O. The numbered
//! comments in `choose` explain why it is correct.
//!
//! It applies the rule of Phase 1 ("Paxos Made Simple", section 2.2). But the surviving acceptors
//! may not form a quorum, so a picked value may differ from the chosen one. The module therefore
//! also determines up to which slot the values are *certain*, that is, known to have been chosen.
//!
//! Unlike a leader, it stops at a slot without votes, instead of filling the gap with a no-op. A
//! lost acceptor may have had a value for that slot, and later commands may depend on that value.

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
    /// Whether the acceptor knew that this value was chosen. Such a vote is called *held*. It
    /// proves that a quorum has voted for the value in one ballot (safety rule S6).
    pub(crate) is_held: bool,
}

/// The votes and the related state on one acceptor's disk.
#[derive(Clone, Debug)]
pub struct AcceptorVotes {
    pub(crate) acceptor: AcceptorId,
    pub(crate) disk: DiskPosition,
    /// The highest disk position that this acceptor has seen for each other acceptor's disk. A disk
    /// that is now at a lower position was rolled back. The acceptor's own disk is listed only if
    /// the acceptor knows that this disk was rolled back.
    pub(crate) positions: DiskPositions,
    pub(crate) rosters: Rosters,
    /// The held prefix. Every slot up to here is chosen, even if its vote has been discarded.
    pub(crate) held: Slot,
    /// Whether `votes` contains all of the acceptor's votes above the base. This is false if the
    /// acceptor's journal is corrupt, or until the last chunk has been fetched from a running
    /// acceptor.
    pub(crate) is_whole: bool,
    pub(crate) votes: BTreeMap<Slot, Vote>,
}

impl AcceptorVotes {
    /// Starts collecting a running acceptor's votes, which arrive in chunks. `chunk` is the first
    /// one.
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

    /// The rosters that the acceptor knows.
    pub fn rosters(&self) -> &Rosters {
        &self.rosters
    }

    /// Adds the next chunk.
    pub(crate) fn extend(&mut self, chunk: Promise) {
        (self.held, self.is_whole) = (chunk.held, chunk.complete);
        for vote in chunk.votes {
            let is_held = vote.slot <= chunk.held;
            self.votes.insert(vote.slot, Vote { ballot: vote.ballot, value: vote.value, is_held });
        }
    }

    /// Whether this disk was rolled back. Such a disk has lost votes, so it must not count towards
    /// a quorum (safety rule S12). Either of these shows a rollback:
    ///
    /// - `known` has a higher position for this disk than the disk itself has.
    /// - `positions` has an entry for this disk. An acceptor adds that entry when it learns of its
    ///   own rollback.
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
    /// For each slot after the first gap, the value of its best vote: a held vote, or else the vote
    /// with the highest ballot. These values are reported, but not applied.
    pub stranded: Vec<(Slot, Value)>,
    /// Every slot up to here is known to be chosen, even if its value is lost.
    pub chosen: Slot,
    /// Whether `values` includes every acknowledged write after the base.
    pub is_complete: bool,
}

/// For a cluster that was created by a restore or a recovery, the revision at which it finished
/// loading. Returns `None` unless the acceptor still has its vote for the `RestoreEnd` command that
/// ended the load.
pub(crate) fn loaded_revision(acceptor: &AcceptorVotes) -> Option<Revision> {
    let all = acceptor.votes.values().flat_map(|vote| commands(vote.value.bytes()).flatten());
    let ends = all.filter_map(|command| match command {
        // Releases up to 0.1.6 ask which restore is in progress by a `RestoreEnd` with the revision
        // `u64::MAX`, which ends nothing.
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

/// Whether the acceptors form a Phase-1 quorum of the newest roster that any of them knows. During
/// a membership change, a quorum of the next roster is needed too (membership rule M5). An acceptor
/// counts only if all its votes were read and its disk wasn't rolled back.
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
    //    highest ballot wins, as in Phase 1. Each ballot had a single leader, which proposed one
    //    value per slot. So the ballot determines the value, whichever roster the voter was in.
    let mut best: BTreeMap<Slot, &Vote> = BTreeMap::new();
    // A slot is disputed if it has held votes for two different values. This happens if a quorum
    // was rolled back, and then chose another value.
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

    // 2. The values are applied up to the first gap. They are certain as long as each slot has an
    //    undisputed held vote. It isn't enough to know that some value was chosen in the slot, for
    //    example because the slot is below an acceptor's floor. The surviving vote may be for a
    //    different value.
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

    // 3. No acknowledged write is missing if the values are certain up to the highest held prefix,
    //    and the acceptors form a Phase-1 quorum. Above that prefix, the quorum has a vote for
    //    every chosen slot, and the vote with the highest ballot is for the chosen value. So the
    //    first slot without a vote wasn't chosen. Learners apply slots in order, so no later slot
    //    can have been applied or acknowledged.
    let chosen = acceptors.iter().map(|acceptor| acceptor.held).fold(base, Slot::max);
    Choice { values, certain, stranded, chosen, is_complete: certain >= chosen && has_quorum(acceptors) }
}

#[cfg(test)]
pub(crate) mod tests;
