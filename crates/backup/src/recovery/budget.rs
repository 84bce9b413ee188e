//! Decides whether a disaster recovery may load a surviving state into memory. A state that is too
//! large is loaded into a temporary store on disk instead.
//!
//! One state may use only a quarter of the memory, because a recovery holds two states and the
//! acceptors' votes at the same time.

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

    /// Whether a backup of this size may be loaded into memory. The loaded state is assumed to be
    /// four times as large as the backup, because very small keys take several times more space in
    /// memory than in a backup.
    pub(crate) fn holds_backup(self, bytes: u64) -> bool {
        bytes <= MAX_BACKUP_BYTES.get() && self.holds_state(4 * bytes)
    }

    /// The options of a temporary store. Its cache is small, because a store may be open for each
    /// surviving state at the same time.
    pub(crate) fn store_options(self) -> lsm::Options {
        lsm::Options::with_cache(MAX_CACHE_BYTES.min(self.0 / 32))
    }
}
