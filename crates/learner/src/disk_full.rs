//! Exponential backoff for a write that found the disk full. Checkpoints and the snapshot receiver
//! retry automatically, so an operator only has to free some space.

use std::time::Duration;

use synod_protocol::Backoff;

/// The delay before a retry.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DiskFullBackoff {
    /// The time between the last attempt and the next. `None` unless the last attempt found the
    /// disk full.
    delay: Option<Duration>,
}

impl DiskFullBackoff {
    /// Whether the last attempt found the disk full.
    pub(crate) fn is_full(&self) -> bool {
        self.delay.is_some()
    }

    /// Records that an attempt found the disk full. Returns true if the previous attempt didn't.
    pub(crate) fn on_full(&mut self) -> bool {
        let before = self.delay;
        self.delay = Some(before.map_or(BACKOFF.delay(0), |delay| BACKOFF.double(delay)));
        before.is_none()
    }

    /// Records that an attempt succeeded. Returns true if the previous attempt found the disk full.
    pub(crate) fn on_success(&mut self) -> bool {
        self.delay.take().is_some()
    }

    /// Milliseconds until the next attempt.
    pub(crate) fn retry_ms(&self) -> u64 {
        self.delay.unwrap_or(BACKOFF.delay(0)).as_millis() as u64
    }
}
