//! Backpressure from the history's writer: a learner waits for a slow disk instead of dropping
//! pages (I14, I23), like RocksDB's write stalls.
//!
//! At half of the limit on pending bytes, the learner stops between two slots, and still serves
//! its clients. Only a single slot that fills the other half makes it wait within the slot.
//!
//! A disk that is full or hangs must not stop the learner. So waiting has a budget, which the
//! writer's progress refills.

/// The limit on pending bytes. The learner waits at half of it, or else drops the oldest pages.
pub(super) const MAX_PENDING_BYTES: u64 = 64 << 20;
/// The limit with little memory. Its half holds the largest value and the one that it replaces.
pub(super) const MIN_PENDING_BYTES: u64 = 20 << 20;
/// Milliseconds of one pause within a slot.
pub(super) const PAUSE_MS: u64 = 1;
/// The budget in milliseconds while an archive needs the pages. Any progress refills it.
const ARCHIVE_BUDGET_MS: u64 = 30_000;
/// The budget in milliseconds otherwise.
const BUDGET_MS: u64 = 2_000;
/// Written bytes that refill a millisecond of that budget: a disk below 4 MB/s uses it up.
const BYTES_PER_MS: u64 = 4_000;

/// Decides whether the writer is worth waiting for.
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
    /// Charges a wait to the budget. Returns whether the learner should wait on.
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

    /// A pending page was dropped. Returns whether it is the first since the last write.
    pub(super) fn on_dropped(&mut self) -> bool {
        !std::mem::replace(&mut self.is_dropping, true)
    }
}
