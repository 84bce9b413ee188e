//! Checks the permissions of reads (A7: users see only the keys that their roles allow). Writes are
//! checked by the state machine instead.
//!
//! A client may declare an *actor*, which identifies the user for which it acts. The client is then
//! *restricted* to that user's permissions. A client that declares no actor is unrestricted.
//!
//! Permissions are checked in the same state from which the reply is built. So a user never sees a
//! change that was made after the user's permission was revoked.

use std::collections::BTreeMap;

use synod_protocol::ClientId;
use synod_protocol::command::{Refusal, SessionId};
use synod_protocol::rights::{Actor, Rights};
use synod_store::{Permission, StateMachine, Storage};

/// The actor of each restricted client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Identities(BTreeMap<ClientId, Actor>);

impl Identities {
    /// Restricts a client to the permissions of `actor`, for the rest of its connection.
    pub(super) fn restrict(&mut self, client: ClientId, actor: Actor) {
        self.0.entry(client).or_insert(actor);
    }

    pub(super) fn remove(&mut self, client: ClientId) {
        self.0.remove(&client);
    }

    pub(super) fn is_restricted(&self, client: ClientId) -> bool {
        self.0.contains_key(&client)
    }

    /// The restricted clients.
    pub(super) fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.0.keys().copied()
    }

    /// Checks that the client has all these permissions.
    #[inline]
    pub(super) fn check<'a, S: Storage>(
        &self,
        client: ClientId,
        permissions: impl IntoIterator<Item = Permission<'a>>,
        machine: &StateMachine<S>,
    ) -> Result<(), Refusal> {
        let actor = self.0.get(&client);
        actor.map_or(Ok(()), |actor| machine.authorizer().check(actor, permissions, machine.leases()))
    }

    /// Whether the client may receive the replies of a session. The session must be open. If the
    /// client is restricted, the session must also have been opened by the client's user.
    pub(super) fn may_attach<S: Storage>(
        &self,
        client: ClientId,
        session: SessionId,
        machine: &StateMachine<S>,
    ) -> bool {
        match self.0.get(&client) {
            Some(actor) => machine.is_open_for(actor, session),
            None => machine.is_open(session),
        }
    }

    /// The users and roles that the client may see. An unrestricted client may pass `user` to get
    /// only that user.
    pub(super) fn visible_rights<S: Storage>(
        &self,
        client: ClientId,
        user: Option<&[u8]>,
        machine: &StateMachine<S>,
    ) -> Rights {
        let rights = machine.authorizer().rights();
        match (self.0.get(&client), user) {
            (Some(actor), _) => rights.visible_to(actor),
            (None, None) => Rights { retired: Default::default(), ..rights.clone() },
            (None, Some(name)) => {
                let found = str::from_utf8(name).ok().and_then(|name| rights.users.get_key_value(name));
                let users = found.map(|(name, user)| (name.clone(), user.clone())).into_iter().collect();
                Rights {
                    seal: rights.seal.clone(),
                    users,
                    roles: BTreeMap::new(),
                    retired: Default::default(),
                    ..*rights
                }
            }
        }
    }
}
