//! Hints are control messages that a client sends ahead of a range query or watch. They specify
//! which data the learner may omit from its reply.

use synod_protocol::Control;
use synod_protocol::message::{Message, ToLearner};
use synod_protocol::selection::OldValues;

use crate::session::Session;

/// The first protocol version with hints.
const MIN_PROTOCOL: u32 = 19;

/// The hint state of one connection: whether the peer supports hints, and the setting that was last
/// sent to it for watches (whether their events include the keys' previous values).
#[derive(Debug, Default)]
pub(super) struct Hints {
    is_supported: bool,
    old_values: OldValues,
}

impl Hints {
    pub(super) fn new(peer_protocol: u32) -> Hints {
        Hints { is_supported: peer_protocol >= MIN_PROTOCOL, old_values: OldValues::Included }
    }

    /// Whether the peer's protocol version supports hints. The driver also uses this to decide
    /// whether it may send the peer another control message, the report of a slow write.
    pub(super) fn is_supported(&self) -> bool {
        self.is_supported
    }

    /// Returns the hint that must be sent before `message`, if any, and records it as sent.
    #[inline]
    pub(super) fn announce<T>(&mut self, message: &Message, session: &Session<T>) -> Option<Control> {
        if !self.is_supported {
            return None;
        }
        match message {
            Message::Learner(ToLearner::Look(query)) => {
                Some(Control::Select(query.id, session.query_options(query.id)?.selection.clone()?))
            }
            Message::Learner(ToLearner::Watch(watch)) => {
                let wanted = session.query_options(watch.id)?.old_values;
                let previous = std::mem::replace(&mut self.old_values, wanted);
                (wanted != previous).then_some(Control::OldValues(wanted))
            }
            _ => None,
        }
    }
}
