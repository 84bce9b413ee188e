//! Limits the concurrent handshakes of the *frugal* clients in one process. A frugal client
//! normally keeps only one connection, because a process may have thousands of such clients.
//!
//! When their learner stops replying, all of them dial other members. A failed dial can also start
//! a *member discovery*, which asks the cluster for its current roster. Without limits, thousands
//! of TLS handshakes would then prolong the overload that caused them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use synod_protocol::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

/// The maximum number of concurrent dials to one node. The limit is per node, so an unreachable
/// node doesn't delay dials to other nodes.
const MAX_DIALS: usize = 2;
/// How long a client waits for its turn to dial a node. If the turn doesn't come in time, the dial
/// fails, since the client may not need the connection any more.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two member discoveries.
pub(super) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// The limits on dials and member discoveries that [frugal](crate::Client::frugal) clients share.
///
/// These clients must also share one `Affiliation`, which records their cluster and its roster.
/// Only one client runs a discovery, and the others get its result from there.
#[derive(Debug, Default)]
pub struct Crowd {
    dials: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    discovering: tokio::sync::Mutex<()>,
}

impl Crowd {
    /// Waits for a turn to dial `node`. The turn lasts until the permit is dropped. Returns `None`
    /// after `TURN_TIMEOUT`.
    pub(super) async fn turn_to_dial(&self, node: NodeId) -> Option<OwnedSemaphorePermit> {
        let permits = {
            let mut dials = self.dials.lock();
            Arc::clone(dials.entry(node).or_insert_with(|| Arc::new(Semaphore::new(MAX_DIALS))))
        };
        timeout(TURN_TIMEOUT, permits.acquire_owned()).await.ok()?.ok()
    }

    /// Runs a member discovery, unless another client is running one or has just finished one.
    pub(super) async fn discover(&self, discovery: impl Future<Output = ()>) {
        if let Ok(_alone) = self.discovering.try_lock() {
            discovery.await;
            sleep(DISCOVERY_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use synod_protocol::LearnerId;

    use super::*;

    #[tokio::test]
    async fn i14_a_crowd_makes_few_handshakes_at_once() {
        let crowd = Crowd::default();
        let turn = |id| crowd.turn_to_dial(LearnerId(id).into()).now_or_never().flatten();
        let held = Vec::from_iter((0..9).map_while(|_| turn(1)));
        assert_eq!(held.len(), MAX_DIALS);
        assert!(turn(2).is_some());
        drop(held);
        assert!(turn(1).is_some());

        let mut first = Box::pin(crowd.discover(std::future::pending()));
        assert!(first.as_mut().now_or_never().is_none());
        crowd.discover(async { panic!("I14: two discoveries run at once") }).await;
    }
}
