//! Catch-up: the leader brings acceptors that missed slots up to its chosen
//! prefix, with ordinary Accepts in its own ballot.
//!
//! A chosen value is always safe to propose again, so catch-up can't violate safety. The values
//! come from the leader's memory, or are fetched from a *holder*: another acceptor whose held
//! prefix includes the slot.
//!
//! Catch-up runs once every `heal_ms`, which is called a *tick*. It is rate-limited to keep queues
//! bounded: each acceptor has one batch of slots in flight at a time, and is sent at most about
//! `heal_bytes` per tick. Different rules apply during a *transfer*, which is a large message that
//! is still arriving over a slow link. Those rules are in [`flow`].
//!
//! If no reachable acceptor holds a needed value, the leader must run Phase 1 again.
//! [`CatchUp::missing_ticks`] returns for how long the value has been missing. Another Phase 1 may
//! also help if the value is corrupt on all of its holders (see `unreadable.rs`). This file is a
//! state machine without I/O.

mod flow;
mod unreadable;

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::message::Fetched;
use synod_protocol::{AcceptorId, Slot, SlotRange, Value};

use flow::{Batch, Flow};
use unreadable::Unreadable;

/// The timeout of a batch doubles with each retry, up to this many times.
const MAX_DOUBLINGS: u32 = 3;
/// Timeouts are multiplied by this factor during a transfer, because the awaited message may still
/// be in transit. Some timeout is needed even then, because that message may have been lost while
/// other messages keep the transfer going.
const TRANSFER_FACTOR: u64 = 256;
/// The overhead per slot that is counted towards the size of a batch.
const SLOT_OVERHEAD_BYTES: u64 = 64;

/// The state of catch-up: the held prefix of each acceptor, and the batches and fetches in flight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CatchUp {
    /// The held prefix that each acceptor has reported in this ballot. `ProgressTracker` has the
    /// same values, but `CatchUp` is a public type that must work on its own.
    held: BTreeMap<AcceptorId, Slot>,
    /// The last catch-up batch that was sent to each acceptor, and how often its timeout has
    /// doubled.
    in_flight: BTreeMap<AcceptorId, (Batch, u32)>,
    /// The flow control state of each acceptor that has a transfer in progress.
    flows: BTreeMap<AcceptorId, Flow>,
    /// Values that were fetched from a holder, because the leader had evicted them from its memory.
    fetched: BTreeMap<Slot, Value>,
    /// The unanswered Fetch: its first slot, the acceptor to which it was sent, and the tick at
    /// which it was sent.
    pending_fetch: Option<(Slot, AcceptorId, u64)>,
    /// The announced prefix at each of the last two ticks, oldest first. Acceptors catch up only
    /// up to the older prefix. An acceptor that seems to lack later slots may have them, and its
    /// reply may still be on the way.
    announced: [Slot; 2],
    /// If catch-up needs a slot that no reachable acceptor holds, the tick at which that began.
    missing_since: Option<u64>,
    unreadable: Unreadable,
    /// The number of ticks so far.
    tick: u64,
}

/// An action that the leader must carry out for catch-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatchUpAction {
    /// Send these slots to the acceptor.
    Send(AcceptorId, Vec<(Slot, Value)>),
    /// Fetch a range of slots from the acceptor. The two slots are the first and the last.
    Fetch(AcceptorId, Slot, Slot),
}

/// The inputs that one tick of catch-up needs from the leader.
#[derive(Clone, Copy)]
pub struct CatchUpInput<'a> {
    /// Looks up a chosen value that the leader still has in memory.
    pub retained: &'a dyn Fn(Slot) -> Option<Value>,
    /// The announced prefix: the chosen prefix that has been sent to all acceptors.
    pub stated: Slot,
    /// The leader's floor. No acceptor needs the slots below it, because an acceptor that receives
    /// the floor counts those slots as held.
    pub floor: Slot,
    /// The acceptors whose disks are full, and that therefore can't catch up.
    pub full: &'a [AcceptorId],
    /// The limit on the bytes of values to send to one acceptor in one tick. The last value may
    /// exceed it.
    pub bytes: u64,
    /// The timeout, in ticks, after which an unanswered Accept or Fetch is sent again.
    pub patience_ticks: u64,
}

impl CatchUp {
    /// Records the held prefix that `acceptor` has reported in this ballot.
    pub(crate) fn record_held(&mut self, acceptor: AcceptorId, held: Slot) {
        let known = self.held.entry(acceptor).or_default();
        *known = held.max(*known);
    }

    /// Records the slots that `acceptor` has just voted on.
    #[inline]
    pub(super) fn record_votes(&mut self, acceptor: AcceptorId, held: Slot, votes: &[SlotRange]) {
        if let Some(flow) = self.flows.get_mut(&acceptor) {
            flow.record_votes(held, votes);
        }
    }

    /// Records that a transfer to or from `acceptor` has made progress, or has ended.
    pub(super) fn on_transfer(&mut self, acceptor: AcceptorId, is_under_way: bool) {
        if is_under_way {
            let batch = self.in_flight.get(&acceptor).map(|(batch, _)| *batch);
            self.flows.entry(acceptor).or_insert_with(|| Flow::new(batch, self.announced[0]));
        } else {
            self.flows.remove(&acceptor);
        }
    }

    /// Whether a transfer to or from `acceptor` is in progress.
    pub(super) fn has_transfer(&self, acceptor: AcceptorId) -> bool {
        self.flows.contains_key(&acceptor)
    }

    /// The held prefix that `acceptor` has reported in this ballot.
    pub(crate) fn held_of(&self, acceptor: AcceptorId) -> Slot {
        self.held.get(&acceptor).copied().unwrap_or_default()
    }

    /// The held prefixes reported in this ballot.
    pub(crate) fn held_prefixes(&self) -> impl Iterator<Item = (AcceptorId, Slot)> {
        self.held.iter().map(|(acceptor, held)| (*acceptor, *held))
    }

    /// The prefix that every acceptor should hold by now: the prefix that was announced two ticks
    /// ago.
    pub(crate) fn expected_prefix(&self) -> Slot {
        self.announced[0]
    }

    /// Forgets an acceptor's held prefix and its messages in flight. Call this when the acceptor
    /// replies with a different disk, because the old disk's progress doesn't count.
    pub fn reset(&mut self, acceptor: AcceptorId) {
        self.held.remove(&acceptor);
        self.on_disconnect(acceptor);
    }

    /// Forgets the messages in flight to an acceptor whose connection has closed, because they may
    /// be lost.
    pub(crate) fn on_disconnect(&mut self, acceptor: AcceptorId) {
        self.in_flight.remove(&acceptor);
        self.flows.remove(&acceptor);
        self.unreadable.on_disconnect(acceptor);
        if self.pending_fetch.is_some_and(|(_, source, _)| source == acceptor) {
            self.pending_fetch = None;
        }
    }

    /// Stores the values in a reply to the pending Fetch. The reply may also come from a holder
    /// that was asked earlier and has timed out, because all holders have the same chosen values.
    pub fn on_fetched(&mut self, from: AcceptorId, fetched: Fetched) {
        let is_useful =
            |source| source == from || self.held_of(from) >= fetched.first && !fetched.values.is_empty();
        if self.pending_fetch.is_none_or(|(first, source, _)| first != fetched.first || !is_useful(source)) {
            return;
        }

        self.pending_fetch = None;
        let slots = (fetched.first.0..).map(Slot);
        self.fetched.extend(slots.zip(fetched.values));
    }

    /// Runs one tick, and returns the messages to send. An acceptor in `reachable` gets slots if it
    /// still lacks slots that were announced as chosen two ticks ago, unless its disk is full.
    pub fn tick(&mut self, reachable: &[AcceptorId], input: CatchUpInput<'_>) -> Vec<CatchUpAction> {
        self.tick += 1;
        self.unreadable.begin_tick();
        let expected = self.announced[0];
        self.announced = [self.announced[1], input.stated];

        let (mut actions, mut first_missing) = (Vec::new(), None::<Slot>);
        let mut min_held = Slot(u64::MAX);
        for acceptor in reachable.iter().filter(|acceptor| !input.full.contains(acceptor)) {
            let held = self.held.get(acceptor).copied().unwrap_or_default().max(input.floor.previous());
            if held >= expected {
                self.in_flight.remove(acceptor);
                continue;
            }
            min_held = min_held.min(held);

            let Some((SlotRange { first, last }, bytes)) = self.next_batch(*acceptor, held, expected, input)
            else {
                continue;
            };
            let run = self.run(first, last, CatchUpInput { bytes, ..input });
            match run.last() {
                Some((last, _)) => {
                    let bytes = run.iter().map(|(_, value)| value.len() as u64 + SLOT_OVERHEAD_BYTES).sum();
                    self.on_sent(*acceptor, first, Batch { last: *last, bytes, tick: self.tick });
                    actions.push(CatchUpAction::Send(*acceptor, run));
                }
                None => first_missing = Some(first_missing.map_or(first, |slot| slot.min(first))),
            }
        }

        // Forget fetched values that no acceptor needs any more.
        self.fetched = self.fetched.split_off(&min_held.plus(1));

        match first_missing {
            Some(slot) => actions.extend(self.fetch(slot, reachable, input)),
            None => self.missing_since = None,
        }
        actions
    }

    /// If a batch for the acceptor is due, returns the range of slots from which to fill the batch,
    /// and its size limit in bytes.
    fn next_batch(
        &mut self,
        acceptor: AcceptorId,
        held: Slot,
        expected: Slot,
        input: CatchUpInput<'_>,
    ) -> Option<(SlotRange, u64)> {
        if let Some(flow) = self.flows.get_mut(&acceptor) {
            flow.on_tick(held, self.tick, input.patience_ticks.saturating_mul(TRANSFER_FACTOR));
            return flow.next_batch(held, expected, input.bytes);
        }

        let waiting = self.in_flight.get(&acceptor).is_some_and(|(batch, doublings)| {
            held < batch.last && self.tick < batch.tick + (input.patience_ticks << doublings)
        });
        SlotRange::new(held.next(), expected).filter(|_| !waiting).map(|slots| (slots, input.bytes))
    }

    /// Records a batch that begins at `first`. If it repeats slots of the previous batch, its
    /// timeout doubles.
    fn on_sent(&mut self, acceptor: AcceptorId, first: Slot, batch: Batch) {
        let repeated = self.in_flight.get(&acceptor).filter(|(before, _)| first <= before.last);
        let doublings = repeated.map_or(0, |(_, doublings)| (doublings + 1).min(MAX_DOUBLINGS));
        self.in_flight.insert(acceptor, (batch, doublings));
        if let Some(flow) = self.flows.get_mut(&acceptor) {
            flow.on_sent(batch);
        }
    }

    /// Collects consecutive values from `first` up to at most `last`. Stops at the first value that
    /// isn't in memory, or once the values have reached the size limit.
    fn run(&self, first: Slot, last: Slot, input: CatchUpInput<'_>) -> Vec<(Slot, Value)> {
        let (mut run, mut bytes, mut slot) = (Vec::new(), 0, first);
        while slot <= last && bytes < input.bytes {
            let Some(value) = (input.retained)(slot).or_else(|| self.fetched.get(&slot).cloned()) else {
                break;
            };
            bytes += value.len() as u64 + SLOT_OVERHEAD_BYTES;
            run.push((slot, value));
            slot = slot.next();
        }
        run
    }

    /// Returns a Fetch for the values from `slot` on. Returns `None` if no reachable acceptor holds
    /// that slot, or if an earlier Fetch for it hasn't timed out yet.
    fn fetch(
        &mut self,
        slot: Slot,
        reachable: &[AcceptorId],
        input: CatchUpInput<'_>,
    ) -> Option<CatchUpAction> {
        let holders: Vec<AcceptorId> = reachable
            .iter()
            .copied()
            .filter(|acceptor| self.held.get(acceptor).is_some_and(|held| *held >= slot))
            .collect();
        if holders.is_empty() {
            self.missing_since.get_or_insert(self.tick);
            return None;
        }

        self.missing_since = None;

        let timeout_ticks = |source| {
            input.patience_ticks.saturating_mul(if self.has_transfer(source) { TRANSFER_FACTOR } else { 1 })
        };
        let tried = match self.pending_fetch {
            Some((first, source, since)) if first == slot && self.tick - since < timeout_ticks(source) => {
                return None;
            }
            Some((_, source, _)) => Some(source),
            None => None,
        };

        // The previous Fetch for this slot has timed out, which may mean that the holder's copy is
        // corrupt.
        if let Some((first, source, _)) = self.pending_fetch
            && first == slot
        {
            self.unreadable.on_timeout(source, slot);
            self.unreadable.on_needed(slot, &holders);
        }

        // Try the holders round-robin, beginning after the holder that didn't reply.
        let next = holders.iter().copied().find(|holder| tried.is_none_or(|tried| *holder > tried));
        let source = next.unwrap_or(holders[0]);
        self.pending_fetch = Some((slot, source, self.tick));
        Some(CatchUpAction::Fetch(source, slot, input.stated))
    }

    /// Records an acceptor's report that some of its votes up to slot `last` may be corrupt.
    pub(crate) fn on_corruption(&mut self, acceptor: AcceptorId, last: Slot) {
        self.unreadable.on_corruption(acceptor, last);
    }

    /// The holders of a slot that catch-up needs, if the last tick found that none of them can read
    /// it. Otherwise the set is empty.
    pub(super) fn failed_holders(&self) -> &BTreeSet<AcceptorId> {
        self.unreadable.failed_holders()
    }

    /// The number of ticks for which no reachable acceptor has held a needed slot.
    pub(crate) fn missing_ticks(&self) -> u64 {
        self.missing_since.map_or(0, |since| self.tick - since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One slot is expected, and the leader has evicted its value.
    const EVICTED: CatchUpInput<'static> = CatchUpInput {
        retained: &|_| None,
        stated: Slot(1),
        floor: Slot::FIRST,
        full: &[],
        bytes: 100,
        patience_ticks: 2,
    };

    #[test]
    fn slots_are_sent_again_when_the_connection_that_carried_them_is_gone() {
        let a1 = AcceptorId(1);
        let mut catch_up = CatchUp::default();
        let input = CatchUpInput {
            retained: &|_| Some(Value::NOOP),
            stated: Slot(1),
            floor: Slot::FIRST,
            full: &[],
            bytes: 100,
            patience_ticks: 100,
        };
        let sends = |catch_up: &mut CatchUp| !catch_up.tick(&[a1], input).is_empty();
        assert_eq!([(); 4].map(|()| sends(&mut catch_up)), [false, false, true, false], "once it is due");
        catch_up.on_disconnect(a1);
        assert_eq!([(); 2].map(|()| sends(&mut catch_up)), [true, false]);
    }

    #[test]
    fn i14_an_acceptor_is_caught_up_in_parts_and_each_follows_at_once() {
        let a1 = AcceptorId(1);
        let mut catch_up = CatchUp::default();
        let input = CatchUpInput {
            retained: &|_| Some(Value::NOOP),
            stated: Slot(5),
            floor: Slot::FIRST,
            full: &[],
            bytes: 100,
            patience_ticks: 100,
        };
        (0..2).for_each(|_| assert_eq!(catch_up.tick(&[a1], input), []));
        let sent = [0, 1, 2, 4, 5].map(|held| {
            catch_up.record_held(a1, Slot(held));
            let sent = catch_up.tick(&[a1], input).into_iter().flat_map(|action| match action {
                CatchUpAction::Send(_, run) => run.into_iter().map(|(slot, _)| slot.0),
                CatchUpAction::Fetch(..) => panic!("{action:?}"),
            });
            sent.collect::<Vec<_>>()
        });
        assert_eq!(sent, [vec![1, 2], vec![], vec![3, 4], vec![5], vec![]]);
    }

    /// Slots of 100 bytes, of which `stated` are announced.
    fn narrow(stated: u64) -> CatchUpInput<'static> {
        CatchUpInput {
            retained: &|_| Some(Value::new(vec![7; 36].into())),
            stated: Slot(stated),
            bytes: 3_200,
            ..EVICTED
        }
    }

    fn sent(actions: Vec<CatchUpAction>) -> Vec<u64> {
        let slots = actions.into_iter().flat_map(|action| match action {
            CatchUpAction::Send(_, run) => run.into_iter().map(|(slot, _)| slot.0),
            CatchUpAction::Fetch(..) => panic!("{action:?}"),
        });
        slots.collect()
    }

    #[test]
    fn catch_up_fills_a_narrow_link_with_a_short_queue_and_sends_each_slot_once() {
        let (a1, mut catch_up) = (AcceptorId(1), CatchUp::default());
        // The link delivers one slot in a tick.
        let (mut queue, mut idle_ticks) = (std::collections::VecDeque::new(), 0);
        while catch_up.held_of(a1) < Slot(500) {
            queue.extend(sent(catch_up.tick(&[a1], narrow(500))));
            assert!(catch_up.held_of(a1) < Slot(100) || queue.len() <= 16, "{queue:?}");
            let Some(slot) = queue.pop_front() else {
                idle_ticks += 1;
                continue;
            };
            assert_eq!(Slot(slot), catch_up.held_of(a1).next());
            catch_up.on_transfer(a1, true);
            catch_up.record_held(a1, Slot(slot));
        }
        assert!(idle_ticks <= 2 && queue.is_empty(), "{idle_ticks} {queue:?}");
    }

    #[test]
    fn slots_that_are_under_way_are_caught_up_only_if_votes_skip_them() {
        let (a1, mut catch_up) = (AcceptorId(1), CatchUp::default());
        catch_up.on_transfer(a1, true);
        (0..9).for_each(|_| assert_eq!(catch_up.tick(&[a1], narrow(9)), []));
        catch_up.record_votes(a1, Slot::ZERO, &[SlotRange { first: Slot(3), last: Slot(4) }]);
        assert_eq!(sent(catch_up.tick(&[a1], narrow(9))), [1, 2]);
        catch_up.record_held(a1, Slot(4));
        assert_eq!(catch_up.tick(&[a1], narrow(9)), []);
        catch_up.on_transfer(a1, false);
        assert_eq!(sent(catch_up.tick(&[a1], narrow(9))), [5, 6, 7, 8, 9]);
        let retries = (1..=30).filter(|_| !catch_up.tick(&[a1], narrow(9)).is_empty());
        assert_eq!(retries.collect::<Vec<_>>(), [2, 6, 14, 30], "retries back off");
    }

    /// If the ticks went on being counted, the leader would soon run Phase 1 again.
    #[test]
    fn a_slot_is_missing_only_until_an_acceptor_that_holds_it_replies() {
        let [a1, a2] = [1, 2].map(AcceptorId);
        let mut catch_up = CatchUp::default();
        (0..5).for_each(|_| assert_eq!(catch_up.tick(&[a1], EVICTED), []));
        assert_eq!(catch_up.missing_ticks(), 2);
        catch_up.record_held(a2, Slot(1));
        assert_eq!((catch_up.tick(&[a1, a2], EVICTED).len(), catch_up.missing_ticks()), (1, 0));
        // What was fetched is kept only until nobody lacks it.
        let (values, held, floor) = (vec![Value::NOOP], Slot(1), Slot::FIRST);
        catch_up.on_fetched(a2, Fetched { first: Slot(1), values, held, floor });
        assert_eq!(
            catch_up.tick(&[a1, a2], EVICTED),
            [CatchUpAction::Send(a1, vec![(Slot(1), Value::NOOP)])]
        );
        catch_up.record_held(a1, Slot(1));
        catch_up.tick(&[a1, a2], EVICTED);
        assert!(catch_up.fetched.is_empty());
    }

    #[test]
    fn a_value_is_fetched_from_another_holder_if_the_first_does_not_answer() {
        let [a1, a2, a3] = [1, 2, 3].map(AcceptorId);
        let mut catch_up = CatchUp::default();
        [a2, a3].into_iter().for_each(|holder| catch_up.record_held(holder, Slot(1)));
        let fetched = (0..9).flat_map(|_| catch_up.tick(&[a1, a2, a3], EVICTED));
        let sources: Vec<_> = fetched
            .map(|action| match action {
                CatchUpAction::Fetch(source, ..) => source,
                CatchUpAction::Send(..) => panic!("{action:?}"),
            })
            .collect();
        assert_eq!(sources, [a2, a3, a2, a3]);
    }
}
