//! Backfill: a learner fetches the older history that it lacks from its peers, as after a snapshot.
//! So watches and older revisions outlive the replacement of all learners.
//!
//! It goes backwards, so the history is always one stretch that ends in the present (D9), and the
//! changes that watchers are likeliest to need come first. It ends at the last compaction, when the
//! store has no more room, or when no peer has more. All learners have the same entries at the same
//! offsets (I23), so the only cursor is where the stored history begins: any peer continues from
//! there, also after a restart.
//!
//! Clients come first. A backfill begins once the state is current and saved, asks for one small
//! chunk at a time, and pauses after each. A peer of a release without backfill stays silent.

use std::collections::BTreeSet;

use bytes::Bytes;
use synod_protocol::role::{Delay, NamedTimer};
use synod_protocol::{BackfillNote, Control, HistoryExtent, LearnerId, Revision, Slot};
use synod_store::Storage;
use synod_store::history::{EntryOffset, History, HistoryPosition, HistoryReadError, Page};
use tracing::{debug, info, warn};

use crate::admission::may_serve;
use crate::state::State;
use crate::timer::Out;

/// Ends the pause after a chunk.
pub(crate) const BACKFILL_TIMER: NamedTimer = NamedTimer::new("backfill");
/// The most bytes of a chunk. The sender's clients wait while it reads them.
const CHUNK_BYTES: u64 = 256 << 10;
/// The most bytes that are collected for one file of the store.
const RUN_BYTES: u64 = 8 << 20;
/// The least time after which the next peer is asked.
const MIN_TIMEOUT_MS: u64 = 1_000;
/// After this many timeouts without progress, neither clients nor removals wait any longer.
const STALLED_TIMEOUTS: u64 = 8;
/// Timeouts are this many times longer while a reply may be trickling in. They don't stop, because
/// the transfer may be of other messages.
const TRANSFER_FACTOR: u64 = 32;

/// Whether the replicated state is far enough for a backfill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The learner is empty, or needs a snapshot, of which it has so many bytes.
    Fetching(u64),
    /// It is at this slot, and has yet to catch up or to begin a checkpoint.
    Behind(Slot),
    /// It is writing the checkpoint of a snapshot.
    Saving,
    #[default]
    Ready,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Idle,
    Asked {
        peer: LearnerId,
        /// The time that counts towards the timeout.
        waited_ms: u64,
        /// The time in which a transfer from the peer was under way.
        transfer_ms: u64,
    },
    Paused,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Backfill {
    readiness: Readiness,
    step: Step,
    /// The peer whose pages are arriving.
    source: Option<LearnerId>,
    /// Without a source, peers are asked in turn, after this one.
    last_asked: Option<LearnerId>,
    /// The peers that have nothing before the cursor.
    lacking: BTreeSet<LearnerId>,
    /// The pages that the store hasn't got yet, newest first, and their bytes.
    run: Vec<Page>,
    run_bytes: u64,
    /// Bytes that the present backfill has fetched.
    fetched_bytes: u64,
    /// Milliseconds without progress.
    idle_ms: u64,
}

fn timeout_ms<S: Storage>(state: &State<S>) -> u64 {
    MIN_TIMEOUT_MS + 4 * state.config.tuning.times.resend_ms
}

impl Backfill {
    pub(super) fn new(readiness: Readiness) -> Backfill {
        Backfill { readiness, ..Backfill::default() }
    }

    /// Where the next pages must end, if any are wanted.
    fn cursor(&self, history: &History) -> Option<HistoryPosition> {
        let stored = history.older_end()?.position;
        let cursor = self.run.last().map_or(stored, |oldest| oldest.head.from);
        // The changes at the revision of a compaction can still be watched.
        (cursor.revision >= history.compacted().max(Revision(1))).then_some(cursor)
    }

    /// Whether pages are on their way from a peer to the disk.
    fn is_receiving(&self, history: &History) -> bool {
        self.source.is_some() || !self.run.is_empty() || history.older_end().is_some_and(|end| end.is_writing)
    }

    /// Whether older history is worth waiting for.
    pub(super) fn is_under_way<S: Storage>(&self, history: &History, state: &State<S>) -> bool {
        if self.idle_ms >= STALLED_TIMEOUTS * timeout_ms(state) {
            return false;
        }
        if self.readiness != Readiness::Ready || self.is_receiving(history) {
            return true;
        }

        // A restore counts as a compaction at whose revision nobody has a change.
        let is_short = self.cursor(history).is_some_and(|cursor| cursor.revision > history.compacted());
        is_short && (!state.rosters.now.is_known() || state.peers().any(|peer| !self.lacking.contains(&peer)))
    }

    pub(super) fn extent<S: Storage>(&self, history: &History, state: &State<S>) -> HistoryExtent {
        // A history that a snapshot is about to replace, or that nobody may read, counts as none.
        let after = if matches!(self.readiness, Readiness::Fetching(_)) || !may_serve(state) {
            HistoryExtent::NONE.after
        } else if history.watchable_after() < history.compacted() {
            Revision::ZERO
        } else {
            history.watchable_after()
        };
        HistoryExtent { after, is_growing: self.is_under_way(history, state), source: self.source }
    }

    /// Counts the time of one subscription tick.
    pub(crate) fn on_tick<S: Storage>(&mut self, readiness: Readiness, state: &State<S>) {
        let before = std::mem::replace(&mut self.readiness, readiness);
        let tick_ms = state.config.tuning.times.subscribe_ms;
        let is_trickling = match self.step {
            Step::Asked { peer, .. } => state.has_transfer(peer),
            Step::Idle | Step::Paused => readiness != Readiness::Ready && !state.transfers.is_empty(),
        };
        let counted_ms = if is_trickling { tick_ms.div_ceil(TRANSFER_FACTOR) } else { tick_ms };

        let has_progressed =
            readiness != before || readiness == Readiness::Saving || self.step == Step::Paused;
        self.idle_ms = if has_progressed { 0 } else { self.idle_ms + counted_ms };

        let Step::Asked { peer, waited_ms, transfer_ms } = &mut self.step else { return };
        *waited_ms += counted_ms;
        if is_trickling {
            *transfer_ms += tick_ms;
            self.source = Some(*peer);
        }
        if *waited_ms >= timeout_ms(state) {
            self.step = Step::Idle;
            self.source = None;
        }
    }

    pub(crate) fn on_pause_over(&mut self) {
        if self.step == Step::Paused {
            self.step = Step::Idle;
        }
    }

    /// The connection to `peer` has begun or ended.
    pub(crate) fn on_link(&mut self, peer: LearnerId) {
        // Those that had nothing may have fetched it from this peer since.
        self.lacking.clear();
        self.leave(peer);
    }

    /// Expects no more pages from `peer`.
    fn leave(&mut self, peer: LearnerId) {
        self.source.take_if(|source| *source == peer);
        if matches!(self.step, Step::Asked { peer: asked, .. } if asked == peer) {
            self.step = Step::Idle;
        }
    }

    /// Stores what has arrived, and asks for more if that is due. It follows every event.
    pub(super) fn advance<S: Storage>(&mut self, history: &History, state: &State<S>, effects: &mut Out) {
        let cursor = self.cursor(history);
        if cursor.is_none() {
            self.source = None;
        }
        self.store_run(history);

        if self.fetched_bytes > 0 && !self.is_under_way(history, state) {
            info!(bytes = self.fetched_bytes, oldest = %history.oldest_readable(), "has fetched older revisions");
            self.fetched_bytes = 0;
        }

        let is_due =
            self.step == Step::Idle && self.readiness == Readiness::Ready && self.run_bytes < RUN_BYTES;
        if is_due
            && let Some(cursor) = cursor
            && let Some(peer) = self.source.or_else(|| self.next_peer(state))
        {
            effects.send_control(peer, Control::Backfill(BackfillNote::Ask(cursor.spot)));
            self.step = Step::Asked { peer, waited_ms: 0, transfer_ms: 0 };
            self.last_asked = Some(peer);
        }
    }

    fn store_run(&mut self, history: &History) {
        // Runs grow, so that the newest changes are served soon, and a long history has few files.
        let is_complete = self.source.is_none() || self.run_bytes >= RUN_BYTES.min(self.fetched_bytes / 8);
        if is_complete && !self.run.is_empty() && history.older_end().is_none_or(|end| !end.is_writing) {
            history.prepend(std::mem::take(&mut self.run));
            self.run_bytes = 0;
        }
    }

    fn next_peer<S: Storage>(&self, state: &State<S>) -> Option<LearnerId> {
        state
            .connected_learners()
            .filter(|peer| state.is_trusted_source(*peer) && !self.lacking.contains(peer))
            .min_by_key(|peer| (Some(*peer) <= self.last_asked, *peer))
    }

    /// Sends a peer the pages before `end`.
    pub(super) fn on_ask<S: Storage>(
        &self,
        from: LearnerId,
        end: EntryOffset,
        history: &History,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if !may_serve(state) {
            return debug!(%from, "S7: sends no history that may be wrong");
        }

        // The changes at a compaction's revision have the records that they replaced. The peer
        // hides those only if it knows of the compaction, which takes cluster version 4.
        let compacted = history.compacted();
        let is_replicated = state.machine.compacted() >= compacted;
        let floor = if is_replicated { Revision(compacted.0.saturating_sub(1)) } else { compacted };

        let pages = match history.pages_before(end, floor, CHUNK_BYTES.min(state.config.tuning.chunk_bytes)) {
            Ok(pages) => pages.iter().map(Page::to_bytes).collect(),
            Err(HistoryReadError::Forgotten) if !self.is_receiving(history) => Vec::new(),
            Err(_) => return debug!(%from, "may have that part of the history later"),
        };
        effects.send_control(from, Control::Backfill(BackfillNote::Pages(end, pages)));
    }

    /// A peer has replied. Its pages are welcome however late they come, if they are the next ones.
    pub(super) fn on_pages<S: Storage>(
        &mut self,
        from: LearnerId,
        end: EntryOffset,
        pages: &[Bytes],
        history: &History,
        state: &State<S>,
        effects: &mut Out,
    ) {
        if !state.is_trusted_source(from) {
            return debug!(%from, "takes no history from a learner that is no member");
        }
        let Some(cursor) = self.cursor(history).filter(|cursor| cursor.spot == end) else {
            return debug!(%from, "ignores a part of the history that isn't the next one");
        };

        let pages = decode(pages, cursor).unwrap_or_else(|| {
            warn!(%from, "a peer's older revisions are damaged, or don't lead up to its own: asks another");
            Vec::new()
        });
        if pages.is_empty() {
            self.lacking.insert(from);
            return self.leave(from);
        }

        if self.fetched_bytes == 0 {
            info!(%from, upto = %cursor.revision, "fetches older revisions, and serves meanwhile");
        }
        let bytes: u64 = pages.iter().map(|page| page.head.bytes).sum();
        self.run.extend(pages);
        self.run_bytes += bytes;
        self.fetched_bytes += bytes;
        self.source = Some(from);
        self.idle_ms = 0;
        self.lacking.clear();

        // A narrow link is left to others for half of the time.
        let transfer_ms = if let Step::Asked { transfer_ms, .. } = self.step { transfer_ms } else { 0 };
        let pause_ms = (bytes * 1_000).div_ceil(state.config.tuning.join_bytes_per_s).max(transfer_ms);
        effects.set_named_timer(BACKFILL_TIMER, Delay::exactly(pause_ms));
        self.step = Step::Paused;
    }
}

/// The pages of a reply, unless one is damaged, or they don't lead back from `end` without a gap.
fn decode(encoded: &[Bytes], mut end: HistoryPosition) -> Option<Vec<Page>> {
    let mut pages = Vec::new();
    for bytes in encoded {
        let page = Page::read(bytes)?;
        let from = page.head.from;
        if !page.ends_at(end) || from.spot >= end.spot || from.revision > end.revision {
            return None;
        }
        end = from;
        pages.push(page);
    }
    Some(pages)
}
