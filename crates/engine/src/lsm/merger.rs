//! Merges a store's tables on another thread, so that checkpoints can [pass](super::write_lock).

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use super::error::EngineError;
use super::flush::Flusher;

/// How long [`Merger::advance`] blocks, and so how long a checkpoint waits for it.
const STEP: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Merger {
    /// The mutex only keeps the owner `Sync`.
    running: Option<Mutex<Receiver<Result<bool, EngineError>>>>,
    /// Whether a checkpoint was written since the running merge began.
    is_passed: bool,
}

impl Merger {
    /// Begins a merge, or waits a moment for the running one. Returns true if there may be more
    /// to do.
    pub(super) fn advance(&mut self, store: &Flusher, free_bytes: u64) -> Result<bool, EngineError> {
        let Some(running) = self.running.as_mut().and_then(|it| it.get_mut().ok()) else {
            let (done, running) = channel();
            let merged = store.clone();
            let work = move || {
                let result = merged.compact_lazily(free_bytes);
                drop(merged);
                drop(done.send(result));
            };
            if std::thread::Builder::new().name("merges".into()).spawn(work).is_err() {
                return store.compact();
            }
            self.running = Some(running.into());
            self.is_passed = false;
            return Ok(true);
        };
        match running.recv_timeout(STEP) {
            Err(RecvTimeoutError::Timeout) => Ok(true),
            ended => {
                self.running = None;
                Ok(ended.expect("a panic ends the process")? || self.is_passed)
            }
        }
    }

    pub(super) fn on_checkpoint(&mut self) {
        self.is_passed = true;
    }

    /// Waits for the running merge.
    pub(super) fn finish(&mut self) -> Result<bool, EngineError> {
        self.running.take().and_then(|running| running.into_inner().ok()?.recv().ok()).unwrap_or(Ok(false))
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        // The next start meets a lasting failure again.
        let _ = self.finish();
    }
}
