//! Phase 2 of Multi-Paxos, pipelined: the leader forms batches, keeps a window of slots in flight,
//! counts votes, and advances the chosen prefix.
//!
//! Upholds S6: a slot counts as chosen only when a Phase-2 quorum of distinct acceptors voted in
//! this very ballot. The prefix starts where Phase 1 left it, and grows only over such slots. A
//! slot gets one value in a ballot (S1, which acceptors enforce too). This is a pure state machine:
//! it returns what to send.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use synod_protocol::command::{BatchHeader, BatchVersion};
use synod_protocol::message::{Accepted, ProposeRefusal};
use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, NodeId, Rosters, Slot, Value, Voter, command};

use crate::backpressure::busy;
use crate::election::safe_value::Inheritance;

/// A slot that was sent and isn't in the chosen prefix yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct InFlight {
    value: Value,
    /// The disks that have voted for the value in this ballot, each once.
    voters: Vec<Voter>,
    /// The resend round in which the slot was last sent.
    sent: u64,
}

impl InFlight {
    fn vote(&mut self, voter: Voter) {
        if !self.voters.contains(&voter) {
            self.voters.push(voter);
        }
    }

    /// Whether the disk that `acceptor` has in one of the rosters hasn't voted.
    fn lacks(&self, acceptor: AcceptorId, rosters: &Rosters) -> bool {
        let mut disks = rosters.all().filter_map(|roster| roster.disks.get(&acceptor));
        disks.any(|disk| !self.voters.contains(&(acceptor, *disk)))
    }
}

/// Commands that wait for a slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Queued {
    from: NodeId,
    tag: u64,
    /// Whether this is the first piece of its proposal: then no piece of it has a slot yet.
    first: bool,
    commands: Value,
    count: u32,
    /// The resend round in which the commands arrived.
    since: u64,
}

/// What is left of the two limits of the window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowSpace {
    /// The free slots, each counted as `batch_bytes`.
    pub(crate) slot_bytes: u64,
    /// The bytes of commands that may still be sent.
    pub(crate) bytes: u64,
    /// What the pipeline's own queue leaves of `queue_bytes`.
    pub(crate) queue_bytes: u64,
}

/// The leader's slots and values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pipeline {
    /// Every slot up to here is chosen (S6); never falls.
    chosen: Slot,
    /// The slot of the next new value: above all slots that are inherited, proposed or required.
    next: Slot,
    /// Values that this ballot must propose first: inherited from Phase 1, or noops for Settle.
    required: BTreeMap<Slot, Value>,
    in_flight: BTreeMap<Slot, InFlight>,
    in_flight_bytes: u64,
    /// Bytes of all values that this ballot has got chosen.
    chosen_bytes: u64,
    queue: VecDeque<Queued>,
    queued_bytes: u64,
    /// Chosen values kept for acceptors and learners that are behind. No gaps; ends at `chosen`.
    retained: BTreeMap<Slot, Value>,
    retained_bytes: u64,
    resend_round: u64,
    /// Bytes of commands that got slots in this resend round, and in the one before it.
    opened_bytes: u64,
    last_round_bytes: u64,
    /// The header of new batches, and the memory for the next ones.
    header: Option<BatchHeader>,
    buffer: BytesMut,
    /// The parts of the batch that is being made. Empty otherwise.
    parts: Vec<Value>,
}

impl Pipeline {
    /// The pipeline of a ballot, with what its Phase 1 found.
    pub fn new(inheritance: Inheritance) -> Pipeline {
        let Inheritance { chosen, entries, next, floor: _ } = inheritance;
        assert!(next > chosen, "S4: new slots from {next}, but chosen up to {chosen}");
        Pipeline {
            chosen,
            next,
            required: entries.into_iter().map(|entry| (entry.slot, entry.value)).collect(),
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            chosen_bytes: 0,
            queue: VecDeque::new(),
            queued_bytes: 0,
            retained: BTreeMap::new(),
            retained_bytes: 0,
            resend_round: 0,
            opened_bytes: 0,
            last_round_bytes: 0,
            header: None,
            buffer: BytesMut::new(),
            parts: Vec::new(),
        }
    }

    /// The chosen prefix.
    pub fn chosen(&self) -> Slot {
        self.chosen
    }

    /// The last slot that was sent, or is known to be chosen.
    pub fn last_opened(&self) -> Slot {
        self.in_flight.last_key_value().map_or(self.chosen, |(slot, _)| *slot)
    }

    /// Slots in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    pub(crate) fn first_in_flight_bytes(&self) -> u64 {
        self.in_flight.first_key_value().map_or(0, |(_, flight)| flight.value.len() as u64)
    }

    pub(crate) fn chosen_bytes(&self) -> u64 {
        self.chosen_bytes
    }

    /// Bytes of commands that wait.
    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// Bytes of the chosen values that are still in memory.
    pub fn retained_bytes(&self) -> u64 {
        self.retained_bytes
    }

    /// Panics unless the slots in flight and the retained values border on the chosen prefix.
    pub(super) fn assert_invariants(&self) {
        let (chosen, next) = (self.chosen, self.next);
        let first_in_flight = self.in_flight.first_key_value().map(|(slot, _)| *slot);
        assert!(
            first_in_flight.is_none_or(|slot| slot > chosen) && self.last_opened() < next,
            "S6: chosen up to {chosen}, in flight from {first_in_flight:?}, new slots from {next}"
        );
        let last_retained = self.retained.last_key_value().map(|(slot, _)| *slot);
        assert!(
            last_retained.is_none_or(|slot| slot <= chosen),
            "S6: retains values up to {last_retained:?}, but chosen up to {chosen}"
        );
    }

    /// Queues a proposal's commands, or says why not.
    pub fn enqueue(
        &mut self,
        from: NodeId,
        tag: u64,
        commands: &Value,
        tuning: &Tuning,
    ) -> Result<(), ProposeRefusal> {
        let count = command::count(commands).ok_or(ProposeRefusal::Malformed)?;
        self.enqueue_counted(from, tag, commands, count, tuning)
    }

    /// Like [`Pipeline::enqueue`], for `count` commands that are known to be well-formed.
    #[inline]
    pub(crate) fn enqueue_counted(
        &mut self,
        from: NodeId,
        tag: u64,
        commands: &Value,
        count: u32,
        tuning: &Tuning,
    ) -> Result<(), ProposeRefusal> {
        let max_commands = u32::try_from(tuning.batch_commands).unwrap_or(u32::MAX);
        let max_bytes = usize::try_from(tuning.batch_bytes).unwrap_or(usize::MAX);
        if self.queued_bytes + commands.len() as u64 > tuning.queue_bytes || self.is_backed_up() {
            return Err(busy(tuning));
        }
        let mut first = true;
        let mut push = |(commands, count): (Value, u32)| {
            self.queued_bytes += commands.len() as u64;
            self.queue.push_back(Queued { from, tag, first, commands, count, since: self.resend_round });
            first = false;
        };
        if (1..=max_commands).contains(&count) && commands.len() <= max_bytes {
            push((commands.clone(), count));
        } else {
            command::split_batch(commands, max_commands, max_bytes).into_iter().flatten().for_each(push);
        }
        Ok(())
    }

    /// Whether the queued commands need more than two resend rounds at the last round's rate.
    /// Clients retry what isn't answered, so such a queue would feed itself. A burst doesn't count:
    /// some command must have waited for a whole round. Nor does a round in which no command got a
    /// slot, because its cause isn't overload.
    fn is_backed_up(&self) -> bool {
        let waited = self.queue.front().is_some_and(|first| first.since + 2 <= self.resend_round);
        waited && self.last_round_bytes > 0 && self.queued_bytes > 2 * self.last_round_bytes
    }

    /// Sets the header of new batches. Without a time, they get none.
    pub(crate) fn set_header(&mut self, time_us: Option<u64>, rules: BatchVersion) {
        self.header = time_us.map(|time_us| BatchHeader { time_us, rules });
    }

    /// Opens slots while the window allows: first for the required values, then for batches of
    /// queued commands. Returns what to send.
    ///
    /// Bytes in flight stay within the acceptors' free space. Otherwise each acceptor might fill up
    /// with votes on other slots, and none would be chosen.
    pub fn open_slots(&mut self, tuning: &Tuning, free_bytes: u64) -> Vec<Entry> {
        let mut entries = Vec::new();
        while self.is_window_open(tuning) && self.in_flight_bytes < free_bytes {
            let Some((slot, value)) = self.next_value(tuning) else { break };
            assert!(slot > self.chosen, "S6: slot {slot} proposed anew though chosen up to {}", self.chosen);
            self.in_flight_bytes += value.len() as u64;
            let flight =
                InFlight { value: value.clone(), voters: Vec::with_capacity(4), sent: self.resend_round };
            let old = self.in_flight.insert(slot, flight);
            assert!(old.is_none(), "S1: slot {slot} proposed twice in one ballot");
            entries.push(Entry { slot, value });
        }
        entries
    }

    /// The space for further commands in the window, beside those that are queued.
    pub(crate) fn free_space(&self, tuning: &Tuning) -> WindowSpace {
        let queue_bytes = tuning.queue_bytes.saturating_sub(self.queued_bytes);
        if !self.is_window_open(tuning) {
            return WindowSpace { slot_bytes: 0, bytes: 0, queue_bytes };
        }
        let slots = tuning.slots_in_flight() - self.in_flight.len() as u64;
        WindowSpace {
            slot_bytes: slots.saturating_mul(tuning.batch_bytes).saturating_sub(self.queued_bytes),
            bytes: (tuning.bytes_in_flight() - self.in_flight_bytes).saturating_sub(self.queued_bytes),
            queue_bytes,
        }
    }

    fn is_window_open(&self, tuning: &Tuning) -> bool {
        (self.in_flight.len() as u64) < tuning.slots_in_flight()
            && self.in_flight_bytes < tuning.bytes_in_flight()
            && self.retained_bytes < tuning.retained_bytes
    }

    fn next_value(&mut self, tuning: &Tuning) -> Option<(Slot, Value)> {
        if let Some(required) = self.required.pop_first() {
            return Some(required);
        }
        let value = self.next_batch(tuning)?;
        let slot = self.next;
        self.next = slot.next();
        Some((slot, value))
    }

    fn next_batch(&mut self, tuning: &Tuning) -> Option<Value> {
        self.queue.front()?;
        let (batch, mut commands, mut bytes) = (&mut self.parts, 0, 0);
        while let Some(queued) = self.queue.front() {
            commands += u64::from(queued.count);
            bytes += queued.commands.len() as u64;
            if !batch.is_empty() && (commands > tuning.batch_commands || bytes > tuning.batch_bytes) {
                break;
            }
            self.queued_bytes -= queued.commands.len() as u64;
            self.opened_bytes += queued.commands.len() as u64;
            batch.extend(self.queue.pop_front().map(|queued| queued.commands));
        }
        let Some(header) = self.header else { return Some(command::join(std::mem::take(batch))) };
        let value = header.prepend_to(batch, &mut self.buffer);
        batch.clear();
        Some(value)
    }

    /// Counts votes of this ballot, and moves the chosen prefix where it can.
    pub fn count_votes(&mut self, voter: Voter, accepted: &Accepted, rosters: &Rosters) {
        for range in accepted.slots.iter().filter(|range| range.first <= range.last) {
            self.in_flight.range_mut(range.first..=range.last).for_each(|(_, slot)| slot.vote(voter));
        }
        self.advance_chosen(rosters);
    }

    /// Moves the chosen prefix over the slots for which a Phase-2 quorum has voted (S6, M4).
    pub fn advance_chosen(&mut self, rosters: &Rosters) {
        while self
            .in_flight
            .first_key_value()
            .is_some_and(|(slot, flight)| *slot == self.chosen.next() && rosters.is_phase2(&flight.voters))
        {
            let Some((slot, flight)) = self.in_flight.pop_first() else { break };
            self.chosen = slot;
            self.in_flight_bytes -= flight.value.len() as u64;
            self.chosen_bytes += flight.value.len() as u64;
            self.retained_bytes += flight.value.len() as u64;
            self.retained.insert(slot, flight.value);
        }
    }

    /// Starts a resend round. Returns, for each acceptor, the slots that it hasn't voted on, that
    /// aren't chosen, and that were sent before the previous round began.
    pub fn resend(&mut self, rosters: &Rosters) -> BTreeMap<AcceptorId, Vec<Entry>> {
        let round = self.resend_round;
        let resends = self.unanswered(rosters, |flight| flight.sent != round);
        self.resend_round += 1;
        self.last_round_bytes = std::mem::take(&mut self.opened_bytes);
        resends
    }

    /// For each acceptor, the slots that it hasn't voted on and that aren't chosen.
    pub fn resend_all(&mut self, rosters: &Rosters) -> BTreeMap<AcceptorId, Vec<Entry>> {
        self.unanswered(rosters, |_| true)
    }

    fn unanswered(
        &mut self,
        rosters: &Rosters,
        is_due: impl Fn(&InFlight) -> bool,
    ) -> BTreeMap<AcceptorId, Vec<Entry>> {
        let (acceptors, round) = (rosters.acceptors(), self.resend_round);
        let mut resends: BTreeMap<AcceptorId, Vec<Entry>> = BTreeMap::new();
        for (slot, flight) in &mut self.in_flight {
            if !is_due(flight) || rosters.is_phase2(&flight.voters) {
                continue;
            }
            flight.sent = round;
            for acceptor in acceptors.iter().filter(|acceptor| flight.lacks(**acceptor, rosters)) {
                resends
                    .entry(*acceptor)
                    .or_default()
                    .push(Entry { slot: *slot, value: flight.value.clone() });
            }
        }
        resends
    }

    /// Fills free slots up to `slot` with noops, as far as the window goes: a learner that waits
    /// for a later slot asks again. An older leader with a larger window may have left votes that
    /// far away.
    pub fn settle(&mut self, slot: Slot, tuning: &Tuning) {
        let slot = slot.min(self.chosen.plus(tuning.slots_in_flight()));
        if slot >= self.next {
            self.required.extend((self.next.0..=slot.0).map(|number| (Slot(number), Value::NOOP)));
            self.next = slot.next();
        }
    }

    /// A chosen value, if it is still in memory.
    pub fn retained(&self, slot: Slot) -> Option<&Value> {
        self.retained.get(&slot)
    }

    /// The retained values from `first` on, without a gap, up to `max_bytes` (the last one may
    /// exceed that).
    pub fn retained_run(&self, first: Slot, max_bytes: u64) -> Vec<Value> {
        let (mut run, mut bytes, mut next) = (Vec::new(), 0, first);
        for (slot, value) in self.retained.range(first..) {
            if *slot != next || bytes >= max_bytes {
                break;
            }
            bytes += value.len() as u64 + 8;
            next = slot.next();
            run.push(value.clone());
        }
        run
    }

    /// Evicts the chosen values that all acceptors hold. When memory is short, also evicts those
    /// that any active acceptor holds: the others can be healed from that acceptor, however far
    /// they are behind.
    pub fn evict(&mut self, held_by_all: Slot, held_by_any: Slot, tuning: &Tuning) {
        while let Some(entry) = self.retained.first_entry() {
            let is_memory_short = self.retained_bytes > tuning.retained_bytes / 2;
            if *entry.key() > held_by_all && !(is_memory_short && *entry.key() <= held_by_any) {
                break;
            }
            self.retained_bytes -= entry.remove().len() as u64;
        }
    }

    /// Empties the queue. Returns sender and tag of each proposal of which no command got a slot.
    pub fn drain_queue(&mut self) -> Vec<(NodeId, u64)> {
        self.queued_bytes = 0;
        self.queue.drain(..).filter(|queued| queued.first).map(|queued| (queued.from, queued.tag)).collect()
    }
}
