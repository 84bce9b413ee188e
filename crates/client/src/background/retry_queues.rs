//! The queues in which a client's conflicting transactions wait to run again, one for each key.
//!
//! If N transactions on one key retried at once, they would make about N²/2 attempts, and one could
//! lose every time. In a FIFO queue, each needs one more attempt unless other clients interfere.
//! Safety doesn't depend on the queues, and neither does progress: a turn ends after a short time,
//! also if its closure is slow, waits for another transaction, or isn't polled.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use synod_link::host::Spawner;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// The longest time for which one transaction keeps the next one waiting.
const MAX_ATTEMPT_TIME: Duration = Duration::from_millis(500);

/// The transaction that holds this fair lock may run.
type Queue = tokio::sync::Mutex<()>;

#[derive(Debug, Default)]
pub(crate) struct RetryQueues(Mutex<BTreeMap<Bytes, Weak<Queue>>>);

impl RetryQueues {
    fn queues(&self) -> MutexGuard<'_, BTreeMap<Bytes, Weak<Queue>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a transaction waits or runs in the queue of this key.
    pub(crate) fn is_in_use(&self, key: &[u8]) -> bool {
        self.queues().get(key).is_some_and(|queue| queue.strong_count() > 0)
    }

    /// Waits for a turn in the queue of this key. Dropping the result ends the turn.
    pub(crate) async fn turn(&self, key: Bytes, runtime: &Spawner) -> JoinSet<()> {
        let (queue, (begin, begun), mut turn) = (self.of(key), oneshot::channel(), JoinSet::new());
        let hold = async move {
            let _head = queue.lock().await;
            let _gone = begin.send(());
            tokio::time::sleep(MAX_ATTEMPT_TIME).await;
        };
        runtime.spawn_in(&mut turn, hold);
        // If the runtime has stopped, the transaction's next call fails.
        let _stopped = begun.await;
        turn
    }

    /// The queue of this key.
    fn of(&self, key: Bytes) -> Arc<Queue> {
        let mut queues = self.queues();
        queues.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::default();
            queues.insert(key, Arc::downgrade(&queue));
            queue
        })
    }
}
