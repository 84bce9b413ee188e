//! Distinguishes members that are down from *unreached* members, which only this command can't
//! reach. The members that do answer are the witnesses: they report which peers they don't reach.

use std::time::Duration;

use synod_protocol::transport::keepalive::STEADY_PING_INTERVAL;
use tokio::time::{Instant, sleep};

use super::facts::Facts;
use super::topology::Nodes;
use crate::rpc::{Connection, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;

/// A member reports a peer that has stopped responding once a ping has been unanswered for two
/// seconds. This is that time, with a margin.
const PING_WAIT: Duration = Duration::from_millis(2_700);
/// Time between two polls of the witnesses.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Finds the unreached members, for a poll that `began` at that time. A member may have failed just
/// before the poll, so the witnesses are asked again until they must have noticed that.
pub(super) async fn confirm_unreached(cluster: &ScopedCluster, facts: &Facts, began: Instant) -> Nodes {
    let mut suspects = facts.find_unreached(&facts.reports);
    while !suspects.is_empty() {
        sleep(POLL_INTERVAL).await;
        let is_last = began.elapsed() >= STEADY_PING_INTERVAL + PING_WAIT;

        let ask = |mut connection: Connection| async move { connection.health().await };
        let replies = cluster.poller(facts.reports.keys().copied(), STATUS_TIMEOUT).once(ask).await;
        let reports = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?))).collect();
        suspects = &suspects & &facts.find_unreached(&reports);
        if is_last {
            break;
        }
    }
    suspects
}
