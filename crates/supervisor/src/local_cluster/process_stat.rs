//! Reads the parent, the state and the start time of a process from `/proc/PID/stat`. See
//! proc_pid_stat(5).

use procfs_core::FromRead;
use procfs_core::process::Stat;

/// A process that hasn't exited.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProcessStat {
    pub(crate) pid: u32,
    pub(crate) parent: u32,
    /// Whether SIGSTOP has taken effect.
    pub(crate) is_stopped: bool,
    /// The process's start time, in clock ticks since boot. It distinguishes the process from a
    /// later one that reuses its id.
    started: u64,
}

impl ProcessStat {
    /// Returns `None` if the process doesn't exist or has exited.
    pub(crate) fn read(pid: u32) -> Option<ProcessStat> {
        let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;

        // A process is shown as a zombie once its main thread has exited. But it keeps its files
        // and locks until its last thread has exited, so it counts as alive until then.
        if matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1 {
            return None;
        }

        Some(ProcessStat {
            pid,
            parent: stat.ppid.try_into().ok()?,
            is_stopped: matches!(stat.state, 'T' | 't'),
            started: stat.starttime,
        })
    }

    pub(crate) fn all() -> impl Iterator<Item = ProcessStat> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|entry| ProcessStat::read(entry.file_name().to_str()?.parse().ok()?))
    }

    pub(crate) fn is_alive(&self) -> bool {
        ProcessStat::read(self.pid).is_some_and(|now| now.started == self.started)
    }
}
