//! The benchmarks: each starts a cluster on this host, loads it through the client library, and
//! reports throughput, latency and cost per request. etcd can be measured in the same run, with
//! the same load, in alternating rounds.
//!
//! | module | what it does |
//! |---|---|
//! | [`case`] | Describes what is measured: the topology and the requests. |
//! | [`system`] | Starts the systems under test: Synod, etcd, and a bare pipeline. |
//! | [`load`] | Generates load. |
//! | [`process`], [`syscalls`] | Read what the processes cost: CPU, RSS, disk traffic and system calls. |
//! | [`result`] | Summarizes and compares rounds. |
//! | [`experiment`] | Has one module for each question, such as throughput, failover or overload. |

pub mod case;
pub mod experiment;
pub mod load;
pub mod process;
pub mod result;
pub mod syscalls;
pub mod system;
