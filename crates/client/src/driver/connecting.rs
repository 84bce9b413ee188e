//! The task of one connection: it dials, reads, and tells the driver what has come.

use std::sync::Arc;
use std::time::Duration;

use synod_link::{Frame, FrameReader};
use synod_protocol::hello::Members;
use synod_protocol::{ClientId, Cluster, ClusterId, NodeId};
use tokio::task::JoinSet;

use super::{Event, Events};

/// Dials `node`, then reads until the connection ends. Sends `Up` at most once, then `Down` once.
pub(super) async fn connect([file, cluster]: [Arc<Cluster>; 2], node: NodeId, number: u64, events: Events) {
    // Each connection has its own client id: the peer may not have noticed yet that the last one
    // ended.
    let own = ClientId(rand::random());
    let patience = Duration::from_millis(cluster.tuning.hello_timeout_ms);
    let why = match synod_link::reach(&file, &cluster, (own, node), patience).await {
        Ok((link, address)) => {
            if link.hello.known.0 > cluster.members {
                let _gone = events.send((node, number, Event::OldMembers)).await;
            }
            if let Some(id) = link.hello.standing.cluster {
                let _gone = events.send((node, number, Event::Cluster(id))).await;
            }
            let _gone = events.send((node, number, Event::Up(link.outbox))).await;
            // Ends with this task.
            let mut asking = JoinSet::new();
            if link.hello.standing.cluster.is_none() {
                let there = Arc::clone(if cluster.address(node) == Some(address) { &cluster } else { &file });
                let events = events.clone();
                asking.spawn(async move {
                    let id = adopted(&there, own, node, patience).await;
                    let _gone = events.send((node, number, Event::Cluster(id))).await;
                });
            }
            read(link.reader, node, number, &events).await
        }
        Err(error) => {
            let _gone = events.send((node, number, Event::OldMembers)).await;
            if error.is_mismatch() {
                let _gone = events.send((node, number, Event::Mismatch(error.to_string()))).await;
            }
            format!("{}: {error}", cluster.address(node).unwrap_or_default())
        }
    };
    // When the driver is gone, nobody needs to know.
    let _gone = events.send((node, number, Event::Down(why))).await;
}

/// The cluster of a node that didn't know it yet at its hello.
async fn adopted(cluster: &Cluster, own: ClientId, node: NodeId, patience: Duration) -> ClusterId {
    let mut pause_ms = cluster.tuning.reconnect_min_ms;
    loop {
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        if let Ok(Members { cluster: Some(id), .. }) =
            synod_link::members(cluster, own.into(), node, patience).await
        {
            return id;
        }
        pause_ms = cluster.tuning.reconnect_max_ms.min(2 * pause_ms);
    }
}

async fn read(mut reader: FrameReader, node: NodeId, number: u64, events: &Events) -> String {
    loop {
        let event = match reader.frame().await {
            Ok(Frame::Message(message, _)) => Event::Message(message),
            Ok(Frame::Answer) => Event::Answer,
            // Servers don't ask clients, and this one asks for no events.
            Ok(Frame::Question | Frame::Aside(_)) => continue,
            Err(error) => return error.to_string(),
        };
        if events.send((node, number, event)).await.is_err() {
            return "the client is gone".into();
        }
    }
}
