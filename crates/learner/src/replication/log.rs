//! A learner's log: chosen values that aren't applied yet, and the tail: the last applied ones, for
//! peers.
//!
//! Values above a missing slot wait in a buffer. If it overflows, the highest are dropped and
//! fetched again later. A second, different value for a slot is an error. `log/in_order.rs` hands
//! the slots out in order, each once (S7).

mod in_order;

use std::collections::VecDeque;

use synod_protocol::message::{Fetch, Fetched};
use synod_protocol::{Slot, SlotRange, Value};

use in_order::InOrder;

/// Bytes that a slot costs beside its value, so that noops count too.
pub(super) const SLOT_OVERHEAD_BYTES: u64 = 64;

/// A second, different value has arrived for a slot that is learned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConflictingValue(pub(crate) Slot);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Log {
    /// Chosen values that wait for a missing slot or for a stall to end.
    buffer: InOrder,
    buffered_bytes: u64,
    /// The limit of `buffered_bytes`.
    max_buffer_bytes: u64,
    /// The highest slot known to be chosen. Values up to it may still be missing.
    known: Slot,
    /// The buffer has overflowed: too many slots are missing. Leaders stream nothing until most of
    /// them are fetched.
    is_far_behind: bool,
    /// Values of the slots just below `next`, in order.
    tail: VecDeque<Value>,
    tail_bytes: u64,
    /// The limit of `tail_bytes`.
    max_tail_bytes: u64,
}

impl Log {
    /// Every slot below `next` is applied.
    pub(super) fn new(next: Slot, max_buffer_bytes: u64, max_tail_bytes: u64) -> Log {
        Log {
            buffer: InOrder::new(next),
            buffered_bytes: 0,
            max_buffer_bytes,
            known: next.previous(),
            is_far_behind: false,
            tail: VecDeque::new(),
            tail_bytes: 0,
            max_tail_bytes,
        }
    }

    /// The highest slot known to be chosen.
    pub(crate) fn known(&self) -> Slot {
        self.known
    }

    /// The first slot that is missing or waits to be applied.
    pub(crate) fn next(&self) -> Slot {
        self.buffer.next()
    }

    /// Every slot up to `slot` is chosen.
    pub(super) fn advance_known(&mut self, slot: Slot) {
        self.known = self.known.max(slot);
    }

    /// Whether leaders should stream nothing.
    pub(crate) fn is_far_behind(&self) -> bool {
        self.is_far_behind
    }

    /// `slots` values of `bytes` in all were fetched. Once the missing slots would fill at most an
    /// eighth of the buffer, leaders may stream again: the rest of the buffer takes the new slots
    /// until the missing ones are fetched.
    pub(super) fn on_fetched(&mut self, bytes: u64, slots: u64) {
        let missing = self.gap().map_or(0, |gap| gap.last.0 - gap.first.0 + 1);
        let slot_bytes = bytes / slots.max(1) + SLOT_OVERHEAD_BYTES;
        self.is_far_behind &= missing.saturating_mul(slot_bytes) > self.max_buffer_bytes / 8;
    }

    /// Adds a chosen value. A slot that was learned before changes nothing.
    pub(super) fn learn(&mut self, slot: Slot, value: Value) -> Result<(), ConflictingValue> {
        let learned =
            if slot < self.next() { self.applied_value(slot) } else { self.buffer.waiting().get(&slot) };
        if learned.is_some_and(|learned| *learned != value) {
            return Err(ConflictingValue(slot));
        }
        let bytes = cost(&value);
        if !self.buffer.learn(slot, value) {
            return Ok(());
        }
        self.advance_known(slot);
        self.buffered_bytes += bytes;
        // Always keep the lowest, however large: it may be the next to apply.
        while self.buffered_bytes > self.max_buffer_bytes && self.buffer.waiting().len() > 1 {
            self.is_far_behind = true;
            self.buffered_bytes -= self.buffer.discard_highest().map_or(0, |dropped| cost(&dropped));
        }
        Ok(())
    }

    /// Hands out the next slot, if its value is here.
    pub(super) fn take_next(&mut self) -> Option<(Slot, Value)> {
        let (slot, value) = self.buffer.take_next()?;
        self.buffered_bytes -= cost(&value);
        self.tail_bytes += cost(&value);
        self.tail.push_back(value.clone());
        while self.tail_bytes > self.max_tail_bytes {
            self.tail_bytes -= self.tail.pop_front().map_or(0, |dropped| cost(&dropped));
        }
        Some((slot, value))
    }

    /// The value of the next slot, if it has come.
    pub(crate) fn peek(&self) -> Option<&Value> {
        self.buffer.waiting().get(&self.next())
    }

    /// The values of the next slots, up to the first that is missing.
    pub(crate) fn ready(&self) -> impl Iterator<Item = &Value> {
        let waiting = self.buffer.waiting().iter().zip(self.next().0..);
        waiting.take_while(|((slot, _), expected)| slot.0 == *expected).map(|((_, value), _)| value)
    }

    /// Whether the buffer can take `value` without discarding a slot.
    pub(crate) fn has_space_for(&self, value: &Value) -> bool {
        self.buffered_bytes + cost(value) <= self.max_buffer_bytes
    }

    /// A snapshot was installed: every slot below `next` is applied.
    pub(super) fn skip_to(&mut self, next: Slot) {
        self.buffer.skip_to(next);
        self.buffered_bytes = self.buffer.waiting().values().map(cost).sum();
        self.advance_known(next.previous());
        (self.tail, self.tail_bytes) = (VecDeque::new(), 0);
    }

    /// The lowest run of slots that are chosen and missing.
    pub(super) fn gap(&self) -> Option<SlotRange> {
        let before_waiting = self.buffer.waiting().first_key_value().map(|(slot, _)| slot.previous());
        SlotRange::new(self.next(), before_waiting.unwrap_or(self.known))
    }

    /// Answers a peer's Fetch from the tail: consecutive values, at least one, until `chunk_bytes`
    /// are reached.
    pub(super) fn serve(&self, fetch: Fetch, chunk_bytes: u64) -> Fetched {
        let floor = self.tail_first();
        let skip = fetch.first.0.checked_sub(floor.0).and_then(|skip| usize::try_from(skip).ok());
        let wanted =
            SlotRange::new(fetch.first, fetch.last).map_or(0, |range| range.last.0 - range.first.0 + 1);
        let mut bytes = 0;
        let values = self
            .tail
            .iter()
            .skip(skip.unwrap_or(self.tail.len()))
            .take(usize::try_from(wanted).unwrap_or(usize::MAX));
        let values = values
            .take_while(|value| {
                let fits = bytes < chunk_bytes;
                bytes += cost(value);
                fits
            })
            .cloned()
            .collect();
        Fetched { first: fetch.first, values, held: self.next().previous(), floor }
    }

    /// The first slot of the tail, or the next slot to apply if the tail is empty.
    pub(crate) fn tail_first(&self) -> Slot {
        Slot(self.next().0 - self.tail.len() as u64)
    }

    pub(super) fn assert_invariants(&self) {
        let (next, lowest) = (self.next(), self.buffer.waiting().keys().next());
        assert!(lowest.is_none_or(|lowest| *lowest >= next), "S7: {lowest:?} is buffered below slot {next}");
        let (counted, actual) = (self.buffered_bytes, self.buffer.waiting().values().map(cost).sum::<u64>());
        assert!(counted == actual, "I14: buffered values count as {counted} bytes, but take {actual}");
    }

    /// The value of an applied slot, while it is in the tail.
    pub(crate) fn applied_value(&self, slot: Slot) -> Option<&Value> {
        let index = slot.0.checked_sub(self.tail_first().0)?;
        self.tail.get(usize::try_from(index).ok()?)
    }
}

fn cost(value: &Value) -> u64 {
    value.len() as u64 + SLOT_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(slot: u64) -> Value {
        Value::new(slot.to_le_bytes().to_vec().into())
    }

    fn log(learned: impl IntoIterator<Item = u64>, buffer: u64, tail: u64) -> (Log, Vec<u64>) {
        let mut log = Log::new(Slot::FIRST, buffer * 72, tail * 72);
        let mut taken = Vec::new();
        for slot in learned {
            log.learn(Slot(slot), value(slot)).unwrap();
            taken.extend(std::iter::from_fn(|| log.take_next()).map(|(slot, value_taken)| {
                assert_eq!(value_taken, value(slot.0));
                slot.0
            }));
        }
        (log, taken)
    }

    #[test]
    fn s7_slots_leave_in_order_and_once_however_they_come() {
        let (log, taken) = log([3, 1, 1, 2, 7, 3, 2, 5, 4, 7, 6], 9, 9);
        assert_eq!(taken, [1, 2, 3, 4, 5, 6, 7]);
        assert_eq!((log.next(), log.known(), log.gap(), log.buffered_bytes), (Slot(8), Slot(7), None, 0));
    }

    #[test]
    fn s7_a_second_value_for_a_slot_is_refused() {
        let (mut log, _) = log([1, 2, 3, 5], 9, 2);
        for slot in [2, 3, 5] {
            assert_eq!(log.learn(Slot(slot), value(9)), Err(ConflictingValue(Slot(slot))), "{slot}");
            assert_eq!(log.learn(Slot(slot), value(slot)), Ok(()));
        }
        // Below the tail there is no value to compare with.
        assert_eq!(log.learn(Slot(1), value(9)), Ok(()));
        assert_eq!(log.next(), Slot(4));
    }

    #[test]
    fn the_highest_are_dropped_when_too_much_waits_above_a_gap() {
        let (mut log, taken) = log([5, 9, 4, 3, 8, 2], 3, 9);
        assert_eq!(taken, Vec::<u64>::new());
        assert_eq!(log.buffer.waiting().keys().map(|slot| slot.0).collect::<Vec<_>>(), [2, 3, 4]);
        assert_eq!((log.gap(), log.known()), (SlotRange::new(Slot(1), Slot(1)), Slot(9)));
        log.learn(Slot(1), value(1)).unwrap();
        while log.take_next().is_some() {}
        assert_eq!(log.gap(), SlotRange::new(Slot(4), Slot(9)));
    }

    #[test]
    fn one_value_waits_whatever_its_size() {
        let mut log = Log::new(Slot::FIRST, 1, 1);
        log.learn(Slot(2), value(2)).unwrap();
        log.learn(Slot(1), value(1)).unwrap();
        assert_eq!(log.take_next(), Some((Slot(1), value(1))));
        assert_eq!((log.take_next(), log.tail.len()), (None, 0));
    }

    #[test]
    fn s7_an_installed_snapshot_leaves_only_the_slots_after_it() {
        let (mut log, _) = log([1, 2, 5, 6, 8], 9, 9);
        log.skip_to(Slot(6));
        assert_eq!((log.next(), log.tail.len(), log.buffered_bytes, log.tail_bytes), (Slot(6), 0, 144, 0));
        assert_eq!(log.learn(Slot(5), value(9)), Ok(()), "nothing is left to compare with");
        assert_eq!(log.take_next(), Some((Slot(6), value(6))));
        assert_eq!((log.take_next(), log.gap()), (None, SlotRange::new(Slot(7), Slot(7))));
        let fetched = log.serve(Fetch { first: Slot(5), last: Slot(9) }, 1000);
        assert_eq!((fetched.floor, fetched.values.len()), (Slot(6), 0));
    }

    #[test]
    fn peers_are_served_from_the_tail_in_chunks() {
        let (log, _) = log(1..=10, 9, 4);
        let serve = |first, last, chunk| {
            let fetched = log.serve(Fetch { first: Slot(first), last: Slot(last) }, chunk);
            assert_eq!((fetched.first, fetched.held, fetched.floor), (Slot(first), Slot(10), Slot(7)));
            let slots =
                fetched.values.iter().map(|value| u64::from_le_bytes(value.bytes()[..].try_into().unwrap()));
            slots.collect::<Vec<_>>()
        };
        assert_eq!(serve(7, 9, 1000), [7, 8, 9]);
        assert_eq!(serve(8, u64::MAX, 1000), [8, 9, 10]);
        assert_eq!(serve(7, 10, 73), [7, 8]);
        assert_eq!(serve(7, 10, 1), [7]);
        let nothing: [u64; 0] = [];
        for (first, last) in [(6, 9), (0, 9), (11, 12), (u64::MAX, u64::MAX), (9, 8)] {
            assert_eq!(serve(first, last, 1000), nothing, "{first}-{last}");
        }
    }
}
