//! Has the learners give back the disk space of overwritten and deleted records.

use std::time::Duration;

use synod_protocol::{Control, Defragmentation, LearnerId, Slot};
use tokio::time::{Instant, sleep};

use crate::rpc::{Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;

/// The first protocol with [`Control::Defragment`].
const DEFRAGMENT_PROTOCOL: u32 = 18;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a learner may take to reply, or to reach the slot.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the space of what was replaced up to `slot` is free, and returns the learners that
/// lack the room for that. It passes over those that are down, behind, or of an earlier release.
/// If it is cancelled, those that were asked go on.
pub async fn defragment(cluster: &ScopedCluster, slot: Slot) -> Vec<LearnerId> {
    let learners: Vec<LearnerId> = cluster.learners.keys().copied().collect();
    let replies = cluster.poller(learners, TIMEOUT).once(|connection| follow(connection, slot)).await;
    let full = replies.into_iter().filter(|(_, reply)| matches!(reply, Ok(Defragmentation::NoRoom)));
    full.map(|(learner, _)| learner).collect()
}

async fn follow(mut connection: Connection, slot: Slot) -> Result<Defragmentation, RpcError> {
    if connection.protocol() < DEFRAGMENT_PROTOCOL {
        return Ok(Defragmentation::Done);
    }

    let began = Instant::now();
    loop {
        let extract = |reply| if let Control::Defragmentation(state) = reply { Some(state) } else { None };
        match connection.control(&Control::Defragment(slot), extract).await? {
            Defragmentation::Running => {}
            Defragmentation::Behind if began.elapsed() < TIMEOUT => {}
            ended => return Ok(ended),
        }
        sleep(POLL_INTERVAL).await;
    }
}
