//! Keeps a list's revision at its learner while the gateway reads no page of it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod_client::List;
use synod_link::host;
use synod_protocol::Cluster;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::util::lock;

/// How long a client may stall and keep its revision.
const MAX_STALL: Duration = Duration::from_secs(3_600);

/// Reminds the learner of a list's place, until this is dropped.
pub(crate) struct ListKeeper {
    /// The place, and when the list has reached it.
    place: Arc<Mutex<(Arc<List>, Instant)>>,
    task: JoinHandle<()>,
}

impl ListKeeper {
    pub(crate) fn new(cluster: &Cluster, list: &List) -> ListKeeper {
        let period = Duration::from_millis(cluster.tuning.snapshot_keep_ms.div_ceil(4).max(1));
        let place = Arc::new(Mutex::new((Arc::new(list.bookmark()), Instant::now())));
        let shared = Arc::clone(&place);
        let task = host::spawn(async move {
            loop {
                sleep(period).await;
                let (list, since) = lock(&shared).clone();
                if since.elapsed() < MAX_STALL {
                    // If this fails, the next page comes from the history, or fails too.
                    drop(list.keep_alive().await);
                }
            }
        });
        ListKeeper { place, task }
    }

    /// Keeps the place that the list has reached meanwhile.
    pub(crate) fn follow(&self, list: &List) {
        *lock(&self.place) = (Arc::new(list.bookmark()), Instant::now());
    }
}

impl Drop for ListKeeper {
    fn drop(&mut self) {
        self.task.abort();
    }
}
