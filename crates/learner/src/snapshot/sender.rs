//! The snapshot sender: serves snapshots to peers, and to clients that make a backup, chunk by
//! chunk (I10).
//!
//! Each transfer keeps its snapshot, and transfers of one slot share it. A snapshot costs next to
//! nothing to take, and the learner goes on applying. If a peer fetches it, acceptors keep the log
//! above it, which the peer needs next (S11; without this, a transfer may never end: Consul's issue
//! 9609). Clients don't need that log. Peers that have the whole snapshot keep a pin while they
//! fetch the log ([`LogPins`]).
//!
//! A snapshot is dropped when nobody has asked for a while. A client that stays connected may pause
//! for much longer, since it may write to a pipe. What a snapshot keeps alive grows with the log,
//! so it is also dropped when the log has outgrown its limit: `pin_bytes`, plus three times the
//! bytes sent so far (I14). So only a transfer that is slower than the log must start over.
//!
//! A record that can't be read fails the transfer, but doesn't stop the learner. So a client may
//! try a backup even if a table is corrupt: the corrupt part may not hold a record.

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

/// Bytes of log that may be pinned for each byte sent. A joining learner never needs more
/// ([`super::rate_limit`]).
const PINNED_PER_SENT_BYTE: u64 = 3;
/// Maximum number of snapshots that are kept at once.
const MAX_SNAPSHOTS: usize = 8;
/// Milliseconds for which a connected client may pause.
const MAX_PAUSE_MS: u64 = 3_600_000;
/// Milliseconds of a pause after which a snapshot gives way if there are too many.
const EVICTION_PAUSE_MS: u64 = 60_000;

/// The snapshots that others fetch, and the log that they pin.
#[derive(Clone)]
pub(crate) struct SnapshotSender<S: Storage> {
    /// Oldest first.
    served: Vec<ServedSnapshot<S>>,
    /// Peers that have the whole snapshot, and fetch the log after it.
    pins: LogPins,
    /// Whether a record couldn't be read, and the daemon hasn't been told yet.
    has_failed_read: bool,
}

#[derive(Clone)]
struct ServedSnapshot<S: Storage> {
    snapshot: StateSnapshot<S::Snapshot>,
    usage: Usage,
}

/// Who fetches a snapshot, and how far they have come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Usage {
    /// The connected clients that lack a part of it, each with the cursor of its next chunk.
    clients: BTreeMap<ClientId, Bytes>,
    /// The same for peers.
    peers: BTreeMap<LearnerId, Bytes>,
    /// Milliseconds of the ticks since the last request.
    idle_ms: u64,
    /// Ticks for which the log stays pinned unless a peer asks again.
    pinned_ticks: u8,
    /// Bytes of values applied since it was taken.
    since_bytes: u64,
    /// The furthest cursor up to which it was sent, and the bytes before that cursor.
    furthest: Cursor,
    sent_bytes: u64,
}

impl Usage {
    /// A chunk was sent that ends before `next`. A chunk that is sent again doesn't count:
    /// otherwise repeated requests would pin the log for ever.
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

    /// Milliseconds since a transfer has last made progress. `u64::MAX` if none is under way.
    fn pause_ms(&self) -> u64 {
        if self.is_pinned() || !self.clients.is_empty() { self.idle_ms } else { u64::MAX }
    }
}

impl<S: Storage> SnapshotSender<S> {
    /// The values that are compared and hashed. Slot and hash chain stand for a snapshot.
    fn identity(&self) -> (Vec<(Slot, u64, &Usage)>, &LogPins) {
        let served =
            self.served.iter().map(|it| (it.snapshot.applied(), it.snapshot.state_hash(), &it.usage));
        (served.collect(), &self.pins)
    }

    /// The slot of the newest snapshot that is being served.
    pub(crate) fn slot(&self) -> Option<Slot> {
        self.served.last().map(|served| served.snapshot.applied())
    }

    /// The leader's clock at `slot`, if the state or a served snapshot is of that slot, or its
    /// `value` is at hand.
    pub(crate) fn time_of(&self, slot: Slot, value: Option<&Value>, state: &State<S>) -> Option<u64> {
        let current = state.machine.time_us().filter(|_| state.machine.applied() == slot);
        let served = || self.served[self.index_of(slot)?].snapshot.time_us();
        current.or_else(served).or_else(|| Some(BatchHeader::parse(value?.bytes())?.time_us))
    }

    fn index_of(&self, slot: Slot) -> Option<usize> {
        self.served.iter().position(|served| served.snapshot.applied() == slot)
    }

    /// This learner has installed a peer's snapshot, so its former state is served no more.
    pub(crate) fn on_installed(&mut self) {
        self.served.clear();
        self.pins.clear();
    }

    /// `peer` has applied `slot`. This learner's tail begins at `tail`.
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

    /// A transfer to `peer` has made progress. A chunk may take longer than a snapshot is kept, so
    /// that counts as a request.
    pub(crate) fn on_transfer(&mut self, peer: LearnerId) {
        for served in self.served.iter_mut().filter(|served| served.usage.peers.contains_key(&peer)) {
            (served.usage.idle_ms, served.usage.pinned_ticks) = (0, 2);
        }
    }

    /// The client's snapshot stays for another tick, in which the client may connect again.
    pub(crate) fn on_client_disconnect(&mut self, client: ClientId) {
        for ServedSnapshot { usage, .. } in &mut self.served {
            if usage.clients.remove(&client).is_some() {
                usage.idle_ms = 0;
            }
        }
    }

    /// A slot was applied.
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
                    "the log grew over pin_bytes while a snapshot was fetched: drops the snapshot, and the transfer starts over"
                );
            }
            usage.since_bytes <= max_log_bytes
        });
    }

    /// Sends the requested chunk. A request may take a new snapshot.
    pub(crate) fn on_snapshot_fetch(
        &mut self,
        from: NodeId,
        mut fetch: SnapshotFetch,
        state: &State<S>,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        let none = NoSnapshot { slot: fetch.slot, applied: state.machine.applied() };
        if fetch.is_next_chunk() {
            let Some(cursor) = self.next_cursor(from, fetch.slot) else {
                // A peer would start over, whereas its timeout repeats the request with a cursor.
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
            .map_err(|error| ProtocolViolation::new(from, format!("the cursor of a snapshot: {error}")))?;
        // Nobody gets a state that may be wrong (S7). A peer would repeat a failing transfer for
        // ever, so it gets none from a corrupt store.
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
            error!(%why, "can't send a snapshot, because a record can't be read; check the disk, and see `synod status`");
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

    /// The index of the snapshot that answers `fetch`.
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
            // In a quiet cluster, any learner can continue a backup.
            let may_take = !is_peer && slot == applied && state.machine.storage().is_collected();
            return if may_take { self.take_snapshot(from, state, effects) } else { self.index_of(slot) };
        }
        if let NodeId::Client(client) = from {
            self.on_client_disconnect(client);
        }
        if !fetch.cursor.is_empty() || applied < fetch.least.max(Slot::FIRST) {
            return None;
        }
        // Peers share a snapshot, since the log above it is pinned. A backup gets the newest state.
        let is_shared =
            |it: &ServedSnapshot<S>| is_peer && it.usage.is_pinned() && it.snapshot.applied() >= fetch.least;
        self.served.iter().rposition(is_shared).or_else(|| self.take_snapshot(from, state, effects))
    }

    /// The index of a snapshot of the applied slot. If too many transfers are under way, a client
    /// has to wait, whereas a peer displaces the one that has paused longest.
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
        info!(slot = %state.machine.applied(), "keeps a snapshot to be fetched");
        // A transfer may go on at another learner, which below version 3 may be of a release that
        // doesn't name the cluster.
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
                info!(slot = %snapshot.applied(), "nobody fetches the snapshot: drops it");
            }
            stays
        });
        if !self.served.is_empty() {
            effects.set_timer(Timer::Give, Delay::exactly(keep_ms));
        }
    }

    /// The slot above which acceptors must keep the log, for a transfer or for the catch-up after
    /// one.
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
