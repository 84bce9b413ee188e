//! Drains the rest of a request that was rejected before its body was read.
//!
//! Many clients and proxies read the response only after they have sent the whole request. They
//! lose the response if their stream is reset or their connection is closed first. The gateway
//! therefore reads and discards the rest of the request.

use std::time::Duration;

use synod_link::host;
use tokio::time::timeout;

/// The longest time for which a response is held back while the rest of its request is drained.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// Maximum time for which a request is drained.
const LINGER: Duration = Duration::from_secs(30);

/// Spawns `drain` as a task, and waits at most `patience` for it to finish.
pub(super) async fn discard(drain: impl Future<Output = ()> + Send + 'static, patience: Duration) {
    // After this timeout, the task keeps draining in the background.
    let _ = timeout(patience, host::spawn(timeout(LINGER, drain))).await;
}
