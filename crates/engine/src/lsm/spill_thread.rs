//! *Spills* an overlay (writes it to a tree that has no checkpoint yet) on another thread. A
//! learner can thus receive the next part of a snapshot while the previous part is written.

use std::io;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::thread::{self, JoinHandle};

use super::error::EngineError;
use super::flush::Flusher;
use super::overlay::Overlay;

/// A spill in progress. Dropping it waits for its end, because the store's folder may be removed or
/// reopened next.
pub(super) struct SpillThread(AssertUnwindSafe<Option<JoinHandle<Result<(), EngineError>>>>);

impl SpillThread {
    pub(super) fn start(flusher: Flusher, overlay: Overlay) -> io::Result<SpillThread> {
        let thread = thread::Builder::new().name("spill".into()).spawn(move || flusher.spill(&overlay))?;
        Ok(SpillThread(AssertUnwindSafe(Some(thread))))
    }

    /// Waits for the spill, and returns its result.
    pub(super) fn finish(mut self) -> Result<(), EngineError> {
        let thread = self.0.take().expect("a spill is finished only once");
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}

impl Drop for SpillThread {
    fn drop(&mut self) {
        // The result doesn't matter, because a tree without a checkpoint is never used again.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
