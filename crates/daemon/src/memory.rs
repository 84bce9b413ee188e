//! The memory of a process that runs roles or a gateway.

use synod_console::memory::MemoryGauge;
use synod_link::host;
use synod_protocol::Cluster;
use synod_protocol::cluster::Settings;

/// The memory that a process needs without any responses.
const BASE_MEMORY_BYTES: u64 = 64 << 20;
/// Responses may take a third of the rest. The budget counts their data, which is in memory twice
/// while it is encoded.
const MEMORY_PER_DATA_BYTE: u64 = 3 * 2;
/// The smallest budget. The largest value fits into it.
const MIN_BUDGET_BYTES: u64 = 8 << 20;

/// The bytes of data that the responses in flight may have, in a process with this memory limit.
pub fn response_budget_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(BASE_MEMORY_BYTES) / MEMORY_PER_DATA_BYTE).max(MIN_BUDGET_BYTES)
}

/// The gauge of this process. Virtual hosts share a process, and their runs must repeat, so they
/// know only the setting.
pub fn memory_gauge(settings: &Settings) -> MemoryGauge {
    if host::is_virtual() {
        MemoryGauge::unmeasured(settings.memory_bytes)
    } else {
        MemoryGauge::new(settings.memory_bytes)
    }
}

/// Shrinks the caches and buffers whose sizes aren't given, if this process has little memory.
pub fn fit_to_memory(cluster: &mut Cluster, settings: &Settings) {
    settings.fit_tuning(&mut cluster.tuning, memory_gauge(settings).usage().limit_bytes);
}
