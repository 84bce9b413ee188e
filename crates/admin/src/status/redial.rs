//! Lets `synod status` distinguish a broken link from a link that is about to be reconnected.
//!
//! After a process has started, a cluster was formed or a partition has healed, a link stays down
//! until the dialing side's backoff ends. So a link counts as broken only if it stays down for
//! longer than that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use synod_protocol::{HealthReport, NodeId, Symptom};
use tokio::time::{Instant, sleep};

use crate::rpc::{Connection, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;

/// Time between two polls of the processes at the ends of a link that is down.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a link, as a multiple of the longest reconnect backoff. One backoff isn't
/// enough: the attempt in progress may still fail, and the next attempt needs time for its
/// handshake.
const BACKOFFS: u64 = 3;

/// Refreshes `reports` until all links between running members work, or the time for reconnecting
/// is up.
pub(super) async fn await_links(
    cluster: &ScopedCluster,
    reports: &mut BTreeMap<NodeId, HealthReport>,
    is_up: impl Fn(NodeId) -> bool,
) {
    let max_wait = Duration::from_millis(BACKOFFS * cluster.tuning.reconnect_max_ms);
    let deadline = Instant::now() + max_wait.min(STATUS_TIMEOUT);

    loop {
        let ends = ends_of_missing_links(reports, &is_up);
        if ends.is_empty() || Instant::now() >= deadline {
            return;
        }

        sleep(POLL_INTERVAL).await;
        let ask = |mut connection: Connection| async move { connection.health().await };
        let replies = cluster.poller(Vec::from_iter(ends), STATUS_TIMEOUT).once(ask).await;
        reports.extend(replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?))));
    }
}

fn ends_of_missing_links(
    reports: &BTreeMap<NodeId, HealthReport>,
    is_up: impl Fn(NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let mut ends = BTreeSet::new();
    for (&node, report) in reports {
        for symptom in &report.symptoms {
            if let Symptom::Unreachable(peer) = *symptom
                && is_up(node)
                && is_up(peer)
            {
                ends.extend([node, peer]);
            }
        }
    }
    ends
}
