//! How a learner stores its state on disk: two storage engines, and the files of the MVCC history.
//!
//! | module | what it is |
//! |---|---|
//! | [`checkpoint_files`] | the memory engine's durability: full and incremental checkpoint files |
//! | [`lsm`] | the disk engine, for data larger than memory: an LSM tree under an overlay |
//! | [`history`] | the segment files of the MVCC history, which both engines use |
//! | `checkpoint_writer` | [`CheckpointWriter`], the checkpoint interface of both engines |
//! | `conversion` | the choice of an engine, and the move from checkpoint files to an LSM tree |
//! | `integrity` | the interface through which a scrub checks either engine |
//! | `data_dir` | the names in a data directory |
//!
//! Neither engine has a write-ahead log: the acceptors hold the log, and a restarted learner
//! replays it from its last checkpoint. The caller provides the thread that writes.

pub mod checkpoint_files;
mod checkpoint_writer;
pub mod conversion;
mod data_dir;
pub mod history;
pub mod integrity;
pub mod lsm;

pub use checkpoint_writer::{CheckpointStep, CheckpointWriter};
pub use lsm::{DiskSnapshot, DiskStorage, EngineError, Flusher, Options, VerifyReport, open, verify};
