//! Measures this process's memory limit and memory use.
//!
//! Several limits apply, and each counts different memory. The machine's RAM and a cgroup limit
//! count resident pages. `RLIMIT_DATA` also counts stacks and the memory that the allocator
//! retains, and `RLIMIT_AS` counts every mapping.
//!
//! This module reports a single limit, the smallest one. But the process may be closer to reaching
//! one of the other limits, so the reported use is `min(limit) - min(free)`, over all limits. For
//! example, if 30 of 100 MB are used under one limit and 180 of 200 MB under another, only 20 MB
//! are free. The module then reports that 80 of 100 MB are used.
//!
//! Servers run only on Linux, so nothing is measured on other systems.

#[cfg(target_os = "linux")]
mod allocator;
mod budget;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod trimming;

pub use budget::response_budget_bytes;
use synod_protocol::cluster::{Override, Settings};

/// The environment variable for the setting `memory_bytes`, which overrides the system's limits.
const VARIABLE: &str = "SYNOD_MEMORY_BYTES";

/// A memory limit, and how much of it is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The limit, or `u64::MAX` if there is no limit.
    pub limit_bytes: u64,
    /// The memory that the process uses.
    pub used_bytes: u64,
}

/// Measures the memory of this process.
#[derive(Clone, Debug)]
pub struct MemoryGauge {
    /// The setting `memory_bytes`.
    given_bytes: Option<u64>,
    #[cfg(target_os = "linux")]
    system: Option<linux::System>,
}

impl MemoryGauge {
    /// Creates a gauge. If `given_bytes` is set, it overrides the system's limits.
    pub fn new(given_bytes: Option<u64>) -> MemoryGauge {
        MemoryGauge {
            given_bytes,
            #[cfg(target_os = "linux")]
            system: Some(linux::System::new()),
        }
    }

    /// Creates a gauge for a command-line tool. The setting `memory_bytes` comes only from the
    /// environment variable `SYNOD_MEMORY_BYTES`.
    pub fn of_tool() -> MemoryGauge {
        MemoryGauge::new(environment_override().and_then(|it| it.value.trim().parse().ok()))
    }

    /// Creates a gauge that doesn't query the system. It reports `given_bytes` as the limit, and a
    /// use of 0.
    pub fn unmeasured(given_bytes: Option<u64>) -> MemoryGauge {
        MemoryGauge {
            given_bytes,
            #[cfg(target_os = "linux")]
            system: None,
        }
    }

    /// Rereads the machine's RAM and the cgroup limits, because a container may be resized while it
    /// runs.
    pub fn refresh(&mut self) {
        #[cfg(target_os = "linux")]
        self.system.iter_mut().for_each(linux::System::refresh);
    }

    /// Returns the limit and the current use. This costs a few system calls.
    pub fn usage(&self) -> Usage {
        #[cfg(target_os = "linux")]
        if let Some(system) = &self.system {
            return system.usage(self.given_bytes);
        }
        Usage { limit_bytes: self.given_bytes.unwrap_or(u64::MAX), used_bytes: 0 }
    }

    /// Returns the resident memory. Unlike an rlimit, it doesn't count the memory that the
    /// allocator has returned to the kernel and can use again.
    pub fn resident_bytes(&self) -> u64 {
        #[cfg(target_os = "linux")]
        if let Some(system) = &self.system {
            return system.usage(Some(u64::MAX)).used_bytes;
        }
        0
    }

    /// Tells [`release_freed_memory`](Self::release_freed_memory) that something waits for it.
    pub fn hasten_release(&self) {
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        trimming::hasten();
    }

    /// Makes glibc's allocator return freed memory to the kernel whenever the process is close to
    /// its limit, until the future is dropped. Returns at once if there is nothing to measure.
    pub async fn release_freed_memory(self) {
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        if self.system.is_some() {
            trimming::run(self).await;
        }
    }
}

/// Tunes the allocator for the memory limit and the cores. This may re-execute the program, so call
/// it before the program does anything that must not happen twice.
pub fn fit_allocator() {
    #[cfg(target_os = "linux")]
    allocator::restart_with_settings(MemoryGauge::of_tool().usage().limit_bytes);
}

/// Returns the value of `SYNOD_MEMORY_BYTES` as an override of the setting `memory_bytes`. This is
/// for programs, such as the gateway, that don't read all tuning settings from the environment.
pub fn environment_override() -> Option<Override> {
    let value = std::env::var_os(VARIABLE).filter(|value| !value.is_empty())?.to_string_lossy().into_owned();
    Some(Override { source_name: VARIABLE.into(), key: Settings::MEMORY_KEY.into(), value })
}
