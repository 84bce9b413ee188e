//! Client sessions: the deduplication of retries, which makes every call idempotent (S9). The
//! design follows section 6.3 of Ongaro's dissertation on consensus.
//!
//! Each call carries the client's low watermark: the lowest sequence number that still waits for a
//! reply. The session caches the replies from the watermark on, within a window, and refuses
//! sequence numbers outside that window. So once the watermark has passed a call that the client
//! gave up, that call can never take effect.
//!
//! Sessions are kept in persistent maps, so a snapshot of them is cheap. There is no clock here: a
//! session expires by a command that a learner proposes.

use std::collections::VecDeque;
use std::ops::{Bound, Deref, DerefMut};
use std::sync::Arc;

use imbl::OrdMap;
use synod_protocol::command::{BatchHeader, BatchVersion, Opened, Outcome, SessionId};
use synod_protocol::fair_scheduling::within_quota;
use synod_protocol::rights::Actor;
use synod_protocol::{Slot, Value};

use crate::auth::Authorizer;
use crate::footprint::{ALLOCATION_BYTES, entry_bytes};
use crate::user_counts::UserCounts;

/// The id of the session that the command at `index` of this batch opens.
///
/// A cluster whose hosts are all reverted uses its slots again, while clients of the lost history
/// may still run. If two had one id, each one's calls would pass for the other's retries, and be
/// acknowledged without effect (S9). So from version 6 on, positions count from the batch's time.
pub(crate) fn new_session_id(slot: Slot, batch: &Value, index: u32, version: BatchVersion) -> SessionId {
    let time_ms = match BatchHeader::parse(batch.bytes()) {
        Some(header) if version >= BatchVersion::V6 => header.time_us / 1_000,
        Some(_) | None => 0,
    };
    // The upper half of the range leaves room for any batch.
    SessionId { slot, position: (time_ms % (1 << 31)) as u32 + index }
}

/// A cached reply, without its session and sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CachedReply {
    /// The slot at which the call took effect, or was refused.
    pub(crate) slot: Slot,
    /// Its outcome.
    pub(crate) outcome: Outcome,
}

/// The result of deduplicating a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dedup {
    /// Its sequence lies outside the window.
    OutsideWindow,
    /// The call is a retry, and this is its cached reply.
    Duplicate(CachedReply),
    /// The call is new, and may take effect.
    New,
}

/// One open session.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Session {
    /// The nonce that opened it.
    pub(crate) nonce: u128,
    /// The user for whom the session was opened. `None` if its calls are not subject to access
    /// control.
    pub(crate) actor: Option<Arc<Actor>>,
    /// Slot of the last command of the session.
    pub(crate) renewed: Slot,
    /// The low watermark: replies below it are evicted, and calls below it are refused. It never
    /// falls.
    pub(crate) lowest: u64,
    /// The cached replies.
    pub(crate) replies: ReplyCache,
}

/// Replies in the order of their sequences. Calls come nearly in order and the oldest replies are
/// forgotten first, so nearly all changes are at the ends. Sequences without a reply take no
/// memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ReplyCache(VecDeque<(u64, CachedReply)>);

impl ReplyCache {
    /// The index of this sequence number, or the index at which it would be inserted.
    fn search(&self, sequence: u64) -> Result<usize, usize> {
        match self.0.back() {
            Some((last, _)) if *last >= sequence => self.0.binary_search_by_key(&sequence, |(at, _)| *at),
            Some(_) | None => Err(self.0.len()),
        }
    }

    fn get(&self, sequence: u64) -> Option<CachedReply> {
        self.search(sequence).ok().map(|index| self.0[index].1)
    }

    /// Caches a reply. If the sequence has one already, changes nothing and returns it.
    pub(crate) fn insert(&mut self, sequence: u64, cached: CachedReply) -> Option<CachedReply> {
        match self.search(sequence) {
            Ok(index) => Some(self.0[index].1),
            Err(index) if index == self.0.len() => {
                self.0.push_back((sequence, cached));
                None
            }
            Err(index) => {
                self.0.insert(index, (sequence, cached));
                None
            }
        }
    }

    fn evict_below(&mut self, lowest: u64) {
        while self.0.front().is_some_and(|(sequence, _)| *sequence < lowest) {
            self.0.pop_front();
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len() as u64
    }

    /// The highest sequence with a reply.
    pub(crate) fn last(&self) -> Option<u64> {
        self.0.back().map(|(sequence, _)| *sequence)
    }

    /// All replies, in the order of their sequences.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, CachedReply)> + '_ {
        self.0.iter().copied()
    }
}

impl Session {
    /// Whether it was opened for this actor.
    pub(crate) fn belongs_to(&self, actor: Option<Actor<&str>>) -> bool {
        self.actor.as_deref().map(Actor::borrowed) == actor
    }

    /// Renews the session, raises its low watermark, and classifies the call.
    pub(crate) fn deduplicate(&mut self, slot: Slot, sequence: u64, lowest: u64, window: u64) -> Dedup {
        self.renewed = slot;
        if lowest > self.lowest {
            self.lowest = lowest;
            self.replies.evict_below(lowest);
        }
        let fenced = sequence < self.lowest;
        if fenced || sequence.saturating_sub(self.lowest) >= window {
            return Dedup::OutsideWindow;
        }
        self.replies.get(sequence).map_or(Dedup::New, Dedup::Duplicate)
    }

    /// Caches the reply to a call that was [`Dedup::New`].
    pub(crate) fn cache_reply(&mut self, sequence: u64, cached: CachedReply) {
        let before = self.replies.insert(sequence, cached);
        assert!(before.is_none(), "S9: sequence {sequence} had {before:?}, would get {cached:?}");
    }

    /// The cached reply of a sequence.
    pub(crate) fn cached(&self, sequence: u64) -> Option<CachedReply> {
        self.replies.get(sequence)
    }
}

/// A session that is being changed. Its replies are counted again when this is dropped.
pub(crate) struct SessionMut<'a> {
    session: &'a mut Session,
    other_replies: &'a mut u64,
}

impl Deref for SessionMut<'_> {
    type Target = Session;

    #[inline]
    fn deref(&self) -> &Session {
        self.session
    }
}

impl DerefMut for SessionMut<'_> {
    #[inline]
    fn deref_mut(&mut self) -> &mut Session {
        self.session
    }
}

impl Drop for SessionMut<'_> {
    #[inline]
    fn drop(&mut self) {
        *self.other_replies += self.session.replies.len();
    }
}

/// The open sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Sessions {
    open: OrdMap<SessionId, Arc<Session>>,
    nonces: OrdMap<u128, SessionId>,
    /// The number of open sessions of each user.
    counts: UserCounts,
    /// The number of cached replies in all sessions.
    replies: u64,
}

impl Sessions {
    /// Whether `actor` has used up its share of the `max` sessions (A8). Operators are exempt.
    pub(crate) fn has_reached_quota(&self, actor: Actor<&str>, authorizer: &Authorizer, max: u64) -> bool {
        !within_quota(self.counts.get(actor.name()), self.len(), max)
            && !authorizer.is_operator(&actor.owned())
    }

    /// Opens the session `id` for `nonce`, unless `max` sessions are open. If the nonce has a
    /// session already, renews and returns that one, which makes opening idempotent.
    pub(crate) fn open(
        &mut self,
        nonce: u128,
        id: SessionId,
        actor: Option<Actor<&str>>,
        max: u64,
    ) -> Opened {
        let session = if let Some(existing) = self.by_nonce(nonce) {
            self.get_mut(existing).expect("a nonce is forgotten with its session").renewed = id.slot;
            Some(existing)
        } else if self.len() >= max {
            None
        } else {
            let actor = actor.map(|actor| Arc::new(actor.owned()));
            self.set(
                id,
                Session { nonce, actor, renewed: id.slot, lowest: 1, replies: ReplyCache::default() },
            );
            Some(id)
        };
        Opened { nonce, session }
    }

    /// Expires a session, unless it was renewed after the slot `renewed`, which the proposing
    /// learner saw. Returns whether it expired.
    pub(crate) fn expire(&mut self, id: SessionId, renewed: Slot) -> bool {
        let is_unrenewed = self.get(id).is_some_and(|session| session.renewed == renewed);
        if is_unrenewed {
            self.end(id);
        }
        is_unrenewed
    }

    /// Sets a session. Returns false if another session has the same nonce.
    pub(crate) fn set(&mut self, id: SessionId, session: Session) -> bool {
        let before = self.nonces.insert(session.nonce, id);
        session.actor.iter().for_each(|actor| _ = self.counts.increment(actor.borrowed().name()));
        self.replies += session.replies.len();
        self.open.insert(id, Arc::new(session));
        before.is_none_or(|before| before == id)
    }

    /// Ends a session if it is open.
    pub(crate) fn end(&mut self, id: SessionId) {
        if let Some(session) = self.open.remove(&id) {
            self.replies -= session.replies.len();
            self.nonces.remove(&session.nonce);
            session.actor.iter().for_each(|actor| self.counts.decrement(actor.borrowed().name()));
        }
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.open.get(&id).map(|session| &**session)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<SessionMut<'_>> {
        let session = Arc::make_mut(self.open.get_mut(&id)?);
        self.replies -= session.replies.len();
        Some(SessionMut { session, other_replies: &mut self.replies })
    }

    /// About how many bytes of memory the table takes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let reply_bytes = size_of::<(u64, CachedReply)>() as u64;
        let index_bytes = entry_bytes::<(SessionId, Arc<Session>)>() + entry_bytes::<(u128, SessionId)>();
        let session_bytes = index_bytes + size_of::<Session>() as u64 + 3 * ALLOCATION_BYTES;

        // A reply cache starts with three spare entries, and grows by doubling.
        self.len() * (session_bytes + 3 * reply_bytes) + self.replies * reply_bytes * 3 / 2
    }

    pub(crate) fn by_nonce(&self, nonce: u128) -> Option<SessionId> {
        self.nonces.get(&nonce).copied()
    }

    pub(crate) fn len(&self) -> u64 {
        self.open.len() as u64
    }

    fn iter_after(&self, after: Option<SessionId>) -> impl Iterator<Item = (SessionId, &Arc<Session>)> {
        let first = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.open.range::<_, SessionId>((first, Bound::Unbounded)).map(|(id, session)| (*id, session))
    }

    /// The sessions after `after` that differ from those in `older`. Ended ones come without a
    /// value. May include some that don't differ.
    pub(crate) fn changes<'a>(
        &'a self,
        older: &'a Sessions,
        after: Option<SessionId>,
    ) -> impl Iterator<Item = (SessionId, Option<&'a Session>)> {
        let (mut newer, mut older) = (self.iter_after(after).peekable(), older.iter_after(after).peekable());
        std::iter::from_fn(move || {
            loop {
                match (newer.peek().copied(), older.peek().copied()) {
                    (Some((id, new)), Some((other, old))) if id == other => {
                        newer.next();
                        older.next();
                        if !Arc::ptr_eq(new, old) {
                            return Some((id, Some(&**new)));
                        }
                    }
                    (new, Some((ended, _))) if new.is_none_or(|(id, _)| ended < id) => {
                        older.next();
                        return Some((ended, None));
                    }
                    (new, _) => {
                        newer.next();
                        return new.map(|(id, session)| (id, Some(&**session)));
                    }
                }
            }
        })
    }

    /// Open sessions in the order of their ids, each with the slot of its last renewal.
    pub(crate) fn renewals(&self) -> impl Iterator<Item = (SessionId, Slot)> + '_ {
        self.open.iter().map(|(id, session)| (*id, session.renewed))
    }
}
