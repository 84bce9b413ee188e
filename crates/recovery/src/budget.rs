//! Decides which states a recovery loads into memory. Larger states are loaded into temporary
//! stores on disk.
//!
//! A recovery holds two states and the votes at the same time, so one state may use a quarter of
//! the memory.

use synod_console::memory::MemoryGauge;
use synod_engine::lsm;
use synod_protocol::metamorphic::Cap;

/// The size of the largest backup that is loaded into memory.
const MAX_BACKUP_BYTES: Cap<u64> = Cap::size(256 << 20, 1..=2_000);
/// The maximum size of a temporary store's cache.
const MAX_CACHE_BYTES: u64 = 256 << 20;

/// The memory that a recovery may use, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget(pub(crate) u64);

impl Budget {
    pub(crate) fn of_process() -> Budget {
        Budget(MemoryGauge::of_tool().usage().limit_bytes)
    }

    /// Whether a state that needs `memory_bytes` may be loaded into memory.
    pub(crate) fn holds_state(self, memory_bytes: u64) -> bool {
        memory_bytes <= self.0 / 4
    }

    /// Whether a backup of this size may be loaded into memory. Very small keys need several times
    /// as much space in memory as in the backup.
    pub(crate) fn holds_backup(self, bytes: u64) -> bool {
        bytes <= MAX_BACKUP_BYTES.get() && self.holds_state(4 * bytes)
    }

    /// The options of a temporary store. Its cache is small because every survivor may have its own
    /// store.
    pub(crate) fn store_options(self) -> lsm::Options {
        lsm::Options::with_cache(MAX_CACHE_BYTES.min(self.0 / 32))
    }
}
