//! What an acceptor must not forget: its identity, promise, floor and held prefix, and for each
//! slot its latest vote (a ballot and a value).
//!
//! Durable state changes only in [`Durable::apply`], in service and at recovery alike. A record of
//! votes states the held prefix too. So recovery and the heads of journal segments know it without
//! reading older votes.
//!
//! Upholds S1 (promises never fall, one value per slot and ballot), the acceptor's half of S6 (the
//! held prefix advances only over slots voted at the ballot whose leader states it), S11 (which
//! slots are dropped) and S12 (identity). No message and no file is known here.

pub(crate) mod legacy;
mod reconfig;
mod votes;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize};
use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::message::Formation;
use synod_protocol::wire::Payload;
use synod_protocol::{AcceptorId, Ballot, ClusterId, DiskId, Rosters, Slot, SlotRange, Value};

use crate::record::Record;
use crate::vote::Voted;

/// The durable state without the votes: the head of every journal segment.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Head {
    /// The acceptor that owns the journal.
    pub acceptor: AcceptorId,
    /// The disk's identity (S12). It changes at most twice.
    pub formation: Formation,
    /// Hash of the limits of its cluster.
    pub limits: u64,
    /// The roster in force, and the latest vote for the next roster.
    pub rosters: Rosters,
    /// Number of the last roster in force that this disk knows from before it became a member, or
    /// of the first roster. A later one without this disk means that it was removed.
    pub joined: u64,
    /// The positions of other acceptors' disks (S12).
    pub positions: DiskPositions,
    /// No lower ballot gets a promise or a vote. Never falls.
    pub promised: Ballot,
    /// First slot kept.
    pub floor: Slot,
    /// Every slot up to here is below the floor, or voted on here and chosen. Never falls.
    pub held: Slot,
    /// Highest slot voted on. The slot below the floor if there was no vote.
    pub highest: Slot,
    /// The disk's position: the number of records that it has applied. The handshake reports it.
    pub position: u64,
}

impl Head {
    /// The state of an empty disk.
    pub fn empty(acceptor: AcceptorId) -> Head {
        Head {
            acceptor,
            formation: Formation::Empty,
            limits: 0,
            rosters: Rosters::default(),
            joined: 0,
            positions: DiskPositions::default(),
            promised: Ballot::NONE,
            floor: Slot::FIRST,
            held: Slot::ZERO,
            highest: Slot::ZERO,
            position: 0,
        }
    }

    /// The disk, which must exist, and its position once all applied records are durable.
    pub(crate) fn disk(&self) -> DiskPosition {
        DiskPosition::new(self.formation.disk().unwrap_or(DiskId(0)), self.position)
    }

    /// Applies a record to everything but the votes, which are in [`Durable`].
    ///
    /// # Panics
    /// If the record breaks S1 or S12. Handlers never make such a record, so either the journal or
    /// this code is wrong.
    pub fn apply(&mut self, record: &Record) {
        self.position += 1;
        match record {
            Record::Prepared { formation, disk } => {
                assert!(self.formation == Formation::Empty, "S12: prepared twice, was {:?}", self.formation);
                self.formation = Formation::Prepared { formation: *formation, disk: *disk };
            }
            Record::Opened { disks, cluster } => match self.formation {
                Formation::Prepared { formation, disk } => {
                    self.apply_opened(disk, *cluster, formation, disks)
                }
                _ => panic!("S12: opened without being prepared, was {:?}", self.formation),
            },
            Record::Promised { ballot } => votes::apply_promise(self, *ballot),
            Record::Voted { ballot, held, entries } => votes::apply_votes(self, *ballot, *held, entries),
            Record::Truncated { floor } => {
                assert!(*floor > self.floor, "S11: the floor falls from {} to {floor}", self.floor);
                self.floor = *floor;
                // All slots below the floor are chosen and voted on by a quorum, even if this
                // acceptor has no votes for them.
                self.held = self.held.max(floor.previous());
                self.highest = self.highest.max(floor.previous());
            }
            Record::Readmitted { admit } => self.apply_readmitted(*admit),
            Record::Reached { rows } => self.apply_rows(rows),
            Record::Replaced { .. } => {}
            Record::Entered { admission, cluster } => self.apply_entered(admission, *cluster),
            Record::Joined { disk, cluster, limits, rosters } => {
                assert!(self.formation.cluster().is_none(), "S12: joined twice, was {:?}", self.formation);
                self.formation = Formation::Open { disk: *disk, cluster: *cluster };
                (self.limits, self.joined, self.rosters) = (*limits, rosters.now.number, rosters.clone());
            }
            Record::Rosters { rosters } => self.apply_rosters(rosters),
            Record::Positions { positions } => drop(self.positions.merge(positions)),
        }
    }
}

impl Payload for Head {
    fn values<'a>(&'a self, _visit: &mut dyn FnMut(&'a Value)) {}
    fn values_mut(&mut self, _visit: &mut dyn FnMut(&mut Value)) {}
}

/// An acceptor's durable state. Two are equal if the votes are, whether their values are in memory
/// or on disk.
#[derive(Clone, Debug)]
pub struct Durable {
    head: Head,
    /// The latest vote for each slot from the floor on.
    votes: BTreeMap<Slot, Voted>,
    /// Bytes of the values that are in memory.
    memory_bytes: u64,
    /// Of slots up to here, only noops are in memory.
    evicted: Slot,
}

impl PartialEq for Durable {
    fn eq(&self, other: &Durable) -> bool {
        self.head == other.head && self.votes == other.votes
    }
}

impl Eq for Durable {}

impl Hash for Durable {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.head, &self.votes).hash(state);
    }
}

impl Durable {
    /// The state of an empty disk.
    pub fn empty(acceptor: AcceptorId) -> Durable {
        Durable::from_head(Head::empty(acceptor))
    }

    /// The state in a segment's head. The votes from the floor on follow as records.
    pub(crate) fn from_head(head: Head) -> Durable {
        Durable { head, votes: BTreeMap::new(), memory_bytes: 0, evicted: Slot::ZERO }
    }

    /// Everything but the votes.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// The cluster's name, once the cluster is open.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.head.formation.cluster()
    }

    /// Bytes of the values that are in memory.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Drops values from memory, lowest slots first, until at most `max_bytes` are left. Call it
    /// only when every applied record is on disk: the values are read from there again.
    pub(crate) fn evict(&mut self, max_bytes: u64) {
        while self.memory_bytes > max_bytes {
            let Some((slot, voted)) = self.votes.range_mut(self.evicted.next()..).next() else { break };
            self.evicted = *slot;
            self.memory_bytes -= voted.value.memory_bytes();
            voted.value.evict();
        }
    }

    /// Applies a record: the one place where durable state changes.
    ///
    /// # Panics
    /// If the record breaks S1, S6, S11 or S12. Handlers never make such a record, so either the
    /// journal or this code is wrong.
    pub fn apply(&mut self, record: &Record) {
        let held_before = self.head.held;
        self.replay(record);
        if let Record::Voted { ballot, held, .. } = record {
            for slot in SlotRange::new(held_before.next(), *held).into_iter().flat_map(SlotRange::slots) {
                let vote = self.votes.get(&slot).map(|vote| vote.ballot);
                assert!(vote == Some(*ballot), "S6: slot {slot} held at {ballot:?}, but voted at {vote:?}");
            }
        }
    }

    /// Applies a record at recovery. Votes that the held prefix covers may be missing: later
    /// records have overwritten them, or dropped them below the floor.
    ///
    /// # Panics
    /// As [`Durable::apply`], but for the held prefix.
    pub fn replay(&mut self, record: &Record) {
        self.head.apply(record);
        self.apply_votes(record);
    }

    /// Applies only the votes of a record that the head already includes.
    pub fn restore(&mut self, record: &Record) {
        self.apply_votes(record);
    }

    fn apply_votes(&mut self, record: &Record) {
        match record {
            Record::Voted { ballot, entries, .. } => {
                let floor = self.head.floor;
                for entry in entries.iter().filter(|entry| entry.slot >= floor) {
                    self.memory_bytes += entry.value.len() as u64;
                    self.evicted = self.evicted.min(entry.slot.previous());
                    let old = self.store_vote(*ballot, entry);
                    self.memory_bytes -= old.map_or(0, |old| old.value.memory_bytes());
                }
            }
            Record::Truncated { floor } => {
                while let Some(lowest) = self.votes.first_entry().filter(|lowest| lowest.key() < floor) {
                    self.memory_bytes -= lowest.remove().value.memory_bytes();
                }
            }
            Record::Prepared { .. }
            | Record::Opened { .. }
            | Record::Promised { .. }
            | Record::Readmitted { .. }
            | Record::Reached { .. }
            | Record::Replaced { .. }
            | Record::Entered { .. }
            | Record::Joined { .. }
            | Record::Rosters { .. }
            | Record::Positions { .. } => {}
        }
    }
}
