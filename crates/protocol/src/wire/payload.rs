//! What framing needs to know of a message: the values in it, and whether a user may send it.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::page::decode_page;
use crate::message::{ToAcceptor, ToClient, ToLearner, ToProposer};
use crate::rights::Actor;
use crate::value::Value;

/// A message or a record with values in it.
pub trait Payload: Serialize + DeserializeOwned {
    /// Decodes some large heads into messages that share their memory.
    const DECODE_SHARED: Option<fn(&Bytes) -> Option<Self>> = None;
    /// Visits every value, in the order of serialisation.
    fn values<'a>(&'a self, visit: &mut dyn FnMut(&'a Value));
    /// Visits every value, in the order of serialisation.
    fn values_mut(&mut self, visit: &mut dyn FnMut(&mut Value));
    /// Whether the lengths of keys and values inside it are right.
    fn adds_up(&self) -> bool {
        true
    }
    /// The message as the role gets it from `user`, with commands signed; `None` if users may not
    /// send it.
    fn by_user(self, _user: &Actor) -> Option<Self> {
        None
    }
    /// The message with which the host announces a user's connection to the role.
    fn introduction(_user: Actor) -> Option<Self> {
        None
    }
}

/// Implements [`Payload`] for a message enum. Lists the variants with values, then those without.
macro_rules! payload {
    ($message:ident, carries { $($with:ident($bound:ident) => $($field:ident).+ $(, each $each:ident)?;)+ }, $without:pat $(, adds up: $parts:ident)? $(, shared: $shared:ident)? $(, users: $users:ident $(, introduced: $introduced:ident)?)?) => {
        impl Payload for $message {
            $(const DECODE_SHARED: Option<fn(&Bytes) -> Option<Self>> = Some($shared);)?
            fn values<'a>(&'a self, visit: &mut dyn FnMut(&'a Value)) {
                match self {
                    $($message::$with($bound) => payload!(@visit visit, (&$($field).+), $($each)?),)+
                    $without => {}
                }
            }
            fn values_mut(&mut self, visit: &mut dyn FnMut(&mut Value)) {
                match self {
                    $($message::$with($bound) => payload!(@visit visit, (&mut $($field).+), $($each)?),)+
                    $without => {}
                }
            }
            $(fn adds_up(&self) -> bool {
                if let $message::$parts(parts) = self { parts.adds_up() } else { true }
            })?
            $(fn by_user(self, user: &Actor) -> Option<Self> {
                self.$users(user)
            }
            $(fn introduction(user: Actor) -> Option<Self> {
                Some($message::$introduced(user))
            })?)?
        }
    };
    (@visit $visit:ident, ($($values:tt)+),) => { $visit($($values)+) };
    (@visit $visit:ident, ($($values:tt)+), value) => { ($($values)+).into_iter().for_each($visit) };
    (@visit $visit:ident, (&$($values:ident).+), item) => { for item in &$($values).+ { $visit(&item.value) } };
    (@visit $visit:ident, (&mut $($values:ident).+), item) => { for item in &mut $($values).+ { $visit(&mut item.value) } };
}

payload!(
    ToAcceptor,
    carries { Accept(accept) => accept.entries, each item; },
    ToAcceptor::Prepare { .. }
        | ToAcceptor::Probe { .. }
        | ToAcceptor::QuorumRead { .. }
        | ToAcceptor::Fetch(_)
        | ToAcceptor::Rosters(_)
        | ToAcceptor::Reached { .. }
        | ToAcceptor::Form { .. }
        | ToAcceptor::Status { .. },
    users: authorize
);

payload!(
    ToProposer,
    carries {
        Promise(promise) => promise.votes, each item;
        Fetched(fetched) => fetched.values, each value;
        Propose(propose) => propose.commands;
    },
    ToProposer::Nack { .. }
        | ToProposer::Accepted(_)
        | ToProposer::ProbeReply { .. }
        | ToProposer::Subscribe(_)
        | ToProposer::Settle { .. } | ToProposer::Took(_)
        | ToProposer::Change { .. }
        | ToProposer::Status { .. },
    users: authorize
);

payload!(
    ToLearner,
    carries {
        Chosen(chosen) => chosen.values, each value;
        Fetched(fetched) => fetched.values, each value;
        Forward(propose) => propose.commands;
        Read(reads) => reads.keys;
    },
    ToLearner::QuorumReadReply { .. }
        | ToLearner::Rosters(_)
        | ToLearner::Refused { .. }
        | ToLearner::Fetch(_)
        | ToLearner::SnapshotFetch(_)
        | ToLearner::SnapshotChunk(_)
        | ToLearner::NoSnapshot(_)
        | ToLearner::Chains(_)
        | ToLearner::Attach(_)
        | ToLearner::Look(_)
        | ToLearner::Watch(_)
        | ToLearner::Unwatch { .. }
        | ToLearner::Recall(_)
        | ToLearner::ActsFor(_)
        | ToLearner::Status { .. },
    adds up: Read,
    users: authorize,
    introduced: ActsFor
);

payload!(
    ToClient,
    carries { ReadReplies(replies) => replies.values; },
    ToClient::Opened(_)
        | ToClient::Attached { .. }
        | ToClient::Replies(_)
        | ToClient::Refused { .. }
        | ToClient::SnapshotChunk(_)
        | ToClient::NoSnapshot(_)
        | ToClient::Recalled(_)
        | ToClient::Counting(_)
        | ToClient::Joining
        | ToClient::Formed { .. }
        | ToClient::Change { .. }
        | ToClient::Seen(_)
        | ToClient::Done { .. }
        | ToClient::Status { .. },
    adds up: ReadReplies,
    shared: decode_page
);
