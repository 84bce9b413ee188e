//! What the daemon runs around the deterministic role: the threads and files through which a
//! learner's checkpoints, history and suspected divergence reach the disk.

pub(crate) mod checkpoint_thread;
pub(crate) mod divergence_file;
pub(crate) mod history_thread;
pub(crate) mod legacy_version;
mod rate_limit;
pub(crate) mod restart_files;
