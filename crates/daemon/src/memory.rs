//! Sizes the caches, the buffers and the response budget of a process according to its memory
//! limit. The response budget limits the data in all responses that are in flight.

use synod_console::memory::MemoryGauge;
use synod_link::host;
use synod_protocol::Cluster;
use synod_protocol::cluster::Settings;

/// The memory that a process needs apart from its responses.
const BASE_MEMORY_BYTES: u64 = 64 << 20;
/// The memory above `BASE_MEMORY_BYTES` is divided by this number to get the response budget.
/// Responses may use a third of that memory, and a response's data is in memory twice while it is
/// encoded.
const MEMORY_PER_DATA_BYTE: u64 = 3 * 2;
/// The smallest response budget. It is large enough for the largest value.
const MIN_BUDGET_BYTES: u64 = 8 << 20;

/// The total bytes of data that responses in flight may contain, in a process with this memory
/// limit. For example, a limit of 256 MiB gives (256 - 64) / 6 = 32 MiB.
pub fn response_budget_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(BASE_MEMORY_BYTES) / MEMORY_PER_DATA_BYTE).max(MIN_BUDGET_BYTES)
}

/// The gauge that reports this process's memory use and limit. In a virtual-time test, the gauge
/// only reports the `memory_bytes` setting and measures nothing, because all simulated hosts share
/// one process, and the test must be deterministic.
pub fn memory_gauge(settings: &Settings) -> MemoryGauge {
    if host::is_virtual() {
        MemoryGauge::unmeasured(settings.memory_bytes)
    } else {
        MemoryGauge::new(settings.memory_bytes)
    }
}

/// Shrinks the caches and buffers whose sizes aren't configured explicitly, if this process has
/// little memory.
pub fn fit_to_memory(cluster: &mut Cluster) {
    let limit_bytes = memory_gauge(&cluster.settings).usage().limit_bytes;
    cluster.settings.fit_tuning(&mut cluster.tuning, limit_bytes);
}
