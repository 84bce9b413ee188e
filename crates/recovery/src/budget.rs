//! Which states a recovery loads into memory. The others go into temporary stores on disk.
//!
//! It holds two states at once, and the votes.

use synod_console::memory::MemoryGauge;
use synod_engine::lsm;
use synod_protocol::metamorphic::Cap;

/// The most for a backup in memory, and for the cache of a store, in bytes.
const MAX_BACKUP_BYTES: Cap<u64> = Cap::size(256 << 20, 1..=2_000);
const MAX_CACHE_BYTES: u64 = 256 << 20;

/// The memory of a recovery, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget(pub(crate) u64);

impl Budget {
    pub(crate) fn of_process() -> Budget {
        Budget(MemoryGauge::of_tool().usage().limit_bytes)
    }

    /// Whether there is room for a state that takes this much memory.
    pub(crate) fn holds_state(self, memory_bytes: u64) -> bool {
        memory_bytes <= self.0 / 4
    }

    /// The same for a backup of this size. Tiny keys take several times their bytes.
    pub(crate) fn holds_backup(self, bytes: u64) -> bool {
        bytes <= MAX_BACKUP_BYTES.get() && self.holds_state(4 * bytes)
    }

    /// The options of a temporary store, of which each survivor may have one.
    pub(crate) fn store_options(self) -> lsm::Options {
        lsm::Options::with_cache(MAX_CACHE_BYTES.min(self.0 / 32))
    }
}
