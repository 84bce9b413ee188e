//! What learners keep on their disks: checkpoint files, and stores of the disk engine.
//!
//! A failure prints its seed; `SYNOD_SEED=<seed>` replays it alone.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod checkpoint_files;
mod conversion;
mod corruption;
mod counts;
mod crash;
mod differential;
mod full_disk;
mod history;
mod long_history;
mod long_keys;
mod merges;
mod range_delete;
mod scrub;
#[path = "../../../../tests/src/skip.rs"]
mod skip;
mod slow_history;
mod stores;
#[path = "../../../store/tests/store/support.rs"]
mod support;
mod tombstones;
