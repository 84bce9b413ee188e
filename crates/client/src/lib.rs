//! The Rust client of Synod, a linearizable key-value store that is replicated by Paxos.
//!
//! # Connect, write and read
//!
//! ```no_run
//! use synod_client::{Client, tokio};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::connect_to("127.0.0.1:7301").await?;
//!     let ports = client.namespace("ports/").json::<u16>();
//!     ports.put("web", 8080).await?;
//!     assert_eq!(ports.get("web").await?, Some(8080));
//!     Ok(client.close().await?)
//! }
//! ```
//!
//! The address of any one member is enough. [`Client::from_env`] takes it from the environment, and
//! [`Client::connect`] takes a cluster file. Create one [`Client`] and clone it: it finds the
//! leader, fails over, and retries each call until it is answered or its deadline comes. Without
//! `async`, use a [`BlockingClient`].
//!
//! A [`Namespace`] has the keys under one prefix. It takes borrowed keys and values, and its values
//! are bytes or any type that serde knows.
//!
//! # Change several keys atomically
//!
//! [`Client::transact`] runs a closure as a serializable transaction, and runs it again after a
//! conflict. For one key there are also [`Namespace::compare_and_swap`] and
//! [`Namespace::counter`].
//!
//! ```no_run
//! # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
//! let (waiting, running) = (client.namespace("waiting/"), client.namespace("running/"));
//! let job = client.transact(async |tx| {
//!     let Some(job) = tx.first(&waiting).await? else { return Ok(None) };
//!     tx.delete(&waiting, &job.key);
//!     tx.put(&running, &job.key, &job.value)?;
//!     Ok(Some(job))
//! }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Follow changes
//!
//! A [`Cache`] is a local copy of a namespace that keeps itself up to date, and says when it may be
//! stale. [`Namespace::watch`] is a [`Stream`](futures::Stream) of every single change. To read
//! several keys of a cache at one revision, take a [`Cache::snapshot`].
//!
//! ```no_run
//! # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
//! let mut flags = client.namespace("flags/").json::<bool>().cache().await?;
//! while flags.get("maintenance")? == Some(true) {
//!     flags.changed().await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Coordinate processes
//!
//! The keys of a [`Lease`] vanish when its process does. [`Client::lock`], [`Client::try_lock`] and
//! [`Client::elect`] build on that. A paused process may not know that it has lost its lock, so
//! fence its writes:
//!
//! ```no_run
//! # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
//! let reports = client.namespace("reports/");
//! let lock = client.lock("reporter", std::time::Duration::from_secs(10)).await?;
//! client.transact(async |tx| {
//!     tx.fence(&lock).await?;
//!     tx.put(&reports, "monday", "all is well")
//! }).await?;
//! # Ok(lock.unlock().await?)
//! # }
//! ```
//!
//! # When a call fails
//!
//! A call ends by its deadline, which is 5 seconds unless [`Client::with_deadline`] sets another.
//! Only waiting for a change, a lock or an election has none. Calls and their deadlines depend on
//! the runtime in which the client was connected, so keep that runtime running.
//!
//! The client's own retries never make a write take effect twice. Yours might, so ask the error:
//!
//! | the error | the call | what to do |
//! |---|---|---|
//! | [`is_retryable`](Error::is_retryable) | had no effect | Call again later. |
//! | [`is_unknown`](Error::is_unknown) | may have written, or may still write | Call [`Client::settle`], and then read. |
//! | any other | had no effect | Read the message: the same call would fail again. |
//!
//! # Cancel safety
//!
//! Every future may be dropped, as in `select!`, and the client stays usable. Unless a method says
//! more, this is what happens:
//!
//! | the future of | if it is dropped |
//! |---|---|
//! | a read, a wait such as `lost` or `changed`, or `settle` | Nothing is lost: it is cancel-safe. |
//! | `next` of a list, a watch, an observer or a stream | No item is lost: it is cancel-safe. |
//! | a write, also a transaction or an addition | It isn't cancel-safe: its outcome is unknown, as above. |
//! | `lock`, `try_lock` or `elect` | It leaves the queue, and nothing is held. |
//! | `unlock`, `resign`, [`Lease::revoke`] or `close` | Once polled, it goes on in the background. |
//!
//! # More
//!
//! The crate `synod-test-cluster` starts a cluster inside a test, and stops and starts its members.
//! The directory `examples` has a program each for service discovery, leader election, a bank, a
//! work queue, and configuration.
//!
//! The calls of [`Client`] itself, such as [`Client::get`], [`Client::txn`], [`Client::list`] and
//! [`Client::watch`], work on whole keys and owned bytes, and expose revisions, ranges and stale
//! reads. [`Client::change_rights`] manages users. [`workload`] puts load on a cluster and checks
//! every reply.

mod admin;
mod auth;
mod background;
mod blocking;
mod cache;
mod client;
mod clock;
mod codec;
mod connect;
mod connect_error;
mod driver;
mod error;
mod fifo_watch;
mod key_bounds;
mod kv;
mod lease;
mod list;
mod namespace;
mod outcome;
mod recipe_error;
mod recipes;
mod restore;
// Public only for the simulator.
#[doc(hidden)]
pub mod session;
mod stream;
mod transaction;
mod watch;
pub mod workload;

pub use auth::Password;
pub use blocking::{Blocking, BlockingClient};
pub use bytes::Bytes;
pub use cache::{Cache, CacheSnapshot};
pub use client::{Client, Options};
pub use codec::{Codec, Encode, Json, Raw};
pub use connect::Endpoints;
pub use connect_error::ConnectError;
#[doc(hidden)]
pub use driver::Crowd;
pub use error::{BoxError, Error};
/// The traits of streams, such as `StreamExt`, for programs that have no such dependency.
pub use futures;
pub use key_bounds::KeyBounds;
pub use lease::Lease;
pub use list::List;
pub use namespace::{Changes, Entry, Namespace};
pub use outcome::{At, CallError, CallResult, Committed, Failure, ReadResult, Response, Results};
pub use recipe_error::RecipeError;
pub use recipes::{Counter, FencingToken, Leader, Leadership, Lock, Observer, Ticket, WaitQueue};
pub use synod_protocol::cluster::{self, Cluster, ClusterError, Limits, Override, Protection, ReadError};
pub use synod_protocol::command::{KeyMetadata, Outcome, Record, Refusal};
pub use synod_protocol::message::{
    Consistency, KeyRange, KeyValue, LeaseInfo, RangePage, WatchCursor, WatchEvent,
};
pub use synod_protocol::{AcceptorId, LearnerId, LeaseId, NodeId, ProposerId, Revision, Slot, rights, txn};
/// The runtime that a client needs, for programs that have none of their own.
pub use tokio;
pub use transaction::Transaction;
pub use watch::Watch;
