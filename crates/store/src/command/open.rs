//! Open: begins a session. If the nonce has opened one already, renews that session.

use std::sync::Arc;

use synod_protocol::Slot;
use synod_protocol::budget::has_place;
use synod_protocol::command::{Opened, SessionId};
use synod_protocol::rights::Actor;

use super::kind;
use crate::chain::SlotHash;
use crate::guard::Guard;
use crate::session::{Replies, Session, Sessions};

impl Sessions {
    /// Whether somebody has as many of the `most` sessions as a user may.
    pub(crate) fn has_share(&self, actor: Actor<&str>, guard: &Guard, most: u64) -> bool {
        !has_place(self.places.of(actor.name()), self.len(), most) && !guard.is_operator(&actor.owned())
    }

    /// Opens `id` for `nonce`, unless the nonce has a session, or there are `most` sessions
    /// already.
    pub(crate) fn open(
        &mut self,
        nonce: u128,
        id: SessionId,
        actor: Option<Actor<&str>>,
        most: u64,
    ) -> Opened {
        let session = if let Some(known) = self.by_nonce(nonce) {
            self.get_mut(known).expect("a nonce is forgotten with its session").renewed = id.slot;
            Some(known)
        } else if self.len() >= most {
            None
        } else {
            let actor = actor.map(|actor| Arc::new(actor.owned()));
            self.set(id, Session { nonce, actor, renewed: id.slot, lowest: 1, replies: Replies::default() });
            Some(id)
        };
        Opened { nonce, session }
    }
}

impl SlotHash {
    /// A session was asked for.
    pub(crate) fn opened(&mut self, opened: &Opened) {
        self.parts([&[kind::OPENED, u8::from(opened.session.is_some())], &opened.nonce.to_le_bytes()]);
        self.session(opened.session.unwrap_or(SessionId { slot: Slot::ZERO, position: 0 }));
    }
}
