//! The answers of one batch, grouped: one message for each client and kind of answer, or more if
//! they don't fit one frame.

use std::collections::BTreeMap;

use synod_protocol::cap::Cap;
use synod_protocol::command::{Refusal, Reply, SessionId, Stamp};
use synod_protocol::message::{AsOf, AttachState, ReadReplies, ReadRepliesBuilder, ToClient};
use synod_protocol::{ClientId, LeaseId, wire};

use crate::Out;

/// Most bytes of answers in one frame. A larger value goes alone.
const FRAME_BYTES: Cap<u64> = Cap::part((wire::CAP_CLIENT / 2) as u64, 64..=400);
/// Most bytes of a reply.
const REPLY_BYTES: u64 = 64;

/// Read replies for one client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ForReads {
    /// Complete frames.
    full: Vec<ReadReplies>,
    /// Their bytes.
    full_bytes: u64,
    open: ReadRepliesBuilder,
    /// Most bytes of all frames in one batch.
    most_bytes: u64,
    frame_bytes: u64,
}

impl ForReads {
    /// Whether the replies leave no room for another in this batch.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= self.most_bytes
    }

    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.full_bytes + self.open.bytes() as u64
    }

    /// The reply to a read: the key's record, if it has one.
    #[inline]
    pub(crate) fn found(&mut self, id: u64, as_of: AsOf, record: Option<(Stamp, &[u8], Option<LeaseId>)>) {
        self.make_room(record.map_or(0, |(_, value, _)| value.len()));
        self.open.push(id, as_of, record);
    }

    /// A read can't be answered now. The client may ask again after `retry_ms`.
    pub(crate) fn busy(&mut self, id: u64, as_of: AsOf, retry_ms: u64) {
        self.make_room(0);
        self.open.push_busy(id, as_of, retry_ms);
    }

    /// The client may not read that.
    pub(crate) fn refused(&mut self, id: u64, as_of: AsOf, refusal: Refusal) {
        self.make_room(0);
        self.open.push_refused(id, as_of, refusal);
    }

    /// Closes the open frame if it has no room for a value of `value_bytes`.
    #[inline]
    fn make_room(&mut self, value_bytes: usize) {
        let bytes = (self.open.bytes() + ReadRepliesBuilder::REPLY_BYTES + value_bytes) as u64;
        if bytes > self.frame_bytes && !self.open.is_empty() {
            self.full_bytes += self.open.bytes() as u64;
            self.full.push(std::mem::take(&mut self.open).finish());
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Outgoing {
    replies: BTreeMap<ClientId, Vec<Reply>>,
    reads: BTreeMap<ClientId, ForReads>,
    /// Sessions that have ended. Clients hear of it after the session's last replies.
    ended: Vec<(ClientId, SessionId)>,
    /// Most bytes of read replies for one client in one batch.
    reads_bytes: u64,
}

impl Outgoing {
    pub(crate) fn new(reads_bytes: u64) -> Outgoing {
        Outgoing { replies: BTreeMap::new(), reads: BTreeMap::new(), ended: Vec::new(), reads_bytes }
    }

    #[inline]
    pub(crate) fn reply(&mut self, client: ClientId, reply: Reply) {
        self.replies.entry(client).or_default().push(reply);
    }

    /// Takes such replies out again.
    pub(crate) fn take_replies(
        &mut self,
        is_such: impl Fn(ClientId, &Reply) -> bool,
    ) -> Vec<(ClientId, Reply)> {
        let mut taken = Vec::new();
        self.replies.retain(|client, replies| {
            taken.extend(
                replies.extract_if(.., |reply| is_such(*client, reply)).map(|reply| (*client, reply)),
            );
            !replies.is_empty()
        });
        taken
    }

    /// The read replies for a client, of which `replies` more will follow.
    pub(crate) fn reads(&mut self, client: ClientId, replies: usize) -> &mut ForReads {
        let reads = self.reads.entry(client).or_default();
        (reads.most_bytes, reads.frame_bytes) = (self.reads_bytes, FRAME_BYTES.get());
        reads.open.expect(replies);
        reads
    }

    pub(crate) fn ended(&mut self, client: ClientId, session: SessionId) {
        self.ended.push((client, session));
    }

    /// Sends everything.
    pub(crate) fn flush(&mut self, effects: &mut Out) {
        if self.replies.is_empty() && self.reads.is_empty() && self.ended.is_empty() {
            return;
        }
        for (client, mut replies) in std::mem::take(&mut self.replies) {
            let most = (FRAME_BYTES.get() / REPLY_BYTES) as usize;
            while replies.len() > most {
                let rest = replies.split_off(most);
                effects.send(client, ToClient::Replies(std::mem::replace(&mut replies, rest)));
            }
            effects.send(client, ToClient::Replies(replies));
        }
        for (client, reads) in std::mem::take(&mut self.reads) {
            let frames = reads.full.into_iter().chain(Some(reads.open.finish()));
            frames.for_each(|frame| effects.send(client, ToClient::ReadReplies(frame)));
        }
        for (client, session) in self.ended.drain(..) {
            effects.send(client, ToClient::Attached { session: Some(session), state: AttachState::Ended });
        }
    }
}
