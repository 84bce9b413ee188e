//! The rules of a connection, without its I/O: the handshake, keepalive pings, and the timeouts
//! that are derived from measured round trips. Two further mechanisms are described below.
//!
//! # Transfers
//!
//! Timeouts are derived from round trips, and the transport doesn't estimate bandwidth. But a
//! megabyte takes four seconds at 2 Mbit/s, and delays the pings and heartbeats behind it for just
//! as long. That must not look like a failure. So while the bytes of an incomplete frame keep
//! arriving, the receiving end of the connection reports *progress*. It reports both to its own
//! process and, with [`Control::Receiving`](crate::Control::Receiving), to the sender.
//!
//! Both ends then know that a *transfer* is under way on their connection. During a transfer, the
//! peer counts as alive, and messages and requests to it normally aren't repeated, because TCP will
//! deliver the first copy. On a fast link, frames arrive whole, so there are no transfers. Safety
//! doesn't depend on this mechanism.
//!
//! # Quiescence
//!
//! Roles repeat their routine messages, because any message may be lost. But an open connection
//! loses messages only when its queue overflows. So a daemon may allow *quiescence* on a
//! connection: its role then reports changes promptly, and repeats unchanged messages only rarely,
//! as in the Trickle algorithm (RFC 6206). The leader's heartbeats to the acceptors keep their
//! rate. Safety doesn't depend on this mechanism either.

pub mod handshake;
pub mod keepalive;
pub mod timeouts;

use std::time::Duration;

/// The receiving end of a connection reports progress once it has been receiving incomplete frames
/// for this long, and then repeats the report at this interval. The interval is well below the
/// shortest timeout of a request.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(15);

/// A transfer counts as under way for this long after its last progress. This is longer than TCP
/// takes to recover from a lost packet.
pub const LINGER: Duration = Duration::from_secs(1);
