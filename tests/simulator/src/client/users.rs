//! In some runs, every second client acts for a user. Others give that user a role, and take it
//! away again.

use bytes::Bytes;
use synod_client::rights::{Actor, ROOT, RightsChange};
use synod_protocol::command::Operation;
use synod_protocol::message::{KeyRange, Message, ToLearner};
use synod_protocol::wire::Payload;
use synod_protocol::{ClientId, NodeId, Slot, wire};

use super::ClientProcess;
use crate::coverage::Happening;
use crate::plan::CLIENT_POSITIONS;
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::{Check, check};
use crate::world::World;

const USER: &str = "u";

/// Adds the user, or changes whether it may do everything or nothing, or limits all bytes.
pub(super) fn change(random: &mut Random) -> Operation<Bytes> {
    let (user, role) = (USER.to_string(), ROOT.to_string());
    let change = match random.below(7) {
        5 => return Operation::Limit { total_bytes: random.magnitude(20, 500) },
        6 => return Operation::Limit { total_bytes: 0 },
        0 => RightsChange::AddUser { user, password: None },
        1 | 2 => RightsChange::Take { user, role },
        _ => RightsChange::Give { user, role },
    };
    Operation::Rights { change: wire::encode_opaque(&change) }
}

impl<T: Tracer> World<T> {
    /// The user for whom a client acts, if it may not do everything.
    fn actor(&self, client: NodeId) -> Option<Actor> {
        let NodeId::Client(ClientId(id)) = client else { return None };
        let is_users = self.plan.has_users && id % 2 == 0 && id % CLIENT_POSITIONS <= self.plan.clients;
        is_users.then(|| Actor::User(USER.into()))
    }

    pub(super) fn is_bound(&self, client: NodeId) -> bool {
        self.actor(client).is_some()
    }

    /// Signs a user's commands, as the process that admits the user does.
    pub(super) fn signed(&self, from: NodeId, message: Message) -> Message {
        let Some(actor) = self.actor(from) else { return message };
        let signed = match message {
            Message::Proposer(message) => message.by_user(&actor).map(Message::Proposer),
            Message::Learner(message) => message.by_user(&actor).map(Message::Learner),
            Message::Acceptor(_) | Message::Client(_) => None,
        };
        signed.expect("clients say only what users may say")
    }

    /// The message that introduces a user to a learner, ahead of the user's requests. A daemon
    /// sends it once for each connection.
    pub(crate) fn introduction(&self, from: NodeId, message: &Message) -> Option<Message> {
        let actor = self.actor(from).filter(|_| matches!(message, Message::Learner(_)))?;
        ToLearner::introduction(actor).map(Message::Learner)
    }

    /// Checks a denied call: the user lacked the right at some moment since the call began.
    pub(super) fn denied(&mut self, client: &ClientProcess, began: Slot) -> Check {
        self.see(Happening::CallDenied);
        check(client.is_bound && self.ledger.was_without_rights(began), "A7", || {
            format!("a call that began at slot {began} was refused to somebody who might do it all the time")
        })
    }

    /// Checks that a user who got the state after `slot` had the right to read it then. An empty
    /// range needs no right.
    pub(super) fn may_know(&self, client: &ClientProcess, keys: &KeyRange, slot: Slot) -> Check {
        check(keys.is_empty() || !client.is_bound || self.ledger.has_rights(slot), "A7", || {
            format!("a user without a role gets the state after slot {slot}")
        })
    }
}
