//! Transactions that have removed very many keys, while the learner still counts them.
//!
//! Such a call has its outcome, so it leaves the window and holds up no other call. If the learner
//! is left or the deadline comes, it ends without what its steps came to.

use std::time::Duration;

use synod_protocol::command::{Outcome, Reply, SessionId};

use super::{Life, Session};
use crate::outcome::{At, Committed, Results, Told};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Counting<T> {
    pub(super) call: (SessionId, u64),
    pub(super) deadline: Duration,
    ticket: T,
    told: At<Committed>,
}

impl<T> Session<T> {
    pub(super) fn on_counting(&mut self, &Reply { session, sequence, slot, outcome }: &Reply, now: Duration) {
        if let Outcome::Txn { held, revision } = outcome
            && self.life == Life::Open(session)
            && let Some(call) = self.calls.by_sequence(sequence).and_then(|id| self.calls.end(id))
        {
            self.home.praise(now);
            self.congestion.answered(call.bytes());
            let (told, deadline) =
                (At { value: Committed { held, revision, seen: None }, slot }, call.deadline);
            self.counting.extend(call.ticket.map(|ticket| Counting {
                call: (session, sequence),
                deadline,
                ticket,
                told,
            }));
        }
    }

    /// Ends such transactions.
    #[inline]
    pub(super) fn end_counting(&mut self, is_such: impl Fn(&Counting<T>) -> bool, mut seen: Option<Results>) {
        while let Some(at) = self.counting.iter().position(&is_such) {
            let Counting { ticket, told: At { value, slot }, .. } = self.counting.remove(at);
            self.end(
                ticket,
                Ok(At { value: Told::Committed(Committed { seen: seen.take(), ..value }), slot }),
            );
        }
    }
}
