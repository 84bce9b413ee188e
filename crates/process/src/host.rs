//! The interface between a process, which does no I/O, and its *host*: the daemon or the simulator
//! that performs the I/O. The host passes events in, and executes the commands that come out.
//!
//! A connection begins with a handshake: the dialing side sends one frame, its *greeting*, and gets
//! one reply. The usual greeting is a *hello*, which identifies the sender. The connection carries
//! messages only after [`HostCommand::Open`]. But once hellos have been exchanged, the host answers
//! the peer's pings by itself, even if the connection isn't open yet.

use std::time::Duration;

use synod_protocol::message::Message;
use synod_protocol::transport::handshake::{Greeting, SocketAddr};
use synod_protocol::{Halt, NodeId};

/// The id of a connection within one process. No id is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(u64);

impl ConnectionId {
    /// The id of an inbound connection. The host assigns `number`.
    pub fn inbound(number: u64) -> ConnectionId {
        ConnectionId(2 * number)
    }

    /// The id of a connection that this process initiates.
    pub(crate) fn outbound(number: u64) -> ConnectionId {
        ConnectionId(2 * number + 1)
    }
}

/// An event that the host passes to a process.
#[derive(Clone, Debug, Hash)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum HostEvent<M> {
    /// The process has started.
    Start,
    /// A message has arrived.
    Message { connection: ConnectionId, message: M },
    /// An inbound connection from the address `from` has sent its greeting. With TLS, the host has
    /// checked that the peer's certificate matches the node ID that the greeting claims.
    Called { connection: ConnectionId, from: SocketAddr, greeting: Box<Greeting> },
    /// The reply to a [`HostCommand::Call`].
    Replied { connection: ConnectionId, greeting: Box<Greeting> },
    /// The pong for a [`HostCommand::Ask`].
    Answered { connection: ConnectionId },
    /// A [`HostCommand::Call`] has failed, or a connection has ended.
    Ended { connection: ConnectionId, why: String },
}

/// A command from a process to its host. The process ends every connection with `Reply`, `Close` or
/// `HangUp`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum HostCommand {
    /// Dial: resolve `address`, connect, and send the greeting. With TLS, the peer must present the
    /// certificate of `to`.
    Call { connection: ConnectionId, to: NodeId, address: String, greeting: Box<Greeting> },
    /// Accept an inbound connection, and reply with the hello in `greeting`. `Open` follows.
    Welcome { connection: ConnectionId, greeting: Box<Greeting> },
    /// Reply to an inbound connection, and close it.
    Reply { connection: ConnectionId, greeting: Box<Greeting> },
    /// Close a connection that isn't open.
    Close { connection: ConnectionId },
    /// From here on, this connection carries the messages of `node`. A node has at most one open
    /// connection.
    Open { connection: ConnectionId, node: NodeId },
    /// Ping this node on its open connection.
    Ask(NodeId),
    /// Close this node's open connection.
    HangUp(NodeId),
}

/// The output of one step of the event loop. Any records that the step wrote to disk are already
/// durable.
#[derive(Debug)]
#[must_use]
pub struct StepOutput {
    /// The messages to send. Send each on the open connection of its node, or drop it if there is
    /// none. Execute [`Process::commands`](crate::Process::commands) first.
    pub messages: Vec<(NodeId, Message)>,
    /// The reason why the process must exit, if it must.
    pub halt: Option<Box<Halt>>,
    /// When the step began to write its records to disk, if it had any.
    pub synced_from: Option<Duration>,
    /// When the step's messages were released for sending, after any sync.
    pub at: Duration,
}
