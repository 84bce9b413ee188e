//! The Paxos core, part 11: a learner applies the chosen values in slot order, each once (S7).
//!
//! A learner receives only chosen values. They come from a leader's chosen prefix, from an
//! acceptor's held prefix, or from another learner. They may arrive in any order, and repeatedly.
//!
//! The apply loop gets its values only from [`InOrder::take_next`], and passes them to a
//! deterministic state machine. All learners therefore have the same state after the same slot. A
//! learner acknowledges a client's write only after it has applied the slot that contains it.

use std::collections::BTreeMap;

use synod_protocol::{Slot, Value};

/// The chosen values that a learner has received, but not applied yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct InOrder {
    /// The next slot to apply. All slots below it have been applied.
    next: Slot,
    /// Chosen values of the slots from `next` on, possibly with gaps.
    waiting: BTreeMap<Slot, Value>,
}

impl InOrder {
    /// Starts after the slots that the learner's state already includes.
    pub(super) fn new(next: Slot) -> InOrder {
        InOrder { next, waiting: BTreeMap::new() }
    }

    /// Adds a chosen value. Returns false, and changes nothing, if the slot was learned before.
    #[inline]
    pub(super) fn learn(&mut self, slot: Slot, value: Value) -> bool {
        let is_new = slot >= self.next && !self.waiting.contains_key(&slot);
        if is_new {
            self.waiting.insert(slot, value);
        }
        is_new
    }

    /// Returns the next slot to apply. While its value is missing, all later slots wait.
    #[inline]
    pub(super) fn take_next(&mut self) -> Option<(Slot, Value)> {
        let slot = self.next;
        let value = self.waiting.remove(&slot)?;
        self.next = slot.next();
        Some((slot, value))
    }

    /// Continues at `next`, after the learner has replaced its state with another learner's
    /// snapshot of all earlier slots.
    pub(super) fn skip_to(&mut self, next: Slot) {
        self.waiting = self.waiting.split_off(&next);
        self.next = next;
    }

    /// Discards the value of the highest slot to save memory. It is fetched again later.
    pub(super) fn discard_highest(&mut self) -> Option<Value> {
        self.waiting.pop_last().map(|(_, value)| value)
    }

    #[inline]
    pub(super) fn next(&self) -> Slot {
        self.next
    }

    #[inline]
    pub(super) fn waiting(&self) -> &BTreeMap<Slot, Value> {
        &self.waiting
    }
}
