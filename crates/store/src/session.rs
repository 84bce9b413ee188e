//! Sessions and their kept replies: what makes a call take effect at most once (S9).
//!
//! A client's commands tell its mark: the lowest sequence that still waits for a reply. The session
//! keeps the replies from the mark on, within a window. It refuses sequences below the mark or
//! beyond the window. So once the mark has passed a call that the client gave up, that call can
//! never take effect. Sessions are in persistent maps, so that an image of them costs next to
//! nothing. Absent on purpose: time. A session ends by a command.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use synod_protocol::Slot;
use synod_protocol::command::{Outcome, SessionId};
use synod_protocol::rights::Actor;

use crate::places::Places;

/// A kept reply, without its session and sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct KeptReply {
    /// The slot at which the call took effect, or was refused.
    pub(crate) slot: Slot,
    /// Its outcome.
    pub(crate) outcome: Outcome,
}

/// What to do with a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Its sequence lies outside the window.
    Outside,
    /// It was answered before: this is the reply.
    Repeated(KeptReply),
    /// It may take effect.
    Fresh,
}

/// One open session.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Session {
    /// The nonce that opened it.
    pub(crate) nonce: u128,
    /// For whom it was opened, if its calls may not do everything.
    pub(crate) actor: Option<Arc<Actor>>,
    /// Slot of the last command of the session.
    pub(crate) renewed: Slot,
    /// The mark: replies below it are forgotten, and calls below it are refused. It never falls.
    pub(crate) lowest: u64,
    /// The kept replies.
    pub(crate) replies: Replies,
}

/// Replies in the order of their sequences. Calls come nearly in order and the oldest replies are
/// forgotten first, so nearly all changes are at the ends. Sequences without a reply take no
/// memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Replies(VecDeque<(u64, KeptReply)>);

impl Replies {
    /// The place of this sequence, or where it would be inserted.
    fn place(&self, sequence: u64) -> Result<usize, usize> {
        match self.0.back() {
            Some((last, _)) if *last >= sequence => self.0.binary_search_by_key(&sequence, |(at, _)| *at),
            Some(_) | None => Err(self.0.len()),
        }
    }

    fn get(&self, sequence: u64) -> Option<KeptReply> {
        self.place(sequence).ok().map(|place| self.0[place].1)
    }

    /// Keeps a reply. If the sequence has one already, changes nothing and returns it.
    pub(crate) fn insert(&mut self, sequence: u64, kept: KeptReply) -> Option<KeptReply> {
        match self.place(sequence) {
            Ok(place) => Some(self.0[place].1),
            Err(place) if place == self.0.len() => {
                self.0.push_back((sequence, kept));
                None
            }
            Err(place) => {
                self.0.insert(place, (sequence, kept));
                None
            }
        }
    }

    fn forget_below(&mut self, lowest: u64) {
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
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, KeptReply)> + '_ {
        self.0.iter().copied()
    }
}

impl Session {
    /// Whether it was opened for this actor.
    pub(crate) fn is_of(&self, actor: Option<Actor<&str>>) -> bool {
        self.actor.as_deref().map(Actor::borrowed) == actor
    }

    /// Renews the session and raises its mark. Returns what to do with the call.
    pub(crate) fn admit(&mut self, slot: Slot, sequence: u64, lowest: u64, window: u64) -> Admission {
        self.renewed = slot;
        if lowest > self.lowest {
            self.lowest = lowest;
            self.replies.forget_below(lowest);
        }
        let fenced = sequence < self.lowest;
        if fenced || sequence.saturating_sub(self.lowest) >= window {
            return Admission::Outside;
        }
        self.replies.get(sequence).map_or(Admission::Fresh, Admission::Repeated)
    }

    /// Keeps the reply to a call that was [`Admission::Fresh`].
    pub(crate) fn keep(&mut self, sequence: u64, kept: KeptReply) {
        let before = self.replies.insert(sequence, kept);
        assert!(before.is_none(), "S9: sequence {sequence} had {before:?}, would get {kept:?}");
    }

    /// The kept reply of a sequence.
    pub(crate) fn kept(&self, sequence: u64) -> Option<KeptReply> {
        self.replies.get(sequence)
    }
}

/// The open sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Sessions {
    open: OrdMap<SessionId, Arc<Session>>,
    nonces: OrdMap<u128, SessionId>,
    /// How many were opened for each user.
    pub(crate) places: Places,
}

impl Sessions {
    /// Sets a session. Returns false if another session has the same nonce.
    pub(crate) fn set(&mut self, id: SessionId, session: Session) -> bool {
        let before = self.nonces.insert(session.nonce, id);
        session.actor.iter().for_each(|actor| _ = self.places.take(actor.borrowed().name()));
        self.open.insert(id, Arc::new(session));
        before.is_none_or(|before| before == id)
    }

    /// Ends a session if it is open.
    pub(crate) fn end(&mut self, id: SessionId) {
        if let Some(session) = self.open.remove(&id) {
            self.nonces.remove(&session.nonce);
            session.actor.iter().for_each(|actor| self.places.leave(actor.borrowed().name()));
        }
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.open.get(&id).map(|session| &**session)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.open.get_mut(&id).map(Arc::make_mut)
    }

    pub(crate) fn by_nonce(&self, nonce: u128) -> Option<SessionId> {
        self.nonces.get(&nonce).copied()
    }

    pub(crate) fn len(&self) -> u64 {
        self.open.len() as u64
    }

    fn behind(&self, after: Option<SessionId>) -> impl Iterator<Item = (SessionId, &Arc<Session>)> {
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
        let (mut newer, mut older) = (self.behind(after).peekable(), older.behind(after).peekable());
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
