//! Counts the bytes that this process exchanges with each acceptor, proposer and learner, so that a
//! program can report its traffic without access to the connections themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use synod_protocol::NodeId;

static PEERS: Mutex<BTreeMap<NodeId, Arc<Traffic>>> = Mutex::new(BTreeMap::new());

/// The bytes of the frames on all connections with one peer, after their handshakes.
#[derive(Debug, Default)]
pub struct Traffic {
    pub(crate) sent: AtomicU64,
    pub(crate) received: AtomicU64,
}

impl Traffic {
    /// The counters of a peer. A client has none, because there may be any number of clients.
    pub(crate) fn of(peer: NodeId) -> Option<Arc<Traffic>> {
        if matches!(peer, NodeId::Client(_)) {
            return None;
        }
        Some(Arc::clone(PEERS.lock().entry(peer).or_default()))
    }

    /// Bytes that this process has sent to the peer.
    pub fn sent_bytes(&self) -> u64 {
        self.sent.load(Relaxed)
    }

    /// Bytes that this process has received from the peer.
    pub fn received_bytes(&self) -> u64 {
        self.received.load(Relaxed)
    }
}

/// The traffic with each peer to which this process has been connected.
pub fn traffic() -> BTreeMap<NodeId, Arc<Traffic>> {
    PEERS.lock().clone()
}
