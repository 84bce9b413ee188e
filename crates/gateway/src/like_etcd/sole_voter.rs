//! A member that takes itself for the only voter may have forgotten that its cluster has grown: its
//! directory is empty and its flags are those of the first day, or it is a copy from that time.
//!
//! It would be a quorum of its own, so no other process could stop it (S12). But the other members
//! keep dialing it. So it listens for them before it leads, and goes on listening afterwards.

use std::time::Duration;

use anyhow::Result;
use synod_daemon::Failure;
use synod_protocol::Cluster;
use synod_protocol::transport::handshake::Hello;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::config::MemberConfig;
use super::home::Record;
use super::join::how_to_replace;
use crate::member_list::Registry;
use crate::settings::is_connectable;

/// How long this member listens before it leads: longer than a peer pauses between two attempts.
pub(super) fn listening_time(config: &MemberConfig, record: &Record, cluster: &Cluster) -> Duration {
    let can_be_dialed = config.gateway.peer_urls.iter().any(|url| is_connectable(url));
    if record.is_sole_voter() && can_be_dialed {
        Duration::from_millis(cluster.tuning.reconnect_max_ms * 3 / 2)
    } else {
        Duration::ZERO
    }
}

/// The next hello of a process that belongs to a cluster.
async fn next_member(hellos: &mut Receiver<Hello>) -> Hello {
    loop {
        match hellos.recv().await {
            Ok(hello) if hello.standing.cluster.is_some() => return hello,
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Fails if a cluster calls within this time at the address at which a new one is to be formed.
pub(super) async fn check_new(hellos: &mut Receiver<Hello>, record: &Record, time: Duration) -> Result<()> {
    let Ok(hello) = timeout(time, next_member(hellos)).await else { return Ok(()) };
    let text = format!(
        "{} of a running cluster calls this member as one of its own, and this data directory is empty; no second cluster was \
         formed. Give it its own directory back, or {}. To begin anew, stop the other members first",
        hello.from,
        how_to_replace(record.own())
    );
    Err(Failure::data(text).into())
}

/// Completes when a caller knows a roster that this member has forgotten. A sole voter has voted
/// for each next roster, and is needed for the one after it.
pub(super) async fn until_outdated(hellos: &mut Receiver<Hello>, registry: &Registry) {
    loop {
        let hello = next_member(hellos).await;
        let is_forgotten = || {
            let known = registry.known();
            hello.standing.cluster == known.cluster
                && registry.own().is_some_and(|own| known.list.is_sole_voter(own.number))
                && hello.known.0 > known.roster + 1
        };
        if is_forgotten() {
            // The record may lag behind the acceptor.
            registry.settled().await;
            if is_forgotten() {
                return;
            }
        }
    }
}

pub(super) fn outdated(record: &Record) -> anyhow::Error {
    let text = format!(
        "S12: this data directory is from before its cluster has grown, and would be a second cluster. Give the member its newest \
         directory back, or {}. If all other members are gone for good, --force-new-cluster goes on from this one",
        how_to_replace(record.own())
    );
    Failure::data(text).into()
}
