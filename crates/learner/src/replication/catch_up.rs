//! Catch-up: fetches missing slots from acceptors and peers, round robin.
//!
//! Each learner starts with a different source. If a source has nothing or doesn't reply in time,
//! the next source is asked, with exponential backoff.
//!
//! Normally, one Fetch is in flight at a time. On a slow link, a reply may become a
//! [transfer](synod_protocol::transport#transfers): a large message that is still arriving. The
//! timeout is then suspended. Fetches are also pipelined, so that the link doesn't idle for a round
//! trip after each reply.
//!
//! This module also detects when log truncation has removed the next slot everywhere, so that the
//! learner needs a snapshot. The fetched values themselves are handled in `log.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};

use synod_protocol::message::{Fetch, ToAcceptor, ToLearner};
use synod_protocol::role::Delay;
use synod_protocol::{LearnerId, NodeId, Rosters, Slot, SlotRange};
use synod_store::Storage;
use tracing::debug;

use super::log::SLOT_OVERHEAD_BYTES;
use crate::config::Config;
use crate::state::State;
use crate::timer::{Out, Timer};

/// The slot number that marks a Fetch as a *poll*, when used as both its first and last slot. A
/// poll requests no values, and only asks for the last slot that its receiver has.
pub(super) const POLL: Slot = Slot::ZERO;
/// The number of Fetches in flight on a low-bandwidth link.
const WINDOW: usize = 3;
/// The timeout of a Fetch doubles at most this many times.
const MAX_DOUBLINGS: u32 = 3;
/// If more than this many slots are missing, the timeout starts out four times as long. The source
/// needs time to read a large reply from its disk, and a duplicate request would be costly.
const LONG_GAP_SLOTS: u64 = 8;

/// The pipelined Fetches to one source.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pipeline {
    source: NodeId,
    /// The ranges in flight, in the order of their replies.
    ranges: VecDeque<SlotRange>,
    /// The average size of a slot in the last reply.
    slot_bytes: u64,
}

/// The state of the exponential backoff. It affects only how soon slots arrive, so `Eq` and `Hash`
/// ignore it.
#[derive(Clone, Debug, Default)]
struct Timeouts {
    /// How many times the timeout is doubled. It rises with each timeout, and falls with each
    /// timely reply.
    doublings: u32,
    /// The source that timed out last. Its reply may still be on its way, as a transfer.
    overdue: Option<NodeId>,
    /// The value of `catch_up_ms`, the undoubled timeout, when the timer was set.
    base_ms: u64,
}

impl PartialEq for Timeouts {
    fn eq(&self, _other: &Timeouts) -> bool {
        true
    }
}

impl Eq for Timeouts {}

impl Hash for Timeouts {
    fn hash<H: Hasher>(&self, _state: &mut H) {}
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CatchUp {
    /// Acceptors, then peers.
    sources: Vec<NodeId>,
    /// The index of the source to ask next.
    position: usize,
    /// The source whose reply is due next, and the first slot requested from it. Cleared when the
    /// source times out, or replies to the last outstanding Fetch.
    in_flight: Option<(NodeId, Slot)>,
    /// Present while the source's replies arrive as a transfer.
    pipeline: Option<Pipeline>,
    timeouts: Timeouts,
    /// The first missing slot when the timer was set. Absent while the timer isn't set.
    timer_slot: Option<Slot>,
    /// The sources that lack the next slot. Each has its floor (the first slot that it keeps), or
    /// zero if it didn't reply.
    floors: BTreeMap<NodeId, Slot>,
}

impl CatchUp {
    /// Sets the sources to the acceptors and the other learners of the current roster.
    pub(super) fn set_sources(&mut self, own: LearnerId, rosters: &Rosters) {
        let now = &rosters.now;
        let peers = now.learners().filter(|peer| *peer != own).map(NodeId::from);
        self.sources = now.quorums.acceptors().map(NodeId::from).chain(peers).collect();
        self.position = usize::from(own.0) % self.sources.len().max(1);
        self.floors.clear();
    }

    /// Sets the timer for the missing slot `next`, unless it is already set.
    ///
    /// The timeout adapts to measured round trips, so a paused process can briefly inflate it to
    /// seconds. A timer that was set at such a moment would delay the next Fetch for that long. So
    /// it is replaced once the timeout has fallen below a quarter of that value.
    pub(super) fn ensure_timer(&mut self, next: Slot, config: &Config, effects: &mut Out) {
        if self.timer_slot.is_none() || self.timeouts.base_ms > 4 * config.tuning.times.catch_up_ms {
            self.set_timer(next, 0, config, effects);
        }
    }

    fn set_timer(&mut self, next: Slot, doublings: u32, config: &Config, effects: &mut Out) {
        self.timer_slot = Some(next);
        self.timeouts.base_ms = config.tuning.times.catch_up_ms;
        effects.set_timer(Timer::CatchUp, Delay::exactly(config.tuning.times.catch_up_ms << doublings));
    }

    /// Requests the slots of `gap` from a connected source.
    pub(super) fn fetch<S: Storage>(&mut self, gap: SlotRange, state: &State<S>, effects: &mut Out) {
        self.pipeline = None;
        let Some(source) = self.pick_source(gap.first, &state.connected) else { return };
        debug!(%source, slots = %gap, "fetching missed slots");
        send_fetch(source, Fetch { first: gap.first, last: gap.last }, effects);
        self.set_timeout(gap, &state.config, effects);
    }

    /// Sets the timer for a Fetch of the first slots of `gap`.
    fn set_timeout(&mut self, gap: SlotRange, config: &Config, effects: &mut Out) {
        let is_long = gap.last.0 - gap.first.0 >= LONG_GAP_SLOTS;
        let doublings = (self.timeouts.doublings + if is_long { 2 } else { 0 }).min(MAX_DOUBLINGS);
        self.set_timer(gap.first, doublings, config, effects);
    }

    /// Polls all connected sources for the last slot that they have.
    pub(super) fn poll(&self, connected: &BTreeSet<NodeId>, effects: &mut Out) {
        for source in self.sources.iter().filter(|source| connected.contains(*source)) {
            send_fetch(*source, Fetch { first: POLL, last: POLL }, effects);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    pub(super) fn is_pipelining(&self) -> bool {
        self.pipeline.is_some()
    }

    /// Updates the pipeline after the awaited reply of `source`, which had `slots` values with a
    /// total of `bytes`. Pipelining begins if the reply arrived as a transfer. It ends when there
    /// is no transfer and no Fetch is in flight.
    pub(super) fn update_pipeline(&mut self, source: NodeId, (slots, bytes): (u64, u64), has_transfer: bool) {
        let ranges = self.pipeline.take().map(|pipeline| pipeline.ranges).unwrap_or_default();
        if slots == 0 {
            self.in_flight = None;
        } else if has_transfer || !ranges.is_empty() {
            self.pipeline =
                Some(Pipeline { source, ranges, slot_bytes: bytes / slots + SLOT_OVERHEAD_BYTES });
        }
    }

    /// Requests the first slots of `gap` that aren't in flight yet, unless `WINDOW` Fetches are in
    /// flight. Returns the estimated size of those slots in bytes.
    pub(super) fn fetch_ahead(&mut self, gap: SlotRange, config: &Config, effects: &mut Out) -> Option<u64> {
        let Pipeline { source, ranges, slot_bytes } =
            self.pipeline.as_mut().filter(|it| it.ranges.len() < WINDOW)?;
        let mut first = gap.first;
        while let Some(range) = ranges.iter().find(|range| (range.first..=range.last).contains(&first)) {
            first = range.last.next();
        }

        // Request only about three quarters of `chunk_bytes`, because the size is an estimate. A
        // source cuts its reply off at `chunk_bytes`, which would leave a hole before the next
        // range.
        let slots = (config.tuning.chunk_bytes / 4 * 3 / *slot_bytes).max(1);
        let later = ranges.iter().filter(|range| range.first > first).map(|range| range.first.previous());
        let range = SlotRange::new(first, later.fold(first.plus(slots - 1).min(gap.last), Slot::min))?;

        send_fetch(*source, Fetch { first, last: range.last }, effects);
        ranges.push_back(range);
        let bytes = (range.last.0 - first.0 + 1) * *slot_bytes;
        self.in_flight.get_or_insert((*source, first));
        self.set_timeout(gap, config, effects);
        Some(bytes)
    }

    /// Called when the timer fires. Returns whether to keep waiting, because the reply is still
    /// arriving.
    pub(super) fn waits_for_transfer(&mut self, transfers: &BTreeSet<NodeId>) -> bool {
        let mut asked =
            self.in_flight.into_iter().flat_map(|(source, _)| [Some(source), self.timeouts.overdue]);
        let waits = asked.any(|source| source.is_some_and(|source| transfers.contains(&source)));
        if waits {
            self.timer_slot = None;
        }
        waits
    }

    /// Handles a reply that `source` sent too slowly: it arrived as a transfer, after its timeout,
    /// and delivered the slots below `next`. Meanwhile, another source may have been asked for
    /// those slots. If so, catch-up abandons that Fetch, continues with `source`, and returns true.
    pub(super) fn accept_late_reply(&mut self, source: NodeId, next: Slot) -> bool {
        let is_superseded = self.in_flight.is_some_and(|(asked, first)| asked != source && first < next);
        if !is_superseded || self.timeouts.overdue != Some(source) {
            return false;
        }
        (self.in_flight, self.pipeline, self.timeouts.overdue) = (None, None, None);
        self.prefer(source);
        true
    }

    /// Makes `source` the next source to ask.
    pub(super) fn prefer(&mut self, source: NodeId) {
        self.position = self.sources.iter().position(|known| *known == source).unwrap_or(self.position);
    }

    /// Records that `source` lacks the slot `next`, and keeps only the slots from `floor` on.
    /// Returns `Some` once it is clear that `next` was truncated at every connected source. The
    /// value is the lowest of their floors above `next`.
    pub(super) fn on_missing(
        &mut self,
        source: NodeId,
        floor: Slot,
        next: Slot,
        connected: &BTreeSet<NodeId>,
    ) -> Option<Slot> {
        // Start to collect floors only once an acceptor has reported a floor above the slot. Until
        // then, the slot may just be late. A peer's floor proves nothing, because peers keep only
        // the latest slots, while a slow or unconnected acceptor may still have everything.
        let is_truncated = floor > next && matches!(source, NodeId::Acceptor(_));
        if !is_truncated && self.floors.is_empty() {
            return None;
        }
        self.floors.insert(source, floor);
        let mut sources = self.sources.iter().filter(|source| connected.contains(*source));
        let all = sources.all(|source| self.floors.contains_key(source));
        self.floors.values().copied().filter(|floor| all && *floor > next).min()
    }

    /// Counts the floor of `source` as evidence of log truncation, even if `source` is a peer.
    /// Normally a peer's floor doesn't count, because peers keep only the latest slots.
    pub(super) fn suspect_truncation(&mut self, source: NodeId, floor: Slot) {
        self.floors.insert(source, floor);
    }

    /// Whether to ask the next source right away, in order to confirm that the missing slot was
    /// truncated. That is so if some source has reported the truncation, and the next source hasn't
    /// been asked yet. Always false while no peer is connected, because then no snapshot could be
    /// fetched anyway.
    pub(super) fn is_confirming_truncation(&self, connected: &BTreeSet<NodeId>) -> bool {
        !self.floors.is_empty()
            && connected.iter().any(|node| matches!(node, NodeId::Learner(_)))
            && self
                .next_position(connected)
                .is_some_and(|next| !self.floors.contains_key(&self.sources[next]))
    }

    /// Forgets which sources lacked the next slot, because that slot has been applied.
    pub(super) fn on_progress(&mut self) {
        self.floors.clear();
    }

    /// Called when the timer fires. Returns whether to fetch again, because a Fetch wasn't answered
    /// or nothing was applied since the timer was set.
    pub(super) fn on_timer(&mut self, next: Slot) -> bool {
        let timer_slot = self.timer_slot.take();
        if let Some((silent, _)) = self.in_flight.take() {
            // If other sources have truncated the slot, count the silent source as lacking it too.
            // Otherwise the learner could wait forever, because an acceptor with a new disk is
            // connected but never answers.
            if !self.floors.is_empty() {
                self.floors.insert(silent, Slot::ZERO);
            }
            self.timeouts.doublings = (self.timeouts.doublings + 1).min(MAX_DOUBLINGS);
            self.timeouts.overdue = Some(silent);
            self.rotate();
            return true;
        }
        timer_slot == Some(next)
    }

    /// The index of the next connected source.
    fn next_position(&self, connected: &BTreeSet<NodeId>) -> Option<usize> {
        let length = self.sources.len();
        (self.position..self.position + length)
            .map(|position| position % length)
            .find(|position| connected.contains(&self.sources[*position]))
    }

    /// Picks the next connected source, to be asked for the slots from `next` on.
    fn pick_source(&mut self, next: Slot, connected: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.position = self.next_position(connected)?;
        self.in_flight = Some((self.sources[self.position], next));
        self.in_flight.map(|(source, _)| source)
    }

    /// Records a source's reply. Returns whether it is the reply to the Fetch in flight.
    pub(super) fn on_reply(&mut self, from: NodeId, first: Slot) -> bool {
        let awaited = self.in_flight == Some((from, first));
        if awaited {
            self.timeouts.doublings = self.timeouts.doublings.saturating_sub(1);
            self.timeouts.overdue = None;
            self.in_flight = self.pipeline.as_mut().and_then(|Pipeline { ranges, .. }| {
                ranges.pop_front();
                Some((from, ranges.front()?.first))
            });
        }
        awaited
    }

    /// Moves on after a source has replied without new slots. No reply is outstanding, so the next
    /// source is asked after the shortest timeout.
    pub(super) fn skip_source(&mut self, config: &Config, effects: &mut Out) {
        self.rotate();
        if let Some(next) = self.timer_slot {
            self.set_timer(next, 0, config, effects);
        }
    }

    /// Moves on to the next source.
    fn rotate(&mut self) {
        self.position = (self.position + 1) % self.sources.len().max(1);
        self.pipeline = None;
    }
}

fn send_fetch(source: NodeId, fetch: Fetch, effects: &mut Out) {
    match source {
        NodeId::Acceptor(acceptor) => effects.send(acceptor, ToAcceptor::Fetch(fetch)),
        NodeId::Learner(peer) => effects.send(peer, ToLearner::Fetch(fetch)),
        NodeId::Proposer(_) | NodeId::Client(_) => unreachable!("sources are acceptors and learners"),
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::AcceptorId;

    use super::*;
    use crate::tests::roster;

    const NEXT: Slot = Slot(4);

    fn catch_up() -> (CatchUp, [NodeId; 2]) {
        let mut catch_up = CatchUp::default();
        catch_up.set_sources(LearnerId(1), &Rosters::formed(roster()));
        (catch_up, [AcceptorId(1).into(), AcceptorId(2).into()])
    }

    #[test]
    fn a_slot_is_gone_only_when_every_connected_source_lacks_it() {
        let (mut catch_up, sources @ [a1, a2]) = catch_up();
        let connected = sources.into();
        assert_eq!(catch_up.on_missing(a1, Slot(9), NEXT, &connected), None, "a2 may have it");
        assert_eq!(catch_up.on_missing(a2, Slot(7), NEXT, &connected), Some(Slot(7)));
        catch_up.on_progress();
        assert_eq!(catch_up.on_missing(a2, Slot(7), NEXT, &connected), None, "a1 may have the one after it");
    }

    #[test]
    fn a_peers_short_tail_and_slow_acceptors_begin_no_transfer() {
        let ((mut catch_up, [a1, a2]), peer) = (catch_up(), LearnerId(2).into());
        assert_eq!(catch_up.on_missing(peer, Slot(9), NEXT, &[peer].into()), None, "just started");
        let connected = [a1, a2, peer].into();
        for _ in 0..6 {
            assert!(catch_up.pick_source(NEXT, &connected).is_some() && catch_up.on_timer(NEXT));
            assert_eq!(catch_up.on_missing(peer, Slot(9), NEXT, &connected), None);
        }
    }

    #[test]
    fn a_source_that_never_replies_does_not_block_the_snapshot() {
        let (mut catch_up, sources @ [a1, a2]) = catch_up();
        let connected = sources.into();
        let ignored = |catch_up: &mut CatchUp| {
            catch_up.position = 1;
            assert_eq!(catch_up.pick_source(NEXT, &connected), Some(a2));
            assert!(catch_up.on_timer(NEXT), "the timer has fired");
        };
        ignored(&mut catch_up);
        assert_eq!(
            catch_up.on_missing(a1, Slot(9), NEXT, &connected),
            None,
            "nobody had dropped it when a2 was asked"
        );
        ignored(&mut catch_up);
        assert_eq!(catch_up.on_missing(a1, Slot(9), NEXT, &connected), Some(Slot(9)));
    }
}
