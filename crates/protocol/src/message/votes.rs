//! Acceptors' messages to proposers about their votes. Each names the acceptor's disk (S12).

use serde::{Deserialize, Serialize};

use crate::ids::{Ballot, Slot, SlotRange};
use crate::positions::{DiskAt, Positions};
use crate::roster::{Newness, Rosters};
use crate::value::Value;

/// An acceptor's promise, or a chunk of it (S4).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    /// The ballot promised.
    pub ballot: Ballot,
    /// The acceptor's disk.
    pub disk: DiskAt,
    /// How far disks have come, as the acceptor knows (S12).
    pub positions: Positions,
    /// The rosters that the acceptor knows (M5).
    pub rosters: Box<Rosters>,
    /// First slot kept.
    pub floor: Slot,
    /// Held prefix: every slot up to it is below the floor, or held here and known chosen.
    pub held: Slot,
    /// This chunk has every vote above this slot ...
    pub after: Slot,
    /// ... up to this one, included. If `complete`, every vote above `after`.
    pub upto: Slot,
    /// Whether there are no votes above `upto`.
    pub complete: bool,
    /// The votes, in slot order.
    pub votes: Vec<Vote>,
}

/// A vote: the value and the ballot at which it was cast.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vote {
    /// The slot.
    pub slot: Slot,
    /// The ballot of the vote.
    pub ballot: Ballot,
    /// The value voted for.
    pub value: Value,
}

/// Votes cast: exact slots at one ballot (S2).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    /// The ballot.
    pub ballot: Ballot,
    /// The acceptor's disk.
    pub disk: DiskAt,
    /// The slots voted on. Empty in the answer to a heartbeat.
    pub slots: Vec<SlotRange>,
    /// The acceptor's held prefix.
    pub held: Slot,
    /// First slot that it keeps.
    pub floor: Slot,
    /// About how many bytes of votes its disk has room for.
    pub room_bytes: u64,
    /// Which rosters it has recorded.
    pub known: Newness,
}

impl Accepted {
    /// Whether its disk is full. Then it votes on no new slots until there is room.
    pub fn is_full(&self) -> bool {
        self.room_bytes == 0
    }
}
