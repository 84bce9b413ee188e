//! The queues in which a client's conflicting transactions wait to run again, one for each key.
//!
//! If N transactions on one key retried at once, they would make about N²/2 attempts, and one could
//! lose every time. In a FIFO queue, each needs one more attempt unless other clients interfere.
//! Safety doesn't depend on the queues.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;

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

    /// The queue of this key.
    pub(crate) fn of(&self, key: Bytes) -> Arc<Queue> {
        let mut queues = self.queues();
        queues.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::default();
            queues.insert(key, Arc::downgrade(&queue));
            queue
        })
    }
}
