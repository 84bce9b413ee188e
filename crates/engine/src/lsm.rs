//! The disk engine: [`DiskStorage`] implements [`Storage`](synod_store::Storage) on fjall's LSM
//! tree.
//!
//! The engine writes to disk only in checkpoints. Between them, writes collect in an in-memory
//! overlay, which plays the part of a memtable. A checkpoint freezes the overlay, and the state
//! machine continues with a new one. Another thread then flushes the frozen overlay together with
//! the sessions, applied slot, state hash and revision, as one atomic, synced batch
//! ([`Flusher::write_checkpoint`]). A read tries the overlay, then the frozen overlay, then the
//! tree. The tree therefore always holds exactly one checkpoint, which is the complete state at one
//! slot (I10).
//!
//! The engine uses only the `lsm-tree` crate, and not fjall's database layer. If that layer's
//! journal is corrupt, it replays the part before the corruption over newer tables, which yields a
//! wrong state. Here every batch is ingested as new tables, which a manifest lists, so a crash
//! leaves either the last checkpoint or the new one. `lsm-tree` doesn't verify all of its
//! checksums, so `manifest.rs` does that before the tree is opened.
//!
//! Until the first checkpoint is written, the tree's contents aren't a valid state, and [`open`]
//! clears them. This lets a snapshot transfer that is larger than memory spill its keys into a new
//! tree as they arrive.
//!
//! Each block of the tree has a checksum, and so has each record. If a read finds corruption, the
//! process stops and leaves a marker file, so that the next start refuses the store (S3). A corrupt
//! value is never served.
//!
//! The submodules use these terms:
//!
//! - A *store* is a directory that holds one tree.
//! - A *table* is an SSTable. A *run* is a sorted sequence of tables whose keys don't overlap.
//! - A *batch* is one atomic write to the tree, usually a checkpoint.
//! - A *merge* is an LSM compaction. It is unrelated to the compaction of etcd's revisions.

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
mod parallel_io;
mod policy;
pub(crate) mod room;
mod run_heap;
mod sampler;
mod scrub;
mod snapshot;
mod span_counts;
mod storage;
pub(crate) mod stores;
mod tables;
mod tree;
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
pub use tree::{VerifyReport, verify};
