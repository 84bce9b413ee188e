//! Hints are control messages that a client sends ahead of a range query or watch. They specify
//! which data the learner may omit from its reply.

use synod_protocol::Control;
use synod_protocol::message::{Message, ToLearner};
use synod_protocol::selection::OldValues;

use crate::session::Session;

/// The setting that was last sent on one connection for watches: whether their events include the
/// keys' previous values.
#[derive(Debug, Default)]
pub(super) struct Hints {
    old_values: OldValues,
}

impl Hints {
    /// Returns the hint that must be sent before `message`, if any, and records it as sent.
    #[inline]
    pub(super) fn announce<T>(&mut self, message: &Message, session: &Session<T>) -> Option<Control> {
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
