//! Slows a learner down when the disk can't keep up with its history, like RocksDB's write stalls.
//! The learner queues the history's changes in *pages*, and another thread writes them. Without
//! waiting, the learner would have to let the queue grow without bound, or drop pages that an
//! archive may need (invariants I14 and I23 of the specification).
//!
//! When the queue reaches half of its limit, the learner finishes the current slot and then stops
//! applying, but keeps serving its clients. It blocks in the middle of a slot only if that single
//! slot fills the other half.
//!
//! A disk that is full or hangs must not stop the learner forever. So the learner has a budget of
//! waiting time, which is refilled when the writer makes progress. When the budget is used up, the
//! learner drops pages instead of waiting.

/// The limit on the queued bytes. The learner starts waiting at half of the limit. Once its budget
/// is used up, it drops the oldest pages to stay within the limit.
pub(super) const MAX_PENDING_BYTES: u64 = 64 << 20;
/// The limit in a process with little memory. The largest possible change, with its old and its new
/// value, fits into half of this limit.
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
