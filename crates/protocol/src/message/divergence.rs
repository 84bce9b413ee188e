//! The message with which learners detect divergence. All learners must have the same state at a
//! given slot, so they compare hashes of their states.

use serde::{Deserialize, Serialize};

use crate::ids::Slot;

/// A learner periodically sends this message to its peers. It has the sender's state hashes at some
/// slots, and requests the receiver's hashes at others. A learner leaves out any slot whose hash it
/// doesn't have.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StateHashes {
    /// The sender's state hash at each of these slots.
    pub told: Vec<(Slot, u64)>,
    /// The slots for which the sender requests the receiver's state hashes.
    pub asked: Vec<Slot>,
}
