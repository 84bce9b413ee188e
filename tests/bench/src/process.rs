//! The processes of a system under test, and their resource usage as the kernel reports it.
//!
//! A process is killed when its handle is dropped. Linux only: everything is read from `/proc`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use synod_supervisor::local_cluster::OwnedProcess;

/// The kind of a process in the system under test. Costs are reported for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProcessKind {
    /// Votes on values.
    Acceptor,
    /// Puts commands in order.
    Proposer,
    /// Holds the state.
    Learner,
    /// Serves etcd's API.
    Gateway,
    /// A member of an etcd cluster.
    Member,
    /// The load generator itself.
    Client,
}

impl ProcessKind {
    /// Its name in a result.
    pub fn name(self) -> &'static str {
        match self {
            ProcessKind::Acceptor => "acceptors",
            ProcessKind::Proposer => "proposers",
            ProcessKind::Learner => "learners",
            ProcessKind::Gateway => "gateway",
            ProcessKind::Member => "members",
            ProcessKind::Client => "client",
        }
    }
}

/// A process of the system under test. Dropping this kills it.
#[derive(Debug)]
pub struct Process {
    /// The kind of process.
    pub part: ProcessKind,
    /// Its number among the processes of its kind.
    pub id: usize,
    child: OwnedProcess,
}

impl Process {
    /// Starts `command`, with its output in `log`.
    ///
    /// # Errors
    /// If it can't be started.
    pub fn start(kind: ProcessKind, id: usize, mut command: Command, log: &Path) -> Result<Process> {
        let file = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
        command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file);
        Process::spawn(kind, id, command)
    }

    /// Starts `command`, whose input and output are set up already.
    pub(crate) fn spawn(kind: ProcessKind, id: usize, mut command: Command) -> Result<Process> {
        let child = OwnedProcess::spawn(&mut command)
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(Process { part: kind, id, child })
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.pid()
    }

    /// The process's peak RSS, in bytes.
    pub(crate) fn peak_rss_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let kib =
            status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        kib.unwrap_or(0_u64) << 10
    }

    /// Whether it has ended by itself.
    pub fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Pauses the process until [`Process::resume`]. Does nothing if it has exited.
    pub fn pause(&self) {
        self.child.pause();
    }

    /// Resumes the process.
    pub fn resume(&self) {
        self.child.resume();
    }

    /// Waits up to `timeout` for the process to exit by itself. Returns whether it did.
    pub(crate) async fn exits_within(&mut self, timeout: Duration) -> bool {
        matches!(self.child.wait(timeout).await, Ok(Some(_)))
    }
}

/// Resources that a process has used since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time in microseconds, with the resolution of the kernel's tick.
    pub cpu_us: u64,
    /// Current RSS, in bytes.
    pub resident_bytes: u64,
    /// Voluntary context switches: how often one of its threads waited for messages, the disk, or
    /// another thread.
    pub waits: u64,
}

impl Usage {
    /// The usage of process `pid`. Numbers that can't be read are 0.
    pub fn of(pid: u32) -> Usage {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The name, in parentheses, may contain anything. The fields after it are numbers.
        let fields: Vec<&str> =
            stat.rsplit_once(')').map_or_else(Vec::new, |(_, rest)| rest.split_whitespace().collect());
        let field = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
        let tick_us = 1_000_000 / rustix::param::clock_ticks_per_second().max(1);
        let page = rustix::param::page_size() as u64;
        Usage {
            cpu_us: (field(11) + field(12)) * tick_us,
            resident_bytes: field(21) * page,
            waits: waits(pid),
        }
    }

    /// The usage since `before`. Memory is as it is now.
    pub fn since(self, before: Usage) -> Usage {
        Usage {
            cpu_us: self.cpu_us.saturating_sub(before.cpu_us),
            resident_bytes: self.resident_bytes,
            waits: self.waits.saturating_sub(before.waits),
        }
    }

    /// The sum of both.
    pub fn plus(self, other: Usage) -> Usage {
        Usage {
            cpu_us: self.cpu_us + other.cpu_us,
            resident_bytes: self.resident_bytes + other.resident_bytes,
            waits: self.waits + other.waits,
        }
    }
}

/// The resource usage of these processes and of this one, summed by kind.
pub(crate) fn usage_by_kind(processes: &[Process]) -> BTreeMap<ProcessKind, Usage> {
    let own = (ProcessKind::Client, std::process::id());
    let mut all = BTreeMap::new();
    for (kind, pid) in processes.iter().map(|process| (process.part, process.pid())).chain([own]) {
        let sum: &mut Usage = all.entry(kind).or_default();
        *sum = sum.plus(Usage::of(pid));
    }
    all
}

/// The voluntary context switches of all threads that are still running.
fn waits(pid: u32) -> u64 {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    let of = |status: String| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        line?.trim().parse().ok()
    };
    let threads = threads.flatten();
    threads
        .filter_map(|thread| of(std::fs::read_to_string(thread.path().join("status")).unwrap_or_default()))
        .sum()
}

/// Bytes that a disk has read and written since the machine's start, for all processes. (The
/// kernel's numbers for one process count whole pages in memory: many times what reaches the disk.)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

impl DiskUsage {
    /// The usage of the disk that holds `path`; `None` if the kernel doesn't report it.
    pub(crate) fn of(path: &Path) -> Option<DiskUsage> {
        let device = rustix::fs::stat(path).ok()?.st_dev;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let stat = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        let sectors = |at: usize| stat.split_whitespace().nth(at)?.parse::<u64>().ok();
        Some(DiskUsage { read_bytes: sectors(2)? * 512, written_bytes: sectors(6)? * 512 })
    }
}

/// `count` ephemeral loopback ports that are free at this moment. They aren't claimed, so use them
/// soon.
///
/// # Errors
/// If there aren't enough.
pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Vec<TcpListener> = (0..count)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<std::io::Result<_>>()
        .context("no free ports on 127.0.0.1")?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Writes a file.
///
/// # Errors
/// If it can't be written.
pub fn write_file(path: &Path, text: &str) -> Result<()> {
    let written = File::create(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Not this process: threads of other tests end meanwhile.
    #[test]
    fn a_process_that_has_slept_and_worked_has_waited_and_used_a_core() {
        let mut child = Command::new("sh").args(["-c", "sleep 0.01; while :; do :; done"]).spawn().unwrap();
        let mut used = Usage::default();
        while used.cpu_us < 20_000 {
            used = Usage::of(child.id());
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(used.waits > 0 && used.resident_bytes > 100_000, "{used:?}");
        assert_eq!(Usage::of(u32::MAX), Usage::default());
    }
}
