//! The connection between two processes, for daemons and clients: handshake, frames in, batched
//! writes out.
//!
//! tokio-util's `LengthDelimitedCodec` reads frames. It checks their length before it takes memory:
//! at most 4 KiB before the hello, then more, depending on the peer. [`synod_protocol::wire`]
//! defines the bytes. Absent on purpose: reconnecting, roles and timers.

mod handshake;
mod keys;
mod members;
mod names;
mod outbox;
mod port;
mod stream;

use futures::StreamExt;
use synod_protocol::events::Aside;
use synod_protocol::hello::Hello;
use synod_protocol::wire::{self, Payload, Release};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

pub use handshake::{
    Arrival, Caller, LinkError, Stream, arrive, ask_back, call, dial, members, serve, stop, within,
};
pub use keys::{
    AUTHORITY, GATEWAY, KeysError, certified_name, certified_until, check_gateway_keys, examine, holder,
    own_user, user_holder,
};
pub use members::{locate, present, reach};
pub use names::connect;
pub use outbox::Outbox;
pub use port::Port;
pub use stream::{Incoming, Outgoing};

/// An established connection.
#[derive(Debug)]
pub struct Link {
    /// The other side's hello.
    pub hello: Hello,
    /// The user whose certificate the caller has, if it may not do everything.
    pub user: Option<String>,
    /// Frames from it.
    pub reader: FrameReader,
    /// Messages to it.
    pub outbox: Outbox,
}

/// A frame that was received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame<M> {
    /// A message, and the bytes of its frame.
    Message(M, usize),
    /// The peer asks whether this process is there. Answer at once, with [`Outbox::answer`].
    Question,
    /// The peer's answer to [`Outbox::ask`].
    Answer,
    /// A viewer asks what a daemon has done, or is told.
    Aside(Aside),
}

/// Frames of one connection, in order.
#[derive(Debug)]
pub struct FrameReader {
    frames: FramedRead<Incoming, LengthDelimitedCodec>,
    /// Whose frames these are.
    release: Release,
}

impl FrameReader {
    /// The next frame that this release knows. Cancel-safe.
    pub async fn frame<M: Payload>(&mut self) -> Result<Frame<M>, LinkError> {
        loop {
            let body = self.frames.next().await.ok_or(LinkError::Closed)??;
            match body[..] {
                [wire::QUESTION] => return Ok(Frame::Question),
                [wire::ANSWER] => return Ok(Frame::Answer),
                _ => {}
            }
            match wire::decode_aside(&body, self.release) {
                Some(Ok(aside)) => return Ok(Frame::Aside(aside)),
                Some(Err(_)) if self.release == Release::Neighbour => continue,
                Some(Err(error)) => return Err(error.into()),
                None => {}
            }
            let bytes = body.len();
            if let Some(message) = wire::decode_message(body.freeze(), self.release)? {
                return Ok(Frame::Message(message, bytes));
            }
        }
    }

    /// The next message. Skips questions and answers whether a process is there. Cancel-safe.
    pub async fn message<M: Payload>(&mut self) -> Result<M, LinkError> {
        loop {
            match self.frame().await? {
                Frame::Message(message, _) => return Ok(message),
                Frame::Question | Frame::Answer | Frame::Aside(_) => {}
            }
        }
    }
}
