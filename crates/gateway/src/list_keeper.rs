//! Keeps a list's revision at its learner while the gateway reads no page of it.

use std::time::Duration;

use synod_client::List;
use synod_protocol::Cluster;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Knows when the learner must next hear of a list.
pub(crate) struct ListKeeper(Interval);

impl ListKeeper {
    pub(crate) fn new(cluster: &Cluster) -> ListKeeper {
        let period = Duration::from_millis(cluster.tuning.snapshot_keep_ms.div_ceil(4).max(1));
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ListKeeper(ticks)
    }

    /// Keeps `list` alive until `work` is done.
    pub(crate) async fn keep_during<T>(&mut self, list: &List, work: impl Future<Output = T>) -> T {
        let keep = async {
            loop {
                self.0.tick().await;
                // If this fails, the next page comes from the history, or fails too.
                drop(list.keep_alive().await);
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = keep => never,
        }
    }
}
