//! How much memory this process may use, and how much of it is taken.
//!
//! Each limit counts something else. The machine and a cgroup count resident pages, `RLIMIT_DATA`
//! also stacks and what the allocator keeps, and `RLIMIT_AS` every mapping. So the limit is the
//! least of them, and the use follows from the one that leaves the least room. Servers run only on
//! Linux; elsewhere nothing is measured.

#[cfg(target_os = "linux")]
mod allocator;
#[cfg(target_os = "linux")]
mod linux;

use synod_protocol::cluster::{Override, Settings};

/// The variable of the setting that replaces the system's limits.
const VARIABLE: &str = "SYNOD_MEMORY_BYTES";

/// A limit, and how much of it is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// `u64::MAX` if there is none.
    pub limit_bytes: u64,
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
    /// `given_bytes` replaces the system's limits.
    pub fn new(given_bytes: Option<u64>) -> MemoryGauge {
        MemoryGauge {
            given_bytes,
            #[cfg(target_os = "linux")]
            system: Some(linux::System::new()),
        }
    }

    /// For a tool, which takes the setting only from its environment.
    pub fn of_tool() -> MemoryGauge {
        MemoryGauge::new(environment_override().and_then(|it| it.value.trim().parse().ok()))
    }

    /// A gauge that knows nothing but the setting.
    pub fn unmeasured(given_bytes: Option<u64>) -> MemoryGauge {
        MemoryGauge {
            given_bytes,
            #[cfg(target_os = "linux")]
            system: None,
        }
    }

    /// Reads the limits of machine and cgroup again: a container may be resized while it runs.
    pub fn refresh(&mut self) {
        #[cfg(target_os = "linux")]
        self.system.iter_mut().for_each(linux::System::refresh);
    }

    /// Takes a few system calls.
    pub fn usage(&self) -> Usage {
        #[cfg(target_os = "linux")]
        if let Some(system) = &self.system {
            return system.usage(self.given_bytes);
        }
        Usage { limit_bytes: self.given_bytes.unwrap_or(u64::MAX), used_bytes: 0 }
    }
}

/// Fits the allocator to the memory. Call it before the program has done anything that can't be
/// repeated: it may begin again.
pub fn fit_allocator() {
    #[cfg(target_os = "linux")]
    allocator::restart_with_settings(MemoryGauge::of_tool().usage().limit_bytes);
}

/// The setting in the environment, for a program that takes no tuning from there.
pub fn environment_override() -> Option<Override> {
    let value = std::env::var_os(VARIABLE)?.to_string_lossy().into_owned();
    Some(Override { source_name: VARIABLE.into(), key: Settings::MEMORY_KEY.into(), value })
}
