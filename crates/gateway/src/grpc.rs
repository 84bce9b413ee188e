//! gRPC's framing of messages in HTTP bodies.
//!
//! Each message follows a prefix of five bytes: a compression flag and the length. The status of a
//! call follows its last response, in trailers. Requests are checked against the caller's limits
//! while they arrive (A8). Responses are never compressed.

pub(crate) mod gzip;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Response};
use prost::Message;
use synod_protocol::MAX_VALUE_BYTES;
use tonic::Status;
use tonic::body::Body;

use crate::authentication::identity::Login;
use crate::context::CallContext;
use crate::error::{EtcdError, is_too_large};
use crate::grpc::gzip::decompress;
use crate::limits::CallerLimiter;
use crate::limits::memory_quota::{Reservation, SMALL_MESSAGE_BYTES};
use crate::limits::request_size::{LARGE_MESSAGE_BYTES, check_length, max_message_bytes, txn_memory_bytes};
use crate::limits::response_budget::Share;
use crate::slow_requests::note_keys;

/// Size of the prefix before each message.
pub(crate) const PREFIX_BYTES: usize = 5;
/// Messages of a stream that are ready together are joined up to about this size, since both ends
/// pay for each frame and each write.
pub(crate) const JOINED_BYTES: usize = 64 << 10;
pub(crate) const STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Bytes of all request messages, and of all response messages.
pub(crate) static RECEIVED_BYTES: AtomicU64 = AtomicU64::new(0);
pub(crate) static SENT_BYTES: AtomicU64 = AtomicU64::new(0);

/// The messages of a client's stream. They end with the first error.
pub(crate) type Requests<Q> = BoxStream<'static, Result<Q, Status>>;

/// Marks a response whose next frame is made only once the last one is written. So a stream whose
/// client doesn't read has one frame in memory.
#[derive(Clone, Copy)]
pub(crate) struct Paced;

/// Reads the request messages of one call.
pub(crate) struct RequestReader {
    limiter: Arc<CallerLimiter>,
    /// Authorizes the caller before a large request is buffered, and looks up a raised limit.
    authorizer: Option<Arc<CallContext>>,
    is_authorized: bool,
    /// Boxed, since each future that passes it on would copy it.
    request: Box<Request<Body>>,
    /// Whether bytes have arrived since the caller's token was last confirmed.
    is_unconfirmed: bool,
    /// Received bytes that aren't decoded yet.
    bytes: BytesMut,
    /// Charges those bytes to the caller's memory quota, if they are many.
    reservation: Option<Reservation>,
    /// Maximum size of a message, compressed or not.
    max_bytes: usize,
}

impl RequestReader {
    pub(crate) fn new(
        limiter: &Arc<CallerLimiter>,
        authorizer: Option<Arc<CallContext>>,
        request: Box<Request<Body>>,
        max_bytes: usize,
    ) -> RequestReader {
        let limiter = Arc::clone(limiter);
        let bytes = BytesMut::new();
        RequestReader {
            limiter,
            authorizer,
            is_authorized: false,
            reservation: None,
            request,
            is_unconfirmed: false,
            bytes,
            max_bytes,
        }
    }

    pub(crate) fn path(&self) -> &str {
        self.request.uri().path()
    }

    /// Reads the only message of a call, and waits for the caller's turn.
    pub(crate) async fn unary<Q: Message + Default + 'static>(mut self) -> Result<Q, Status> {
        match (self.next_frame().await?, self.next_frame().await?) {
            (Some(frame), None) => {
                self.limiter.take_turn(frame.len()).await;
                self.decode(frame).await.inspect(|message: &Q| note_keys(&self.request, message))
            }
            _ => Err(Status::internal("this method takes exactly one request message")),
        }
    }

    /// Reads the messages of a client's stream, and adds their number to `received`.
    pub(crate) fn streaming<Q: Message + Default + 'static>(
        mut self,
        received: &'static AtomicU64,
    ) -> Requests<Q> {
        // There may be many idle streams, so they keep only the header that `decode` needs.
        let encoding = std::mem::take(self.request.headers_mut()).remove("grpc-encoding");
        self.request
            .headers_mut()
            .extend(encoding.map(|value| (HeaderName::from_static("grpc-encoding"), value)));

        stream::try_unfold(Box::new(self), |mut reader| async {
            let Some(next) = reader.next_frame().await? else { return Ok(None) };
            // A stream is charged but never waits here, because it may be renewing leases.
            reader.limiter.charge(next.len());
            // Yield now and then: any number of messages may have arrived at once.
            tokio::task::coop::consume_budget().await;
            Ok(Some((Box::pin(reader.decode(next)).await?, reader)))
        })
        .inspect_ok(|_| _ = received.fetch_add(1, Relaxed))
        .boxed()
    }

    /// Decodes a frame. A large message stays charged to the caller for as long as any of its keys
    /// or values is in use.
    async fn decode<Q: Message + Default>(&mut self, mut message: Bytes) -> Result<Q, Status> {
        if message.split_to(PREFIX_BYTES)[0] != 0 {
            if self.request.headers().get("grpc-encoding").is_none_or(|encoding| encoding != "gzip") {
                return Err(Status::unimplemented("requests may be compressed with gzip only"));
            }
            message = Box::pin(self.decompress(&message)).await?;
        }

        // A client may begin a call, and send its message much later.
        if std::mem::take(&mut self.is_unconfirmed)
            && let Some(login) = self.request.extensions_mut().get_mut::<Login>()
        {
            login.confirm().await?;
        }

        // A large message takes over the buffer's reservation. A new one could be refused.
        let held = self.reservation.take_if(|_| self.bytes.is_empty() || message.len() > SMALL_MESSAGE_BYTES);
        if message.len() > SMALL_MESSAGE_BYTES {
            let decoded_bytes = if self.path().ends_with("/Txn") { txn_memory_bytes(&message)? } else { 0 };
            // A transaction's operations cost the learners time too.
            self.limiter.charge(decoded_bytes);
            let mut reservation = held.unwrap_or_else(|| self.limiter.empty_reservation());
            reservation.resize(message.len() + decoded_bytes)?;
            message = reservation.attach_to_bytes(message);
        }

        if message.len() > LARGE_MESSAGE_BYTES {
            tokio::task::yield_now().await;
        }
        Q::decode(message).map_err(|error| Status::internal(error.to_string()))
    }

    async fn decompress(&mut self, message: &[u8]) -> Result<Bytes, Status> {
        loop {
            let max_bytes = self.max_bytes;
            let authorizer = if self.is_authorized { None } else { self.authorizer.as_deref() };
            let status = match decompress(message, max_bytes, &self.limiter, authorizer).await {
                Ok((bytes, _)) => return Ok(bytes.into()),
                Err(status) => status,
            };

            if is_too_large(&status) {
                self.look_up_limit(max_bytes + 1).await?;
            }
            if self.max_bytes == max_bytes {
                return Err(status);
            }
        }
    }

    /// Asks whether the limit was raised, unless no limit allows a message of this length.
    async fn look_up_limit(&mut self, length: usize) -> Result<(), EtcdError> {
        if let Some(ctx) = &self.authorizer
            && length <= max_message_bytes(MAX_VALUE_BYTES)
        {
            ctx.membership.poller().look_up_value_limit(&ctx.admin_client).await?;
            self.max_bytes = max_message_bytes(ctx.value_limit());
        }
        Ok(())
    }

    /// Refuses a message above the known limit, unless that was raised enough.
    async fn check_raised_limit(&mut self, length: usize) -> Result<(), Status> {
        self.look_up_limit(length).await?;
        check_length(length, self.max_bytes)
    }

    async fn buffer_data(&mut self, data: Bytes) -> Result<(), Status> {
        let length = frame_length(if self.bytes.is_empty() { &data } else { &self.bytes }).unwrap_or(0);
        let capacity = next_capacity(&self.bytes, data.len(), PREFIX_BYTES + length);

        // Charge the data first, because the checks below may wait for the cluster.
        if length > SMALL_MESSAGE_BYTES || data.len() > LARGE_MESSAGE_BYTES {
            self.reservation.get_or_insert_with(|| self.limiter.empty_reservation()).resize(capacity)?;
        }

        if length > self.max_bytes {
            Box::pin(self.check_raised_limit(length)).await?;
        }
        if length > LARGE_MESSAGE_BYTES
            && !self.is_authorized
            && let Some(ctx) = &self.authorizer
        {
            Box::pin(ctx.authorize_large_request()).await?;
            self.is_authorized = true;
        }

        RECEIVED_BYTES.fetch_add(data.len() as u64, Relaxed);
        append_data(&mut self.bytes, data, capacity);
        Ok(())
    }

    /// The next message, with its prefix.
    async fn next_frame(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let length = frame_length(&self.bytes).unwrap_or(0);
            if length > self.max_bytes {
                Box::pin(self.check_raised_limit(length)).await?;
            }
            if self.bytes.len() >= PREFIX_BYTES + length {
                return Ok(Some(self.bytes.split_to(PREFIX_BYTES + length).freeze()));
            }
            self.is_unconfirmed = true;
            match self.request.body_mut().frame().await {
                Some(frame) => self.buffer_data(frame?.into_data().unwrap_or_default()).await?,
                None if self.bytes.is_empty() => return Ok(None),
                None => return Err(Status::internal("the request ended in the middle of a message")),
            }
        }
    }
}

/// The capacity that a buffer needs for `more_bytes`, if its first message will have `frame_bytes`.
///
/// A message keeps its buffer alive, but is charged only for its length. So the buffer doubles as
/// usual, but never beyond the end of the message.
fn next_capacity(buffer: &BytesMut, more_bytes: usize, frame_bytes: usize) -> usize {
    let needed_bytes = buffer.len() + more_bytes;
    match buffer.len() {
        0 => needed_bytes,
        _ if needed_bytes <= buffer.capacity() => buffer.capacity(),
        length => frame_bytes.min(2 * length).max(needed_bytes),
    }
}

/// Appends `data` to a buffer, which grows to exactly `capacity`.
fn append_data(buffer: &mut BytesMut, data: Bytes, capacity: usize) {
    if buffer.is_empty() {
        *buffer = data.into();
        return;
    }

    if capacity > buffer.capacity() {
        // `BytesMut` has no `reserve_exact`. The conversions don't copy the buffer.
        let mut grown = Vec::from(std::mem::take(buffer));
        grown.reserve_exact(capacity - grown.len());
        *buffer = Bytes::from(grown).into();
    }
    buffer.extend_from_slice(&data);
}

/// The length of the message whose prefix starts `bytes`.
fn frame_length(bytes: &[u8]) -> Option<usize> {
    Some(bytes.get(1..PREFIX_BYTES)?.get_u32() as usize)
}

/// The number of messages in `bytes`, which begin with a prefix.
pub(crate) fn count_messages(bytes: &[u8]) -> usize {
    let rests = std::iter::successors(Some(bytes), |rest| rest.get(PREFIX_BYTES + frame_length(rest)?..));
    rests.count() - 1
}

/// Removes the next complete message from `bytes`, and returns it without its prefix.
pub(crate) fn take_frame(bytes: &mut BytesMut) -> Option<Bytes> {
    let length = frame_length(bytes).filter(|length| bytes.len() >= PREFIX_BYTES + length)?;
    bytes.advance(PREFIX_BYTES);
    Some(bytes.split_to(length).freeze())
}

/// Encodes a message with its prefix. The length includes `trailing_bytes` of further fields, which
/// the caller sends afterwards.
pub(crate) fn encode_frame(message: &impl Message, trailing_bytes: usize) -> Result<Bytes, Status> {
    let mut bytes = Vec::new();
    append_frame(message, trailing_bytes, &mut bytes)?;
    Ok(bytes.into())
}

fn append_frame(message: &impl Message, trailing_bytes: usize, bytes: &mut Vec<u8>) -> Result<(), Status> {
    let own_bytes = message.encoded_len();
    let too_long = |_| {
        Status::resource_exhausted(
            "the response exceeds gRPC's message limit of 4 GiB: set a limit, or use RangeStream",
        )
    };
    let length = u32::try_from(own_bytes + trailing_bytes).map_err(too_long)?;
    bytes.reserve(PREFIX_BYTES + own_bytes);
    bytes.put_u8(0);
    bytes.put_u32(length);
    message.encode_raw(bytes);
    Ok(())
}

/// A message of a stream, perhaps with last fields that are encoded already.
pub(crate) trait Framed: Send + 'static {
    /// Appends the message with its prefix.
    fn append_to(&self, bytes: &mut Vec<u8>) -> Result<(), Status>;
}

impl<M: Message + 'static> Framed for M {
    fn append_to(&self, bytes: &mut Vec<u8>) -> Result<(), Status> {
        append_frame(self, 0, bytes)
    }
}

/// A message whose last fields were encoded once for many messages.
pub(crate) struct WithTail<M> {
    pub(crate) head: M,
    pub(crate) tail: Bytes,
}

impl<M: Message + 'static> Framed for WithTail<M> {
    fn append_to(&self, bytes: &mut Vec<u8>) -> Result<(), Status> {
        append_frame(&self.head, self.tail.len(), bytes)?;
        bytes.extend_from_slice(&self.tail);
        Ok(())
    }
}

/// Responds with one message.
pub(crate) fn unary(message: &impl Message) -> Result<Response<Body>, Status> {
    Ok(respond(stream::iter([Frame::data(encode_frame(message, 0)?), ok_trailers()])))
}

/// Responds with one message, which is already encoded with its prefix, in several frames.
pub(crate) fn unary_frames(frames: Vec<Bytes>) -> Response<Body> {
    respond(stream::iter(frames.into_iter().map(Frame::data).chain([ok_trailers()])))
}

/// Responds to a read with one message, which is already encoded with its prefix, and whose parts
/// are produced while it is sent.
///
/// Go's gRPC ignores a status in the middle of a message, and reports "unexpected EOF", which no
/// client retries. So an error fails the body instead, and the stream is reset. If the error lasts,
/// the client's next attempt gets it before the first byte.
pub(crate) fn unary_in_parts(parts: BoxStream<'static, Result<Bytes, Status>>) -> Response<Body> {
    let frames = parts.map_ok(Frame::data).map_err(|status| Status::unavailable(status.message()));
    let mut response = try_respond(frames.chain(stream::iter([Ok(ok_trailers())])));
    response.extensions_mut().insert(Paced);
    response
}

/// Responds with one message, whose last fields are encoded already.
pub(crate) fn unary_with_tail(message: &impl Framed) -> Result<Response<Body>, Status> {
    let mut bytes = Vec::new();
    message.append_to(&mut bytes)?;
    Ok(respond(stream::iter([Frame::data(bytes.into()), ok_trailers()])))
}

/// Responds to a call that may have taken effect, and so can't be repeated. `share` is what the
/// call holds for its results already. If the response budget is exhausted, the response counts
/// against the caller's memory quota. If that is exhausted too, the outcome is reported as unknown.
pub(crate) fn unary_charged(
    limiter: &Arc<CallerLimiter>,
    message: &impl Message,
    share: Option<Share>,
) -> Result<Response<Body>, Status> {
    match message.encoded_len() {
        ..=SMALL_MESSAGE_BYTES => unary(message),
        bytes => {
            let mut share = share.unwrap_or_else(|| Share::new(limiter));
            share.rewind(0);
            let reservation = match share.add_buffer(bytes) {
                Ok(()) => share.into_reservation(),
                Err(_) => limiter.reserve(bytes).map_err(|_| EtcdError::TimedOut)?,
            };
            Ok(reservation.attach_to_response(unary(message)?))
        }
    }
}

/// Responds with a stream of messages, up to the first error. They come in batches, and the next
/// batch is asked for only when the last one is written.
pub(crate) fn streaming<A: Framed>(
    batches: impl Stream<Item = Result<Vec<A>, Status>> + Send + 'static,
) -> Response<Body> {
    streaming_frames(batches.map_ok(|batch| stream::iter(join_frames(batch))).try_flatten().boxed())
}

/// Encodes messages with their prefixes, a few in each buffer.
fn join_frames<A: Framed>(messages: Vec<A>) -> impl Iterator<Item = Result<Bytes, Status>> {
    let mut messages = messages.into_iter();
    std::iter::from_fn(move || {
        let mut joined = Vec::new();
        while joined.len() < JOINED_BYTES
            && let Some(message) = messages.next()
        {
            if let Err(status) = message.append_to(&mut joined) {
                return Some(Err(status));
            }
        }
        (!joined.is_empty()).then(|| Ok(joined.into()))
    })
}

/// Responds with bytes that are already framed.
fn streaming_frames(bytes: BoxStream<'static, Result<Bytes, Status>>) -> Response<Body> {
    let mut response = respond(stream::unfold(Some(bytes), |bytes| async {
        let mut bytes = bytes?;
        Some(match bytes.try_next().await {
            Ok(Some(next)) => (Frame::data(next), Some(bytes)),
            Ok(None) => (ok_trailers(), None),
            Err(status) => (Frame::trailers(status.into_http::<()>().into_parts().0.headers), None),
        })
    }));
    response.extensions_mut().insert(Paced);
    response
}

/// The error of a request that has reached its client's deadline, in etcd's words.
pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

fn ok_trailers() -> Frame<Bytes> {
    Frame::trailers(HeaderMap::from_iter([(STATUS, HeaderValue::from_static("0"))]))
}

fn respond(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> Response<Body> {
    try_respond(frames.map(Ok))
}

fn try_respond(frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static) -> Response<Body> {
    let counted = frames.inspect_ok(|frame| {
        if let Some(data) = frame.data_ref() {
            SENT_BYTES.fetch_add(data.len() as u64, Relaxed);
        }
    });
    let mut response = Response::new(Body::new(StreamBody::new(counted)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzEncoder;
    use tonic::Code;

    use super::*;

    /// Reads a request that arrives one byte at a time.
    async fn read(bytes: &[u8], encoding: &str) -> Result<String, Code> {
        let frames = Vec::from_iter(bytes.iter().map(|byte| Frame::data(Bytes::from(vec![*byte]))));
        let body = respond(stream::iter(frames)).into_body();
        let request = Request::post("/").header("grpc-encoding", encoding).body(body).unwrap();
        let limiter = crate::limits::Limiters::new(&Default::default(), u64::MAX)
            .of(crate::limits::Caller::User("u".into()));
        RequestReader::new(&limiter, None, request.into(), 100).unary().await.map_err(|status| status.code())
    }

    fn compressed(text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        GzEncoder::new(&text.to_string().encode_to_vec()[..], Default::default())
            .read_to_end(&mut bytes)
            .unwrap();
        [&[1, 0, 0, 0, bytes.len() as u8], &bytes[..]].concat()
    }

    #[test]
    fn i14_a_complete_message_fills_its_buffer() {
        for frame_bytes in [100, 20_000, 70_000, 1_100_000] {
            let frame = Vec::from_iter((0..frame_bytes).map(|index| index as u8));
            let mut buffer = BytesMut::new();
            for data in frame.chunks(16 << 10) {
                let capacity = next_capacity(&buffer, data.len(), frame_bytes);
                append_data(&mut buffer, Bytes::copy_from_slice(data), capacity);
                assert_eq!(buffer.capacity(), capacity, "I14: memory that no quota counts");
            }
            assert_eq!(buffer, frame);
            assert_eq!(buffer.capacity(), frame_bytes, "I14: memory that no quota counts");
        }
    }

    #[tokio::test]
    async fn an_error_within_a_message_fails_the_body_instead_of_sending_a_status() {
        let parts = [encode_frame(&(), 9), Err(Status::out_of_range("compacted"))];
        let body = unary_in_parts(stream::iter(parts).boxed()).into_body();
        assert_eq!(body.collect().await.unwrap_err().code(), Code::Unavailable);
    }

    #[tokio::test]
    async fn the_size_limit_applies_to_plain_and_compressed_requests() {
        let (plain, long) = (|text: &str| encode_frame(&text.to_string(), 0).unwrap(), "a".repeat(999));
        assert_eq!(read(&plain("hello"), "gzip").await.unwrap(), "hello");
        assert_eq!(read(&compressed("hello"), "gzip").await.unwrap(), "hello");
        assert_eq!(read(&compressed("hello"), "snappy").await, Err(Code::Unimplemented));
        assert_eq!(read(&compressed(&long), "gzip").await, Err(Code::ResourceExhausted));
        assert_eq!(read(&plain(&long)[..PREFIX_BYTES], "").await, Err(Code::ResourceExhausted));
        assert_eq!(read(&plain("hello")[..7], "").await, Err(Code::Internal));
    }
}
