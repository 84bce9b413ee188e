//! A vote. Its value is in memory, or on disk only.
//!
//! Two votes are equal if their ballots and values are, wherever the values are kept. Of a value
//! that is on disk only, length and a 128-bit digest are known: enough to refuse a second,
//! different value (S1). Absent on purpose: reading the value back. [`crate::VoteLog`] does that,
//! when it releases a message with a hole for the value.

use std::hash::{Hash, Hasher};

use synod_protocol::{Ballot, Value};

/// The latest vote for a slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Voted {
    /// The ballot of the vote.
    pub ballot: Ballot,
    /// The value.
    pub value: StoredVote,
}

/// A value that was voted for.
#[derive(Clone, Debug)]
pub enum StoredVote {
    /// The value is in memory.
    Memory(Value),
    /// The value is on disk only.
    Disk {
        /// Length of the value, in bytes.
        bytes: u32,
        /// [`Value::digest`] of the value.
        digest: u128,
    },
}

impl StoredVote {
    /// The value, if it is in memory.
    pub fn in_memory(&self) -> Option<&Value> {
        match self {
            StoredVote::Memory(value) => Some(value),
            StoredVote::Disk { .. } => None,
        }
    }

    /// Whether this is the given value.
    pub fn is(&self, value: &Value) -> bool {
        match self {
            StoredVote::Memory(stored) => stored == value,
            StoredVote::Disk { bytes, digest } => *bytes as usize == value.len() && *digest == value.digest(),
        }
    }

    /// The value for a message, or a hole of its length if it is on disk.
    pub(crate) fn to_send(&self) -> Value {
        match self {
            StoredVote::Memory(value) => value.clone(),
            StoredVote::Disk { bytes, .. } => Value::hole(*bytes),
        }
    }

    /// Length of the value, in bytes.
    pub fn bytes(&self) -> u64 {
        match self {
            StoredVote::Memory(value) => value.len() as u64,
            StoredVote::Disk { bytes, .. } => u64::from(*bytes),
        }
    }

    /// Bytes of the value that are in memory.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.in_memory().map_or(0, |value| value.len() as u64)
    }

    /// Drops the value from memory: it is on disk. A noop takes no memory, and stays.
    pub(crate) fn evict(&mut self) {
        if let StoredVote::Memory(value) = self
            && !value.is_noop()
        {
            *self = StoredVote::Disk { bytes: self.bytes() as u32, digest: self.digest() };
        }
    }

    fn digest(&self) -> u128 {
        match self {
            StoredVote::Memory(value) => value.digest(),
            StoredVote::Disk { digest, .. } => *digest,
        }
    }
}

impl PartialEq for StoredVote {
    fn eq(&self, other: &StoredVote) -> bool {
        match (self, other) {
            (stored, StoredVote::Memory(value)) | (StoredVote::Memory(value), stored) => stored.is(value),
            (StoredVote::Disk { .. }, StoredVote::Disk { .. }) => {
                self.bytes() == other.bytes() && self.digest() == other.digest()
            }
        }
    }
}

impl Eq for StoredVote {}

impl Hash for StoredVote {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.digest().hash(state);
    }
}
