//! What every Synod daemon shares: configuration, transport, clock, event loop, data directory,
//! metrics, logging and shutdown.
//!
//! A role's `main.rs` is a few lines around this crate:
//!
//! ```no_run
//! # use synod_daemon::{Arguments, Failure, Setup};
//! #[derive(clap::Parser)]
//! #[command(version, about = "Synod's proposer: the order")]
//! struct Flags {
//!     #[command(flatten)]
//!     daemon: Arguments,
//! }
//!
//! # fn role(_: &Setup) -> Result<(), Failure> { Ok(()) }
//! fn main() -> std::process::ExitCode {
//!     synod_daemon::main(synod_daemon::RoleKind::Proposer, |flags: &Flags| flags.daemon.clone(), |_flags, setup| {
//!         // let role = Proposer::new(.., synod_daemon::random_u64());
//!         // setup.run(role, NothingToPersist)
//! #       role(&setup)
//!     })
//! }
//! ```
//!
//! One thread runs one current-thread tokio runtime. Each step of the event loop takes all input
//! that has arrived, runs the role, syncs its records once, and writes once to each peer.
//! [`synod_process`] decides which peers to dial and to admit, and when; this crate does the I/O.

mod certificate_check;
mod condition;
mod config;
mod data_dir;
mod embedded;
mod event_loop;
mod failure;
mod failure_domain;
mod flight_recorder;
mod gate;
mod health;
mod help;
mod http;
mod inbox;
mod loading;
mod logging;
mod memory;
mod metrics;
mod probes;
mod readiness;
mod restart_check;
mod role_set;
mod scrubber;
mod server_cluster;
mod service;
mod setup;
mod shutdown;
mod slow_requests;
mod startup_check;
mod transport;
mod verdict;

pub use condition::{Condition, RoleReport};
pub use config::{Arguments, ConfigError, LogFormat, RoleKind, tuning_overrides};
pub use data_dir::cluster_version::CLUSTER_VERSION_FILE;
pub use data_dir::cluster_version::read as recorded_cluster_version;
pub use data_dir::tmpfs::refuse_tmpfs;
pub use embedded::serve;
pub use failure::Failure;
pub use gate::{Access, Caller, Gate};
pub use logging::{READY, begin_gateway_log};
pub use memory::{fit_to_memory, memory_gauge};
pub use probes::Probes;
pub use role_set::{RolePort, RoleSet, RoleStop};
pub use scrubber::find_corrupt_files;
pub use service::Service;
pub use setup::{Setup, begin_server, inherited_umask, main, warn_of_settings};
pub use startup_check::{Checked, NextStart, StartupCheck, check_bindable};
pub use synod_link::host;
pub use synod_process::Maintenance;

/// 64 random bits, for an incarnation or a disk id.
pub fn random_u64() -> u64 {
    host::random()
}

#[cfg(test)]
mod tests;
