//! Which client is attached to which session, so that replies reach the client that waits for them.
//!
//! A session has one client at a time, the one that attached last. Attachments end with the
//! client's connection or with the session. A client may also attach to a session above the applied
//! slot. Once that slot is applied, the learner knows whether the session exists.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::command::SessionId;
use synod_protocol::{ClientId, Slot};

/// The attachments of one client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Owned {
    sessions: BTreeSet<SessionId>,
    nonces: BTreeSet<u128>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Attachments {
    sessions: BTreeMap<SessionId, ClientId>,
    /// Openings that clients wait for.
    nonces: BTreeMap<u128, ClientId>,
    clients: BTreeMap<ClientId, Owned>,
    /// Most attachments of both kinds together.
    most: u64,
}

impl Attachments {
    pub(crate) fn new(most: u64) -> Attachments {
        Attachments { sessions: BTreeMap::new(), nonces: BTreeMap::new(), clients: BTreeMap::new(), most }
    }

    /// Whether the limit is reached. A client's first attachment always has room: others can't
    /// keep it out.
    pub(crate) fn is_full(&self, client: ClientId) -> bool {
        self.clients.contains_key(&client) && (self.sessions.len() + self.nonces.len()) as u64 >= self.most
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Routes a session's replies to `client`, and to nobody else.
    pub(crate) fn attach(&mut self, session: SessionId, client: ClientId) {
        self.detach(session);
        self.sessions.insert(session, client);
        self.clients.entry(client).or_default().sessions.insert(session);
    }

    /// Routes the answer to an opening to `client`, and to nobody else.
    pub(crate) fn attach_nonce(&mut self, nonce: u128, client: ClientId) {
        self.detach_nonce(nonce);
        self.nonces.insert(nonce, client);
        self.clients.entry(client).or_default().nonces.insert(nonce);
    }

    /// Ends a session's attachment. Returns the client that had it.
    pub(crate) fn detach(&mut self, session: SessionId) -> Option<ClientId> {
        let client = self.sessions.remove(&session)?;
        self.disown(client, |owned| owned.sessions.remove(&session));
        Some(client)
    }

    /// Ends the wait for an opening. Returns the client that waited.
    pub(crate) fn detach_nonce(&mut self, nonce: u128) -> Option<ClientId> {
        let client = self.nonces.remove(&nonce)?;
        self.disown(client, |owned| owned.nonces.remove(&nonce));
        Some(client)
    }

    /// The client that is attached to a session.
    pub(crate) fn client(&self, session: SessionId) -> Option<ClientId> {
        self.sessions.get(&session).copied()
    }

    /// The attached sessions whose ids say that they were opened at `slot`.
    pub(crate) fn opened_at(&self, slot: Slot) -> Vec<(SessionId, ClientId)> {
        let range = SessionId { slot, position: 0 }..=SessionId { slot, position: u32::MAX };
        self.sessions.range(range).map(|(session, client)| (*session, *client)).collect()
    }

    /// The attached sessions whose ids say that they were opened at `slot` or earlier.
    pub(crate) fn opened_up_to(&self, slot: Slot) -> Vec<(SessionId, ClientId)> {
        let last = SessionId { slot, position: u32::MAX };
        self.sessions.range(..=last).map(|(session, client)| (*session, *client)).collect()
    }

    /// The openings that clients wait for.
    pub(crate) fn waiting_nonces(&self) -> Vec<(u128, ClientId)> {
        self.nonces.iter().map(|(nonce, client)| (*nonce, *client)).collect()
    }

    /// Ends all attachments of a client that is gone.
    pub(crate) fn forget(&mut self, client: ClientId) {
        let Owned { sessions, nonces } = self.clients.remove(&client).unwrap_or_default();
        for session in sessions {
            self.sessions.remove(&session);
        }
        for nonce in nonces {
            self.nonces.remove(&nonce);
        }
    }

    fn disown(&mut self, client: ClientId, remove: impl FnOnce(&mut Owned) -> bool) {
        if let Some(owned) = self.clients.get_mut(&client) {
            remove(owned);
            if owned.sessions.is_empty() && owned.nonces.is_empty() {
                self.clients.remove(&client);
            }
        }
    }
}
