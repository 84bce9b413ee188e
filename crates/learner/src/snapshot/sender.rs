//! The snapshot sender: serves snapshots of the state chunk by chunk, to other learners (peers) and
//! to clients that make a backup.
//!
//! A snapshot is kept in memory while it is being fetched. Taking one costs almost nothing, and the
//! learner keeps applying slots. All transfers of the same slot share one snapshot.
//!
//! While a peer fetches a snapshot, the log after it is *pinned*: acceptors don't truncate it,
//! unless they are full. Without the pin, the peer could be left behind again by the end of each
//! transfer, and never catch up (as in Consul's issue 9609). The pin lasts until the peer has
//! fetched that log too ([`LogPins`]). Clients don't need the log, so they pin nothing.
//!
//! A snapshot is dropped in these cases:
//!
//! - No chunk was requested for a while. This is checked at each *tick*, every `snapshot_keep_ms`.
//!   A client that stays connected may pause for much longer than a peer, because it may be writing
//!   the backup to a slow pipe.
//! - The log has grown too much since the snapshot was taken. The limit is the setting `pin_bytes`,
//!   plus three times the bytes of the snapshot that were sent so far. This bounds the pinned log
//!   and the old values that the snapshot keeps alive. Only a transfer that is slower than the
//!   log's growth has to start over.
//! - A new snapshot evicts it, because `MAX_SNAPSHOTS` are already kept.
//! - This learner replaces its own state with a peer's snapshot.
//!
//! A record that can't be read fails the transfer, but doesn't stop the learner. So a client may
//! try a backup even if a table of the disk engine is corrupt. The backup succeeds if it doesn't
//! need the corrupt part.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};

use bytes::Bytes;
use synod_protocol::command::BatchHeader;
use synod_protocol::message::{NoSnapshot, SnapshotChunk, SnapshotFetch, ToClient, ToLearner};
use synod_protocol::role::{Delay, ProtocolViolation};
use synod_protocol::{ClientId, ClusterVersion, Control, LearnerId, NodeId, Slot, StallReport, Value, wire};
use synod_store::{Cursor, SnapshotOrigin, StateSnapshot, Storage};
use tracing::{error, info, warn};

use super::log_pins::LogPins;
use crate::query::report_loading;
use crate::state::{Corruption, State};
use crate::timer::{Out, Timer};

/// Bytes of log that may be pinned for each byte of the snapshot that was sent. That is enough for
/// a new learner, despite its rate limit ([`super::rate_limit`]).
const PINNED_PER_SENT_BYTE: u64 = 3;
/// Maximum number of snapshots that are kept at once.
const MAX_SNAPSHOTS: usize = 8;
/// Milliseconds for which a connected client may pause between two requests, without losing its
/// snapshot.
const MAX_PAUSE_MS: u64 = 3_600_000;
/// If `MAX_SNAPSHOTS` are kept, a client's request may evict a snapshot whose transfer has paused
/// for this many milliseconds.
const EVICTION_PAUSE_MS: u64 = 60_000;

/// The snapshots that peers and clients are fetching, and the log that is pinned for peers.
#[derive(Clone)]
pub(crate) struct SnapshotSender<S: Storage> {
    /// Oldest first.
    served: Vec<ServedSnapshot<S>>,
    /// The pins of the peers that have the whole snapshot, and are fetching the log after it.
    pins: LogPins,
    /// Whether a record couldn't be read since the daemon last called `take_failed_read`.
    has_failed_read: bool,
}

#[derive(Clone)]
struct ServedSnapshot<S: Storage> {
    snapshot: StateSnapshot<S::Snapshot>,
    usage: Usage,
}

/// The clients and peers that are fetching one snapshot, and their progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Usage {
    /// The connected clients that haven't fetched the whole snapshot yet, each with the cursor of
    /// its next chunk.
    clients: BTreeMap<ClientId, Bytes>,
    /// The peers that haven't fetched the whole snapshot yet, each with the cursor of its next
    /// chunk.
    peers: BTreeMap<LearnerId, Bytes>,
    /// Milliseconds since the last request, counted in whole ticks.
    idle_ms: u64,
    /// The number of ticks for which the log stays pinned. Each request of a peer renews it.
    pinned_ticks: u8,
    /// Bytes of values that were applied since the snapshot was taken.
    since_bytes: u64,
    /// `furthest` is the furthest cursor that any transfer has reached. `sent_bytes` is the size of
    /// the snapshot up to that cursor.
    furthest: Cursor,
    sent_bytes: u64,
}

impl Usage {
    /// Records that a chunk of `bytes` was sent, which ends at the cursor `next`. A chunk that is
    /// sent again isn't counted. Otherwise repeated requests would raise `max_log_bytes` without
    /// bound, and pin the log forever.
    fn on_sent(&mut self, next: &Cursor, bytes: u64) {
        if *next > self.furthest {
            self.furthest = next.clone();
            self.sent_bytes += bytes;
        }
    }

    /// Bytes of values that may be applied before the snapshot is dropped.
    fn max_log_bytes(&self, pin_bytes: u64) -> u64 {
        pin_bytes.saturating_add(self.sent_bytes.saturating_mul(PINNED_PER_SENT_BYTE))
    }

    fn is_pinned(&self) -> bool {
        self.pinned_ticks > 0
    }

    /// Milliseconds since a transfer of this snapshot last made progress. `u64::MAX` if none is in
    /// progress.
    fn pause_ms(&self) -> u64 {
        if self.is_pinned() || !self.clients.is_empty() { self.idle_ms } else { u64::MAX }
    }
}

impl<S: Storage> SnapshotSender<S> {
    /// The fields that `Eq` and `Hash` use. A snapshot is represented by its slot and its state
    /// hash.
    fn identity(&self) -> (Vec<(Slot, u64, &Usage)>, &LogPins) {
        let served =
            self.served.iter().map(|it| (it.snapshot.applied(), it.snapshot.state_hash(), &it.usage));
        (served.collect(), &self.pins)
    }

    /// The slot of the newest snapshot that is being served.
    pub(crate) fn slot(&self) -> Option<Slot> {
        self.served.last().map(|served| served.snapshot.applied())
    }

    /// The time at which `slot` was proposed, by the leader's clock, in microseconds. `value` is
    /// the slot's chosen value, if the caller still has it. The time is read from that value,
    /// unless the current state or a served snapshot is at `slot`.
    pub(crate) fn time_of(&self, slot: Slot, value: Option<&Value>, state: &State<S>) -> Option<u64> {
        let current = state.machine.time_us().filter(|_| state.machine.applied() == slot);
        let served = || self.served[self.index_of(slot)?].snapshot.time_us();
        current.or_else(served).or_else(|| Some(BatchHeader::parse(value?.bytes())?.time_us))
    }

    fn index_of(&self, slot: Slot) -> Option<usize> {
        self.served.iter().position(|served| served.snapshot.applied() == slot)
    }

    /// Drops all snapshots and pins, because this learner has replaced its own state with a peer's.
    pub(crate) fn on_installed(&mut self) {
        self.served.clear();
        self.pins.clear();
    }

    /// Records that `peer` has applied `slot`. `tail` is the first slot that this learner still
    /// keeps in memory for its peers.
    pub(crate) fn on_peer_progress(&mut self, peer: LearnerId, slot: Slot, tail: Slot) {
        self.pins.on_progress(peer, slot, tail);
    }

    pub(crate) fn on_disconnect(&mut self, peer: LearnerId) {
        self.pins.release(peer);
        self.forget_cursor(peer);
    }

    fn forget_cursor(&mut self, peer: LearnerId) {
        self.served.iter_mut().for_each(|served| drop(served.usage.peers.remove(&peer)));
    }

    /// Called while a large message to `peer` is still being delivered. Keeps the peer's snapshot
    /// and its pin alive, as a request would. On a slow link, the snapshot could otherwise expire
    /// while a single chunk is on its way.
    pub(crate) fn on_transfer(&mut self, peer: LearnerId) {
        for served in self.served.iter_mut().filter(|served| served.usage.peers.contains_key(&peer)) {
            (served.usage.idle_ms, served.usage.pinned_ticks) = (0, 2);
        }
    }

    /// Forgets a client's cursor. Its snapshot is kept for another tick, so that the client can
    /// reconnect and continue.
    pub(crate) fn on_client_disconnect(&mut self, client: ClientId) {
        for ServedSnapshot { usage, .. } in &mut self.served {
            if usage.clients.remove(&client).is_some() {
                usage.idle_ms = 0;
            }
        }
    }

    /// Counts an applied slot, and drops the snapshots and pins whose log has outgrown its limit.
    #[inline]
    pub(crate) fn on_applied(&mut self, value_bytes: u64, pin_bytes: u64) {
        self.pins.on_applied(value_bytes);
        if !self.served.is_empty() {
            self.drop_outgrown(value_bytes, pin_bytes);
        }
    }

    #[cold]
    fn drop_outgrown(&mut self, value_bytes: u64, pin_bytes: u64) {
        self.served.retain_mut(|ServedSnapshot { snapshot, usage }| {
            usage.since_bytes += value_bytes;
            let max_log_bytes = usage.max_log_bytes(pin_bytes);
            if usage.since_bytes > max_log_bytes {
                warn!(
                    slot = %snapshot.applied(),
                    budget_bytes = max_log_bytes,
                    "dropped a snapshot that a peer was fetching, because the log retained for it \
                     exceeded pin_bytes; the transfer will restart"
                );
            }
            usage.since_bytes <= max_log_bytes
        });
    }

    /// Sends the requested chunk. Takes a new snapshot if the request needs one.
    pub(crate) fn on_snapshot_fetch(
        &mut self,
        from: NodeId,
        mut fetch: SnapshotFetch,
        state: &State<S>,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        let none = NoSnapshot { slot: fetch.slot, applied: state.machine.applied() };

        // A pipelined request has no cursor. It continues after the last chunk that was sent.
        if fetch.is_next_chunk() {
            let Some(cursor) = self.next_cursor(from, fetch.slot) else {
                // The cursor is unknown. A client gets `NoSnapshot`. A peer gets no reply, because
                // `NoSnapshot` could make it discard its progress. The peer times out instead, and
                // repeats the request with a cursor.
                if matches!(from, NodeId::Client(_)) {
                    send_no_snapshot(from, none, effects);
                }
                return Ok(());
            };
            fetch.cursor = cursor;
        }

        if let NodeId::Learner(peer) = from {
            self.forget_cursor(peer);
        }
        let position =
            if fetch.cursor.is_empty() { Ok(Cursor::start()) } else { wire::decode_opaque(&fetch.cursor) };
        let position = position
            .map_err(|error| ProtocolViolation::new(from, format!("invalid snapshot cursor: {error}")))?;

        // A state that may have diverged is never sent (S7: learners whose states differ don't
        // serve). A store with a corrupt table isn't sent to peers. The transfer would fail at that
        // table, and the peer would start it over forever.
        let is_corrupt = state.corruption == Some(Corruption::Table);
        let is_unfit = state.suspects_divergence || is_corrupt && matches!(from, NodeId::Learner(_));
        let index = if is_unfit { None } else { self.find_or_take(from, &fetch, state, effects) };
        let Some(index) = index else {
            send_no_snapshot(from, none, effects);
            return Ok(());
        };

        let ServedSnapshot { snapshot, usage } = &mut self.served[index];
        let chunk = match snapshot.try_chunk(&position, state.config.tuning.chunk_bytes) {
            Ok(chunk) => chunk,
            Err(why) => {
                self.on_failed_read(from, none, &why, effects);
                return Ok(());
            }
        };

        let (slot, cursor, bytes) = (snapshot.applied(), fetch.cursor, chunk.bytes);
        chunk.next.iter().for_each(|next| usage.on_sent(next, bytes.len() as u64));
        let next = chunk.next.map(|next| wire::encode_opaque(&next));
        usage.idle_ms = 0;

        match (from, &next) {
            (NodeId::Client(client), Some(next)) => drop(usage.clients.insert(client, next.clone())),
            (NodeId::Client(client), None) => drop(usage.clients.remove(&client)),
            (NodeId::Learner(peer), _) => {
                usage.pinned_ticks = 2;
                usage.peers.extend(next.clone().map(|next| (peer, next)));
                if next.is_none() {
                    self.pins.pin(
                        peer,
                        slot,
                        usage.since_bytes,
                        usage.max_log_bytes(state.config.tuning.pin_bytes),
                    );
                }
            }
            (NodeId::Acceptor(_) | NodeId::Proposer(_), _) => {}
        }

        let checksum = SnapshotChunk::checksum(slot, &cursor, &bytes, next.as_deref());
        send_chunk(from, SnapshotChunk { slot, cursor, bytes, next, checksum }, effects);
        Ok(())
    }

    #[cold]
    fn on_failed_read(&mut self, from: NodeId, none: NoSnapshot, why: &str, effects: &mut Out) {
        if !std::mem::replace(&mut self.has_failed_read, true) {
            error!(
                %why,
                hint = "check the disk, and run `synod status`",
                "can't send a snapshot, because a record can't be read"
            );
        }

        if matches!(from, NodeId::Client(_)) {
            let reason = format!("it can't read a record, because {why}");
            effects.send_control(from, Control::Stall(StallReport::new(StallReport::UNREADABLE, reason)));
        } else {
            send_no_snapshot(from, none, effects);
        }
    }

    /// Whether a record couldn't be read since the last call.
    #[cfg(feature = "daemon")]
    pub(crate) fn take_failed_read(&mut self) -> bool {
        std::mem::take(&mut self.has_failed_read)
    }

    /// The cursor after the last chunk of this snapshot that was sent to a client or a peer.
    fn next_cursor(&self, from: NodeId, slot: Option<Slot>) -> Option<Bytes> {
        let usage = &self.served[self.index_of(slot?)?].usage;
        match from {
            NodeId::Client(client) => usage.clients.get(&client).cloned(),
            NodeId::Learner(peer) => usage.peers.get(&peer).cloned(),
            NodeId::Acceptor(_) | NodeId::Proposer(_) => None,
        }
    }

    /// The index of the snapshot that answers `fetch`. Takes a new snapshot if necessary. Returns
    /// `None` if the request can't be served.
    fn find_or_take(
        &mut self,
        from: NodeId,
        fetch: &SnapshotFetch,
        state: &State<S>,
        effects: &mut Out,
    ) -> Option<usize> {
        let (applied, is_peer) = (state.machine.applied(), matches!(from, NodeId::Learner(_)));
        if let NodeId::Client(client) = from
            && state.is_loading()
        {
            report_loading(client, effects);
            return None;
        }

        if let Some(slot) = fetch.slot {
            // The request continues a transfer. A backup may have begun at another learner. It can
            // continue here if this learner's state is at the slot of that backup, as in an idle
            // cluster. This learner then takes an identical snapshot.
            let may_take = !is_peer && slot == applied && state.machine.storage().is_collected();
            return if may_take { self.take_snapshot(from, state, effects) } else { self.index_of(slot) };
        }

        // The request begins a transfer. If a client has sent it, that client has abandoned its
        // earlier transfer, if any.
        if let NodeId::Client(client) = from {
            self.on_client_disconnect(client);
        }
        if !fetch.cursor.is_empty() || applied < fetch.least.max(Slot::FIRST) {
            return None;
        }

        // A peer joins a transfer that is already in progress, because the log after that snapshot
        // is pinned anyway. A backup always gets the newest state.
        let is_shared =
            |it: &ServedSnapshot<S>| is_peer && it.usage.is_pinned() && it.snapshot.applied() >= fetch.least;
        self.served.iter().rposition(is_shared).or_else(|| self.take_snapshot(from, state, effects))
    }

    /// The index of a snapshot of the applied slot, which is taken if necessary.
    ///
    /// If there are too many snapshots, the one whose transfer has paused longest is evicted. A
    /// peer may always evict it. A client may do so only after `EVICTION_PAUSE_MS`, and otherwise
    /// gets `None`.
    fn take_snapshot(&mut self, from: NodeId, state: &State<S>, effects: &mut Out) -> Option<usize> {
        if let Some(index) = self.index_of(state.machine.applied()) {
            return Some(index);
        }

        if self.served.len() >= MAX_SNAPSHOTS {
            let pauses = self.served.iter().map(|served| served.usage.pause_ms());
            let (pause_ms, index) = pauses.zip(0..).max()?;
            if matches!(from, NodeId::Client(_)) && pause_ms < EVICTION_PAUSE_MS {
                let report =
                    StallReport::new("snapshots", format!("it is sending {MAX_SNAPSHOTS} other snapshots"));
                effects.send_control(from, Control::Stall(report));
                return None;
            }
            self.served.remove(index);
        }

        if self.served.is_empty() {
            effects.set_timer(Timer::Give, Delay::exactly(state.config.tuning.snapshot_keep_ms));
        }
        info!(slot = %state.machine.applied(), "created a snapshot for a peer or client to fetch");

        // A transfer may continue at another learner, so all learners must produce the same
        // snapshot. So the cluster version determines how the snapshot records the cluster's ID:
        // the low 32 bits from version 3 on, and also the full ID from version 4 on.
        let (version, mut origin) = (state.machine.cluster_version(), SnapshotOrigin::default());
        origin.cluster = version.and(state.cluster).map(|id| id.0 as u32);
        origin.cluster_id = state.cluster.filter(|_| version >= Some(ClusterVersion::V4));
        let snapshot = state.machine.snapshot().with_origin(origin);
        self.served.push(ServedSnapshot { snapshot, usage: Usage::default() });
        Some(self.served.len() - 1)
    }

    pub(crate) fn on_tick(&mut self, keep_ms: u64, effects: &mut Out) {
        self.served.retain_mut(|ServedSnapshot { snapshot, usage }| {
            let stays = usage.idle_ms == 0 || !usage.clients.is_empty() && usage.idle_ms < MAX_PAUSE_MS;
            usage.idle_ms = usage.idle_ms.saturating_add(keep_ms);
            usage.pinned_ticks = usage.pinned_ticks.saturating_sub(1);
            if !stays {
                info!(slot = %snapshot.applied(), "dropped a snapshot that is no longer being fetched");
            }
            stays
        });
        if !self.served.is_empty() {
            effects.set_timer(Timer::Give, Delay::exactly(keep_ms));
        }
    }

    /// The slot above which acceptors must keep the log, because a peer is fetching a snapshot or
    /// catching up after one.
    pub(crate) fn pinned(&self) -> Option<Slot> {
        let served = self.served.iter().find(|served| served.usage.is_pinned());
        let served = served.map(|served| served.snapshot.applied());
        served.into_iter().chain(self.pins.lowest()).min()
    }
}

impl<S: Storage> Default for SnapshotSender<S> {
    fn default() -> Self {
        SnapshotSender { served: Vec::new(), pins: LogPins::default(), has_failed_read: false }
    }
}

impl<S: Storage> PartialEq for SnapshotSender<S> {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl<S: Storage> Eq for SnapshotSender<S> {}

impl<S: Storage> Hash for SnapshotSender<S> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl<S: Storage> fmt::Debug for SnapshotSender<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SnapshotSender").field(&self.identity()).finish()
    }
}

fn send_chunk(to: NodeId, chunk: SnapshotChunk, effects: &mut Out) {
    match to {
        NodeId::Learner(peer) => effects.send(peer, ToLearner::SnapshotChunk(chunk)),
        NodeId::Client(client) => effects.send(client, ToClient::SnapshotChunk(chunk)),
        NodeId::Acceptor(_) | NodeId::Proposer(_) => unreachable!("learners and clients ask for snapshots"),
    }
}

fn send_no_snapshot(to: NodeId, none: NoSnapshot, effects: &mut Out) {
    match to {
        NodeId::Learner(peer) => effects.send(peer, ToLearner::NoSnapshot(none)),
        NodeId::Client(client) => effects.send(client, ToClient::NoSnapshot(none)),
        NodeId::Acceptor(_) | NodeId::Proposer(_) => unreachable!("learners and clients ask for snapshots"),
    }
}

/// The encoded cursor at which a snapshot begins.
pub(super) const START_CURSOR: Bytes = Bytes::new();
