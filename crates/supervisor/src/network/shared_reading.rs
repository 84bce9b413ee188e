//! A slow reading of the system's state, which all tasks that wait for it share.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// The latest reading, and when it began.
#[derive(Default)]
pub(super) struct SharedReading<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T: Send + Sync + 'static> SharedReading<T> {
    /// A reading that began after `time`. If there is none, `read` makes one, and may block. The
    /// result is None if the runtime is shutting down.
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
