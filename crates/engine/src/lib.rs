//! How a learner's state is stored on disk, for both engines.
//!
//! * Keys in memory: [`files`] writes checkpoints, a whole one and the changes since.
//! * Keys on disk, for data larger than memory: [`stores`] manages LSM trees, one of which has the
//!   state. [`DiskStorage`] implements [`Storage`](synod_store::Storage) with fjall's LSM tree.
//!
//! Both make checkpoints durable by [`CheckpointWriter`]. With both, [`past`] keeps older changes.
//!
//! The disk engine writes to disk only in checkpoints. Between them, writes are collected in
//! memory, in an overlay. A checkpoint freezes the overlay, and the state machine goes on with a
//! new one. Meanwhile another thread writes the frozen overlay to the tree and syncs it, with
//! sessions, applied slot, chain and revision, as one atomic set ([`Vault::keep`]). A read looks
//! into the overlay, then into the frozen one, then into the tree. So the tree always has one whole
//! checkpoint, and a restarted learner learns the rest again.
//!
//! fjall's own database isn't used. If its journal is damaged, it replays the part before the
//! damage over newer tables, and so makes a wrong state. Here, every set of writes becomes new
//! tables, which a manifest names. The tree doesn't check all of its checksums, so `manifest.rs`
//! does before the tree is opened. A crash at any point leaves the last checkpoint or the new one.
//!
//! Before the first checkpoint, nothing in the tree counts, and [`open`] clears it. So a peer's
//! state that is larger than memory can be built in a new tree: its keys are written to the tree as
//! they come, and the first checkpoint makes them count.
//!
//! The tree has checksums of its blocks, and each record has its own. If a read finds damage, the
//! process ends and leaves a note in the store, so that the next start refuses it (S3): a damaged
//! value is never served. Absent on purpose: a thread that writes (the caller has it), and the
//! state machine's rules.

mod base;
mod error;
pub mod files;
mod foreign;
mod gaps;
mod keep;
mod layer;
mod manifest;
mod merged;
mod open;
pub mod past;
mod record;
mod storage;
pub mod stores;
mod tables;
mod threads;
mod vault;

pub use base::{Verified, verify};
pub use error::EngineError;
pub use keep::{CheckpointWriter, Step};
pub use open::{Options, open};
pub use storage::{DiskSnapshot, DiskStorage};
pub use vault::Vault;

#[doc(hidden)]
pub use CheckpointWriter as Keep;
