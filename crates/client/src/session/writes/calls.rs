//! The table of a session's pending writes, and the sliding window of sequence numbers that the
//! cluster uses to deduplicate retries.
//!
//! A write keeps its sequence number across retries, so it takes effect at most once (rule S9). The
//! *low-water mark* is the lowest sequence number whose write hasn't completed. The window begins
//! at that mark, and the client assigns only numbers within the window. For example, with a window
//! of 4 and write 7 still pending, the client can assign numbers up to 10, even if writes 8 to 10
//! have completed.
//!
//! Each attempt to send a write puts a *copy* of the write into a proposal. A proposal is
//! identified by a number, its *tag*. Each write counts its copies that weren't refused. If there
//! are none, the write can't take effect.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use synod_protocol::command::{Call as WireCall, Command, Operation, Outcome, SessionId};

use crate::outcome::Results;

/// A write's ID within this client, assigned in the order of arrival. The ID is never sent to the
/// cluster.
pub(in crate::session) type CallId = u64;

/// The approximate size of a write in a proposal, excluding its key and value.
const OVERHEAD_BYTES: usize = 64;
/// The tag of a write that is waiting to be sent. The tags of proposals start at 1.
const NO_TAG: u64 = 0;

/// A pending write. Only [`Calls`] modifies it; other code gets a shared reference, or owns it
/// after its removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Call<T> {
    pub(super) operation: Operation<Bytes>,
    /// The recipient of the result, or `None` for the automatic writes that keep the session alive
    /// (renewals).
    pub(super) reply_to: Option<T>,
    pub(super) deadline: Duration,
    /// The write's sequence number in the session, assigned when the write is first sent.
    pub(super) sequence: Option<u64>,
    /// How many proposals have carried the write and weren't refused.
    pub(super) unresolved_copies: u32,
    /// The time from which the write's latency is measured: when it was first sent. The time
    /// restarts if the write is sent again after all its copies were refused.
    pub(super) first_sent_at: Duration,
    /// The tag of the latest proposal that carries the write, or [`NO_TAG`] while the write is
    /// waiting to be sent.
    tag: u64,
    /// How many proposals that carried the write have timed out.
    timeouts: u32,
    /// Whether the latest refusal of the write was Busy.
    pub(super) was_busy: bool,
    /// For a transaction, its results, once a learner has sent them.
    pub(super) txn_results: Option<Results>,
}

impl<T> Call<T> {
    /// About how many bytes the write takes in a proposal.
    pub(super) fn bytes(&self) -> u64 {
        let content = self.operation.borrowed().key_and_value();
        (content.map_or(0, |(key, value)| key.len() + value.len()) + OVERHEAD_BYTES) as u64
    }

    /// Whether the write came from the application. Renewals and `Close` belong to the session's
    /// own lifecycle.
    pub(super) fn is_from_user(&self) -> bool {
        !matches!(self.operation, Operation::KeepAlive | Operation::Close)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Calls<T> {
    /// The writes with the IDs `first_id`, `first_id + 1`, and so on. The entry of a completed
    /// write is `None`, and is removed once it reaches the front.
    calls: VecDeque<Option<Call<T>>>,
    first_id: CallId,
    /// The deadlines of the writes, earliest first. The entry of a completed write is removed once
    /// it reaches the front.
    deadlines: VecDeque<(Duration, CallId)>,
    /// The writes that were never sent in this session, in order. This may still list writes that
    /// have completed.
    unsent: VecDeque<CallId>,
    /// The writes that wait for a retry.
    retries: BTreeSet<CallId>,
    /// The writes with the sequence numbers `low_water_mark`, `low_water_mark + 1`, and so on. The
    /// entry of a completed write is `None`, and is removed once it reaches the front.
    window: VecDeque<Option<CallId>>,
    /// All writes with lower sequence numbers have completed. Every write carries this mark to the
    /// cluster.
    low_water_mark: u64,
    /// The maximum length of `window`.
    window_size: u64,
    /// The total size of the writes that were sent and are waiting for a reply. Writes that are
    /// queued for a retry don't count.
    in_flight_bytes: u64,
    /// Writes with this ID or a higher one are held back until a query is answered, such as the
    /// query for a watch's start revision.
    paused_from: CallId,
}

impl<T> Calls<T> {
    pub(super) fn new(window_size: u64) -> Calls<T> {
        Calls {
            calls: VecDeque::new(),
            first_id: 1,
            deadlines: VecDeque::new(),
            unsent: VecDeque::new(),
            retries: BTreeSet::new(),
            window: VecDeque::new(),
            low_water_mark: 1,
            window_size,
            in_flight_bytes: 0,
            paused_from: CallId::MAX,
        }
    }

    /// The id that the next write gets.
    pub(super) fn next_id(&self) -> CallId {
        self.first_id + self.calls.len() as u64
    }

    /// Whether all writes before `id` have ended. The low-water mark has then passed them.
    pub(super) fn have_ended_before(&self, id: CallId) -> bool {
        self.first_id >= id
    }

    pub(super) fn pause_from(&mut self, id: Option<CallId>) {
        self.paused_from = id.unwrap_or(CallId::MAX);
    }

    pub(super) fn begin(&mut self, operation: Operation<Bytes>, reply_to: Option<T>, deadline: Duration) {
        let id = self.next_id();
        let call = Call {
            operation,
            reply_to,
            deadline,
            sequence: None,
            unresolved_copies: 0,
            first_sent_at: Duration::ZERO,
            tag: NO_TAG,
            timeouts: 0,
            was_busy: false,
            txn_results: None,
        };
        self.calls.push_back(Some(call));
        self.unsent.push_back(id);

        // The new deadline is nearly always the latest, so the search begins at the back.
        let later = self.deadlines.iter().rev().take_while(|(other, _)| *other > deadline).count();
        self.deadlines.insert(self.deadlines.len() - later, (deadline, id));
    }

    fn offset(&self, id: CallId) -> Option<usize> {
        usize::try_from(id.checked_sub(self.first_id)?).ok()
    }

    pub(super) fn get(&self, id: CallId) -> Option<&Call<T>> {
        self.calls.get(self.offset(id)?)?.as_ref()
    }

    fn get_mut(&mut self, id: CallId) -> Option<&mut Call<T>> {
        let offset = self.offset(id)?;
        self.calls.get_mut(offset)?.as_mut()
    }

    pub(super) fn contains(&self, id: CallId) -> bool {
        self.get(id).is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Call<T>> {
        self.calls.iter().flatten()
    }

    pub(super) fn window_size(&self) -> u64 {
        self.window_size
    }

    pub(super) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// How many writes wait to be sent, for the first time or again.
    pub(super) fn unsent(&self) -> usize {
        self.unsent.len() + self.retries.len()
    }

    /// Whether a write waits to be sent, and fits the window.
    pub(super) fn has_ready(&mut self) -> bool {
        while self.unsent.front().is_some_and(|id| !self.contains(*id)) {
            self.unsent.pop_front();
        }
        let has_new = self.unsent.front().is_some_and(|id| *id < self.paused_from);
        !self.retries.is_empty() || (has_new && (self.window.len() as u64) < self.window_size)
    }

    /// Whether any write that was sent is waiting for its reply.
    pub(super) fn awaits_replies(&self) -> bool {
        !self.window.is_empty()
    }

    /// The sequence number and the ID of each write that is waiting for its reply.
    pub(super) fn awaited(&self) -> impl Iterator<Item = (u64, CallId)> + '_ {
        (self.low_water_mark..).zip(&self.window).filter_map(|(sequence, id)| Some((sequence, (*id)?)))
    }

    /// The write that waits for the reply to `sequence`.
    pub(super) fn by_sequence(&self, sequence: u64) -> Option<CallId> {
        let offset = usize::try_from(sequence.checked_sub(self.low_water_mark)?).ok()?;
        *self.window.get(offset)?
    }

    /// Takes the next write to send. Retries come first. A new write gets its sequence number here.
    pub(super) fn next_ready(&mut self) -> Option<CallId> {
        if let Some(id) = self.retries.pop_first() {
            return Some(id);
        }
        if !self.has_ready() {
            return None;
        }

        let id = self.unsent.pop_front()?;
        let sequence = self.low_water_mark + self.window.len() as u64;
        self.window.push_back(Some(id));
        if let Some(call) = self.get_mut(id) {
            call.sequence = Some(sequence);
        }
        Some(id)
    }

    /// The write as a command, if it has a sequence number.
    pub(super) fn command(&self, id: CallId, session: SessionId) -> Option<Command<'_>> {
        let call = self.get(id)?;
        let (lowest, operation) = (self.low_water_mark, call.operation.borrowed());
        Some(Command::Call(WireCall { session, sequence: call.sequence?, lowest, operation }))
    }

    /// Records that the proposal `tag` carries a copy of the write. Returns how many of the write's
    /// proposals have timed out.
    pub(super) fn on_sent(&mut self, id: CallId, tag: u64, now: Duration) -> u32 {
        let Some(call) = self.get_mut(id) else { return 0 };
        if call.unresolved_copies == 0 {
            call.first_sent_at = now;
        }
        call.unresolved_copies += 1;
        call.tag = tag;
        let (timeouts, bytes) = (call.timeouts, call.bytes());
        self.in_flight_bytes += bytes;
        timeouts
    }

    /// Queues the write for a retry under the same sequence number, and returns true. Does nothing
    /// and returns false unless the proposal `tag` carries the write's latest copy.
    pub(super) fn requeue(&mut self, id: CallId, tag: u64) -> bool {
        let Some(call) = self.get_mut(id).filter(|call| call.tag == tag) else { return false };
        call.tag = NO_TAG;
        self.in_flight_bytes -= call.bytes();
        self.retries.insert(id);
        true
    }

    /// Handles the timeout of the proposal `tag`. If that proposal carries the write's latest copy,
    /// queues the write for a retry, and returns how often the write has timed out.
    pub(super) fn on_timeout(&mut self, id: CallId, tag: u64) -> Option<u32> {
        if !self.requeue(id, tag) {
            return None;
        }
        let call = self.get_mut(id)?;
        call.timeouts += 1;
        Some(call.timeouts)
    }

    /// The proposal `tag` was refused, so its copy of the write will never take effect.
    pub(super) fn on_refused(&mut self, id: CallId, tag: u64, is_busy: bool) {
        let Some(call) = self.get_mut(id) else { return };
        call.unresolved_copies = call.unresolved_copies.saturating_sub(1);
        call.was_busy = is_busy;
        self.requeue(id, tag);
    }

    /// Records that a copy of the write had no effect because its session had ended. If that was
    /// the only copy, the write can safely move to a new session. If there are several copies,
    /// another copy may have taken effect before the session ended.
    pub(super) fn on_no_session(&mut self, id: CallId) {
        if let Some(call) = self.get_mut(id).filter(|call| call.unresolved_copies == 1) {
            call.unresolved_copies = 0;
        }
    }

    pub(super) fn set_txn_results(&mut self, id: CallId, results: Results) {
        if let Some(call) = self.get_mut(id) {
            call.txn_results = Some(results);
        }
    }

    /// Whether `outcome` is possible for the write's operation.
    pub(super) fn can_end_as(&self, id: CallId, outcome: Outcome) -> bool {
        self.get(id).is_some_and(|call| call.operation.borrowed().matches_outcome(outcome))
    }

    /// Removes a write that has completed, and advances the low-water mark to the next pending
    /// write.
    pub(super) fn remove(&mut self, id: CallId) -> Option<Call<T>> {
        let offset = self.offset(id)?;
        let call = self.calls.get_mut(offset)?.take()?;
        if call.tag != NO_TAG {
            self.in_flight_bytes -= call.bytes();
        }
        self.trim_fronts();
        self.retries.remove(&id);

        if let Some(sequence) = call.sequence {
            self.window[(sequence - self.low_water_mark) as usize] = None;
            while self.window.front().is_some_and(Option::is_none) {
                self.window.pop_front();
                self.low_water_mark += 1;
            }
        }
        Some(call)
    }

    /// Drops the ended writes from the fronts of `calls` and `deadlines`.
    fn trim_fronts(&mut self) {
        while self.calls.front().is_some_and(Option::is_none) {
            self.calls.pop_front();
            self.first_id += 1;
        }
        while self.deadlines.front().is_some_and(|(_, id)| !self.contains(*id)) {
            self.deadlines.pop_front();
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Removes and returns a write whose deadline has passed.
    pub(super) fn take_expired(&mut self, now: Duration) -> Option<Call<T>> {
        let (_, id) = *self.deadlines.front().filter(|(deadline, _)| *deadline <= now)?;
        self.remove(id)
    }

    /// Resets the table for a new session. Removes and returns the writes that may have taken
    /// effect in the old session, as well as that session's renewals and `Close`. The remaining
    /// writes lose their sequence numbers but keep their order.
    pub(super) fn reset(&mut self) -> Vec<Call<T>> {
        self.window.clear();
        self.retries.clear();
        self.low_water_mark = 1;
        self.in_flight_bytes = 0;

        let (mut ended, mut unsent) = (Vec::new(), VecDeque::new());
        for (id, entry) in (self.first_id..).zip(&mut self.calls) {
            ended.extend(entry.take_if(|call| call.unresolved_copies > 0 || !call.is_from_user()));
            if let Some(call) = entry {
                (call.sequence, call.tag, call.timeouts) = (None, NO_TAG, 0);
                unsent.push_back(id);
            }
        }

        self.unsent = unsent;
        self.trim_fronts();
        ended
    }

    /// Panics if the window and the table of writes disagree.
    pub(super) fn check_invariants(&self) {
        let (mark, length) = (self.low_water_mark, self.window.len() as u64);
        assert!(
            length <= self.window_size,
            "S9: {length} sequence numbers from {mark} on exceed the window of {}",
            self.window_size
        );

        for (sequence, id) in self.awaited() {
            let assigned = self.get(id).and_then(|call| call.sequence);
            assert_eq!(
                assigned,
                Some(sequence),
                "S9: write {id} has lost its sequence number; the mark is {mark}"
            );
        }

        let bytes: u64 = self.iter().filter(|call| call.tag != NO_TAG).map(Call::bytes).sum();
        assert_eq!(
            bytes, self.in_flight_bytes,
            "I14: the bytes in flight are miscounted; the mark is {mark}"
        );
    }
}
