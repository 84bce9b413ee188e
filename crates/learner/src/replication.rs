//! Replication: how chosen slots reach this learner.
//!
//! The learner subscribes to every proposer, and the leader streams chosen values to it. All values
//! pass through the [log], from which the apply loop takes them in slot order. There are several
//! fallbacks:
//!
//! - Slots that the stream missed are fetched from acceptors and peers ([catch-up](catch_up)).
//! - If log truncation has removed those slots everywhere, a [snapshot](crate::snapshot) is fetched
//!   instead.
//! - If the learner doesn't hear from a leader, a peer forwards the stream (a [relay]). The learner
//!   also *polls* acceptors and peers for the last slot that they have.
//! - If slots arrive too slowly over a congested link, a [bypass] fetches them from an acceptor.
//!
//! The learner reports its [lag] to the proposers.
//!
//! In this file, a *transfer* is a large message that is still arriving over a slow link.

mod bypass;
mod catch_up;
mod demand;
mod lag;
mod log;
mod relay;

use std::hash::{Hash, Hasher};

use synod_protocol::message::{Fetch, Fetched, ToLearner};
use synod_protocol::role::ProtocolViolation;
use synod_protocol::tuning::Tuning;
use synod_protocol::{Handicap, LearnerId, NodeId, Slot, Value};
use synod_store::Storage;
use tracing::{debug, error};

use crate::snapshot::SnapshotReceiver;
use crate::state::State;
use crate::timer::Out;
use bypass::{Bypass, Context};
use catch_up::{CatchUp, POLL};
pub(crate) use demand::Demand;
use lag::{Lag, Position};
use log::{ConflictingValue, Log};
pub(crate) use relay::Relay;

/// The learner's log, and the fetching of the slots that it lacks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Replication {
    log: Log,
    catch_up: CatchUp,
    lag: Lag,
    /// The last slot that has arrived by a route other than the bypass.
    delivered: Delivered,
    /// Created when a transfer begins while clients are waiting for chosen slots.
    bypass: Option<Box<Bypass>>,
    /// Whether fetched slots are waiting because the apply loop is stalled. When the stall ends,
    /// the next Fetch is sent immediately.
    awaits_apply: bool,
}

/// A slot number that `Eq` and `Hash` ignore. It affects only from which source slots are fetched.
#[derive(Clone, Copy, Debug, Default)]
struct Delivered(Slot);

impl PartialEq for Delivered {
    fn eq(&self, _other: &Delivered) -> bool {
        true
    }
}

impl Eq for Delivered {}

impl Hash for Delivered {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

/// A summary of the reply to a Fetch. It is kept while the reply's values are added to the log and
/// applied. [`Replication::begin_fetched`] creates it, and [`Replication::end_fetched`] uses it to
/// decide what to fetch next.
pub(crate) struct FetchOutcome {
    source: NodeId,
    /// The first slot that was requested.
    first: Slot,
    /// The first slot that the source still keeps.
    floor: Slot,
    /// The last slot that the source has.
    held: Slot,
    /// The number of values, and their bytes.
    slots: u64,
    bytes: u64,
    /// Whether this is the reply to the Fetch in flight.
    is_awaited: bool,
    /// The log's next slot before the values were added.
    next_before: Slot,
}

impl Replication {
    /// Creates the state for a learner that has applied every slot up to `applied`.
    pub(crate) fn new(applied: Slot, tuning: &Tuning) -> Replication {
        let log = Log::new(applied.next(), tuning.learner_buffer_bytes, tuning.learner_tail_bytes);
        Replication {
            log,
            catch_up: CatchUp::default(),
            lag: Lag::default(),
            delivered: Delivered::default(),
            bypass: None,
            awaits_apply: false,
        }
    }

    #[inline]
    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    /// Records the leader's report that every slot up to `prefix` is chosen.
    #[inline]
    pub(crate) fn on_chosen_prefix(&mut self, prefix: Slot) {
        self.log.advance_known(prefix);
        self.delivered = Delivered(prefix);
    }

    /// Adds a chosen value to the log. Refuses a second, different value for the same slot, which
    /// would violate safety rule S7 (all learners apply the same values).
    #[inline]
    pub(crate) fn learn(&mut self, from: NodeId, slot: Slot, value: Value) -> Result<(), ProtocolViolation> {
        self.log.learn(slot, value).map_err(|ConflictingValue(slot)| {
            error!(%from, %slot, "S7: received a different value for an already chosen slot; keeping the first value");
            ProtocolViolation::new(from, format!("S7: slot {slot} was learned with another value"))
        })
    }

    /// Takes the next slot to apply, if its value has arrived.
    #[inline]
    pub(crate) fn take_next(&mut self) -> Option<(Slot, Value)> {
        self.log.take_next()
    }

    /// Forgets which sources lacked the next slot, because the applied slot has advanced.
    #[inline]
    pub(crate) fn on_progress(&mut self) {
        self.catch_up.on_progress();
    }

    /// Continues the log after an installed snapshot of `slot`.
    pub(crate) fn on_installed(&mut self, slot: Slot) {
        self.log.skip_to(slot.next());
    }

    /// Updates the sources of catch-up after a new roster has taken effect.
    pub(crate) fn on_reconfiguration<S: Storage>(&mut self, state: &State<S>) {
        self.catch_up.set_sources(state.config.id, &state.rosters);
    }

    /// Serves a peer that is catching up.
    pub(crate) fn on_fetch<S: Storage>(
        &self,
        from: LearnerId,
        fetch: Fetch,
        state: &State<S>,
        effects: &mut Out,
    ) {
        // A learner whose state may have diverged must not supply slots (S7).
        if !state.suspects_divergence {
            effects.send(from, ToLearner::Fetched(self.log.serve(fetch, state.config.tuning.chunk_bytes)));
        }
    }

    /// Measures the lag, `elapsed_ms` after the previous measurement. The result is a handicap,
    /// because proposers use it to judge their fitness to lead: `LearnerBehind` if this learner is
    /// catching up, and `NoLearner` if it is stuck.
    pub(crate) fn measure_lag<S: Storage>(
        &mut self,
        elapsed_ms: u64,
        receiver: &SnapshotReceiver<S>,
        state: &State<S>,
    ) -> Handicap {
        let snapshot_bytes = receiver.status().map(|progress| progress.bytes);
        let position = Position { applied: state.machine.applied(), snapshot_bytes };
        let is_source = |node: &NodeId| matches!(node, NodeId::Acceptor(_) | NodeId::Learner(_));
        let is_fetching = receiver.is_paused() || state.transfers.iter().any(is_source);
        self.lag.on_tick(elapsed_ms, position, self.log.known(), is_fetching, state.config.tuning.times);
        self.lag.handicap()
    }

    /// Whether this learner is lagging, and has never been caught up since it started.
    #[inline]
    pub(crate) fn is_recovering(&self) -> bool {
        self.lag.is_recovering()
    }

    /// Advances the bypass by `elapsed_ms`, and starts or ends it as needed. `is_wanted` says
    /// whether clients are waiting for chosen slots.
    pub(crate) fn bypass<S: Storage>(
        &mut self,
        elapsed_ms: u64,
        is_wanted: bool,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let bypass = self.bypass.as_ref();
        let is_trickling = state.transfers.iter().any(|node| {
            !matches!(node, NodeId::Client(_)) && bypass.is_none_or(|bypass| !bypass.is_winner(*node))
        });
        // If the next slot has arrived but isn't applied, the apply loop is stalled, and a faster
        // link wouldn't help.
        if !is_wanted || self.log.peek().is_some() || (!is_trickling && bypass.is_none()) {
            self.bypass = None;
            return;
        }

        let now = Context {
            next: self.log.next(),
            delivered: self.log.next().previous().min(self.delivered.0),
            is_trickling,
            connected: &state.connected,
            transfers: &state.transfers,
            times: state.config.tuning.times,
        };
        if !self.bypass.get_or_insert_default().on_tick(elapsed_ms, &now, effects) {
            self.bypass = None;
        }
    }

    /// Polls the acceptors and peers for the last slot that they have.
    pub(crate) fn poll<S: Storage>(&self, state: &State<S>, effects: &mut Out) {
        self.catch_up.poll(&state.connected, effects);
    }

    /// Handles the reply to a Fetch. Call this before its values are added to the log.
    ///
    /// `is_delayed` means that the leader's stream is held up by a transfer. The learner then
    /// ignores how many more slots the source has. Those slots are already on their way in the
    /// stream, and would otherwise be fetched twice.
    pub(crate) fn begin_fetched(
        &mut self,
        source: NodeId,
        fetched: &Fetched,
        is_delayed: bool,
        effects: &mut Out,
    ) -> FetchOutcome {
        let is_bypassed = match (&mut self.bypass, source) {
            (Some(bypass), NodeId::Acceptor(from)) => {
                bypass.on_fetched(from, fetched, self.log.next(), effects)
            }
            _ => false,
        };

        if !is_bypassed && !fetched.values.is_empty() {
            self.delivered = Delivered(fetched.first.plus(fetched.values.len() as u64 - 1));
        }
        if !is_delayed {
            self.log.advance_known(fetched.held);
        }

        FetchOutcome {
            source,
            first: fetched.first,
            floor: fetched.floor,
            held: fetched.held,
            slots: fetched.values.len() as u64,
            bytes: fetched.values.iter().map(|value| value.len() as u64).sum(),
            is_awaited: self.catch_up.on_reply(source, fetched.first),
            next_before: self.log.next(),
        }
    }

    /// Continues after the fetched values were added to the log: fetches more, tries the next
    /// source, or falls back to a snapshot.
    pub(crate) fn end_fetched<S: Storage>(
        &mut self,
        FetchOutcome { source, first, floor, held, slots, bytes, is_awaited, next_before }: FetchOutcome,
        receiver: &mut SnapshotReceiver<S>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let next = self.log.next();
        let has_advanced = next > next_before;
        if has_advanced {
            self.log.on_fetched(bytes, slots);
        }

        let has_transfer = state.has_transfer(source);
        let is_awaited =
            is_awaited || has_advanced && has_transfer && self.catch_up.accept_late_reply(source, next);
        if is_awaited {
            self.catch_up.update_pipeline(source, (slots, bytes), has_transfer);
        }

        let is_stalled = is_awaited && slots > 0 && self.log.peek().is_some();
        self.awaits_apply |= is_stalled;
        // The reply brought nothing new, because the leader's stream delivered the same slots
        // first. Keep fetching anyway: the source has more slots, and the stream is slow.
        let is_overtaken = is_awaited && slots > 0 && first < next_before && held >= next;

        match (is_awaited, has_advanced || is_stalled || is_overtaken) {
            (true, _) if self.catch_up.is_pipelining() => self.fetch_ahead(receiver, state, effects),
            (true, true) => {
                if !receiver.pause_after(bytes, &state.config.tuning, effects) {
                    self.fetch_next(receiver, state, effects);
                }
            }
            // The source has nothing new, so the timer will try the next source. But if the slot
            // was truncated, waiting can't help, so check for that right away.
            (true, false) => {
                self.catch_up.skip_source(&state.config, effects);
                if slots > 0 || first != next {
                    return;
                }
                // Normally, only an acceptor's floor is evidence of log truncation. If this learner
                // has made no progress for a while (`NoLearner`), accept a peer's floor too. The
                // acceptors that still have the slot may be permanently unreachable.
                if floor > next && self.lag.handicap() == Handicap::NoLearner {
                    self.catch_up.suspect_truncation(source, floor);
                }
                if let Some(floor) = self.catch_up.on_missing(source, floor, next, &state.connected) {
                    receiver.begin(floor, self.log.known(), state, effects);
                } else if self.catch_up.is_confirming_truncation(&state.connected) {
                    self.fetch_gap(receiver, state, effects);
                }
            }
            (false, true) => {}
            (false, false) if first == POLL => {
                if (floor..=held).contains(&next) && self.catch_up.is_idle() && !receiver.is_paused() {
                    self.catch_up.prefer(source);
                    self.fetch_gap(receiver, state, effects);
                }
            }
            // The reply is late or a duplicate, and its slots are already learned.
            (false, false) => {
                debug!(from = %source, %first, %next, "ignored a fetch reply without new slots")
            }
        }
    }

    pub(crate) fn on_catch_up_timer<S: Storage>(
        &mut self,
        receiver: &SnapshotReceiver<S>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if self.catch_up.waits_for_transfer(&state.transfers) {
            return;
        }
        if self.catch_up.on_timer(self.log.next()) && !receiver.is_paused() {
            self.fetch_gap(receiver, state, effects);
        }
    }

    /// Requests the next chunk of the snapshot if one is needed, and otherwise of the log.
    pub(crate) fn fetch_next<S: Storage>(
        &mut self,
        receiver: &mut SnapshotReceiver<S>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if receiver.needs_snapshot() {
            receiver.request_chunk(state, effects);
        } else if self.catch_up.is_pipelining() {
            self.fetch_ahead(receiver, state, effects);
        } else {
            self.fetch_gap(receiver, state, effects);
        }
    }

    /// Sends pipelined Fetches until the pipeline is full. A new learner may be rate-limited, and
    /// then pauses after each Fetch. Here the pause begins when the request is sent, so that it
    /// overlaps with the arrival of the reply.
    fn fetch_ahead<S: Storage>(
        &mut self,
        receiver: &mut SnapshotReceiver<S>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        while !receiver.is_paused()
            && !receiver.is_fetching()
            && let Some(gap) = self.log.gap()
            && let Some(bytes) = self.catch_up.fetch_ahead(gap, &state.config, effects)
        {
            receiver.pause_after(bytes, &state.config.tuning, effects);
        }
    }

    /// Requests the lowest missing slots, unless a snapshot is being fetched.
    fn fetch_gap<S: Storage>(&mut self, receiver: &SnapshotReceiver<S>, state: &State<S>, effects: &mut Out) {
        if let Some(gap) = self.log.gap().filter(|_| !receiver.is_fetching()) {
            self.catch_up.fetch(gap, state, effects);
        }
    }

    /// Sets the catch-up timer if slots are missing. If none are, a new learner has caught up, and
    /// its rate limit ends.
    pub(crate) fn end_of_batch<S: Storage>(
        &mut self,
        receiver: &mut SnapshotReceiver<S>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if self.log.gap().is_some() {
            if std::mem::take(&mut self.awaits_apply) && self.catch_up.is_idle() && !receiver.is_paused() {
                self.fetch_gap(receiver, state, effects);
            }
            self.catch_up.ensure_timer(self.log.next(), &state.config, effects);
        } else if !receiver.is_fetching() {
            receiver.on_caught_up();
            self.awaits_apply = self.awaits_apply && self.log.peek().is_some();
            self.log.on_fetched(0, 0);
        }
    }

    pub(crate) fn assert_invariants(&self) {
        self.log.assert_invariants();
    }
}
