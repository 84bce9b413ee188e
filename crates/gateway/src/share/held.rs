//! The memory of a caller's requests, watches and answers: `held_bytes` at most.
//!
//! Requests and watches are refused at that limit. Answers that can be read again take only half of
//! it. Beyond that they take turns: they are dropped, and read again a few at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::{BodyStream, StreamBody};
use hyper::Response;
use prost::Message;
use synod_protocol::command::Refusal;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;

use super::Share;
use crate::failed::Failed;
use crate::grpc;

/// Bytes that each call and each watch counts. Smaller messages aren't counted beside that.
pub(crate) const SMALL_BYTES: usize = 2 << 10;
/// How long an answer waits for its turn: those before it may never be read.
const PATIENCE: Duration = Duration::from_secs(60);

/// Bytes that count for a caller until this is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    share: Arc<Share>,
    bytes: usize,
    turn: Option<OwnedSemaphorePermit>,
}

/// Bytes that count for as long as any part of them is in use.
struct Counted<H> {
    bytes: Bytes,
    _held: H,
}

impl<H> AsRef<[u8]> for Counted<H> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Share {
    pub(crate) fn nothing(self: &Arc<Self>) -> Held {
        Held { share: Arc::clone(self), bytes: 0, turn: None }
    }

    pub(crate) fn hold(self: &Arc<Self>, bytes: usize) -> Result<Held, Failed> {
        let mut held = self.nothing();
        held.grow(bytes).map(|()| held)
    }

    /// Answers a call that is done, and can't be done again.
    pub(crate) fn answer(self: &Arc<Self>, message: &impl Message) -> Result<Response<Body>, Status> {
        match message.encoded_len() {
            ..=SMALL_BYTES => grpc::one(message),
            bytes => Ok(self.hold(bytes).map_err(|_| Failed::lost())?.along(grpc::one(message)?)),
        }
    }
}

impl Held {
    fn grow_within(&mut self, bytes: usize, most_bytes: usize) -> bool {
        let more = |all: usize| all.checked_add(bytes).filter(|all| *all <= most_bytes);
        let has_room = self.share.held_bytes.fetch_update(Relaxed, Relaxed, more).is_ok();
        self.bytes += if has_room { bytes } else { 0 };
        has_room
    }

    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Failed> {
        if self.grow_within(bytes, self.share.all.held_bytes) { Ok(()) } else { Err(Failed::busy()) }
    }

    /// For a watch. Watches leave an eighth, so that their caller can still call.
    pub(crate) fn grow_for_long(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, self.share.all.held_bytes / 8 * 7)
    }

    /// For what one transaction reads: a quarter of all at most. Its answer is a second copy.
    pub(crate) fn gather(&mut self, bytes: usize) -> Result<(), Refusal> {
        let fits = self.bytes + 2 * bytes <= self.share.all.held_bytes / 2 && self.grow(2 * bytes).is_ok();
        if fits { Ok(()) } else { Err(Refusal::TOO_MUCH_HELD) }
    }

    /// For what can be read again. A large answer leaves room for small ones.
    pub(crate) fn grow_if_spare(&mut self, bytes: usize) -> bool {
        let most_bytes = (self.share.all.held_bytes / 2).saturating_sub(self.bytes + bytes);
        bytes <= SMALL_BYTES || self.grow_within(bytes, most_bytes)
    }

    /// If this fails, drop the answer, and [wait](Held::wait_for_turn).
    pub(crate) fn grow_or_take_turn(&mut self, bytes: usize) -> bool {
        self.grow_if_spare(bytes) || {
            self.turn = self.turn.take().or_else(|| Arc::clone(&self.share.turns).try_acquire_owned().ok());
            self.turn.is_some()
        }
    }

    pub(crate) async fn wait_for_turn(&mut self) -> Result<(), Failed> {
        *self = self.share.nothing();
        let turn = tokio::time::timeout(PATIENCE, Arc::clone(&self.share.turns).acquire_owned()).await;
        self.turn = turn.map_err(|_| Failed::busy())?.ok();
        Ok(())
    }

    /// Counts until these bytes are dropped.
    pub(crate) fn with(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Counted { bytes, _held: self })
    }

    /// Counts until this answer is written. Its long parts keep the caller's pace.
    pub(crate) fn along(self, answer: Response<Body>) -> Response<Body> {
        let held = Arc::new(self);
        answer.map(|body| {
            Body::new(StreamBody::new(BodyStream::new(body).and_then(move |frame| {
                let (bytes, held) = (frame.data_ref().map_or(0, Bytes::len), Arc::clone(&held));
                async move {
                    if bytes <= SMALL_BYTES {
                        return Ok(frame);
                    }
                    held.share.pace(bytes).await;
                    Ok(frame.map_data(|bytes| Bytes::from_owner(Counted { bytes, _held: held })))
                }
            })))
        })
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.share.held_bytes.fetch_sub(self.bytes, Relaxed);
    }
}
