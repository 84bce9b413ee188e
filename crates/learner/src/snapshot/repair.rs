//! Repairs a corrupt table of the disk engine while the learner runs, by replacing the whole store
//! with a peer's snapshot.
//!
//! The download would fail if the peer had a corrupt table too. So the learner first asks its peers
//! to *scrub*, that is, to read their files and verify the checksums. It keeps serving until a peer
//! reports intact files, and then loads that peer's snapshot into a second store. The corrupt store
//! stays in place until the new one is durable, so a failed attempt loses nothing (I16: a recovery
//! can be interrupted and repeated).

use std::collections::BTreeMap;

use synod_protocol::scrub::ScrubReport;
use synod_protocol::{Control, LearnerId, Slot};
use synod_store::Storage;
use tracing::info;

use super::receiver::SnapshotReceiver;
use crate::state::State;
use crate::timer::Out;

/// The time between two requests for a peer's scrub report.
const POLL_MS: u64 = 500;
/// The time after which a peer is tried again, if its scrub was incomplete or the download of its
/// snapshot failed.
const RETRY_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct StoreRepair {
    /// Whether the disk has space for a second store.
    has_space: bool,
    /// The connected peers, while a repair is needed.
    peers: BTreeMap<LearnerId, Peer>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Peer {
    /// This learner's applied slot when it asked the peer to scrub. The peer's snapshot is
    /// requested only once the peer has reached this slot, because an older snapshot must not
    /// replace this learner's state.
    asked_at: Option<Slot>,
    /// The last slot that the peer has reported as applied.
    applied: Slot,
    is_intact: bool,
    /// The time until the next request for this peer's scrub report.
    wait_ms: u64,
}

impl Peer {
    fn postpone(&mut self) {
        *self = Peer { wait_ms: RETRY_MS, ..Peer::default() };
    }
}

impl StoreRepair {
    #[cfg(feature = "daemon")]
    pub(crate) fn set_has_space(&mut self, has_space: bool) {
        self.has_space = has_space;
    }

    /// Takes the next step of the repair. Called every `subscribe_ms`.
    pub(crate) fn on_tick<S: Storage>(
        &mut self,
        is_needed: bool,
        receiver: &mut SnapshotReceiver<S>,
        state: &State<S>,
        effects: &mut Out,
    ) {
        receiver.abandon_stuck_repair(state);
        // Don't repair while divergence is suspected. It must first be known which learner's state
        // is correct.
        if !is_needed || state.suspects_divergence {
            return self.peers.clear();
        }
        if receiver.needs_snapshot() || !self.has_space {
            return;
        }

        for id in state.connected_learners().filter(|id| state.is_trusted_source(*id)) {
            let peer = self.peers.entry(id).or_default();
            if peer.is_intact && peer.asked_at.is_some_and(|slot| peer.applied >= slot) {
                info!(source = %id, "fetching a snapshot to replace the corrupt store; clients use other learners meanwhile");
                peer.postpone();
                return receiver.begin_repair(id, state, effects);
            }

            peer.wait_ms = peer.wait_ms.saturating_sub(state.config.tuning.times.subscribe_ms);
            if peer.wait_ms == 0 {
                if peer.asked_at.is_none() {
                    peer.asked_at = Some(state.machine.applied());
                    effects.send_control(id, Control::Scrub);
                }
                effects.send_control(id, Control::AskHealth);
                peer.wait_ms = POLL_MS;
            }
        }
    }

    /// Handles a peer's scrub report. `None` means that the peer runs a release that can't scrub.
    /// Its files are then assumed to be intact.
    pub(crate) fn on_report(&mut self, from: LearnerId, report: Option<ScrubReport>) {
        let Some(peer) = self.peers.get_mut(&from).filter(|peer| peer.asked_at.is_some()) else { return };
        match report {
            Some(report) if report.running.is_some() || !report.unrepaired.is_empty() => {
                peer.is_intact = false
            }
            Some(report) if report.last.as_ref().is_none_or(|last| !last.unchecked.is_empty()) => {
                peer.postpone()
            }
            Some(_) | None => peer.is_intact = true,
        }
    }

    pub(crate) fn on_peer_progress(&mut self, from: LearnerId, applied: Slot) {
        self.peers.entry(from).and_modify(|peer| peer.applied = applied);
    }

    /// Forgets what is known about a peer whose connection has opened or closed, because the peer
    /// may have restarted.
    pub(crate) fn on_link(&mut self, peer: LearnerId) {
        self.peers.remove(&peer);
    }
}
