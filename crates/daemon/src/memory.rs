//! The memory of a process that runs roles or a gateway.

use synod_console::memory::MemoryGauge;
use synod_link::host;
use synod_protocol::Cluster;
use synod_protocol::cluster::Settings;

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
