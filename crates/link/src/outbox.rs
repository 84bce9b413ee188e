//! The send queue of a connection, with write coalescing.
//!
//! Pushed messages are collected, and a flush sends all of them in one vectored write. Frame heads
//! share one buffer. Values aren't copied.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use synod_protocol::message::{Message, QueryReply, QueryResult, RangePage, ToClient};
use synod_protocol::trace::events::TraceMessage;
use synod_protocol::transport::handshake::Greeting;
use synod_protocol::{Control, Slot, wire};
use tokio::task::AbortHandle;

use crate::pipe::IDLE_BUFFER_BYTES;
use crate::stream::Outgoing;
use crate::traffic::Traffic;

/// Maximum slices in one write.
const MAX_SLICES: usize = 1024;
/// A head of this size is worth an allocation. Replies to clients have their values in the head.
const LARGE_HEAD_BYTES: usize = 256 << 10;
/// Bytes of written heads that may stay in the buffer before it is compacted.
const MAX_WRITTEN_HEAD_BYTES: usize = 256 << 10;

#[derive(Debug)]
enum Segment {
    /// A range of the shared head buffer.
    Heads { start: usize, end: usize },
    /// A value's bytes.
    Value(Bytes),
}

/// Messages that wait to be sent over one connection.
#[derive(Debug)]
pub struct Outbox {
    half: Arc<Outgoing>,
    heads: Vec<u8>,
    segments: VecDeque<Segment>,
    /// The values of the message that is being pushed. Empty between calls: only its allocation is
    /// kept.
    values: Vec<Bytes>,
    /// Bytes of the first segment that the kernel has accepted.
    written_offset: usize,
    queued_bytes: usize,
    /// The task that waits until the full socket is writable again.
    blocked: Option<AbortHandle>,
    traffic: Option<Arc<Traffic>>,
}

impl Drop for Outbox {
    /// Ends the waiting task: it would hold the socket open.
    fn drop(&mut self) {
        self.unblock();
    }
}

impl Outbox {
    pub(crate) fn new(half: Outgoing) -> Self {
        Outbox {
            half: Arc::new(half),
            heads: Vec::new(),
            segments: VecDeque::new(),
            values: Vec::new(),
            written_offset: 0,
            queued_bytes: 0,
            blocked: None,
            traffic: None,
        }
    }

    pub(crate) fn count_in(&mut self, traffic: Option<Arc<Traffic>>) {
        self.traffic = traffic;
    }

    /// Bytes that wait to be written.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Whether the peer runs in this process, and so shares its memory.
    pub fn is_in_process(&self) -> bool {
        self.half.is_pipe()
    }

    /// Adds a message. The next flush writes it.
    pub fn push(&mut self, message: &Message) {
        if let Message::Client(ToClient::Seen(QueryReply { id, slot, sight: QueryResult::Part(page) })) =
            message
        {
            return self.push_page(*id, *slot, page);
        }
        let start = self.heads.len();
        wire::encode_frame(message, &mut self.heads, &mut |value| {
            if !value.is_empty() {
                self.values.push(value.bytes().clone());
            }
        });

        // Behind a backlog, a large head gets its own buffer. The shared one would double in size,
        // and keep the bytes that are already written (I14).
        if start >= LARGE_HEAD_BYTES && self.heads.len() - start >= LARGE_HEAD_BYTES {
            self.values.insert(0, self.heads.split_off(start).into());
        } else {
            self.queue_heads(start);
        }
        for value in self.values.drain(..) {
            self.queued_bytes += value.len();
            self.segments.push_back(Segment::Value(value));
        }
    }

    /// Adds a page of a range, whose values lie within its head.
    #[inline(never)]
    fn push_page(&mut self, id: u64, slot: Slot, page: &RangePage) {
        let mut start = self.heads.len();
        for (end, value) in wire::encode_page(id, slot, page, &mut self.heads) {
            self.queued_bytes += end - start + value.len();
            self.segments.extend([Segment::Heads { start, end }, Segment::Value(value.clone())]);
            start = end;
        }
        self.queue_heads(start);
    }

    /// Adds a greeting.
    pub(crate) fn push_greeting(&mut self, greeting: &Greeting) {
        let start = self.heads.len();
        wire::encode_greeting(greeting, &mut self.heads);
        self.queue_heads(start);
    }

    /// Adds a daemon's greeting and its introduction.
    pub fn push_introduced(&mut self, greeting: &Greeting, introduction: &synod_protocol::Introduction) {
        let start = self.heads.len();
        wire::encode_greeting(greeting, &mut self.heads);
        wire::append_introduction(introduction, &mut self.heads, start);
        self.queue_heads(start);
    }

    /// Adds the first greeting to `to`.
    pub(crate) fn push_greeting_to(&mut self, to: synod_protocol::NodeId, greeting: &Greeting) {
        let start = self.heads.len();
        wire::encode_greeting_to(to, greeting, &mut self.heads);
        self.queue_heads(start);
    }

    /// Adds a greeting that only a peer with at least this version of the protocol reads.
    pub(crate) fn push_greeting_from(&mut self, min_protocol: u32, greeting: &Greeting) {
        let start = self.heads.len();
        wire::encode_greeting_from(min_protocol, greeting, &mut self.heads);
        self.queue_heads(start);
    }

    /// Adds a trailer to the greeting that is all of this outbox's content.
    pub(crate) fn append_trailer(&mut self, trailer: &synod_protocol::member_key::Trailer) {
        let start = self.heads.len();
        assert_eq!(self.queued_bytes, start, "nothing is written before a greeting is complete");
        wire::append_trailer(trailer, &mut self.heads, 0);
        self.queue_heads(start);
    }

    /// Adds a control message.
    pub fn push_control(&mut self, control: &Control) {
        let start = self.heads.len();
        wire::encode_control(control, &mut self.heads);
        self.queue_heads(start);
    }

    /// Adds a keepalive ping.
    pub fn push_ping(&mut self) {
        self.push_one_byte_frame(wire::PING);
    }

    /// Adds the pong for a peer's ping.
    pub fn push_pong(&mut self) {
        self.push_one_byte_frame(wire::PONG);
    }

    /// Adds a trace request, or its reply.
    pub fn push_trace(&mut self, trace: &TraceMessage) {
        let start = self.heads.len();
        wire::encode_trace(trace, &mut self.heads);
        self.queue_heads(start);
    }

    fn push_one_byte_frame(&mut self, body: u8) {
        let start = self.heads.len();
        self.heads.extend_from_slice(&1_u32.to_le_bytes());
        self.heads.push(body);
        self.queue_heads(start);
    }

    /// Queues the bytes of the head buffer from `start` on.
    fn queue_heads(&mut self, start: usize) {
        let end = self.heads.len();
        self.queued_bytes += end - start;
        match self.segments.back_mut() {
            Some(Segment::Heads { end: last, .. }) if *last == start => *last = end,
            Some(Segment::Heads { .. } | Segment::Value(_)) | None => {
                self.segments.push_back(Segment::Heads { start, end });
            }
        }
    }

    /// Writes as much as the kernel accepts, without waiting. If the socket is full, `writable`
    /// runs once it has space again: then call [`Outbox::unblock`] and flush again. Nothing is
    /// written until then.
    pub fn flush<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        writable: impl FnOnce() -> F,
    ) -> io::Result<()> {
        if self.blocked.is_some() || self.write()? {
            return Ok(());
        }
        let (half, writable) = (Arc::clone(&self.half), writable());
        let wait = async move {
            // If the socket has failed, the next write says so.
            let _failed = half.writable().await;
            writable.await;
        };
        self.blocked = Some(crate::host::spawn(wait).abort_handle());
        Ok(())
    }

    /// The socket is writable again.
    pub fn unblock(&mut self) {
        if let Some(blocked) = self.blocked.take() {
            blocked.abort();
        }
    }

    /// Writes everything, however long the socket takes.
    pub async fn drain(&mut self) -> io::Result<()> {
        while !self.write()? {
            self.half.writable().await?;
        }
        Ok(())
    }

    /// Writes as much as the kernel accepts. Returns whether that was everything.
    fn write(&mut self) -> io::Result<bool> {
        loop {
            let step = if self.segments.is_empty() {
                self.half.try_flush().map(|()| None)
            } else {
                self.try_write().map(Some)
            };
            match step {
                Ok(None) => return Ok(true),
                Ok(Some(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(Some(written)) => self.advance(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// One system call. Inlined into the loop, all three arms would be prepared in each round.
    #[inline(never)]
    fn try_write(&self) -> io::Result<usize> {
        // A lone message needs no heap allocation for its slices.
        match self.segments.len() {
            1 => self.half.try_write(&[self.slice(0)]),
            2 => self.half.try_write(&[self.slice(0), self.slice(1)]),
            many => {
                let slices: Vec<_> = (0..many.min(MAX_SLICES)).map(|at| self.slice(at)).collect();
                self.half.try_write(&slices)
            }
        }
    }

    /// The unwritten bytes of a segment.
    #[inline]
    fn slice(&self, at: usize) -> IoSlice<'_> {
        let bytes = match &self.segments[at] {
            &Segment::Heads { start, end } => &self.heads[start..end],
            Segment::Value(bytes) => bytes,
        };
        IoSlice::new(if at == 0 { &bytes[self.written_offset..] } else { bytes })
    }

    fn advance(&mut self, written: usize) {
        if let Some(traffic) = &self.traffic {
            traffic.sent.fetch_add(written as u64, Relaxed);
        }
        self.queued_bytes -= written;
        self.written_offset += written;
        while let Some(segment) = self.segments.front_mut() {
            let length = match segment {
                Segment::Heads { start, end } => *end - *start,
                Segment::Value(bytes) => bytes.len(),
            };
            if self.written_offset < length {
                if let Segment::Heads { start, .. } = segment {
                    *start += std::mem::take(&mut self.written_offset);
                }
                return self.compact_heads();
            }
            self.written_offset -= length;
            self.segments.pop_front();
        }
        self.heads.clear();
        if self.half.is_pipe() && self.heads.capacity() > IDLE_BUFFER_BYTES {
            self.heads = Vec::new();
            self.segments = VecDeque::new();
        }
    }

    /// Removes written heads from the buffer. For a peer that is always a little behind, the outbox
    /// is never empty, so the buffer would grow for ever.
    fn compact_heads(&mut self) {
        let starts = self.segments.iter().find_map(|segment| match segment {
            Segment::Heads { start, .. } => Some(*start),
            Segment::Value(_) => None,
        });
        let written = starts.unwrap_or(self.heads.len());
        // Move the rest only if at least as many bytes were written: that is rare enough.
        if written < MAX_WRITTEN_HEAD_BYTES || written * 2 < self.heads.len() {
            return;
        }
        self.heads.drain(..written);
        for segment in &mut self.segments {
            match segment {
                Segment::Heads { start, end } => {
                    *start -= written;
                    *end -= written;
                }
                Segment::Value(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream;
    use synod_protocol::command::{KeyMetadata, Record};
    use synod_protocol::message::{KeyValue, Propose, ToProposer};
    use synod_protocol::{LeaseId, Revision, Value};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn i14_pipes_are_in_process_but_loopback_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();

        let ends = [stream::piped(crate::pipe::Pipe::pair().0), stream::plain(crate::Socket::Tcp(tcp))];
        assert_eq!(ends.map(|(_, half)| Outbox::new(half).is_in_process()), [true, false]);
    }

    /// A peer that reads a little at a time, and never everything, still gets every message whole
    /// and in order.
    #[tokio::test]
    async fn i14_an_outbox_that_is_never_empty_stays_small_and_whole() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let half = stream::plain(crate::Socket::Tcp(stream)).1;
        let (mut received, mut expected) = (Vec::new(), Vec::new());
        let mut outbox = Outbox::new(half);
        for tag in 0..40_000_u64 {
            // First without values, so that all heads are one segment; then heads and values
            // alternate.
            let length = if tag < 20_000 { 0 } else { (tag % 50) as usize };
            let commands = Value::new(Bytes::from(vec![tag as u8; length]));
            let message = Message::Proposer(ToProposer::Propose(Propose { tag, commands }));
            wire::encode_frame(&message, &mut expected, &mut |_| {});
            expected.extend(std::iter::repeat_n(tag as u8, length));
            outbox.push(&message);
            if tag > 0 {
                // As flush does, with a kernel that never takes the last message.
                let all: Vec<u8> =
                    (0..outbox.segments.len()).flat_map(|at| outbox.slice(at).to_vec()).collect();
                let written_offset = all.len() - 7;
                received.extend_from_slice(&all[..written_offset]);
                outbox.advance(written_offset);
            }
            assert!(
                outbox.heads.len() <= 2 * MAX_WRITTEN_HEAD_BYTES,
                "{} bytes of heads",
                outbox.heads.len()
            );
        }
        assert_eq!(outbox.queued_bytes(), 7);
        assert_eq!(received, expected[..expected.len() - 7]);
    }

    #[tokio::test]
    async fn i14_a_backlog_of_large_heads_does_not_grow_the_shared_buffer() {
        use synod_protocol::message::{RangeQuery, ToLearner};

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut outbox = Outbox::new(stream::plain(crate::Socket::Tcp(stream)).1);
        let mut expected = Vec::new();
        for bytes in [LARGE_HEAD_BYTES, 9].repeat(10) {
            let message = Message::Learner(ToLearner::Look(RangeQuery::gateways(vec![7; bytes].into())));
            wire::encode_frame(&message, &mut expected, &mut |_| {});
            outbox.push(&message);
        }

        let queued = Vec::from_iter((0..outbox.segments.len()).flat_map(|at| outbox.slice(at).to_vec()));
        assert!(queued == expected && outbox.queued_bytes() == expected.len());
        assert!(outbox.heads.capacity() < 5 * LARGE_HEAD_BYTES);
    }

    #[tokio::test]
    async fn pages_have_their_released_bytes_and_large_values_are_not_copied() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut outbox = Outbox::new(stream::plain(crate::Socket::Tcp(stream)).1);
        let entry = |length: &usize| KeyValue {
            key: vec![1; length % 7].into(),
            record: Record {
                stamp: KeyMetadata { created: Revision(2), modified: Revision(3), version: 4 },
                value: vec![*length as u8; *length].into(),
                lease: std::num::NonZeroU64::new(*length as u64 % 3).map(LeaseId),
            },
        };
        let mut expected = Vec::new();
        for lengths in [&[][..], &[5], &[90_000], &[0, 1_023, 1_024, 70_001, 9], &[2_000; 1_000]] {
            let found = lengths.iter().map(entry).collect();
            let next = (lengths.len() > 1).then(|| "z".into());
            let sight = QueryResult::Part(RangePage { revision: Revision(6), count: 9, found, next });
            let message = Message::Client(ToClient::Seen(QueryReply { id: 7, slot: Slot(8), sight }));
            wire::encode_frame(&message, &mut expected, &mut |_| {});
            outbox.push(&message);
        }
        assert_eq!(outbox.queued_bytes(), expected.len());
        assert!(outbox.heads.len() < 70_000, "{} bytes are copied", outbox.heads.len());
        tokio::spawn(async move { outbox.drain().await });
        let mut received = Vec::new();
        tokio::io::copy(&mut listener.accept().await.unwrap().0, &mut received).await.unwrap();
        assert!(received == expected);
    }

    #[tokio::test]
    async fn i14_a_dropped_outbox_frees_its_socket_though_the_peer_reads_nothing() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut outbox = Outbox::new(stream::plain(crate::Socket::Tcp(stream)).1);
        let commands = Value::new(Bytes::from(vec![7; 1 << 20]));
        let message = Message::Proposer(ToProposer::Propose(Propose { tag: 1, commands }));
        let task_ended = loop {
            let (guard, task_ended) = tokio::sync::oneshot::channel::<()>();
            outbox.push(&message);
            outbox.flush(|| async move { drop(guard) }).unwrap();
            if outbox.blocked.is_some() {
                break task_ended;
            }
        };
        drop(outbox);
        let ended = tokio::time::timeout(std::time::Duration::from_secs(30), task_ended).await;
        assert!(ended.is_ok(), "a task still waits for the full socket, and holds it open");
    }
}
