//! Collects the replies to clients while the learner handles one batch of events, and sends them at
//! the end of the batch. They are grouped into one message for each client and kind of reply.
//! Replies that don't fit one frame are split into several messages.
//!
//! The replies to one client's gets have a size limit per batch. Further gets are answered with
//! `Busy` (I14: memory is bounded).

use std::collections::BTreeMap;

use synod_protocol::command::{KeyMetadata, Refusal, Reply, SessionId};
use synod_protocol::message::{AsOf, AttachState, ReadReplies, ReadRepliesBuilder, ToClient};
use synod_protocol::metamorphic::Cap;
use synod_protocol::{ClientId, LeaseId, wire};

use crate::timer::Out;

/// Maximum bytes of replies in one frame. A larger value is sent alone.
const MAX_FRAME_BYTES: Cap<u64> = Cap::size((wire::CAP_CLIENT / 2) as u64, 64..=400);
/// Maximum bytes of the reply to a command.
const MAX_REPLY_BYTES: u64 = 64;

/// The replies to one client's gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct GetReplies {
    /// The frames that are full. The frame that is still being filled is `open`.
    closed: Vec<ReadReplies>,
    /// The bytes of the frames in `closed`.
    closed_bytes: u64,
    open: ReadRepliesBuilder,
    /// Maximum bytes of all frames in one batch.
    max_bytes: u64,
    frame_bytes: u64,
}

impl GetReplies {
    /// Whether no further record may be added in this batch.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= self.max_bytes
    }

    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.closed_bytes + self.open.bytes() as u64
    }

    /// Answers a get with the key's record, if it has one.
    #[inline]
    pub(crate) fn push_record(
        &mut self,
        id: u64,
        as_of: AsOf,
        record: Option<(KeyMetadata, &[u8], Option<LeaseId>)>,
    ) {
        self.ensure_space(record.map_or(0, |(_, value, _)| value.len()));
        self.open.push(id, as_of, record);
    }

    /// Answers a get with Busy. The client may retry after `retry_ms`.
    pub(crate) fn push_busy(&mut self, id: u64, as_of: AsOf, retry_ms: u64) {
        self.ensure_space(0);
        self.open.push_busy(id, as_of, retry_ms);
    }

    /// Answers a get with a refusal, for example because the client may not read the key.
    pub(crate) fn push_refused(&mut self, id: u64, as_of: AsOf, refusal: Refusal) {
        self.ensure_space(0);
        self.open.push_refused(id, as_of, refusal);
    }

    /// Closes the open frame if a value of `value_bytes` doesn't fit.
    #[inline]
    fn ensure_space(&mut self, value_bytes: usize) {
        let bytes = (self.open.bytes() + ReadRepliesBuilder::REPLY_BYTES + value_bytes) as u64;
        if bytes > self.frame_bytes && !self.open.is_empty() {
            self.closed_bytes += self.open.bytes() as u64;
            self.closed.push(std::mem::take(&mut self.open).finish());
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Outbox {
    replies: BTreeMap<ClientId, Vec<Reply>>,
    gets: BTreeMap<ClientId, GetReplies>,
    /// Sessions that have ended. Clients are notified after the session's last replies.
    ended_sessions: Vec<(ClientId, SessionId)>,
    /// Maximum bytes of the replies to one client's gets in one batch.
    max_get_bytes: u64,
}

impl Outbox {
    pub(crate) fn new(max_get_bytes: u64) -> Outbox {
        Outbox { replies: BTreeMap::new(), gets: BTreeMap::new(), ended_sessions: Vec::new(), max_get_bytes }
    }

    #[inline]
    pub(crate) fn push_reply(&mut self, client: ClientId, reply: Reply) {
        self.replies.entry(client).or_default().push(reply);
    }

    /// Removes and returns the queued replies to commands for which `matches` is true.
    pub(crate) fn take_replies(
        &mut self,
        matches: impl Fn(ClientId, &Reply) -> bool,
    ) -> Vec<(ClientId, Reply)> {
        let mut taken = Vec::new();
        self.replies.retain(|client, replies| {
            taken.extend(
                replies.extract_if(.., |reply| matches(*client, reply)).map(|reply| (*client, reply)),
            );
            !replies.is_empty()
        });
        taken
    }

    /// The replies to a client's gets, with space reserved for `replies` more.
    pub(crate) fn get_replies(&mut self, client: ClientId, replies: usize) -> &mut GetReplies {
        let gets = self.gets.entry(client).or_default();
        (gets.max_bytes, gets.frame_bytes) = (self.max_get_bytes, MAX_FRAME_BYTES.get());
        gets.open.reserve(replies);
        gets
    }

    pub(crate) fn push_session_end(&mut self, client: ClientId, session: SessionId) {
        self.ended_sessions.push((client, session));
    }

    /// Sends all queued replies, and then the notices of ended sessions.
    pub(crate) fn flush(&mut self, effects: &mut Out) {
        if self.replies.is_empty() && self.gets.is_empty() && self.ended_sessions.is_empty() {
            return;
        }

        for (client, mut replies) in std::mem::take(&mut self.replies) {
            let max_replies = (MAX_FRAME_BYTES.get() / MAX_REPLY_BYTES) as usize;
            while replies.len() > max_replies {
                let rest = replies.split_off(max_replies);
                effects.send(client, ToClient::Replies(std::mem::replace(&mut replies, rest)));
            }
            effects.send(client, ToClient::Replies(replies));
        }

        for (client, gets) in std::mem::take(&mut self.gets) {
            let frames = gets.closed.into_iter().chain(Some(gets.open.finish()));
            frames.for_each(|frame| effects.send(client, ToClient::ReadReplies(frame)));
        }

        for (client, session) in self.ended_sessions.drain(..) {
            effects.send(client, ToClient::Attached { session: Some(session), state: AttachState::Ended });
        }
    }
}
