//! The snapshot receiver: fetches a peer's complete state when no acceptor or peer keeps this
//! learner's next slot any more.
//!
//! Acceptors discard slots that enough learners have synced. So a learner that was down for a long
//! time, or has lost its disk, may be unable to fetch its next slot. It then *downloads* a snapshot
//! from a peer, chunk by chunk, and builds the new state next to its own. The same download serves
//! a *repair*, which replaces a corrupt store, and a *join*, which is a new learner's rate-limited
//! start.
//!
//! The new state replaces the old one only when the last chunk has arrived and the whole snapshot
//! has been verified. The replacement is atomic, and never overwrites a newer state (safety rule
//! S7). It includes the cached replies, so retried commands are still deduplicated (S9). The new
//! state becomes durable with the next checkpoint. A learner that crashes before that checkpoint
//! restarts with its old state.
//!
//! If a peer doesn't reply, the next peer with a snapshot of the same slot is asked. If there is no
//! such peer, the download starts over. If no learner can help, an error with advice is logged
//! once. A repair is different: it asks only one peer, and is abandoned if that peer fails.
//!
//! Requests are pipelined, so that the sender, the link and the receiver work in parallel. As in
//! TCP's slow start, each chunk that arrives widens the window by one request, up to `WINDOW`. The
//! window doesn't grow during a pause of the rate limit, or once a pipelined request has timed out.
//!
//! On a slow link, a chunk takes long to arrive. The transport then reports a
//! [transfer](synod_protocol::transport#transfers), which means that a large message is still
//! arriving. During a transfer, requests don't time out, and the window is `NARROW_WINDOW`.
//!
//! The disk engine writes the new state to disk as it arrives. If the disk is full, the receiver
//! sends no requests until there is space, so that chunks don't pile up in memory. If the wait is
//! long, the peer drops its snapshot, and the acceptors may truncate the log after that snapshot.
//! The download must then start over.

use std::collections::BTreeSet;

use bytes::Bytes;
use synod_protocol::message::{
    Chosen, NoSnapshot, SnapshotChunk, SnapshotFetch, SnapshotProgress, ToClient, ToLearner,
};
use synod_protocol::role::Delay;
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClusterVersion, LearnerId, NodeId, ProposerId, Slot};
use synod_store::{SnapshotLoader, StateMachine, Storage};
use tracing::{debug, error, info, warn};

use super::rate_limit::JoinRateLimit;
use super::sender::START_CURSOR;
use crate::disk_full::DiskFullBackoff;
use crate::state::State;
use crate::timer::{Out, Timer};

/// The timeout of a request doubles at most this many times.
const MAX_DOUBLINGS: u32 = 3;
/// The maximum number of chunks in flight, on a normal link and on a low-bandwidth link.
const WINDOW: u64 = 4;
const NARROW_WINDOW: u64 = 2;
/// A repair is abandoned after this many milliseconds without a chunk.
const MAX_REPAIR_IDLE_MS: u64 = 3_000;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SnapshotReceiver<S> {
    /// An empty storage, in which to build the peer's state.
    storage: Option<S>,
    download: Option<Download<S>>,
    /// The rate limit of a join. It covers both the snapshot and the log after it.
    rate_limit: JoinRateLimit,
    /// How many snapshots were installed.
    installed: u64,
    /// Whether an abandoned repair has left a partial store on disk. The daemon removes that store
    /// when it supplies the next empty storage.
    has_leftover: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Download<S> {
    /// The lowest slot of a useful snapshot. An older snapshot wouldn't help, because the slots
    /// that follow it were truncated.
    min_slot: Slot,
    /// The peer from which chunks are requested.
    source: Option<LearnerId>,
    /// In a [repair](super::repair), the only peer that may be asked.
    repair_source: Option<LearnerId>,
    /// The peers that have no suitable snapshot, or have sent an unusable one.
    refused: BTreeSet<LearnerId>,
    /// The slot of the snapshot, and the state built so far. `None` until the first chunk arrives.
    building: Option<(Slot, SnapshotLoader<S>)>,
    /// The position in the snapshot at which the next chunk begins. Each chunk carries the cursor
    /// of the chunk after it.
    cursor: Bytes,
    bytes: u64,
    /// Whether any chunk has been requested.
    was_requested: bool,
    /// Whether requests are sent before their cursors are known. Each such request asks for the
    /// chunk after the last one that the peer has sent.
    is_pipelined: bool,
    /// The number of chunks that were requested from `source`, and haven't arrived.
    in_flight: u64,
    /// Whether a pipelined request has timed out, so that the chunks in flight were wasted. If so,
    /// arriving chunks don't widen the window for the rest of this download.
    has_lost_window: bool,
    /// Whether a chunk has arrived since the timer was set.
    has_progressed: bool,
    /// Whether it was logged that no peer can help.
    is_stuck_logged: bool,
    /// The sum of the timeouts that have expired since the last chunk arrived, in milliseconds.
    /// `refuse_snapshot` also sets it, to end a repair.
    idle_ms: u64,
    /// Requests in a row that timed out.
    timeouts: u32,
    /// The backoff of the retries while the disk is full.
    backoff: DiskFullBackoff,
}

impl<S> Download<S> {
    fn new(min_slot: Slot) -> Download<S> {
        let (source, refused, building) = (None, BTreeSet::new(), None);
        Download {
            min_slot,
            source,
            repair_source: None,
            refused,
            building,
            cursor: START_CURSOR,
            bytes: 0,
            was_requested: false,
            is_pipelined: false,
            in_flight: 0,
            has_lost_window: false,
            has_progressed: false,
            is_stuck_logged: false,
            idle_ms: 0,
            timeouts: 0,
            backoff: DiskFullBackoff::default(),
        }
    }

    /// The lowest slot of a snapshot that may replace a state at the slot `applied`. A repair
    /// accepts a snapshot of that same slot, because it only needs an intact copy. Any other
    /// download needs a later slot.
    fn oldest_useful(&self, applied: Slot) -> Slot {
        self.min_slot.max(if self.repair_source.is_some() { applied } else { applied.next() })
    }

    /// Discards the chunks that have arrived.
    fn start_over(&mut self) {
        let Download { source, repair_source, is_stuck_logged, idle_ms, has_lost_window, .. } = *self;
        *self = Download {
            source,
            repair_source,
            is_stuck_logged,
            idle_ms,
            has_lost_window,
            ..Download::new(self.min_slot)
        };
    }

    /// Requests the chunk after the last requested one, if the window has space.
    fn request_ahead(&mut self, state: &State<S>, effects: &mut Out)
    where
        S: Storage,
    {
        let (Some(from), Some((slot, _))) = (self.source, &self.building) else { return };
        let Tuning { peer_queue_bytes, chunk_bytes, .. } = state.config.tuning;
        let widest = if state.has_transfer(from) { NARROW_WINDOW } else { WINDOW };
        // The sender would drop chunks that don't fit its send queue.
        let window = (peer_queue_bytes / chunk_bytes.max(1)).clamp(1, widest);
        // Pipeline only from cluster version 3 on. Before that, the peer may run a release that
        // needs a cursor in every request.
        self.is_pipelined = state.version >= Some(ClusterVersion::V3);
        if self.is_pipelined && self.in_flight < window {
            self.in_flight += 1;
            effects.send(from, ToLearner::SnapshotFetch(SnapshotFetch::next_chunk(*slot)));
        }
    }
}

impl<S: Storage> SnapshotReceiver<S> {
    pub(crate) fn new() -> SnapshotReceiver<S> {
        SnapshotReceiver {
            storage: None,
            download: None,
            rate_limit: JoinRateLimit::default(),
            installed: 0,
            has_leftover: false,
        }
    }

    /// Whether a peer has been selected to send a snapshot. If so, the missing slots needn't be
    /// fetched from the log.
    pub(crate) fn is_fetching(&self) -> bool {
        self.download.as_ref().is_some_and(|download| download.source.is_some())
    }

    /// Whether the learner needs a snapshot, even if no peer can send one yet.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.download.is_some()
    }

    /// Whether this is a new learner that has needed a snapshot, and hasn't caught up with the log
    /// yet.
    pub(crate) fn is_joining(&self) -> bool {
        self.rate_limit.is_joining()
    }

    /// Whether the rate limit delays the next chunk, of the snapshot or of the log.
    pub(crate) fn is_paused(&self) -> bool {
        self.rate_limit.is_paused()
    }

    /// Makes the pauses of a join depend on the clients' writes.
    pub(crate) fn follow_load(&mut self) {
        self.rate_limit.follow_load();
    }

    /// Counts a chunk of `bytes` of the log. Returns whether the rate limit delays the next
    /// request.
    pub(crate) fn pause_after(&mut self, bytes: u64, tuning: &Tuning, effects: &mut Out) -> bool {
        self.rate_limit.pause_after(bytes, tuning, effects)
    }

    /// Called when the rate limit's timer fires. Returns whether to fetch the next chunk.
    pub(crate) fn on_rate_limit_timer(&mut self) -> bool {
        self.rate_limit.on_timer()
    }

    /// Passes a leader's message to the rate limit, which measures how quickly the log grows.
    #[inline]
    pub(crate) fn on_chosen(&mut self, from: ProposerId, chosen: &Chosen) {
        self.rate_limit.on_chosen(from, chosen);
    }

    /// Ends a join, because no slot is missing any more.
    #[inline]
    pub(crate) fn on_caught_up(&mut self) {
        self.rate_limit.end();
    }

    pub(crate) fn on_installed(&mut self) {
        self.installed += 1;
    }

    /// How many snapshots this incarnation has installed.
    pub(crate) fn installed(&self) -> u64 {
        self.installed
    }

    /// Advises a client to try another learner, if its request would have to wait for this learner
    /// to catch up. `is_recovering` means that this learner has been lagging ever since it started.
    #[inline]
    pub(crate) fn redirect_client(
        &self,
        from: NodeId,
        message: &ToLearner,
        is_recovering: bool,
        effects: &mut Out,
    ) {
        if (is_recovering || self.needs_snapshot() || self.rate_limit.is_joining())
            && let NodeId::Client(client) = from
            && matches!(message, ToLearner::Attach(_) | ToLearner::Read(_) | ToLearner::Look(_))
        {
            effects.send(client, ToClient::Joining);
        }
    }

    /// Whether the download is waiting for free space on disk.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.download.as_ref().is_some_and(|download| download.backoff.is_full())
    }

    /// Bytes of the snapshot that have arrived so far.
    #[cfg(feature = "daemon")]
    pub(crate) fn fetched_bytes(&self) -> u64 {
        self.download.as_ref().map_or(0, |download| download.bytes)
    }

    /// The partial state that was built from the chunks so far.
    #[cfg(feature = "daemon")]
    pub(crate) fn fetched_state(&self) -> Option<&SnapshotLoader<S>> {
        let (_, loader) = self.download.as_ref()?.building.as_ref()?;
        Some(loader)
    }

    pub(crate) fn status(&self) -> Option<SnapshotProgress> {
        let Download { source, building, bytes, .. } = self.download.as_ref()?;
        let slot = building.as_ref().map(|(slot, _)| *slot);
        Some(SnapshotProgress { from: *source, slot, bytes: *bytes })
    }

    /// Whether the daemon or the simulator must supply an empty storage. It is needed to load a
    /// peer's snapshot. It is also requested after an abandoned repair, because supplying it
    /// removes the partial store.
    pub(crate) fn needs_storage(&self) -> bool {
        self.download.as_ref().map_or(self.has_leftover, |download| download.building.is_none())
            && self.storage.is_none()
    }

    pub(crate) fn on_storage(&mut self, storage: S) {
        assert!(storage.is_empty(), "S7: a snapshot is built in an empty store, this one has keys");
        self.storage = Some(storage);
        self.has_leftover = false;
    }

    /// Begins to fetch a snapshot, unless a download is already in progress. `floor` is the lowest
    /// slot that is still available from the log, and `known` is the last chosen slot.
    pub(crate) fn begin(&mut self, floor: Slot, known: Slot, state: &State<S>, effects: &mut Out) {
        if self.download.is_some() {
            return;
        }
        let applied = state.machine.applied();
        info!(next = %applied.next(), %floor, "fetching a snapshot from a peer, because the log that this learner needs has been truncated");
        self.download = Some(Download::new(floor.previous()));
        // Only a new learner is rate-limited. A learner that already had a state should return to
        // service quickly.
        self.rate_limit.begin(applied == Slot::ZERO, known);
        self.request_chunk(state, effects);
        self.set_timer(state, effects);
    }

    /// Begins to fetch a snapshot from `source`, to replace a corrupt store.
    pub(super) fn begin_repair(&mut self, source: LearnerId, state: &State<S>, effects: &mut Out) {
        let source = Some(source);
        self.download = Some(Download { source, repair_source: source, ..Download::new(Slot::FIRST) });
        self.request_chunk(state, effects);
        self.set_timer(state, effects);
    }

    /// Whether a repair is downloading a snapshot. No slot is applied meanwhile, because the state
    /// could otherwise become newer than the snapshot, which then couldn't be installed (S7).
    #[inline]
    pub(crate) fn is_repairing(&self) -> bool {
        self.download.as_ref().is_some_and(|download| download.repair_source.is_some())
    }

    /// Abandons a repair, so that the learner serves again. This happens if the peer has
    /// disconnected, the disk is full, or no chunk has arrived for `MAX_REPAIR_IDLE_MS`.
    pub(super) fn abandon_stuck_repair(&mut self, state: &State<S>) {
        let Some(download @ Download { repair_source: Some(source), .. }) = &self.download else { return };
        if !state.is_connected(*source)
            || download.backoff.is_full()
            || download.idle_ms >= MAX_REPAIR_IDLE_MS
        {
            warn!(%source, "the snapshot for the repair didn't arrive; keeping the corrupt store and retrying later");
            self.has_leftover = true;
            self.download = None;
        }
    }

    /// Called when the slots up to `applied` have been applied from the log. Cancels the download,
    /// unless it has begun to receive a snapshot of a later slot.
    pub(crate) fn on_progress(&mut self, applied: Slot) {
        let Some(download) = &self.download else { return };
        let is_needed = download.building.as_ref().is_some_and(|(slot, _)| applied < *slot);
        if !is_needed {
            info!(%applied, "canceled the snapshot transfer, because this learner caught up from the log");
            self.download = None;
            self.rate_limit.end();
        }
    }

    /// If no chunk has arrived since the timer was set, repeats the request to the same peer or the
    /// next one. No request is repeated while the rate limit pauses, the disk is full, or a large
    /// message is still arriving.
    pub(crate) fn on_transfer_timer(&mut self, state: &State<S>, effects: &mut Out) {
        if self.rate_limit.is_paused() {
            return self.set_timer(state, effects);
        }
        if self.is_disk_full() && !self.try_spill() {
            return self.back_off(effects);
        }

        let Some(download) = &mut self.download else { return };
        let was_requested = download.was_requested;
        let is_awaited =
            was_requested && download.source.is_some_and(|peer| !download.refused.contains(&peer));
        // Don't time out while a large message from any peer is arriving. It may be the chunk, sent
        // by a peer that was asked earlier.
        let is_arriving = is_awaited
            && state
                .connected_learners()
                .any(|peer| state.is_trusted_source(peer) && state.has_transfer(peer));
        if !std::mem::take(&mut download.has_progressed) && !is_arriving {
            download.idle_ms += timeout_ms(download.timeouts, &state.config.tuning);
            download.timeouts = if is_awaited { (download.timeouts + 1).min(MAX_DOUBLINGS) } else { 0 };
            download.has_lost_window |= download.is_pipelined;
            if was_requested {
                self.rotate_source(state);
            }
            // If all peers have refused, send no request until the timer fires again.
            if !was_requested || self.is_fetching() {
                self.request_chunk(state, effects);
            }
        }
        self.set_timer(state, effects);
    }

    fn set_timer(&self, state: &State<S>, effects: &mut Out) {
        let timeouts = self.download.as_ref().map_or(0, |download| download.timeouts);
        effects.set_timer(Timer::Transfer, Delay::exactly(timeout_ms(timeouts, &state.config.tuning)));
    }

    /// Moves on to the next peer that hasn't refused.
    fn rotate_source(&mut self, state: &State<S>) {
        let peers: Vec<LearnerId> =
            state.connected_learners().filter(|peer| state.is_trusted_source(*peer)).collect();
        let Some(download) = &mut self.download else { return };
        download.is_pipelined = false;
        if download.repair_source.is_some() {
            download.source = download.repair_source;
            return;
        }

        if peers.iter().all(|peer| download.refused.contains(peer)) {
            let Some((slot, _)) = download.building else {
                log_stuck(state, download);
                download.start_over();
                // Select no source until the timer fires, so that the learner tries to fetch the
                // log again. An acceptor that was unreachable may have the missing slots. Without
                // this step, two learners that lack the same slots would ask each other for a
                // snapshot forever.
                download.source = None;
                return;
            };
            warn!(%slot, "no peer has the snapshot any more; restarting the transfer with a new snapshot");
            download.start_over();
        }

        let is_candidate = |peer: &&LearnerId| !download.refused.contains(*peer);
        let later =
            peers.iter().filter(is_candidate).find(|peer| download.source.is_none_or(|from| **peer > from));
        download.source = later.or_else(|| peers.iter().find(is_candidate)).copied();
    }

    /// Requests the next chunk.
    pub(crate) fn request_chunk(&mut self, state: &State<S>, effects: &mut Out) {
        if self.download.as_ref().is_some_and(|download| download.source.is_none()) {
            self.rotate_source(state);
        }
        let Some(download) = &mut self.download else { return };
        if download.backoff.is_full() {
            return debug!("the snapshot transfer is waiting for disk space");
        }
        if download.building.is_none() && self.storage.is_none() {
            return debug!("the snapshot transfer is waiting for an empty store");
        }

        let Some(from) = download.source else { return };
        download.was_requested = true;
        let slot = download.building.as_ref().map(|(slot, _)| *slot);
        let min_slot = download.oldest_useful(state.machine.applied());
        if !download.is_pipelined {
            let fetch = SnapshotFetch { slot, least: min_slot, cursor: download.cursor.clone() };
            effects.send(from, ToLearner::SnapshotFetch(fetch));
            download.in_flight = 1;
        }
        if download.is_pipelined || state.has_transfer(from) {
            download.request_ahead(state, effects);
        }
    }

    pub(crate) fn on_no_snapshot(
        &mut self,
        from: LearnerId,
        none: NoSnapshot,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let Some(download) = &mut self.download else { return ignore_stale(from) };
        if none.slot != download.building.as_ref().map(|(slot, _)| *slot) {
            return ignore_stale(from);
        }
        download.refused.insert(from);

        // Ask the next peer immediately, unless all have refused. In that case wait for the timer,
        // or peers that can't help would be asked in a tight loop.
        let all = state.peers().filter(|peer| state.is_connected(*peer)).count();
        if download.source == Some(from) && download.refused.len() < all && download.repair_source.is_none() {
            self.rotate_source(state);
            // If a large message from that peer is already arriving, it may be a late reply to the
            // same request, so don't repeat the request.
            let source = self.download.as_ref().and_then(|download| download.source);
            if !source.is_some_and(|peer| state.has_transfer(peer)) {
                self.request_chunk(state, effects);
            }
        }
    }

    /// Handles a chunk of a peer's snapshot. Returns the complete state after the last chunk.
    pub(crate) fn on_snapshot_chunk(
        &mut self,
        from: LearnerId,
        chunk: SnapshotChunk,
        state: &State<S>,
        effects: &mut Out,
    ) -> Option<StateMachine<S>> {
        let applied = state.machine.applied();
        let SnapshotReceiver { download: Some(download), storage, .. } = self else {
            ignore_stale(from);
            return None;
        };

        let is_wanted = match &download.building {
            Some((slot, _)) => *slot == chunk.slot,
            None => chunk.slot >= download.oldest_useful(applied),
        };
        if !is_wanted || chunk.cursor != download.cursor {
            ignore_stale(from);
            return None;
        }
        if !chunk.is_intact() {
            error!(%from, slot = %chunk.slot, "received a corrupt snapshot chunk; trying another peer");
            download.refused.insert(from);
            return None;
        }

        let (slot, mut builder) = match download.building.take() {
            Some(building) => building,
            None => match storage.take() {
                Some(storage) => (chunk.slot, SnapshotLoader::new(state.config.limits, storage)),
                None => {
                    ignore_stale(from);
                    return None;
                }
            },
        };
        if let Err(error) = builder.push_chunk(&chunk.bytes) {
            error!(%from, %slot, %error, "can't use a peer's snapshot; restarting the transfer");
            self.refuse_snapshot(from);
            return None;
        }

        download.bytes += chunk.bytes.len() as u64;
        download.timeouts = download.timeouts.saturating_sub(1);
        download.in_flight = download.in_flight.saturating_sub(1);
        download.is_pipelined &= download.source == Some(from);
        (download.has_progressed, download.idle_ms, download.source) = (true, 0, Some(from));
        if let Some(next) = chunk.next {
            download.cursor = next;
            let is_full = builder.is_full();
            download.building = Some((slot, builder));
            if is_full {
                self.back_off(effects);
            } else if !self.rate_limit.pause_after(chunk.bytes.len() as u64, &state.config.tuning, effects) {
                self.request_chunk(state, effects);
                if let Some(download) = &mut self.download
                    && !download.has_lost_window
                    && !download.backoff.is_full()
                {
                    download.request_ahead(state, effects);
                }
            }
            return None;
        }

        // That was the last chunk.
        let bytes = download.bytes;
        match builder.finish() {
            Ok(machine) if machine.applied() == slot => {
                info!(%slot, bytes, %from, "fetched a snapshot");
                return Some(machine);
            }
            Ok(machine) => {
                error!(%from, %slot, found = %machine.applied(), "a peer's snapshot is for an unexpected slot; restarting the transfer");
            }
            Err(error) => {
                error!(%from, %slot, %error, "can't use a peer's snapshot; restarting the transfer")
            }
        }
        self.refuse_snapshot(from);
        None
    }

    /// Stops requesting chunks, and sets a timer to retry. Called when the new state's storage
    /// can't take more data, because the disk is full.
    fn back_off(&mut self, effects: &mut Out) {
        let Some(Download { backoff, .. }) = &mut self.download else { return };
        if backoff.on_full() {
            warn!(
                hint = "free space in the data directory",
                "no space on disk for a peer's snapshot; retrying, and serving the current state meanwhile"
            );
        }
        effects.set_timer(Timer::Transfer, Delay::exactly(backoff.retry_ms()));
    }

    /// Tries to write the new state to disk. Returns whether the download may continue.
    fn try_spill(&mut self) -> bool {
        let Some(Download { building, backoff, .. }) = &mut self.download else { return true };
        let is_full = building.as_mut().is_some_and(|(_, builder)| {
            builder.spill();
            builder.is_full()
        });
        if !is_full && backoff.on_success() {
            info!("disk space for a peer's snapshot is available again");
        }
        !is_full
    }

    /// Discards the unusable snapshot of `from`, and starts over with another peer.
    fn refuse_snapshot(&mut self, from: LearnerId) {
        if let Some(download) = &mut self.download {
            download.start_over();
            download.source = None;
            download.refused.insert(from);
            // A repair has no other peer to try, so make `abandon_stuck_repair` end it.
            if download.repair_source.is_some() {
                download.idle_ms = MAX_REPAIR_IDLE_MS;
            }
        }
    }

    /// Ends the download of a complete snapshot. `known` is the last chosen slot.
    pub(crate) fn finish(&mut self, known: Slot) {
        self.download = None;
        self.rate_limit.on_snapshot_complete(known);
    }
}

/// The timeout of a request after this many consecutive timeouts. The exponential backoff is
/// capped, because the sender drops its snapshot if it gets no request for `snapshot_keep_ms`.
fn timeout_ms(timeouts: u32, tuning: &Tuning) -> u64 {
    (tuning.times.resend_ms << timeouts).min(tuning.snapshot_keep_ms / 4).max(tuning.times.resend_ms)
}

/// Logs that no connected learner can supply a snapshot. This is logged once per download, and only
/// after the peers have had time to connect.
fn log_stuck<S: Storage>(state: &State<S>, download: &mut Download<S>) {
    let tuning = &state.config.tuning;
    let has_tried = download.idle_ms >= tuning.reconnect_max_ms.saturating_add(tuning.hello_timeout_ms);
    if has_tried && !std::mem::replace(&mut download.is_stuck_logged, true) {
        error!(
            next = %state.machine.applied().next(),
            floor = %download.min_slot.next(),
            hint = "check --data-dir, or start another learner that still has its data directory; if one is running but \
                    suspects divergence, run `synod admin divergence`; if all are lost, run `synod admin \
                    recover` with a backup or archive",
            "can't catch up, because the acceptors have truncated the log and no connected learner can \
             supply a snapshot; retrying"
        );
    }
}

/// Logs a message that is a duplicate, or that replies to an earlier request or download.
fn ignore_stale(from: LearnerId) {
    debug!(%from, "ignored an unexpected or duplicate snapshot chunk");
}
