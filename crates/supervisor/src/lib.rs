//! Starts, watches, kills and restarts the daemons of a cluster on this host, and shows with a demo
//! that it survives.
//!
//! [`policy`] decides (pure, seeded), [`fleet`] holds the processes, [`session`] is the loop around
//! both, and [`watch`] asks the processes for their status. Each [`fault`] is a type of its own.
//! Faults of links act on [`network`], through which the processes then dial each other. A
//! [`trial`] is a run with a new cluster. There are three: [`demo`] kills under a workload and
//! gives a verdict; [`soak`] does so for long, with limits on memory and disk; [`torture`] causes
//! every kind of fault, and checks every call.
//!
//! It signals only processes that it started. No daemon is left behind, however the supervisor
//! ends: each daemon reads from a pipe, its lifeline, whose other end the supervisor holds. Nothing
//! here takes part in the protocol, and no daemon needs it.

pub mod demo;
pub mod fault;
pub mod fleet;
mod gateways;
pub mod layout;
pub mod meter;
pub mod network;
pub mod own;
pub mod policy;
pub mod process;
pub mod session;
pub mod soak;
pub mod timeline;
pub mod torture;
pub mod trial;
pub mod verdict;
pub mod watch;
