//! Expire: ends a session, unless it was renewed after the learner proposed this.

use synod_protocol::Slot;
use synod_protocol::command::SessionId;

use super::kind;
use crate::chain::SlotHash;
use crate::session::Sessions;

impl Sessions {
    /// Ends a session if `renewed` is still its last renewal. Returns whether it did.
    pub(crate) fn expire(&mut self, id: SessionId, renewed: Slot) -> bool {
        let is_idle = self.get(id).is_some_and(|session| session.renewed == renewed);
        if is_idle {
            self.end(id);
        }
        is_idle
    }
}

impl SlotHash {
    /// A session has expired, or was renewed in time.
    pub(crate) fn expire(&mut self, session: SessionId, expired: bool) {
        self.parts([&[kind::EXPIRE, u8::from(expired)]]);
        self.session(session);
    }
}
