//! Backpressure from the history's writer, like RocksDB's write stalls. A learner waits for a slow
//! disk, so that its memory stays bounded (I14) without dropping pages that an archive may need
//! (I23).
//!
//! When the pages that wait to be written reach half of their limit, the learner stops applying at
//! the next slot boundary, and keeps serving its clients. It blocks in the middle of a slot only if
//! that single slot fills the other half.
//!
//! A disk that is full or hangs must not stop the learner. The waiting time therefore has a budget,
//! which is refilled when the writer makes progress.

/// The limit on pending bytes. The learner starts waiting at half of the limit. If it may not wait
/// any longer, it drops the oldest pages that exceed the limit.
pub(super) const MAX_PENDING_BYTES: u64 = 64 << 20;
/// The limit in a process with little memory. Half of it fits one change with an old and a new
/// value of the largest size.
pub(super) const MIN_PENDING_BYTES: u64 = 20 << 20;
/// The length of one pause in the middle of a slot, in milliseconds.
pub(super) const PAUSE_MS: u64 = 1;
/// The waiting budget in milliseconds while an archive needs the pages. Any successful write
/// refills it completely.
const ARCHIVE_BUDGET_MS: u64 = 30_000;
/// The waiting budget in milliseconds without an archive.
const BUDGET_MS: u64 = 2_000;
/// Writing this many bytes refills one millisecond of `BUDGET_MS`. A disk that is slower than 4
/// MB/s therefore exhausts the budget.
const BYTES_PER_MS: u64 = 4_000;

/// Decides whether the learner should keep waiting for the writer.
#[derive(Default)]
pub(super) struct Backpressure {
    /// The used part of the budget.
    waited_ms: u64,
    /// Whether the last write found the disk full.
    is_disk_full: bool,
    /// Whether pages were dropped since the last write that succeeded.
    is_dropping: bool,
}

impl Backpressure {
    /// Charges a wait to the budget. Returns whether the learner should keep waiting.
    pub(super) fn may_wait(&mut self, waited_ms: u64, has_archive: bool) -> bool {
        let budget_ms = if has_archive { ARCHIVE_BUDGET_MS } else { BUDGET_MS };
        self.waited_ms = (self.waited_ms + waited_ms).min(budget_ms);
        !self.is_disk_full && self.waited_ms < budget_ms
    }

    pub(super) fn on_written(&mut self, bytes: u64, has_archive: bool) {
        let waited_ms = if has_archive { 0 } else { self.waited_ms.saturating_sub(bytes / BYTES_PER_MS) };
        *self = Backpressure { waited_ms, ..Backpressure::default() };
    }

    pub(super) fn on_write_failed(&mut self, is_disk_full: bool) {
        self.is_disk_full = is_disk_full;
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    /// Records that a pending page was dropped. Returns whether this is the first drop since the
    /// last successful write.
    pub(super) fn on_dropped(&mut self) -> bool {
        !std::mem::replace(&mut self.is_dropping, true)
    }
}
