//! Asks the learners to free the disk space of overwritten and deleted records, and waits until
//! they have done so. This implements etcd's `Defragment` request.

use std::time::Duration;

use synod_protocol::{Control, Defragmentation, LearnerId, Slot};
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::rpc::{Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a learner may take to reply, and how long it may take to apply the slot that
/// `defragment` was given.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a learner may take to reply once it has begun. It can no longer be skipped as down, and
/// it continues its work after a pause.
const RUNNING_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a defragmentation is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum DefragmentError {
    /// This learner has too little free disk space to defragment.
    #[error(
        "no space to defragment learner {0}, which needs free space of up to 2.5 times its live data; no \
         data was lost\n\
         hint: free up space in its data directory; its log says how much is needed"
    )]
    NoRoom(LearnerId),
    /// This learner has a corrupt file, which the defragmentation might have to read.
    #[error("learner {0} was not defragmented: {1}")]
    Corrupt(LearnerId, String),
    /// This learner hasn't begun, because it lags or suspects that its state has diverged.
    #[error(
        "learner {0} was not defragmented, because it is lagging or its state may have diverged\n\
         hint: try again when `synod status` shows that it is serving"
    )]
    Behind(LearnerId),
    /// This learner stopped answering during its defragmentation.
    #[error(
        "learner {0} stopped answering during defragmentation ({1})\nhint: check its log, then try again"
    )]
    Interrupted(LearnerId, RpcError),
    /// All learners are down.
    #[error(
        "nothing was defragmented, because no learner answers\nhint: run `synod status` to see which processes are down"
    )]
    NoLearner,
}

/// Makes the learners free the space of the records that were overwritten or deleted up to `slot`,
/// and waits until they have finished.
///
/// Skips learners that are down, or whose release can't defragment. Fails if all learners are down,
/// or if a learner that wasn't skipped doesn't finish. If the future is cancelled, the learners
/// continue their work.
pub async fn defragment(cluster: &ScopedCluster, slot: Slot) -> Result<(), DefragmentError> {
    let learners: Vec<LearnerId> = cluster.learners.keys().copied().collect();
    let replies = cluster.poller(learners, TIMEOUT).once(|connection| follow(connection, slot)).await;

    let mut has_succeeded = false;
    for (learner, reply) in replies {
        match reply {
            Ok(Outcome::Done) => has_succeeded = true,
            Ok(Outcome::NoRoom) => return Err(DefragmentError::NoRoom(learner)),
            Ok(Outcome::Corrupt(what)) => return Err(DefragmentError::Corrupt(learner, what)),
            Ok(Outcome::Behind) => return Err(DefragmentError::Behind(learner)),
            Ok(Outcome::Interrupted(error)) => return Err(DefragmentError::Interrupted(learner, error)),
            Err(error) => {
                warn!(
                    %error,
                    %learner,
                    hint = "try again when the learner is up",
                    "a learner is down and may not have been defragmented"
                )
            }
        }
    }
    if has_succeeded { Ok(()) } else { Err(DefragmentError::NoLearner) }
}

/// The result at a learner that has answered.
enum Outcome {
    Done,
    NoRoom,
    Corrupt(String),
    Behind,
    Interrupted(RpcError),
}

async fn follow(mut connection: Connection, slot: Slot) -> Result<Outcome, RpcError> {
    let began = Instant::now();
    let mut attempt = Attempt::default();
    loop {
        let extract = |reply| if let Control::Defragmentation(state) = reply { Some(state) } else { None };
        let state = match connection.control(&Control::Defragment(slot), extract).await {
            Err(error) if attempt.has_begun => return Ok(Outcome::Interrupted(error)),
            reply => reply?,
        };
        if state == Defragmentation::Running {
            connection.set_timeout(RUNNING_TIMEOUT);
        }

        match attempt.on_reply(state, began.elapsed()) {
            None => sleep(POLL_INTERVAL).await,
            Some(Defragmentation::Done) => return Ok(Outcome::Done),
            Some(Defragmentation::NoRoom) => return Ok(Outcome::NoRoom),
            Some(Defragmentation::Behind | Defragmentation::Running) => {
                // The `Behind` reply doesn't say why, so ask whether the cause is a corrupt file.
                let corruption = connection.corruption().await.ok().flatten();
                return Ok(corruption.map_or(Outcome::Behind, Outcome::Corrupt));
            }
        }
    }
}

/// Tracks one learner's replies, to tell the result of this defragmentation from the result of an
/// earlier one.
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
            // This failure is left over from an earlier defragmentation, whose client didn't wait
            // for the result. The learner reports a failure only once, so the next poll starts a
            // new attempt.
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
