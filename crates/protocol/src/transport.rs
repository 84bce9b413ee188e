//! The rules of a connection, without its I/O: the handshake, keepalive pings, the timeouts that
//! derive from measured round trips, and the transfers that suspend them.
//!
//! # Transfers
//!
//! Timeouts derive from round trips, but a megabyte takes four seconds at 2 Mbit/s, and so do the
//! pings and heartbeats behind it. Nobody estimates bandwidth. Instead, a reader whose bytes keep
//! arriving in the middle of a frame reports *progress*: to its own process, and with
//! [`Control::Receiving`](crate::Control::Receiving) to the sender. Both ends then know that a
//! *transfer* is under way on their connection. The peer counts as alive, and nothing is sent to it
//! or requested from it again, since TCP will deliver the first copy. On a quick link, frames
//! arrive whole and none of this runs. Safety doesn't depend on it.
//!
//! # Quiescence
//!
//! Roles repeat their routine messages, because any message may be lost. An open connection loses
//! messages only when its queue overflows, so the host may let roles report changes promptly and
//! repeat unchanged messages seldom, as in the Trickle algorithm (RFC 6206). The leader's
//! heartbeats to the acceptors keep their rate. Safety doesn't depend on this either.

pub mod handshake;
pub mod keepalive;
pub mod timeouts;

use std::time::Duration;

/// A reader reports progress when its reads have ended within a frame for this long, and then at
/// this interval. It is well below the shortest timeout of a request.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(15);

/// A transfer counts as under way for this long after its last progress, which outlasts TCP's
/// recovery from a lost packet.
pub const LINGER: Duration = Duration::from_secs(1);

/// The first version of the wire protocol whose daemons take part in quiescence.
#[doc(hidden)]
pub const QUIESCENCE_PROTOCOL: u32 = 19;
