//! Per-key FIFO queues in which a client's conflicting transactions wait for their next attempt.
//!
//! If N transactions on one key retried concurrently, only one of them would succeed in each round.
//! They would make about N²/2 attempts in total, and one of them could lose every time. With a
//! queue, they take turns, and each needs only one more attempt unless other clients interfere.
//!
//! The queues are only an optimization, and can't cause a deadlock. A turn ends after
//! `MAX_ATTEMPT_TIME`, even if the transaction is slow, waits for another transaction, or isn't
//! polled.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use synod_link::host::Spawner;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// The maximum time for which a transaction can block the next transaction in its queue.
const MAX_ATTEMPT_TIME: Duration = Duration::from_millis(500);

/// A queue is a fair mutex. The transaction that holds the mutex may run.
type Queue = tokio::sync::Mutex<()>;

#[derive(Debug, Default)]
pub(crate) struct RetryQueues(Mutex<BTreeMap<Bytes, Weak<Queue>>>);

impl RetryQueues {
    fn queues(&self) -> MutexGuard<'_, BTreeMap<Bytes, Weak<Queue>>> {
        self.0.lock()
    }

    /// Whether a transaction waits or runs in the queue of this key.
    pub(crate) fn is_in_use(&self, key: &[u8]) -> bool {
        self.queues().get(key).is_some_and(|queue| queue.strong_count() > 0)
    }

    /// Waits for a turn in the queue of this key. Dropping the result ends the turn.
    pub(crate) async fn turn(&self, key: Bytes, runtime: &Spawner) -> JoinSet<()> {
        let (queue, (begin, begun), mut turn) = (self.get_or_create(key), oneshot::channel(), JoinSet::new());
        let hold = async move {
            let _head = queue.lock().await;
            let _gone = begin.send(());
            tokio::time::sleep(MAX_ATTEMPT_TIME).await;
        };
        runtime.spawn_in(&mut turn, hold);
        // If the runtime has stopped, ignore the error here. The transaction's next request will
        // fail.
        let _stopped = begun.await;
        turn
    }

    /// Returns the queue of this key, and creates it if necessary.
    fn get_or_create(&self, key: Bytes) -> Arc<Queue> {
        let mut queues = self.queues();
        queues.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::default();
            queues.insert(key, Arc::downgrade(&queue));
            queue
        })
    }
}
