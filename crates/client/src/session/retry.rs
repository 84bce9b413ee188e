//! When commands are sent again: after silence, with a growing delay, and at once if the connection
//! is gone.

use std::time::Duration;

use synod_protocol::NodeId;

use super::flights::Flight;
use super::{Life, Session};

/// Shortest delay before an unanswered call is sent again. It is longer while replies take long.
const RESEND: Duration = Duration::from_millis(100);
/// The delay doubles up to this, plus a few round trips.
const RESEND_MOST: Duration = Duration::from_secs(1);

impl<T> Session<T> {
    /// The delay after `attempts` messages without any answer.
    pub(super) fn resend_delay(&mut self, attempts: u32) -> Duration {
        let first = RESEND.max(self.reply_time.patience());
        self.random.backoff(first, self.most_patience(), attempts)
    }

    /// How long a reply may take before something is wrong.
    pub(super) fn reply_patience(&self) -> Duration {
        let patience = self.reply_time.patience().max(self.reads.patience());
        if patience <= RESEND_MOST { patience } else { patience.min(self.most_patience()) }
    }

    /// Longest delay: if replies are lost again and again, the delay must not grow for ever.
    fn most_patience(&self) -> Duration {
        RESEND_MOST + self.links.answer_time() * 4
    }

    /// Sends calls again that weren't answered in time.
    pub(super) fn resend_overdue(&mut self, now: Duration) {
        while let Some((tag, mut flight)) = self.flights.take_due(now) {
            let calls = &mut self.calls;
            flight.calls.retain(|id| calls.get_mut(*id).is_some());
            if flight.calls.is_empty() {
                continue;
            }
            // The leader answers other calls, so it is only slow. More messages would make it
            // slower.
            let progress = self.replied.is_some_and(|at| at > flight.sent && now < at + flight.delay);
            let patient = progress && self.leader.is_target(flight.to) && now < flight.sent + RESEND_MOST;
            if !patient {
                self.send_again_from(&flight, tag, now);
            }
            // Keep the flight while its calls wait: a refusal may still come.
            flight.due = now + if patient { flight.delay } else { RESEND_MOST };
            self.flights.insert(tag, flight);
        }
    }

    /// Asks for a session again if nobody answered.
    pub(super) fn reopen_overdue(&mut self, now: Duration) {
        let waited = !self.calls.is_empty();
        let Life::Opening(opening) = &mut self.life else { return };
        let Some((_, to)) = opening.asked.filter(|_| waited && now >= opening.due) else { return };
        opening.asked = None;
        opening.attempts += 1;
        if opening.attempts > 1 {
            self.leader.suspect(to, now);
        }
        self.home.attached = None;
    }

    fn send_again_from(&mut self, flight: &Flight, tag: u64, now: Duration) {
        let mut silent = false;
        for id in &flight.calls {
            if let Some(call) = self.calls.send_again(*id, tag) {
                call.attempts += 1;
                silent |= call.attempts > 1;
            }
        }
        if silent {
            self.leader.suspect(flight.to, now);
        }
        // Perhaps the reply was lost, not the call. A new Attach makes the learner send it again.
        self.home.attached = None;
    }

    /// `node` won't answer any more. Everything unanswered that went there is sent elsewhere at
    /// once.
    pub(super) fn send_again_what_went_to(&mut self, node: NodeId, now: Duration) {
        for (tag, flight) in self.flights.to(node) {
            for id in &flight.calls {
                self.calls.send_again(*id, tag);
            }
        }
        if let Life::Opening(opening) = &mut self.life
            && opening.asked.take_if(|(_, to)| *to == node).is_some()
        {
            opening.due = now;
        }
    }
}
