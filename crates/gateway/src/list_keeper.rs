//! Keeps a *list* (a paginated read of a key range at one revision) alive while the gateway isn't
//! reading its pages, for example because the client is slow.
//!
//! A learner retains the revision of a list for only a few seconds after each page. After that, a
//! compaction could make the list fail. A `ListKeeper` prevents this by sending keep-alives.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use synod_client::List;
use synod_link::host;
use synod_protocol::Cluster;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// How long the keep-alives continue while the list makes no progress.
const MAX_STALL: Duration = Duration::from_secs(3_600);

/// Sends periodic keep-alives for a list to its learner, until this value is dropped.
pub(crate) struct ListKeeper {
    /// The list's position, and the time at which the list reached it.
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
                let (list, since) = shared.lock().clone();
                if since.elapsed() < MAX_STALL {
                    // If a keep-alive fails, the learner may still be able to read the next page
                    // from its history. If not, that read reports the error.
                    drop(list.keep_alive().await);
                }
            }
        });
        ListKeeper { place, task }
    }

    /// Call this after reading a page. It moves the keeper to the list's current position, and
    /// restarts the `MAX_STALL` timer.
    pub(crate) fn follow(&self, list: &List) {
        *self.place.lock() = (Arc::new(list.bookmark()), Instant::now());
    }
}

impl Drop for ListKeeper {
    fn drop(&mut self) {
        self.task.abort();
    }
}
