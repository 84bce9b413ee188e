//! A throw-away Synod cluster inside a test's own process. It needs no installed program and no
//! directory, and the test can crash and restart its members.
//!
//! ```
//! use synod_test_cluster::TestCluster;
//! use synod_test_cluster::synod_client::{AcceptorId, Error, tokio};
//!
//! #[tokio::main(flavor = "current_thread")] // In a test: #[tokio::test]
//! async fn main() -> Result<(), Error> {
//!     let cluster = TestCluster::new();
//!     let client = cluster.client();
//!     let accounts = client.namespace("accounts/").json::<i64>();
//!     cluster.stop(AcceptorId(1));
//!     client.transact(async |tx| {
//!         tx.put(&accounts, "alice", tx.get(&accounts, "alice").await?.unwrap_or(0) - 10)?;
//!         tx.put(&accounts, "bob", tx.get(&accounts, "bob").await?.unwrap_or(0) + 10)
//!     }).await?;
//!     assert_eq!(accounts.get("bob").await?, Some(10));
//!     Ok(())
//! }
//! ```
//!
//! The members are the real acceptors, proposers and learners. Each runs in the daemons' usual
//! event loop, on its own thread. They communicate over loopback ports that the operating system
//! picks, so many tests can run at once. Only the disks are replaced, by memory. The log is never
//! truncated, so a cluster's memory grows with every write. A cluster needs about 80 open files, so
//! it raises the process's soft limit on open files to the hard limit.
//!
//! # In virtual time
//!
//! A [`VirtualCluster`] runs the same code on the test's own thread, over an in-memory network. If
//! tokio's clock is paused (which needs tokio's `test-util` feature), a wait takes almost no real
//! time: only the CPU time for the members' heartbeats. No timeout depends on the machine's load,
//! and the same seed gives the same run.
//!
//! ```
//! use std::time::Duration;
//! use synod_test_cluster::synod_client::{Error, tokio};
//! use synod_test_cluster::{ClientId, VirtualCluster};
//!
//! // In a test: #[tokio::test(start_paused = true)]
//! #[tokio::main(flavor = "current_thread", start_paused = true)]
//! async fn main() -> Result<(), Error> {
//!     let cluster = VirtualCluster::new().await;
//!     let (first, second) = (cluster.client_on(ClientId(1)), cluster.client_on(ClientId(2)));
//!     let lock = first.lock("job", Duration::from_secs(60)).await?;
//!     cluster.isolate(ClientId(1));
//!     lock.lost().await;
//!     let successor = second.lock("job", Duration::from_secs(60)).await?;
//!     assert!(successor.token() > lock.token());
//!     Ok(())
//! }
//! ```

mod cluster;
mod member;
mod roles;
#[cfg(test)]
mod tests;
mod virtual_cluster;

pub use cluster::TestCluster;
/// The client crate, re-exported for tests that don't depend on it directly.
pub use synod_client;
/// Names a host for clients in a [`VirtualCluster`].
pub use synod_protocol::ClientId;
pub use virtual_cluster::{Builder, Link, VirtualCluster};
