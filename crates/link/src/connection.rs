//! An established connection, and the decoding of the frames that arrive on it.
//!
//! tokio-util's `LengthDelimitedCodec` splits the bytes into frames, and checks each frame's length
//! before it allocates. A frame may normally have 4 KiB until the handshake is complete, in which
//! each side identifies itself with a *hello*. Afterwards the limit is higher, and depends on the
//! kind of peer.
//!
//! While a frame is arriving slowly, the reader regularly reports *progress*, so that the peer
//! isn't taken for dead. See [transfers](synod_protocol::transport#transfers).

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use synod_protocol::rights::Actor;
use synod_protocol::trace::events::TraceMessage;
use synod_protocol::transport::PROGRESS_INTERVAL;
use synod_protocol::transport::handshake::Hello;
use synod_protocol::wire::{self, Payload, Release, WireError};
use synod_protocol::{Control, Introduction, Profile};
use tokio::time::Instant;
use tokio_util::bytes::BytesMut;
use tokio_util::codec::{Decoder, LengthDelimitedCodec};

use crate::error::LinkError;
use crate::outbox::Outbox;
use crate::stream::Reader;
use crate::traffic::Traffic;

/// The initial capacity of the read buffer.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// An established connection.
#[derive(Debug)]
pub struct Link {
    /// The peer's hello.
    pub hello: Hello,
    /// The user named in the peer's certificate. `None` if the peer isn't limited to the
    /// permissions of one user.
    pub user: Option<String>,
    /// Frames from the peer.
    pub reader: FrameReader,
    /// Messages to the peer.
    pub outbox: Outbox,
}

impl Link {
    /// The identity under which the peer's permissions are checked: a user, or an unauthenticated
    /// client. `None` if the peer may do anything.
    pub fn actor(&self) -> Option<Actor> {
        if self.reader.is_anonymous { Some(Actor::Nobody) } else { self.user.clone().map(Actor::User) }
    }

    /// The peer's cluster, if the peer named one in the handshake.
    pub fn profile(&self) -> Option<Profile> {
        self.reader.introduction().and_then(Introduction::profile).or(self
            .hello
            .standing
            .cluster
            .map(Profile::new))
    }
}

/// A frame that was received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame<M> {
    /// A message, and the size of its frame in bytes.
    Message(M, usize),
    /// A keepalive ping. Reply at once, with [`Outbox::push_pong`].
    Question,
    /// The pong for [`Outbox::push_ping`].
    Answer,
    /// A request for the process's trace (its record of recent events), or the reply.
    Aside(TraceMessage),
}

/// The result of `FrameReader::receive`. It extends [`Frame`] with control messages and progress
/// reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Received<M> {
    /// A frame that isn't a control message.
    Frame(Frame<M>),
    /// A control message, and the size of its frame in bytes.
    Control(Box<Control>, usize),
    /// A frame is still arriving, slowly. Report that to the sender with [`Control::Receiving`].
    Progress,
}

/// Splits bytes into frames. Each decoded item is `Some(body)` for a whole frame, or `None` to
/// report progress on an incomplete frame.
#[derive(Debug)]
struct Framing {
    codec: LengthDelimitedCodec,
    /// When to report progress next. Cleared when a read ends exactly at the end of a frame.
    report_at: Option<Instant>,
}

impl Framing {
    /// Called when a read ends in the middle of a frame. Returns whether a progress report is due,
    /// and schedules the next report.
    #[cold]
    fn take_due_report(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.report_at.take_if(|at| *at <= now).is_some();
        self.report_at.get_or_insert(now + PROGRESS_INTERVAL);
        is_due
    }
}

impl Decoder for Framing {
    type Item = Option<BytesMut>;
    type Error = io::Error;

    #[inline]
    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Self::Item>> {
        if buffer.is_empty() {
            self.report_at = None;
            return Ok(None);
        }
        Ok(match self.codec.decode(buffer)? {
            Some(body) => Some(Some(body)),
            None => self.take_due_report().then_some(None),
        })
    }

    /// Ignores an incomplete last frame. It isn't malformed, because a peer may close the
    /// connection at any moment.
    fn decode_eof(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Self::Item>> {
        Ok(self.codec.decode(buffer)?.map(Some))
    }
}

/// Frames of one connection, in order.
#[derive(Debug)]
pub struct FrameReader {
    incoming: Reader,
    framing: Framing,
    /// The bytes that were read, but aren't part of a returned frame.
    buffer: BytesMut,
    /// Whether more bytes must be read before the next attempt to decode. Decoding the same
    /// incomplete frame again could report progress although nothing has arrived.
    needs_bytes: bool,
    /// Whether the peer runs the same release as this process. If it doesn't, some frames that
    /// can't be decoded are skipped instead of causing an error.
    release: Release,
    /// The newest protocol version that the peer supports.
    protocol: u32,
    introduction: Option<Box<Introduction>>,
    /// Whether the peer has only the permissions of an unauthenticated client.
    is_anonymous: bool,
    traffic: Option<Arc<Traffic>>,
}

impl FrameReader {
    /// Creates a reader for the handshake, with the small frame size limit that applies before the
    /// hello.
    pub(crate) fn new(incoming: Reader) -> FrameReader {
        let codec = LengthDelimitedCodec::builder()
            .little_endian()
            .length_field_length(4)
            .max_frame_length(wire::CAP_BEFORE_HELLO)
            .new_codec();
        let capacity = if incoming.is_pipe() { 0 } else { READ_BUFFER_BYTES };
        FrameReader {
            incoming,
            framing: Framing { codec, report_at: None },
            buffer: BytesMut::with_capacity(capacity),
            needs_bytes: true,
            release: Release::Same,
            protocol: wire::SUPPORTED_VERSIONS.newest,
            introduction: None,
            is_anonymous: false,
            traffic: None,
        }
    }

    pub(crate) fn set_max_frame_bytes(&mut self, bytes: usize) {
        self.framing.codec.set_max_frame_length(bytes);
    }

    /// Records what the peer said about itself in the first frame of the handshake.
    pub(crate) fn set_peer(&mut self, release: Release, protocol: u32, introduction: Option<Introduction>) {
        self.introduction = introduction.map(Box::new);
        self.release = release;
        self.protocol = protocol;
    }

    /// The peer's description of its cluster, from the handshake. Clients and older releases send
    /// none.
    pub fn introduction(&self) -> Option<&Introduction> {
        self.introduction.as_deref()
    }

    pub(crate) fn count_in(&mut self, traffic: Option<Arc<Traffic>>) {
        self.traffic = traffic;
    }

    pub(crate) fn set_anonymous(&mut self) {
        self.is_anonymous = true;
    }

    pub(crate) fn incoming(&self) -> &Reader {
        &self.incoming
    }

    /// The bytes that were read, but aren't part of a returned frame.
    pub(crate) fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    /// The next item of [`Framing`]; `None` at the end of the stream. Unlike tokio-util's
    /// `FramedRead`, this lets an in-process pipe hand over its buffer without a copy.
    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Option<BytesMut>>>> {
        loop {
            if self.needs_bytes && ready!(self.incoming.poll_append(context, &mut self.buffer))? == 0 {
                return Poll::Ready(self.framing.decode_eof(&mut self.buffer).transpose());
            }

            let item = self.framing.decode(&mut self.buffer).transpose();
            self.needs_bytes = item.is_none();
            if item.is_some() {
                return Poll::Ready(item);
            }
        }
    }

    /// The next frame's body, undecoded; `None` at the end of the stream.
    pub(crate) async fn next_body(&mut self) -> Option<io::Result<BytesMut>> {
        loop {
            if let Some(body) = poll_fn(|context| self.poll_item(context)).await?.transpose() {
                return Some(body);
            }
        }
    }

    /// The newest protocol version that the peer supports.
    pub fn protocol(&self) -> u32 {
        self.protocol
    }

    /// The next frame. Skips control messages, progress reports, and frames that only the peer's
    /// release understands. Cancel-safe.
    pub async fn frame<M: Payload>(&mut self) -> Result<Frame<M>, LinkError> {
        loop {
            if let Received::Frame(frame) = self.receive().await? {
                return Ok(frame);
            }
        }
    }

    /// The next frame, control message or progress report. Skips frames that only the peer's
    /// release understands. Cancel-safe.
    pub async fn receive<M: Payload>(&mut self) -> Result<Received<M>, LinkError> {
        loop {
            let Some(body) = poll_fn(|context| self.poll_item(context)).await.ok_or(LinkError::Closed)??
            else {
                return Ok(Received::Progress);
            };
            let bytes = body.len();
            if let Some(traffic) = &self.traffic {
                traffic.received.fetch_add(bytes as u64, Relaxed);
            }

            if is_role_message(&body) {
                if let Some(message) = wire::decode_message(body.freeze(), self.release)? {
                    return Ok(Received::Frame(Frame::Message(message, bytes)));
                }
            } else if let Some(received) = self.decode_other(&body)? {
                return Ok(received);
            }
        }
    }

    /// Decodes a ping, a pong, a control message or a trace message. Returns `None` if the frame
    /// must be skipped, because only the peer's release understands it.
    #[cold]
    fn decode_other<M>(&self, body: &[u8]) -> Result<Option<Received<M>>, WireError> {
        let decoded = match body {
            [wire::PING] => Some(Ok(Received::Frame(Frame::Question))),
            [wire::PONG] => Some(Ok(Received::Frame(Frame::Answer))),
            _ => match wire::decode_control(body, self.release) {
                Some(control) => Some(control.map(|control| Received::Control(control.into(), body.len()))),
                None => wire::decode_trace(body, self.release)
                    .map(|trace| trace.map(Frame::Aside).map(Received::Frame)),
            },
        };

        if self.release == Release::Neighbour {
            Ok(decoded.and_then(Result::ok))
        } else {
            decoded.transpose()
        }
    }

    /// The next message for a role. Skips all other frames, such as pings and control messages.
    /// Cancel-safe.
    pub async fn message<M: Payload>(&mut self) -> Result<M, LinkError> {
        loop {
            match self.frame().await? {
                Frame::Message(message, _) => return Ok(message),
                Frame::Question | Frame::Answer | Frame::Aside(_) => {}
            }
        }
    }
}

/// Whether a frame's body is a message for a role, such as a Prepare. The other frames are pings,
/// pongs, control messages and trace messages. The last two kinds begin with four zero bytes.
#[inline]
fn is_role_message(body: &[u8]) -> bool {
    !matches!(body, [wire::PING] | [wire::PONG] | [0, 0, 0, 0, ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_reported_only_while_reads_end_within_frames() {
        let codec = LengthDelimitedCodec::builder().little_endian().new_codec();
        let (mut framing, mut buffer) = (Framing { codec, report_at: None }, BytesMut::new());
        let mut read = |bytes: &[u8]| {
            std::thread::sleep(PROGRESS_INTERVAL);
            buffer.extend_from_slice(bytes);
            let items = std::iter::from_fn(|| framing.decode(&mut buffer).unwrap());
            let mut lengths: Vec<_> = items.map(|body| body.map(|body| body.len())).collect();
            lengths.dedup();
            lengths
        };
        read(&[3, 0, 0, 0, 7]);
        assert_eq!(read(&[7]), [None]);
        assert_eq!(read(&[7, 2, 0, 0, 0, 7]), [Some(3), None], "a backlog of frames is a transfer too");
        assert_eq!(read(&[7]), [Some(2)]);
        assert_eq!(read(&[1, 0, 0, 0, 7]), [Some(1)]);
    }

    #[test]
    fn a_connection_that_ends_within_a_frame_is_closed_and_not_malformed() {
        let codec = LengthDelimitedCodec::builder().little_endian().new_codec();
        let mut framing = Framing { codec, report_at: None };
        let mut buffer = BytesMut::from(&[1, 0, 0, 0, 7, 3, 0, 0, 0, 7][..]);
        assert_eq!(framing.decode_eof(&mut buffer).unwrap(), Some(Some(BytesMut::from(&[7][..]))));
        assert_eq!(framing.decode_eof(&mut buffer).unwrap(), None);
    }
}
