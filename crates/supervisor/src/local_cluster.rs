//! A cluster whose processes all run on this host. The supervisor, the benchmarks and the tests
//! that run real processes all start their clusters with this module, in these steps:
//!
//! 1. [`Ports`] reserves free ports, and generates the cluster file's list of members.
//! 2. [`LocalCluster::create`] writes that file and creates the directories. For an existing file,
//!    [`LocalCluster::check`] runs the preflight checks instead.
//! 3. [`LocalCluster::command`] returns a daemon's command, to which the caller may add flags and
//!    environment variables. A [`Program`] describes the same command as plain data. The caller can
//!    change its executable or cluster file, or run it under a wrapper such as valgrind.
//! 4. [`OwnedProcess::spawn`] starts a process that the caller polls and stops. `spawn_watched`
//!    starts a process whose exit is reported on a channel.
//! 5. [`LocalCluster::form`] forms (bootstraps) the cluster, and
//!    [`LocalCluster::wait_until_serving`] waits until the cluster serves requests.

mod bootstrap;
mod cluster_file;
mod layout;
mod ports;
mod preflight;
mod process;
mod process_stat;
mod program;
mod role;
mod servers;
mod user_cluster;

pub use cluster_file::EXAMPLE;
pub(crate) use cluster_file::{copy_on_new_ports, read_for_copy, write_cluster_file};
pub use layout::LocalCluster;
pub use ports::Ports;
pub use preflight::LayoutError;
pub use process::{Exit, OwnedProcess};
pub(crate) use process::{WatchedProcess, spawn_watched};
pub(crate) use process_stat::ProcessStat;
pub use program::Program;
pub(crate) use program::{GATEWAY_PROGRAM, gateway_dir};
pub use role::RoleKind;
pub(crate) use servers::Servers;
pub use user_cluster::UserCluster;
