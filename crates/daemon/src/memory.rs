//! Sizes the caches and the buffers of a process according to its memory limit.

use synod_console::memory::MemoryGauge;
use synod_link::host;
use synod_protocol::Cluster;
use synod_protocol::cluster::Settings;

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
