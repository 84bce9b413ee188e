//! Ids of nodes, ballots, slots, clusters and disks. Each has its own type.
//!
//! Node ids print as `a1 p2 l3 c7`, ballots as `5.p2`, slots as numbers. A ballot belongs to one
//! incarnation of one proposer (S5).

mod ballot;

use std::fmt;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

pub use ballot::Ballot;

/// Implements `Debug` by `Display`.
macro_rules! debug_as_display {
    ($($name:ident)+) => {
        $(impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        })+
    };
}

debug_as_display!(AcceptorId ProposerId LearnerId ClientId NodeId Slot Revision SlotRange ClusterId DiskId);

macro_rules! node_id {
    ($(#[$doc:meta])* $name:ident, $variant:ident, $inner:ty, $letter:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($letter, "{}"), self.0)
            }
        }

        impl From<$name> for NodeId {
            fn from(id: $name) -> Self {
                NodeId::$variant(id)
            }
        }
    };
}

node_id!(
    /// An acceptor, from 1.
    AcceptorId, Acceptor, u16, "a");
node_id!(
    /// A proposer, from 1.
    ProposerId, Proposer, u16, "p");
node_id!(
    /// A learner, from 1.
    LearnerId, Learner, u16, "l");
node_id!(
    /// One connection of a client: 64 random bits that the client draws.
    ClientId, Client, u64, "c");

/// Any process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum NodeId {
    /// An acceptor, which holds votes.
    Acceptor(AcceptorId),
    /// A proposer, which orders the commands when it leads.
    Proposer(ProposerId),
    /// A learner, which holds the state.
    Learner(LearnerId),
    /// A client, or the admin command.
    Client(ClientId),
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeId::Acceptor(id) => fmt::Display::fmt(id, f),
            NodeId::Proposer(id) => fmt::Display::fmt(id, f),
            NodeId::Learner(id) => fmt::Display::fmt(id, f),
            NodeId::Client(id) => fmt::Display::fmt(id, f),
        }
    }
}

/// A lease's id. The client that requests the lease draws it at random, so ids don't repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId(pub NonZeroU64);

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl Default for Ballot {
    fn default() -> Ballot {
        Ballot::NONE
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_none() { f.write_str("none") } else { write!(f, "{}.{}", self.round, self.proposer) }
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        if self.is_none() { Ok(()) } else { write!(f, "/{:x}", self.life) }
    }
}

/// A position in the log, from 1. `Slot::ZERO`, the default, stands for the empty log.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Slot(pub u64);

impl Slot {
    /// Before the first slot.
    pub const ZERO: Slot = Slot(0);
    /// The first slot.
    pub const FIRST: Slot = Slot(1);

    /// The slot after this one.
    #[must_use]
    pub fn next(self) -> Slot {
        Slot(self.0 + 1)
    }

    /// The slot before this one. `Slot::ZERO` stays as it is.
    #[must_use]
    pub fn previous(self) -> Slot {
        Slot(self.0.saturating_sub(1))
    }

    /// The slot `count` later. Saturates, so that no number from a message can overflow it.
    #[must_use]
    pub fn plus(self, count: u64) -> Slot {
        Slot(self.0.saturating_add(count))
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A revision: the number of a mutation, from 1, the same at every learner. Zero is the state
/// before the first mutation.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl Revision {
    /// Before the first mutation.
    pub const ZERO: Revision = Revision(0);

    /// The revision of the next mutation.
    #[must_use]
    pub fn next(self) -> Revision {
        Revision(
            self.0.checked_add(1).expect("a log doesn't hold 2^64 mutations, and a restore is refused there"),
        )
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The slots from `first` to `last`, both included. [`SlotRange::new`] never makes an empty one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SlotRange {
    /// First slot of the range.
    pub first: Slot,
    /// Last slot of the range, included.
    pub last: Slot,
}

impl SlotRange {
    /// The range, or nothing if `last` is before `first`.
    pub fn new(first: Slot, last: Slot) -> Option<SlotRange> {
        (first <= last).then_some(SlotRange { first, last })
    }

    /// The slots, in order. Only for ranges that are known to be small.
    pub fn slots(self) -> impl Iterator<Item = Slot> {
        (self.first.0..=self.last.0).map(Slot)
    }

    /// Adds `slot` to `ranges`. Extends the last range if `slot` comes right after it.
    pub fn push(ranges: &mut Vec<SlotRange>, slot: Slot) {
        match ranges.last_mut() {
            Some(range) if range.first <= slot && slot <= range.last => {}
            Some(range) if range.last.next() == slot => range.last = slot,
            Some(_) | None => ranges.push(SlotRange { first: slot, last: slot }),
        }
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// A cluster's id: a hash of the formation's random bits, the fixed parameters and the prepared
/// disks (S12). So processes of two formations never mix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// An acceptor's disk: 64 random bits, drawn when the disk was prepared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DiskId(pub u64);

impl DiskId {
    /// The id of a disk in a cluster that was recovered from the cluster `old`. Its second half is
    /// a checksum of `old` and of the first half, so the members of `old` recognize their successor
    /// from its roster alone.
    pub fn succeeding(old: ClusterId, random: u32) -> DiskId {
        DiskId(u64::from(random) << 32 | u64::from(crate::codec::hash_of(&(old, random)) as u32))
    }

    /// Whether [`DiskId::succeeding`] made this id for `old`.
    pub fn succeeds(self, old: ClusterId) -> bool {
        self == DiskId::succeeding(old, (self.0 >> 32) as u32)
    }
}

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_print_as_the_glossary_says() {
        let ballot = Ballot { round: 5, proposer: ProposerId(2), life: 7 };
        let printed =
            format!("{} {} {} {} {ballot}", AcceptorId(1), ProposerId(2), LearnerId(3), ClientId(7));
        assert_eq!(printed, "a1 p2 l3 c7 5.p2");
    }

    #[test]
    fn s5_ballots_compare_by_round_then_proposer_then_incarnation() {
        let ballot = |round, proposer, life| Ballot { round, proposer: ProposerId(proposer), life };
        assert!(Ballot::NONE < ballot(1, 1, 0));
        assert!(ballot(1, 9, 9) < ballot(2, 1, 0));
        assert!(ballot(2, 1, 9) < ballot(2, 2, 0));
        assert!(ballot(2, 2, 0) < ballot(2, 2, 1));
    }

    #[test]
    fn ranges_join_where_slots_follow_on() {
        let mut ranges = Vec::new();
        for slot in [3, 4, 4, 5, 9, 10, 2] {
            SlotRange::push(&mut ranges, Slot(slot));
        }
        assert_eq!(format!("{ranges:?}"), "[3-5, 9-10, 2]");
    }
}
