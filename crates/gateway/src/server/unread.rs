//! What is left of a request that was refused before it was read.
//!
//! Many clients and proxies read a response only after they have sent everything, and lose it if
//! their stream is reset or their connection closed. So the rest is read and dropped.

use std::time::Duration;

use synod_link::host;
use tokio::time::timeout;

/// How long the response waits for the end of its request.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
/// How long the request may go on.
const LINGER: Duration = Duration::from_secs(30);

/// Runs `drain`, and waits for it up to `patience`.
pub(super) async fn discard(drain: impl Future<Output = ()> + Send + 'static, patience: Duration) {
    // After the timeout, the task goes on draining by itself.
    let _ = timeout(patience, host::spawn(timeout(LINGER, drain))).await;
}
