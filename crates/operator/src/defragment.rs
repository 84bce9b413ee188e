//! Asks the learners to free the disk space of overwritten and deleted records, and waits until
//! they have done so. This implements etcd's `Defragment` request.

use std::time::Duration;

use synod_protocol::{Control, Defragmentation, LearnerId, Slot};
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::rpc::{Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;

/// The first protocol version with [`Control::Defragment`].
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

    let mut full = Vec::new();
    for (learner, reply) in replies {
        match reply {
            Ok(Defragmentation::Done) => {}
            Ok(Defragmentation::NoRoom) => full.push(learner),
            Ok(Defragmentation::Behind | Defragmentation::Running) | Err(_) => {
                warn!("{learner} is down or behind, and may not be defragmented; ask again once it serves");
            }
        }
    }
    full
}

async fn follow(mut connection: Connection, slot: Slot) -> Result<Defragmentation, RpcError> {
    if connection.protocol() < DEFRAGMENT_PROTOCOL {
        return Ok(Defragmentation::Done);
    }

    let began = Instant::now();
    let mut attempt = Attempt::default();
    loop {
        let extract = |reply| if let Control::Defragmentation(state) = reply { Some(state) } else { None };
        let state = connection.control(&Control::Defragment(slot), extract).await?;
        if let Some(result) = attempt.on_reply(state, began.elapsed()) {
            return Ok(result);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// What one learner does for this caller.
#[derive(Default)]
struct Attempt {
    has_begun: bool,
}

impl Attempt {
    /// Returns the final result, or `None` if the learner must be polled again.
    fn on_reply(&mut self, state: Defragmentation, waited: Duration) -> Option<Defragmentation> {
        self.has_begun |= state == Defragmentation::Running;
        match state {
            Defragmentation::Running => None,
            Defragmentation::Behind if waited < TIMEOUT => None,
            // This failure is left over from an earlier caller, which didn't wait for it. The next
            // request starts a new attempt.
            Defragmentation::NoRoom if !self.has_begun => None,
            Defragmentation::Behind | Defragmentation::NoRoom | Defragmentation::Done => Some(state),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Defragmentation::{Behind, Done, NoRoom, Running};

    #[test]
    fn a_caller_gets_only_the_failure_of_an_attempt_that_it_has_waited_for() {
        for replies in [
            &[Running, NoRoom][..],
            &[NoRoom, Running, Done],
            &[NoRoom, Running, NoRoom],
            &[Behind, NoRoom, Running, Done],
            &[Done],
        ] {
            let mut attempt = Attempt::default();
            let last = replies.iter().position(|reply| attempt.on_reply(*reply, Duration::ZERO).is_some());
            assert_eq!(last, Some(replies.len() - 1), "another reply counts: {replies:?}");
        }
    }
}
