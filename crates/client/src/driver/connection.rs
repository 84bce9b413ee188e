//! The task that runs one connection of a client. It dials the peer, reads frames, and forwards
//! them as events to the driver, which is the client's main task.

use std::sync::Arc;
use std::time::Duration;

use synod_link::host;
use synod_link::{Affiliation, Frame, FrameReader, Outbox, Received, Scope, warn_of_other_clusters};
use synod_protocol::Receipt;
use synod_protocol::message::ToClient;
use synod_protocol::transport::handshake::Members;
use synod_protocol::{
    BackfillNote, Backoff, ClientId, Cluster, ClusterId, Control, Layout, NodeId, Profile, Revision,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::crowd::Crowd;
use crate::session::DownReason;

/// After reading this many bytes of replies, the task yields so that the application can consume
/// them. The event queue limits only the number of replies, so large replies could otherwise use
/// too much memory.
const YIELD_AFTER_BYTES: usize = 512 << 10;

/// An event that a connection's task reports to the driver.
#[derive(Debug)]
pub(super) enum Event {
    /// The peer belongs to this cluster. This event precedes `Up`, unless the peer runs an older
    /// release.
    Cluster(ClusterId),
    /// The connection is established.
    Up(Outbox),
    Message(ToClient),
    KeepaliveReply,
    /// A large frame from the peer is arriving slowly, but its bytes keep coming.
    Progress,
    /// The peer reports that it is still receiving a large frame from this client.
    PeerProgress,
    /// The peer's replies may be late, because a large message between two servers is arriving
    /// slowly.
    Delayed,
    /// The latency that slow disks add to a write, in milliseconds.
    DiskDelay(u64),
    /// A write's receipt: the extra details that a gateway needs for its etcd response, such as the
    /// revision after the write. The write's reply follows.
    Receipt(Box<Receipt>),
    /// The history before this revision is compacted at every learner.
    Compacted(Revision),
    /// A request is waiting, because the learner must first fetch older history from other
    /// learners. Another learner may be able to serve the request immediately.
    TryPeer,
    /// The range queries with these IDs are waiting in the learner's queue.
    Queued(Vec<u64>),
    /// The socket is writable again after its buffer was full.
    Writable,
    /// The client's cluster file or certificate doesn't match the peer's. `Down` follows.
    Mismatch(String),
    Down(DownReason),
    /// The client's roster may be stale: the peer knows a newer one, or can't be reached.
    StaleRoster,
    /// The peer reports the cluster's members, for example after a reconfiguration.
    Members(Box<Members>),
}

/// The channel to the driver. Each event is sent together with the peer and the connection's ID.
pub(super) type EventSender = mpsc::Sender<(NodeId, u64, Event)>;

/// Dials `node`, then reads until the connection ends. Sends `Up` at most once, then `Down` once.
/// If a `crowd` (a limit on concurrent dials that many clients share) is given, the dial first
/// waits for a permit.
pub(super) async fn connect(
    affiliation: Arc<Affiliation>,
    [configured, cluster]: [Arc<Cluster>; 2],
    node: NodeId,
    connection_id: u64,
    events: EventSender,
    crowd: Option<Arc<Crowd>>,
) {
    let mut turn = None;
    if let Some(crowd) = crowd {
        turn = crowd.turn_to_dial(node).await;
        if turn.is_none() {
            let why = DownReason::Other(
                "too many clients in this process are connecting to this member at once".into(),
            );
            return drop(events.send((node, connection_id, Event::Down(why))).await);
        }
    }

    // Use a new client ID for each connection. The peer may not have noticed yet that the previous
    // connection has ended, and must not confuse the two.
    let own_id = ClientId(host::random());
    let timeout = Duration::from_millis(cluster.tuning.hello_timeout_ms);
    let scope = Scope::Own(Arc::clone(&affiliation));
    let dialed = scope.dial_member(&configured, &cluster, (own_id, node), timeout).await;
    drop(turn);

    let why = match dialed {
        // Don't use a peer that has no cluster ID, because it could later join any cluster.
        Ok((link, _)) if link.reader.introduction().is_some_and(|it| it.cluster.is_none()) => {
            let _gone = events.send((node, connection_id, Event::StaleRoster)).await;
            DownReason::NoCluster
        }
        Ok((link, address)) => {
            let peer_cluster = link.profile().map(|profile| profile.id);
            // Detect a stale roster by comparing the member lists, if the peer has sent a hash of
            // its list. Comparing roster numbers is only the fallback. The cluster file may date
            // from before a disaster recovery, and its roster number then can't be compared with
            // those of the recovered cluster.
            let is_stale = link
                .reader
                .introduction()
                .map_or(link.hello.known.0 > cluster.members, |it| it.layout != Layout::of(cluster.nodes()));
            if is_stale {
                let _gone = events.send((node, connection_id, Event::StaleRoster)).await;
            }
            if let Some(id) = peer_cluster {
                let _gone = events.send((node, connection_id, Event::Cluster(id))).await;
            }
            let _gone = events.send((node, connection_id, Event::Up(link.outbox))).await;

            // Dropping the set aborts the spawned task when this connection's task ends.
            let mut identity_task = JoinSet::new();
            if peer_cluster.is_none() {
                let addresses =
                    Arc::clone(if cluster.address(node) == Some(address) { &cluster } else { &configured });
                let events = events.clone();
                identity_task.spawn(host::inherit(async move {
                    let id = await_cluster_id(&addresses, own_id, node, timeout).await;
                    if !affiliation.is_of_server() {
                        affiliation.bind(&Profile::new(id));
                    }
                    let _gone = events.send((node, connection_id, Event::Cluster(id))).await;
                }));
            } else if affiliation.has_doubtful_seeds() {
                identity_task.spawn(host::inherit(warn_of_other_clusters(affiliation, Arc::clone(&cluster))));
            }

            DownReason::Other(read(link.reader, node, connection_id, &events).await)
        }
        Err(error) => {
            let _gone = events.send((node, connection_id, Event::StaleRoster)).await;
            if error.is_lasting() {
                let _gone = events.send((node, connection_id, Event::Mismatch(error.to_string()))).await;
            }
            DownReason::Other(format!("{}: {error}", cluster.address(node).unwrap_or_default()))
        }
    };

    // The send fails only if the driver is gone, and then the event isn't needed.
    let _gone = events.send((node, connection_id, Event::Down(why))).await;
}

/// Polls a node that didn't report a cluster ID in the handshake, with exponential backoff, until
/// it reports one.
async fn await_cluster_id(cluster: &Cluster, own_id: ClientId, node: NodeId, timeout: Duration) -> ClusterId {
    let mut pause = Duration::from_millis(cluster.tuning.reconnect_min_ms);
    let backoff = Backoff::new(pause, Duration::from_millis(cluster.tuning.reconnect_max_ms));
    loop {
        tokio::time::sleep(pause).await;
        if let Ok(Members { cluster: Some(id), .. }) =
            synod_link::fetch_members(cluster, own_id.into(), node, timeout).await
        {
            return id;
        }
        pause = backoff.double(pause);
    }
}

async fn read(mut reader: FrameReader, node: NodeId, connection_id: u64, events: &EventSender) -> String {
    let mut received_bytes = 0;
    loop {
        if received_bytes > YIELD_AFTER_BYTES {
            received_bytes = 0;
            tokio::task::yield_now().await;
        }

        let event = match reader.receive().await {
            Ok(Received::Frame(Frame::Message(message, bytes))) => {
                received_bytes += bytes;
                Event::Message(message)
            }
            Ok(Received::Frame(Frame::Answer)) => Event::KeepaliveReply,
            Ok(Received::Progress) => Event::Progress,
            Ok(Received::Control(control, _)) => match *control {
                Control::Receiving => Event::PeerProgress,
                Control::Delayed => Event::Delayed,
                Control::Queued(ids) => Event::Queued(ids),
                Control::DiskDelay(ms) => Event::DiskDelay(ms),
                Control::Receipt(receipt) => Event::Receipt(Box::new(receipt)),
                Control::Backfill(BackfillNote::TryPeer) => Event::TryPeer,
                Control::Compacted(revision) => Event::Compacted(revision),
                Control::Members(members) => Event::Members(members),
                _ => continue,
            },
            // Ignore other frames. They would be keepalives, which servers don't send to clients,
            // or trace events, which this client doesn't request.
            Ok(_) => continue,
            Err(error) => return error.to_string(),
        };

        if events.send((node, connection_id, event)).await.is_err() {
            return "the client was dropped".into();
        }
    }
}
