//! Users whose commands must wait. Learners name them: only they see what a command costs, and who
//! waits for reads.

use std::collections::BTreeMap;

use synod_protocol::budget::Who;
use synod_protocol::command::{Command, commands};
use synod_protocol::{LearnerId, Value};

/// The users that each learner has named since it subscribed last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Slowed(BTreeMap<LearnerId, Vec<Who>>);

impl Slowed {
    pub(crate) fn set(&mut self, learner: LearnerId, users: Vec<Who>) {
        self.0.insert(learner, users);
    }

    pub(crate) fn forget(&mut self, learner: LearnerId) {
        self.0.remove(&learner);
    }

    /// Whether a proposal comes from such a user. Its first command tells whose it is.
    #[inline]
    pub(crate) fn has(&self, proposal: &Value) -> bool {
        !self.0.is_empty() && user(proposal).is_some_and(|who| self.0.values().any(|all| all.contains(&who)))
    }
}

#[cold]
fn user(proposal: &Value) -> Option<Who> {
    let Command::Signed { actor, .. } = commands(proposal.bytes()).next()?? else { return None };
    Who::of(actor)
}
