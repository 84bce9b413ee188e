//! The disk engine: [`DiskStorage`] implements [`Storage`](synod_store::Storage) on an LSM tree.
//! The tree comes from the crate `lsm-tree`, which is a part of the fjall database.
//!
//! The engine stores new data only in checkpoints. Between them, writes collect in memory, in an
//! *overlay*, which plays the part of a memtable. A checkpoint *freezes* the overlay, and the state
//! machine continues with a new, *live* one. A read tries the live overlay, then the frozen one,
//! and then the tree.
//!
//! Another thread writes the frozen overlay to the tree ([`Flusher::write_checkpoint`]). The same
//! atomic, synced write also stores the sessions, applied slot, state hash and revision. The tree
//! therefore always holds the complete state at one slot (invariant I10 of the specification).
//!
//! The engine doesn't use fjall's database layer, because that layer's journal is unsafe here. If
//! the journal is corrupt, fjall replays its intact beginning over newer data, which yields a wrong
//! state. Instead, each checkpoint is added to the tree as new table files. The checkpoint takes
//! effect when a new *manifest* (the file that lists the tables) includes them, so a crash leaves
//! either the old checkpoint or the new one. `lsm-tree` doesn't verify all of its checksums, so
//! `manifest.rs` does that before the tree is opened.
//!
//! A new tree is an exception to storing data only in checkpoints. A peer's snapshot may be larger
//! than memory, so its keys are *spilled* into a new tree as they arrive. That tree holds no valid
//! state until its first checkpoint is written, and [`open`] clears it after a crash.
//!
//! Each block of the tree has a checksum, and so has each *record* (a key's value and revisions),
//! so a corrupt value is never served. If a read finds corruption, the process normally leaves a
//! marker file and stops. The marker makes the next start refuse the tree (rule S3).
//!
//! The submodules use these terms:
//!
//! - A *store* is a directory that holds one tree.
//! - A *table* is an SSTable. A *run* is a sorted sequence of tables whose keys don't overlap.
//! - A *batch* is one atomic write to the tree, usually a checkpoint.
//! - A *merge* is an LSM compaction. It is unrelated to the compaction of etcd's revisions.

mod background_drop;
mod block_prefix;
mod bulk_load;
pub(crate) mod convert;
mod encoding;
mod error;
mod flush;
mod foreign_files;
mod gaps;
mod internals;
mod key_index;
mod long_keys;
mod manifest;
mod merge;
mod merge_hook;
mod merger;
mod metadata;
mod open;
mod options;
mod overlay;
mod owner;
mod policy;
mod prefetch;
mod reader_pool;
pub(crate) mod room;
mod run_heap;
mod sampler;
mod scrub;
mod snapshot;
mod span_counts;
mod spill_thread;
mod spilled_index;
mod storage;
pub(crate) mod stores;
mod tables;
mod tree;
mod verify;
mod write_lock;

pub use crate::data_dir::STORE_PREFIX;
pub use error::EngineError;
pub use flush::Flusher;
pub use open::open;
pub use options::Options;
pub use owner::{OwnerFile, find_owner};
pub use snapshot::DiskSnapshot;
pub use storage::DiskStorage;
pub use stores::{LsmCheckpointWriter, OpenedDataDir, StoreFactory, open_stores};
pub use verify::{VerifyReport, verify};
