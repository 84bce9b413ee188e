//! The leader's pipeline: it queues commands, batches them, limits the slots in flight, and picks
//! the slots to retransmit.
//!
//! This file decides only when a value is proposed or sent again. `phase2.rs` assigns the slots and
//! counts the votes. The pipeline does no I/O: it returns the entries to send.
//!
//! The *window* is the limit on the slots and bytes in flight. To *open* a slot is to propose a
//! value in it. A *resend round* is one interval of the leader's retransmission timer. Chosen
//! values are *retained* in memory for a while, for the learners and acceptors that still need
//! them.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use synod_protocol::command::{BatchHeader, BatchVersion};
use synod_protocol::message::{Accept, Accepted, ProposeRefusal};
use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, Ballot, NodeId, Rosters, Slot, SlotRange, Value, Voter, command};

use super::phase2::{Phase2, Proposal};
use crate::backpressure::busy;
use crate::election::safe_value::Inheritance;

/// During a transfer, lost entries are retransmitted in batches of about this size.
const LOST_BATCH_BYTES: usize = 16 << 10;
/// An overloaded queue accepts no proposals while its oldest command has waited this long. By then,
/// a client has retried the command.
const STANDING_QUEUE_MS: u64 = 1_000;

/// Commands that wait for a slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Queued {
    from: NodeId,
    tag: u64,
    /// Whether this is the first piece of its proposal (a large proposal is split into pieces).
    /// While the first piece is queued, no command of the proposal has a slot.
    first: bool,
    commands: Value,
    count: u32,
    /// The resend round in which the commands arrived.
    since: u64,
}

/// The remaining capacity of the window and of the queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowSpace {
    /// The number of free slots in the window, multiplied by `batch_bytes`, minus the bytes in the
    /// pipeline's own queue.
    pub(crate) slot_bytes: u64,
    /// The bytes of commands that may still be sent.
    pub(crate) bytes: u64,
    /// The `queue_bytes` setting, minus the bytes in the pipeline's own queue.
    pub(crate) queue_bytes: u64,
}

/// The leader's commands in their three stages: queued, in flight, and chosen.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pipeline {
    phase2: Phase2,
    /// For each slot in flight, in slot order, the resend round in which it was last sent.
    sent_rounds: VecDeque<u64>,
    /// For each acceptor, the slots that were in flight when its connection opened, and that
    /// haven't been retransmitted since. Their Accepts may have been lost with an earlier one.
    lost: BTreeMap<AcceptorId, SlotRange>,
    in_flight_bytes: u64,
    /// The bytes of all values that were chosen in this ballot.
    chosen_bytes: u64,
    queue: VecDeque<Queued>,
    queued_bytes: u64,
    /// The bytes of the chosen values that are still in memory.
    retained_bytes: u64,
    /// The number of times that the resend timer has fired.
    resend_round: u64,
    /// The bytes of the commands that got slots in this resend round.
    opened_bytes: u64,
    /// The value of `opened_bytes` at the end of the previous resend round.
    last_round_bytes: u64,
    /// Whether the latest proposal found the queue overloaded.
    is_overloaded: bool,
    /// The header of new batches.
    header: Option<BatchHeader>,
    /// Preallocated memory for the next batches.
    buffer: BytesMut,
    /// The parts of the batch that is being built. It is empty between batches.
    parts: Vec<Value>,
}

impl Pipeline {
    /// The pipeline of the leader of `ballot`. It ignores the votes of other ballots.
    pub fn new(ballot: Ballot, inheritance: Inheritance) -> Pipeline {
        Pipeline {
            phase2: Phase2::new(ballot, inheritance),
            sent_rounds: VecDeque::new(),
            lost: BTreeMap::new(),
            in_flight_bytes: 0,
            chosen_bytes: 0,
            queue: VecDeque::new(),
            queued_bytes: 0,
            retained_bytes: 0,
            resend_round: 0,
            opened_bytes: 0,
            last_round_bytes: 0,
            is_overloaded: false,
            header: None,
            buffer: BytesMut::new(),
            parts: Vec::new(),
        }
    }

    /// The chosen prefix: every slot up to this one is chosen.
    pub fn chosen(&self) -> Slot {
        self.phase2.chosen()
    }

    /// The highest slot that was proposed, or is known to be chosen.
    pub(crate) fn last_opened(&self) -> Slot {
        self.phase2.in_flight().last_key_value().map_or(self.chosen(), |(slot, _)| *slot)
    }

    /// The number of slots in flight.
    pub fn in_flight(&self) -> usize {
        self.phase2.in_flight().len()
    }

    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    pub(crate) fn first_in_flight_bytes(&self) -> u64 {
        self.phase2.in_flight().first_key_value().map_or(0, |(_, proposal)| proposal.value.len() as u64)
    }

    pub(crate) fn chosen_bytes(&self) -> u64 {
        self.chosen_bytes
    }

    /// The bytes of the queued commands.
    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// Bytes of the chosen values that are still in memory.
    pub fn retained_bytes(&self) -> u64 {
        self.retained_bytes
    }

    /// Panics unless all slots in flight are above the chosen prefix, and all retained values are
    /// within that prefix.
    pub(super) fn assert_invariants(&self) {
        let (chosen, next) = (self.chosen(), self.phase2.next_free());
        let first_in_flight = self.phase2.in_flight().first_key_value().map(|(slot, _)| *slot);
        assert!(
            first_in_flight.is_none_or(|slot| slot > chosen) && self.last_opened() < next,
            "S6: chosen up to {chosen}, in flight from {first_in_flight:?}, new slots from {next}"
        );
        let last_retained = self.phase2.chosen_values().last_key_value().map(|(slot, _)| *slot);
        assert!(
            last_retained.is_none_or(|slot| slot <= chosen),
            "S6: retains values up to {last_retained:?}, but chosen up to {chosen}"
        );
    }

    /// Queues a proposal's `count` well-formed commands, or returns the reason for refusing them.
    #[inline]
    pub(crate) fn enqueue(
        &mut self,
        from: NodeId,
        tag: u64,
        commands: &Value,
        count: u32,
        tuning: &Tuning,
    ) -> Result<(), ProposeRefusal> {
        let max_commands = u32::try_from(tuning.batch_commands).unwrap_or(u32::MAX);
        let max_bytes = usize::try_from(tuning.batch_bytes).unwrap_or(usize::MAX);

        // If a slot takes longer than a resend round, most rounds open none, and say nothing about
        // the overload. So it lasts until the queue's delay is short again, as in CoDel.
        self.is_overloaded = self.is_backed_up() || (self.is_overloaded && self.has_standing_queue(tuning));
        if self.queued_bytes + commands.len() as u64 > tuning.queue_bytes || self.is_overloaded {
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

    /// Whether the queue drains so slowly that new proposals must be refused. Clients retry
    /// unanswered commands, so such a queue would keep growing. All of these must be true:
    ///
    /// - Some command has waited for a whole resend round, so this is more than a short burst.
    /// - Some commands got slots in the last round. If none did, the cause isn't overload.
    /// - At the last round's rate, the queue would take more than two rounds to drain.
    fn is_backed_up(&self) -> bool {
        let waited = self.queue.front().is_some_and(|first| first.since + 2 <= self.resend_round);
        waited && self.last_round_bytes > 0 && self.queued_bytes > 2 * self.last_round_bytes
    }

    fn has_standing_queue(&self, tuning: &Tuning) -> bool {
        let rounds = self.queue.front().map_or(0, |first| self.resend_round - first.since);
        rounds * tuning.times.resend_ms >= STANDING_QUEUE_MS
    }

    /// Sets the header of new batches. If `time_us` is `None`, batches get no header.
    pub(crate) fn set_header(&mut self, time_us: Option<u64>, rules: BatchVersion) {
        self.header = time_us.map(|time_us| BatchHeader { time_us, rules });
    }

    /// Opens slots while the window has space, and returns the entries to send. The values that
    /// Phase 1 found and any pending no-ops come first, and then batches of queued commands. No
    /// slot is opened while the retained values are at their limit, the `retained_bytes` setting.
    ///
    /// Nor is a slot opened once the bytes in flight reach `free_bytes`, the acceptors' free disk
    /// space. Otherwise each acceptor might have space for only some of the slots. If they voted on
    /// different ones, their disks would be full, and no slot would have a quorum.
    pub(crate) fn open_slots(&mut self, tuning: &Tuning, free_bytes: u64) -> Vec<Entry> {
        let mut entries = Vec::new();
        while self.is_window_open(tuning) && self.in_flight_bytes < free_bytes {
            let Some(entry) = self.propose_next(tuning) else { break };
            self.in_flight_bytes += entry.value.len() as u64;
            self.sent_rounds.push_back(self.resend_round);
            entries.push(entry);
        }
        entries
    }

    /// Builds the Accept message for `entries`. Each entry must have been returned by this
    /// pipeline, or be chosen.
    #[inline]
    pub(super) fn accept(&self, entries: Vec<Entry>, floor: Slot) -> Accept {
        self.phase2.accept(entries, floor)
    }

    /// The space that will remain in the window once the queued commands have been proposed.
    pub(crate) fn free_space(&self, tuning: &Tuning) -> WindowSpace {
        let queue_bytes = tuning.queue_bytes.saturating_sub(self.queued_bytes);
        if !self.is_window_open(tuning) {
            return WindowSpace { slot_bytes: 0, bytes: 0, queue_bytes };
        }

        let slots = tuning.slots_in_flight() - self.in_flight() as u64;
        WindowSpace {
            slot_bytes: slots.saturating_mul(tuning.batch_bytes).saturating_sub(self.queued_bytes),
            bytes: (tuning.bytes_in_flight() - self.in_flight_bytes).saturating_sub(self.queued_bytes),
            queue_bytes,
        }
    }

    fn is_window_open(&self, tuning: &Tuning) -> bool {
        (self.in_flight() as u64) < tuning.slots_in_flight()
            && self.in_flight_bytes < tuning.bytes_in_flight()
            && self.retained_bytes < tuning.retained_bytes
    }

    fn propose_next(&mut self, tuning: &Tuning) -> Option<Entry> {
        if let Some(entry) = self.phase2.propose_required() {
            return Some(entry);
        }
        let batch = self.next_batch(tuning)?;
        Some(self.phase2.propose_new(batch))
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

    #[inline]
    pub(super) fn ballot(&self) -> Ballot {
        self.phase2.ballot()
    }

    /// Counts the votes in a reply of this ballot, and advances the chosen prefix if it can.
    pub(crate) fn count_votes(&mut self, voter: Voter, accepted: &Accepted, rosters: &Rosters) {
        self.phase2.count_votes(voter, accepted);
        self.advance_chosen(rosters);
    }

    /// Advances the chosen prefix over the slots for which a Phase-2 quorum has voted.
    pub(crate) fn advance_chosen(&mut self, rosters: &Rosters) {
        self.phase2.advance_chosen(rosters, |value| {
            self.sent_rounds.pop_front();
            self.in_flight_bytes -= value.len() as u64;
            self.chosen_bytes += value.len() as u64;
            self.retained_bytes += value.len() as u64;
        });
    }

    /// Starts a new resend round, and returns the entries to retransmit to each acceptor. These are
    /// the unchosen slots that the acceptor hasn't voted on. Slots that were sent during the round
    /// that has just ended are left out.
    pub(crate) fn resend(&mut self, rosters: &Rosters) -> BTreeMap<AcceptorId, Vec<Entry>> {
        let round = self.resend_round;
        let resends = self.unanswered(rosters, |sent| sent != round);
        self.resend_round += 1;
        self.last_round_bytes = std::mem::take(&mut self.opened_bytes);
        resends
    }

    /// Records that the connection to an acceptor has opened.
    pub(super) fn on_connect(&mut self, acceptor: AcceptorId) {
        let in_flight = SlotRange::new(self.chosen().next(), self.last_opened());
        self.lost.extend(in_flight.map(|slots| (acceptor, slots)));
    }

    /// Of the `entries` that are due for `acceptor`, keeps those that must be retransmitted now.
    ///
    /// During a transfer, the first copy may still be in transit, unless it was sent on an earlier
    /// connection. That exception is needed because on a congested link, a transfer may never end.
    /// Such entries go in small batches, each after the votes for the previous one, because the
    /// whole window could overflow the connection's queue.
    pub(super) fn select_resends(
        &mut self,
        acceptor: AcceptorId,
        entries: &mut Vec<Entry>,
        has_transfer: bool,
    ) {
        let Some(lost) = self.lost.remove(&acceptor) else {
            entries.retain(|_| !has_transfer);
            return;
        };

        if has_transfer {
            let mut bytes = 0;
            let batch = entries.iter().take_while(|entry| {
                let has_room = bytes < LOST_BATCH_BYTES;
                bytes += entry.value.len();
                has_room && (lost.first..=lost.last).contains(&entry.slot)
            });
            entries.truncate(batch.count());
        }

        let next = entries.last().map_or(lost.first, |last| lost.first.max(last.slot.next()));
        self.lost.extend(SlotRange::new(next, lost.last).map(|rest| (acceptor, rest)));
    }

    /// Returns all unchosen slots that each acceptor hasn't voted on, however recently they were
    /// sent.
    pub(crate) fn resend_all(&mut self, rosters: &Rosters) -> BTreeMap<AcceptorId, Vec<Entry>> {
        self.unanswered(rosters, |_| true)
    }

    /// Returns the unchosen slots that each acceptor hasn't voted on, and marks them as sent in
    /// this round. A slot is included only if `is_due` is true for the resend round in which it was
    /// last sent.
    fn unanswered(
        &mut self,
        rosters: &Rosters,
        is_due: impl Fn(u64) -> bool,
    ) -> BTreeMap<AcceptorId, Vec<Entry>> {
        let acceptors = rosters.acceptors();
        let mut resends: BTreeMap<AcceptorId, Vec<Entry>> = BTreeMap::new();
        for ((slot, proposal), sent) in self.phase2.in_flight().iter().zip(&mut self.sent_rounds) {
            if !is_due(*sent) || rosters.is_phase2(&proposal.voters) {
                continue;
            }

            *sent = self.resend_round;
            for acceptor in acceptors.iter().filter(|acceptor| lacks_vote(proposal, **acceptor, rosters)) {
                let entry = Entry { slot: *slot, value: proposal.value.clone() };
                resends.entry(*acceptor).or_default().push(entry);
            }
        }
        resends
    }

    /// Fills the unused slots up to `slot` with no-ops, because a read is waiting for that slot to
    /// be chosen.
    ///
    /// `slot` may lie beyond this leader's window, if an earlier leader with a larger window left a
    /// vote there. In that case only the window is filled, and the learner asks again.
    pub fn settle(&mut self, slot: Slot, tuning: &Tuning) {
        self.phase2.fill_up_to(slot.min(self.chosen().plus(tuning.slots_in_flight())));
    }

    /// A chosen value, if it is still in memory.
    pub(crate) fn retained(&self, slot: Slot) -> Option<&Value> {
        self.phase2.chosen_values().get(&slot)
    }

    /// The consecutive retained values from `first` on. Stops once their total size has reached
    /// `max_bytes`, so the result may exceed that limit by one value.
    pub(crate) fn retained_run(&self, first: Slot, max_bytes: u64) -> Vec<Value> {
        let (mut run, mut bytes, mut next) = (Vec::new(), 0, first);
        for (slot, value) in self.phase2.chosen_values().range(first..) {
            if *slot != next || bytes >= max_bytes {
                break;
            }
            bytes += value.len() as u64 + 8;
            next = slot.next();
            run.push(value.clone());
        }
        run
    }

    /// Removes the chosen values up to `held_by_all` from memory, because all acceptors hold them.
    /// When memory is short, also removes the values up to `held_by_any`, which at least one
    /// responsive acceptor holds. If a lagging acceptor needs those values, the leader can fetch
    /// them from there.
    pub(crate) fn evict(&mut self, held_by_all: Slot, held_by_any: Slot, tuning: &Tuning) {
        while let Some((&oldest, _)) = self.phase2.chosen_values().first_key_value() {
            let is_memory_short = self.retained_bytes > tuning.retained_bytes / 2;
            if oldest > held_by_all && !(is_memory_short && oldest <= held_by_any) {
                break;
            }
            self.retained_bytes -= self.phase2.evict_oldest().map_or(0, |value| value.len() as u64);
        }
    }

    /// Empties the queue. Returns the sender and tag of each proposal that got no slot at all.
    pub(crate) fn drain_queue(&mut self) -> Vec<(NodeId, u64)> {
        self.queued_bytes = 0;
        self.queue.drain(..).filter(|queued| queued.first).map(|queued| (queued.from, queued.tag)).collect()
    }
}

/// Whether `acceptor` has yet to vote for the proposal. A reconfiguration may replace the
/// acceptor's disk, so that the two rosters name different disks for it. The result is then true
/// until the proposal has a vote from each of those disks.
fn lacks_vote(proposal: &Proposal, acceptor: AcceptorId, rosters: &Rosters) -> bool {
    let mut disks = rosters.all().filter_map(|roster| roster.disks.get(&acceptor));
    disks.any(|disk| !proposal.voters.contains(&(acceptor, *disk)))
}
