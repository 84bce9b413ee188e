//! Reads the items of a chunk.

use std::num::NonZeroU64;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use synod_protocol::command::{KeyMetadata, SessionId};
use synod_protocol::rights::Actor;
use synod_protocol::{ClusterVersion, LeaseId, Revision, Slot, wire};

use super::{
    Base, CLUSTER_SLOT, COMPACTED_SLOT, FORMAT_VERSION, Header, Item, OWNER_SLOT, RECORD_ITEMS, RECORD_SLOT,
    RESCUED_SLOT, RESTORED_SLOT, TIME_SLOT, VERSION_SLOT, kind,
};
use crate::apply_state::{ApplyState, RestoreState};
use crate::lease::Lease;
use crate::outcome_codec;
use crate::session::{CachedReply, ReplyCache, Session};
use crate::storage::RecordRef;

/// Reads one chunk. Its methods return `None` if the bytes are malformed.
pub(crate) struct Decoder<'a> {
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    /// Returns a decoder for the chunk's items, the number of items before them, and their digest.
    pub(crate) fn new(chunk: &'a [u8]) -> Option<(Decoder<'a>, u64, u64)> {
        let mut decoder = Decoder { rest: chunk };
        let (items, digest) = (decoder.number()?, decoder.number()?);
        Some((decoder, items, digest))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next item, and its bytes.
    pub(crate) fn item(&mut self) -> Option<(Item<'a>, &'a [u8])> {
        let whole = self.rest;
        let item = match self.byte()? {
            kind::HEADER => Item::Header(self.header()?),
            kind::RIGHTS => Item::Rights(Box::new(self.encoded()?)),
            kind::SESSION => {
                let id = self.session_id()?;
                Item::Session(id, self.session(None)?)
            }
            kind::USER_SESSION => {
                let (id, actor) = (self.session_id()?, self.encoded()?);
                Item::Session(id, self.session(Some(Arc::new(actor)))?)
            }
            kind::SESSION_ENDED => match self.session_id()? {
                id if id.slot.0 >= OWNER_SLOT => Item::Owner(id.position),
                id if id.slot.0 == VERSION_SLOT => Item::ClusterVersion(ClusterVersion::new(id.position)?),
                id if id.slot.0 == RESTORED_SLOT => Item::Restored,
                id if id.slot.0 == CLUSTER_SLOT => Item::Cluster(id.position),
                id if id.slot.0 == RESCUED_SLOT => Item::Rescued { lacks_sessions: id.position > 0 },
                id if id.slot.0 >= TIME_SLOT => Item::Time(id.slot.0 - TIME_SLOT),
                id if id.slot.0 >= COMPACTED_SLOT => {
                    Item::Compacted(Revision((id.slot.0 - COMPACTED_SLOT) << 32 | u64::from(id.position)))
                }
                id if id.slot.0 >= RECORD_SLOT => Item::RecordPart {
                    kind: (id.slot.0 - RECORD_SLOT) / RECORD_ITEMS,
                    bytes: id.position.to_le_bytes(),
                    is_last: id.slot.0 % RECORD_ITEMS == RECORD_ITEMS - 1,
                },
                id => Item::SessionEnded(id),
            },
            kind::QUOTA => Item::Quota(self.encoded()?),
            kind::KEY => {
                let (key, value) = (self.length()?, self.length()?);
                let (created, modified) = (Revision(self.number()?), Revision(self.number()?));
                let stamp = KeyMetadata { created, modified, version: self.number()? };
                let key = self.bytes(key)?;
                Item::Key(key, RecordRef { stamp, value: self.bytes(value)? })
            }
            kind::KEY_DELETED => {
                let key = self.length()?;
                Item::KeyDeleted(self.bytes(key)?)
            }
            kind::END => Item::End(self.number()?, self.number()?),
            kind::LEASE => {
                let (id, ttl_ms, renewed) = (self.lease_id()?, self.number()?, Slot(self.number()?));
                Item::Lease(id, Lease { ttl_ms, renewed, keys: 0 })
            }
            kind::ATTACHED => {
                let (lease, key) = (self.lease_id()?, self.length()?);
                Item::Attached(self.bytes(key)?, lease)
            }
            _ => return None,
        };
        Some((item, &whole[..whole.len() - self.rest.len()]))
    }

    fn header(&mut self) -> Option<Header> {
        if u32::from_le_bytes(self.array()?) != FORMAT_VERSION {
            return None;
        }
        let limits = u128::from_le_bytes(self.array()?);
        let (applied, state_hash) = (Slot(self.number()?), self.number()?);
        let revision = Revision(self.number()?);
        let restoring = self.optional()?;
        let restoring =
            restoring.map(|[backup, highest]| RestoreState { backup, highest: Revision(highest) });
        let base = self.optional()?.map(|[applied, state_hash]| Base { applied: Slot(applied), state_hash });
        let apply_state = ApplyState { applied, state_hash, revision, restoring, ..ApplyState::default() };
        Some(Header { limits, apply_state, base, sessions: self.number()?, keys: self.number()? })
    }

    fn session(&mut self, actor: Option<Arc<Actor>>) -> Option<Session> {
        let nonce = u128::from_le_bytes(self.array()?);
        let (renewed, lowest, count) = (Slot(self.number()?), self.number()?, self.number()?);
        let mut session = Session { nonce, actor, renewed, lowest, replies: ReplyCache::default() };
        for _ in 0..count {
            let (sequence, slot) = (self.number()?, Slot(self.number()?));
            let outcome = outcome_codec::from_parts(self.byte()?, self.number()?)?;
            let in_order = session.replies.last().is_none_or(|last| last < sequence);
            if sequence < lowest || !in_order {
                return None;
            }
            session.replies.insert(sequence, CachedReply { slot, outcome });
        }
        Some(session)
    }

    fn encoded<T: DeserializeOwned>(&mut self) -> Option<T> {
        let length = self.length()?;
        wire::decode_opaque(self.bytes(length)?).ok()
    }

    fn lease_id(&mut self) -> Option<LeaseId> {
        NonZeroU64::new(self.number()?).map(LeaseId)
    }

    fn session_id(&mut self) -> Option<SessionId> {
        Some(SessionId { slot: Slot(self.number()?), position: u32::from_le_bytes(self.array()?) })
    }

    fn optional<const N: usize>(&mut self) -> Option<Option<[u64; N]>> {
        match self.byte()? {
            0 => Some(None),
            1 => {
                let mut numbers = [0; N];
                for number in &mut numbers {
                    *number = self.number()?;
                }
                Some(Some(numbers))
            }
            _ => None,
        }
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    fn number(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn length(&mut self) -> Option<usize> {
        self.array().map(|length| u32::from_le_bytes(length) as usize)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*array)
    }

    fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(bytes)
    }
}
