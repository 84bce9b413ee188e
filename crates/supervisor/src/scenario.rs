//! A *scenario* is a test run that starts a new cluster, kills its processes at random under a
//! workload, and ends with a verdict (pass or fail).
//!
//! The [`demo`] is short, and kills acceptors. The [`soak`] test is long, kills every role, and
//! also checks limits on memory and disk.

pub mod demo;
mod runner;
mod setup;
pub mod soak;
mod verdict;

pub(crate) use setup::RECOVERY_TIMEOUT;
pub use setup::{Scenario, default_dirs, run_dir_name};
