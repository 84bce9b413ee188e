//! Checks the replies to a simulated caller, and records them in the history of calls.

use synod_checker::{Call, Reply};
use synod_client::{At, ReadResult, Response};
use synod_protocol::Revision;
use synod_protocol::command::Outcome;
use synod_protocol::message::KeyRange;

use super::{ClientProcess, UnderWay, What};
use crate::coverage::{Growth, Happening};
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::World;

impl<T: Tracer> World<T> {
    /// Checks a call that was refused for this limit: its value is longer, and the limit was no
    /// higher when it began.
    pub(super) fn too_long(&mut self, call: &UnderWay, limit: u64) -> Check {
        self.coverage.note_growth(Growth::TooLong);
        let is_longer = matches!(&call.what, What::Single(Call::Put(value), _) if value.len() as u64 > limit);
        let in_force = self.ledger.value_limit.at(call.began);
        check(is_longer && limit >= in_force, "S10", || {
            format!("a call that began under a limit of {in_force} bytes was refused for one of {limit}")
        })
    }

    pub(super) fn client_answered(
        &mut self,
        client: &mut ClientProcess,
        call: &UnderWay,
        answer: &At<Response>,
        tick: u64,
    ) -> Check {
        self.coverage.see(Happening::CallOk);
        let At { value: response, slot } = answer;
        let (number, reply) = match (&call.what, response) {
            (What::Single(_, number), Response::Outcome(Outcome::Put { revision })) => {
                self.ledger.record_reply(*revision);
                (number, Some(Reply::Put))
            }
            (What::Single(_, number), Response::Outcome(Outcome::Deleted { revision })) => {
                self.ledger.record_reply(revision.unwrap_or(Revision::ZERO));
                (number, Some(Reply::Deleted { existed: revision.is_some() }))
            }
            (What::Single(_, number), Response::Known(ReadResult { record, revision })) => {
                self.may_know(client, &KeyRange::one(call.key.clone()), *slot)?;
                self.coverage.see(if number.is_some() { Happening::ReadOk } else { Happening::ReadStale });
                let right = self.ledger.record_at(&call.key, *slot);
                let is_right = right == record.as_ref() && *revision == self.ledger.revision_at(*slot);
                check(is_right, "I13", || {
                    format!(
                        "a read of {:?} at slot {slot} found {record:?} at revision {revision}, there was {right:?}",
                        call.key
                    )
                })?;
                (number, Some(Reply::Found(record.as_ref().map(|record| record.value.clone()))))
            }
            // Without its condition, a put has done nothing.
            (What::Single(_, number), Response::Committed(committed)) => {
                self.ledger.record_reply(committed.revision.unwrap_or(Revision::ZERO));
                self.coverage.see(if committed.held {
                    Happening::ConditionHeld
                } else {
                    Happening::ConditionFailed
                });
                (number, committed.held.then_some(Reply::Put))
            }
            (What::Heap, Response::Committed(committed)) => {
                self.ledger.record_reply(committed.revision.unwrap_or(Revision::ZERO));
                return Ok(());
            }
            (What::Transfer, Response::Committed(committed)) => return self.transferred(client, committed),
            (What::List(listing), Response::Part(_)) => {
                self.may_know(client, &listing.asked.keys, *slot)?;
                return self.listed(listing);
            }
            (What::Rights, Response::Outcome(Outcome::RightsChanged)) => {
                self.see(Happening::RightsChanged);
                return Ok(());
            }
            (What::Compaction, Response::Outcome(Outcome::Compacted)) => {
                self.see(Happening::Compaction);
                return Ok(());
            }
            // The ledger has checked the outcome when it was chosen.
            (What::Raise, Response::Outcome(_)) => return Ok(()),
            (What::Lease(held), response) => return self.leased(client, *held, response),
            (_, other) => {
                return Err(Violation { rule: "I9", what: format!("a caller was answered {other:?}") });
            }
        };
        match (number, reply) {
            (Some(number), Some(reply)) => self.history.ok(*number, reply, Some(slot.0), tick),
            (Some(number), None) => self.history.failed(*number, tick),
            (None, _) => {}
        }
        Ok(())
    }
}
