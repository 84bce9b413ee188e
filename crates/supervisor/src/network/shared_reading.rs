//! Lets concurrent tasks share the result of a slow, blocking read of the system's state, such as a
//! scan of `/proc`, so that each task doesn't have to repeat it.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// The result of the latest read, and the time at which that read began.
#[derive(Default)]
pub(super) struct SharedReading<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T: Send + Sync + 'static> SharedReading<T> {
    /// Returns the result of a read that began after `time`. If the latest read is older, this
    /// calls `read`, which may block. Returns `None` if the runtime is shutting down.
    pub(super) async fn after(
        &self,
        time: Instant,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<Arc<T>> {
        let mut latest = self.0.lock().await;
        if let Some((begun_at, reading)) = &*latest
            && *begun_at > time
        {
            return Some(Arc::clone(reading));
        }

        let begun_at = Instant::now();
        let reading = Arc::new(spawn_blocking(read).await.ok()?);
        *latest = Some((begun_at, Arc::clone(&reading)));
        Some(reading)
    }
}
