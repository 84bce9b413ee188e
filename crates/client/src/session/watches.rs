//! Takes back watches that wait at a learner.

use std::collections::BTreeSet;

use synod_protocol::message::{Keys, Message, ToLearner};

use super::Session;

impl<T> Session<T> {
    /// Drops the watches whose answers nobody waits for.
    pub fn forget(&mut self, is_gone: impl Fn(&T) -> bool) {
        self.questions.forget(is_gone).into_iter().for_each(|id| self.unwatch(id));
    }

    /// The watches of these keys are answered soon, even if nothing has changed.
    pub(crate) fn hurry(&mut self, keys: &BTreeSet<Keys>) {
        self.questions.hurry(keys).into_iter().for_each(|id| self.unwatch(id));
    }

    fn unwatch(&mut self, id: u64) {
        if let Some(learner) = self.home.learner().filter(|learner| self.links.is_up(*learner)) {
            self.send(learner.into(), Message::Learner(ToLearner::Unwatch { id }));
        }
    }
}
