//! Runs a whole cluster on one host, restarts daemons that die, and injects faults.
//!
//! | module | what it does |
//! |---|---|
//! | [`local_cluster`] | Lays out a cluster, starts its processes, and forms it. Tests and benchmarks use it too. |
//! | [`supervision`] | Polls the processes' status, and restarts those that die. |
//! | [`fault`] | Kills and pauses processes, wipes disks, and degrades disks and links. |
//! | [`network`] | TCP proxies between the processes, for partitions, delays and resets. |
//! | `up`, `control` | A cluster that stays, and the faults that its user causes by hand. |
//! | [`scenario`] | The demo and the soak test: random kills under a workload, and a verdict. |
//! | [`torture`] | Every kind of fault in turn, with a linearizability check of every call. |
//! | [`resource_usage`] | Measures the memory, disk space and descriptors of processes. |
//! | [`timeline`] | The event log of a run. |
//!
//! The supervisor signals only processes that it started. However it ends, no daemon is left
//! behind: each daemon reads from a pipe, its lifeline, whose other end the supervisor holds.
//! Nothing here takes part in the protocol, and no daemon depends on a supervisor.

mod control;
pub mod fault;
pub mod local_cluster;
pub mod network;
pub mod resource_usage;
pub mod scenario;
pub mod supervision;
pub mod timeline;
pub mod torture;
mod up;

pub use control::{ControlCommand, WhichSupervisor};
pub use up::Up;
