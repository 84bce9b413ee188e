//! Transactions that have removed very many keys, while learners still count them.
//!
//! Such a call has its outcome, so it leaves the window and holds up no other call. It goes on as a
//! question, which any learner answers. If the deadline comes first, or no learner knows, it ends
//! without what its steps came to.

use std::time::Duration;

use synod_protocol::Revision;
use synod_protocol::command::{Outcome, Reply, SessionId};
use synod_protocol::message::{Consistency, Keys, Query, Want};

use super::{Life, Question, Session};
use crate::outcome::{At, Committed, Results, Told};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Counting<T> {
    pub(super) call: (SessionId, u64),
    /// The number of its question.
    pub(super) question: u64,
    ticket: T,
    told: At<Committed>,
}

fn steps_at(revision: Option<Revision>) -> Question {
    let (consistency, keys, want) = (Consistency::Linearizable, Keys::none(), Want::Steps);
    Question::Look(Query { id: 0, consistency, revision, keys, limit: 0, want })
}

impl<T> Session<T> {
    /// See [`Client::wait_for_counts`](crate::Client::wait_for_counts).
    pub fn wait_for_counts(&mut self, longer: Duration) {
        self.counting_time = longer;
    }

    pub(super) fn on_counting(&mut self, &Reply { session, sequence, slot, outcome }: &Reply, now: Duration) {
        if let Outcome::Txn { held, revision } = outcome
            && self.life == Life::Open(session)
            && let Some(call) = self.calls.by_sequence(sequence).and_then(|id| self.calls.end(id))
        {
            self.home.praise(now);
            self.congestion.answered(call.bytes());
            let Some(ticket) = call.ticket else { return };
            let deadline = call.deadline.saturating_add(self.counting_time);
            let question = self.questions.begin(None, steps_at(revision), deadline);
            let told = At { value: Committed { held, revision, seen: None }, slot };
            self.counting.push(Counting { call: (session, sequence), question, ticket, told });
        }
    }

    /// Ends such a transaction, and its question.
    pub(super) fn end_counting(&mut self, is_such: impl Fn(&Counting<T>) -> bool, seen: Option<Results>) {
        if let Some(at) = self.counting.iter().position(is_such) {
            let Counting { question, ticket, told: At { value, slot }, .. } = self.counting.remove(at);
            self.questions.end(question);
            self.end(ticket, Ok(At { value: Told::Committed(Committed { seen, ..value }), slot }));
        }
    }
}
