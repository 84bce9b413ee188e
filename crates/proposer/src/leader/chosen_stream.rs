//! The chosen stream: tracks which chosen values the leader has sent to the learners.
//!
//! The stream has two cursors. Learners with waiting clients get each value at once. *Late*
//! learners, for which no client waits, get many values in one message, after at most `thrifty_ms`
//! ([`crate::subscribers`] explains why). A learner that is far behind isn't streamed any values.
//! Both cursors advance in slot order, and never pass the chosen prefix, because learners must
//! apply only chosen values, in order (rules S6 and S7 of the specification).

use synod_protocol::Slot;
use synod_protocol::message::{Chosen, ToLearner};
use synod_protocol::tuning::Tuning;

use crate::subscribers::Subscribers;
use crate::timer::Out;

/// The cursors of one ballot's chosen stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ChosenStream {
    /// The last slot sent to the learners that want each value at once.
    sent_at_once: Slot,
    /// The last slot sent to the late learners.
    sent_late: Slot,
    /// Bytes of the values between the two cursors.
    late_bytes: u64,
}

impl ChosenStream {
    /// A stream that begins after the chosen prefix that Phase 1 found.
    pub(super) fn after(chosen: Slot) -> ChosenStream {
        ChosenStream { sent_at_once: chosen, sent_late: chosen, late_bytes: 0 }
    }

    pub(super) fn sent_at_once(&self) -> Slot {
        self.sent_at_once
    }

    /// The last slot that both cursors have passed. The stream doesn't need the values up to this
    /// slot any more.
    pub(super) fn sent_to_all(&self) -> Slot {
        self.sent_late
    }

    /// Moves `sent_at_once` to the end of the chosen prefix. Returns the first newly chosen slot,
    /// if there is one. The caller must then [`publish`](ChosenStream::publish) the values from
    /// that slot on.
    pub(super) fn advance(&mut self, chosen: Slot) -> Option<Slot> {
        let first = self.sent_at_once.next();
        self.sent_at_once = chosen;
        (first <= chosen).then_some(first)
    }

    /// Sends newly chosen values to the learners that want them at once. For the other learners,
    /// only adds up the bytes that they haven't been sent.
    pub(super) fn publish(&mut self, chosen: Chosen, subscribers: &mut Subscribers, effects: &mut Out) {
        let bytes: u64 = chosen.values.iter().map(|value| value.len() as u64).sum();
        self.late_bytes += bytes;
        subscribers.withhold(bytes);

        // Clone the message for every learner but the last, which gets the original.
        let mut learners = subscribers.at_once();
        let Some(mut learner) = learners.next() else { return };
        for next in learners {
            effects.send(learner, ToLearner::Chosen(chosen.clone()));
            learner = next;
        }
        effects.send(learner, ToLearner::Chosen(chosen));
    }

    /// Whether the values for the late learners should be sent now, rather than after `thrifty_ms`.
    pub(super) fn is_late_batch_due(&self, subscribers: &Subscribers, tuning: &Tuning) -> bool {
        tuning.thrifty_ms == 0
            || self.late_bytes >= tuning.thrifty_flush_bytes()
            || subscribers.late().next().is_none()
    }

    /// Moves `sent_late` up to `sent_at_once`. Returns the first slot that the late learners lack,
    /// if there is one. The caller must then send them the values from that slot on.
    pub(super) fn take_late_batch(&mut self) -> Option<Slot> {
        let first = self.sent_late.next();
        (self.sent_late, self.late_bytes) = (self.sent_at_once, 0);
        (first <= self.sent_late).then_some(first)
    }

    /// Panics unless the cursors are in order, and within the chosen prefix.
    pub(super) fn assert_invariants(&self, chosen: Slot) {
        assert!(self.sent_at_once <= chosen, "S6: streamed beyond the chosen prefix {chosen}: {self:?}");
        assert!(self.sent_late <= self.sent_at_once, "S7: the late cursor is ahead: {self:?}");
        assert!(
            self.sent_late < self.sent_at_once || self.late_bytes == 0,
            "I14: bytes are deferred, but no slot is: {self:?}"
        );
    }
}
