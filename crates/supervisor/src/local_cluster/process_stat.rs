//! Reads the parent, the state and the start time of a process from `/proc/PID/stat`. See
//! proc_pid_stat(5).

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
        let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let fields = Vec::from_iter(text.rsplit_once(") ")?.1.split(' '));
        let state = *fields.first()?;

        // A process is shown as a zombie once its main thread has exited. But it keeps its files
        // and locks until its last thread has exited, so it counts as alive until then.
        let threads: u32 = fields.get(17)?.parse().ok()?;
        if matches!(state, "Z" | "X") && threads <= 1 {
            return None;
        }

        Some(ProcessStat {
            pid,
            parent: fields.get(1)?.parse().ok()?,
            is_stopped: matches!(state, "T" | "t"),
            started: fields.get(19)?.parse().ok()?,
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
