//! What a process and its host say to each other.
//!
//! A connection begins with the caller's greeting and one reply. It carries messages only from
//! [`Order::Open`] on. The host answers a peer's question whether this process is there by itself,
//! on every connection with two hellos: also on one that isn't open yet.

use synod_protocol::NodeId;
use synod_protocol::hello::{Greeting, SocketAddr};

/// The name of a connection within one process. No name is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(u64);

impl ConnectionId {
    /// The connection of a caller. The host numbers these.
    pub fn of_caller(number: u64) -> ConnectionId {
        ConnectionId(2 * number)
    }

    /// The connection of one of this process's own calls.
    pub(crate) fn of_call(number: u64) -> ConnectionId {
        ConnectionId(2 * number + 1)
    }
}

/// What the host tells a process.
#[derive(Clone, Debug, Hash)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Event<M> {
    /// The process has started.
    Start,
    /// A message has come.
    Message { connection: ConnectionId, message: M },
    /// Somebody calls from this address. With TLS, its certificate has the name in its greeting.
    Called { connection: ConnectionId, from: SocketAddr, greeting: Box<Greeting> },
    /// The reply to an [`Order::Call`].
    Replied { connection: ConnectionId, greeting: Box<Greeting> },
    /// The answer to an [`Order::Ask`].
    Answered { connection: ConnectionId },
    /// A call has failed, or a connection has ended.
    Ended { connection: ConnectionId, why: String },
}

/// What a process tells its host. Every connection ends with `Reply`, `Close` or `HangUp`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Order {
    /// Look this address up, connect, and greet. With TLS, the certificate there must be `to`'s.
    Call { connection: ConnectionId, to: NodeId, address: String, greeting: Box<Greeting> },
    /// Reply to a caller with this hello. `Open` follows.
    Welcome { connection: ConnectionId, greeting: Box<Greeting> },
    /// Reply to a caller, and close the connection.
    Reply { connection: ConnectionId, greeting: Box<Greeting> },
    /// Close a connection that isn't open.
    Close { connection: ConnectionId },
    /// From here on, this connection carries the messages of `node`, which has no other.
    Open { connection: ConnectionId, node: NodeId },
    /// Ask on this node's open connection whether it is there.
    Ask(NodeId),
    /// Close this node's open connection.
    HangUp(NodeId),
}
