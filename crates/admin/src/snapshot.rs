//! Reads a learner's snapshot, which is its whole state at one slot. A backup saves the snapshot as
//! it is, and a gateway translates it into etcd's format.

mod gateway_facts;
mod state_at_slot;
mod transfer;

pub use gateway_facts::GatewayFacts;
pub use state_at_slot::{StateAtSlot, StateFetch, StateFetchError};
pub use transfer::{ChunkReply, SnapshotTransfer};
