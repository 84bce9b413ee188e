//! Backfill: a learner fetches missing older history from its peers, for example after it has
//! installed a snapshot. This keeps watches and reads at older revisions working even if all
//! learners are replaced.
//!
//! The history is stored in pages, and the backfill fetches them from newer to older. So the
//! history never has a gap (rule D9), and the changes that watchers most likely need arrive first.
//! The backfill ends at the last compaction, when the history store has no more space, or when no
//! peer has older changes.
//!
//! The backfill's *cursor* is simply the position at which the history begins so far. All learners
//! have the same entries at the same positions. So any peer can continue from the cursor, even
//! after a restart.
//!
//! Clients have priority. A backfill begins only once the learner has caught up and saved its
//! state. It requests one small chunk at a time, and pauses after each. A peer whose release lacks
//! backfill doesn't reply, so its requests just time out.

use std::collections::BTreeSet;

use bytes::Bytes;
use synod_protocol::role::Delay;
use synod_protocol::{BackfillNote, Control, HistoryExtent, LearnerId, Revision, Slot};
use synod_store::Storage;
use synod_store::history::{EntryOffset, History, HistoryPosition, HistoryReadError, Page};
use tracing::{debug, info, warn};

use crate::admission::may_serve;
use crate::state::State;
use crate::timer::{Out, Timer};

/// The approximate size limit of one reply. It is small, because the peer's own clients have to
/// wait while the peer reads those pages.
const CHUNK_BYTES: u64 = 256 << 10;
/// The approximate size limit of a *run*. Fetched pages are collected into a run, which is then
/// written as one file of the history store.
const RUN_BYTES: u64 = 8 << 20;
/// The minimum timeout of a request, after which the next peer is asked.
const MIN_TIMEOUT_MS: u64 = 1_000;
/// After this many timeouts without progress, the backfill counts as stalled. Clients then stop
/// waiting for it. So does the command that removes another learner, which otherwise waits until
/// that learner's history has been copied.
const STALLED_TIMEOUTS: u64 = 8;
/// Timeouts are this many times longer during a *transfer*, that is, while a large message from the
/// peer is still arriving. They aren't suspended entirely, because that message may not be the
/// awaited reply.
const TRANSFER_FACTOR: u64 = 32;

/// Whether the learner has caught up and saved its state, so that a backfill may begin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The learner is empty or needs a snapshot. The number is how many bytes of the snapshot have
    /// arrived.
    Fetching(u64),
    /// The learner is at this slot, and has yet to catch up or to begin a checkpoint.
    Behind(Slot),
    /// The learner is writing the checkpoint that saves an installed snapshot.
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
        /// The time during which a message from the peer was still arriving.
        transfer_ms: u64,
    },
    Paused,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Backfill {
    readiness: Readiness,
    step: Step,
    /// The peer that is currently supplying pages. It gets the next request too.
    source: Option<LearnerId>,
    /// The peer that was asked last. While there is no `source`, the peers are asked round robin,
    /// continuing after this one.
    last_asked: Option<LearnerId>,
    /// The peers that have nothing before the cursor.
    exhausted_peers: BTreeSet<LearnerId>,
    /// The fetched pages that haven't been passed to the store yet, newest first, and their bytes.
    run: Vec<Page>,
    run_bytes: u64,
    /// Bytes that the current backfill has fetched.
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

    /// The position at which the next fetched pages must end, or `None` if no more pages are
    /// needed.
    fn cursor(&self, history: &History) -> Option<HistoryPosition> {
        let stored = history.older_end()?.position;
        let cursor = self.run.last().map_or(stored, |oldest| oldest.head.from);
        // Continue down to and including the revision of the last compaction, because the changes
        // at that revision can still be watched.
        (cursor.revision >= history.compacted().max(Revision(1))).then_some(cursor)
    }

    /// Whether pages are being fetched from a peer, or are waiting to be written to disk.
    fn is_receiving(&self, history: &History) -> bool {
        self.source.is_some() || !self.run.is_empty() || history.older_end().is_some_and(|end| end.is_writing)
    }

    /// Whether the backfill is expected to bring older history, so that it is worth waiting for.
    pub(super) fn is_under_way<S: Storage>(&self, history: &History, state: &State<S>) -> bool {
        if self.idle_ms >= STALLED_TIMEOUTS * timeout_ms(state) {
            return false;
        }
        if self.readiness != Readiness::Ready || self.is_receiving(history) {
            return true;
        }

        // The backfill also fetches the changes at the compacted revision itself, but they aren't
        // worth waiting for, because they may not exist. For example, a restore from a backup
        // counts as a compaction, and no learner has changes at the revision of the restore.
        let lacks_revisions =
            self.cursor(history).is_some_and(|cursor| cursor.revision > history.compacted());
        lacks_revisions
            && (!state.rosters.now.is_known()
                || state.peers().any(|peer| !self.exhausted_peers.contains(&peer)))
    }

    pub(super) fn extent<S: Storage>(&self, history: &History, state: &State<S>) -> HistoryExtent {
        // Report no history if a snapshot is about to replace it, or if divergence forbids serving
        // it.
        let after = if matches!(self.readiness, Readiness::Fetching(_)) || !may_serve(state) {
            HistoryExtent::NONE.after
        } else if history.watchable_after() < history.compacted() {
            Revision::ZERO
        } else {
            history.watchable_after()
        };
        HistoryExtent { after, is_growing: self.is_under_way(history, state), source: self.source }
    }

    /// Advances the timeouts by one tick. A tick occurs every `subscribe_ms`.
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

    /// Handles a connection to `peer` that has opened or closed.
    pub(crate) fn on_link(&mut self, peer: LearnerId) {
        // Ask all peers again. A peer that had no older pages may have fetched some from `peer` in
        // the meantime.
        self.exhausted_peers.clear();
        self.stop_expecting(peer);
    }

    /// Stops expecting pages from `peer`.
    fn stop_expecting(&mut self, peer: LearnerId) {
        self.source.take_if(|source| *source == peer);
        if matches!(self.step, Step::Asked { peer: asked, .. } if asked == peer) {
            self.step = Step::Idle;
        }
    }

    /// Stores the pages that have arrived, and requests more if that is due. Called after every
    /// event that concerns the backfill.
    pub(super) fn advance<S: Storage>(&mut self, history: &History, state: &State<S>, effects: &mut Out) {
        let cursor = self.cursor(history);
        if cursor.is_none() {
            self.source = None;
        }
        self.store_run(history);

        if self.fetched_bytes > 0 && !self.is_under_way(history, state) {
            info!(bytes = self.fetched_bytes, oldest = %history.oldest_readable(), "finished fetching older revisions from peers");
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
        // Runs start small, so that the newest changes can be served soon. They grow, so that a
        // long history has few files.
        let is_complete = self.source.is_none() || self.run_bytes >= RUN_BYTES.min(self.fetched_bytes / 8);
        if is_complete && !self.run.is_empty() && history.older_end().is_none_or(|end| !end.is_writing) {
            history.prepend(std::mem::take(&mut self.run));
            self.run_bytes = 0;
        }
    }

    fn next_peer<S: Storage>(&self, state: &State<S>) -> Option<LearnerId> {
        state
            .connected_learners()
            .filter(|peer| state.is_trusted_source(*peer) && !self.exhausted_peers.contains(peer))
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
            return debug!(%from, "S7: not sending history, because this learner's state may be wrong");
        }

        // Decide whether to include the changes at the compacted revision itself. They contain the
        // keys' previous records, which clients must not see after the compaction. The peer hides
        // those records only if it knows of the compaction. That is certain only if the compaction
        // is in the replicated state, as it is from cluster version 4 on.
        let compacted = history.compacted();
        let is_replicated = state.machine.compacted() >= compacted;
        let floor = if is_replicated { Revision(compacted.0.saturating_sub(1)) } else { compacted };

        let pages = match history.pages_before(end, floor, CHUNK_BYTES.min(state.config.tuning.chunk_bytes)) {
            Ok(pages) => pages.iter().map(Page::to_bytes).collect(),
            Err(HistoryReadError::Forgotten) if !self.is_receiving(history) => Vec::new(),
            Err(_) => return debug!(%from, "can't send the requested history yet"),
        };
        effects.send_control(from, Control::Backfill(BackfillNote::Pages(end, pages)));
    }

    /// Handles a peer's reply. Even a late reply is accepted, if its pages end at the cursor.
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
            return debug!(%from, "ignored history from a learner that isn't a member");
        }
        let Some(cursor) = self.cursor(history).filter(|cursor| cursor.spot == end) else {
            return debug!(%from, "ignored an out-of-order part of the history");
        };

        let pages = decode(pages, cursor).unwrap_or_else(|| {
            warn!(%from, "the older revisions from a peer are corrupt or don't match this learner's history; \
                 trying another peer");
            Vec::new()
        });
        if pages.is_empty() {
            self.exhausted_peers.insert(from);
            return self.stop_expecting(from);
        }

        if self.fetched_bytes == 0 {
            info!(%from, upto = %cursor.revision, "fetching older revisions from a peer in the background");
        }
        let bytes: u64 = pages.iter().map(|page| page.head.bytes).sum();
        self.run.extend(pages);
        self.run_bytes += bytes;
        self.fetched_bytes += bytes;
        self.source = Some(from);
        self.idle_ms = 0;
        self.exhausted_peers.clear();

        // Pause to stay within `join_bytes_per_s`. Also pause for at least as long as the reply
        // took to arrive, which leaves a slow link free for other traffic half of the time.
        let transfer_ms = if let Step::Asked { transfer_ms, .. } = self.step { transfer_ms } else { 0 };
        let pause_ms = (bytes * 1_000).div_ceil(state.config.tuning.join_bytes_per_s).max(transfer_ms);
        effects.set_timer(Timer::Backfill, Delay::exactly(pause_ms));
        self.step = Step::Paused;
    }
}

/// Decodes the pages of a reply. Returns `None` if a page is corrupt, or if the pages don't lead
/// back from `end` without a gap.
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
