//! Calls that end without an answer: at their deadline, or at once if the cluster file is another
//! cluster's.

use std::time::Duration;

use synod_protocol::NodeId;

use super::Session;
use crate::outcome::Failure;

impl<T> Session<T> {
    /// A node refuses this client because the cluster files differ. [`Session::on_link_down`]
    /// follows.
    pub fn on_mismatch(&mut self, node: NodeId, why: String) {
        self.links.mismatched(node, why);
    }

    /// Why nobody took a call.
    pub(super) fn nobody(&self) -> Failure {
        match self.links.mismatch(self.home.learners()) {
            Some(why) => Failure::Mismatch { why: why.clone() },
            None => Failure::NoQuorum { trouble: self.links.trouble.clone() },
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        // With a wrong cluster file, calls fail at once: no learner will ever take them.
        let is_wrong = self.links.mismatch(self.home.learners()).is_some();
        let until = if is_wrong { Duration::MAX } else { now };
        while let Some(call) = self.calls.expire(until) {
            self.end_unanswered(call, now);
        }
        for read in self.reads.expire(until) {
            let failure = if read.busy { Failure::Busy } else { self.nobody() };
            self.end(read.ticket, Err(failure.into()));
        }
        while let Some(question) =
            if is_wrong { self.questions.end_any() } else { self.questions.expire(now) }
        {
            let failure = if question.busy { Failure::Busy } else { self.nobody() };
            self.end_question(question, Err(failure.into()));
        }
        if is_wrong {
            self.links.forget_mismatches();
        }
    }
}
