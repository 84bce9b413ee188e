//! The processes of a system under test, and their resource usage as the kernel reports it.
//!
//! A process is killed when its handle is dropped. Linux only: everything is read from `/proc`.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use procfs_core::FromRead;
use procfs_core::process::{Stat, Status};
use synod_supervisor::local_cluster::OwnedProcess;

/// The kind of a process in the system under test. Costs are reported for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProcessKind {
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
    pub(crate) fn name(self) -> &'static str {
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
pub(crate) struct Process {
    /// The kind of process.
    pub(crate) part: ProcessKind,
    child: OwnedProcess,
}

impl Process {
    /// Starts `command`, with its output in `log`.
    ///
    /// # Errors
    /// If it can't be started.
    pub(crate) fn start(kind: ProcessKind, mut command: Command, log: &Path) -> Result<Process> {
        let file = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
        command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file);
        Process::spawn(kind, command)
    }

    /// Starts `command`, whose input and output are set up already.
    pub(crate) fn spawn(kind: ProcessKind, mut command: Command) -> Result<Process> {
        let child = OwnedProcess::spawn(&mut command)
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(Process { part: kind, child })
    }

    /// Its process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.pid()
    }
}

/// Resources that a process has used since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// CPU time in microseconds, with the resolution of the kernel's tick.
    pub(crate) cpu_us: u64,
    /// Current RSS, in bytes.
    pub(crate) resident_bytes: u64,
    /// Voluntary context switches: how often one of its threads waited for messages, the disk, or
    /// another thread.
    pub(crate) waits: u64,
}

impl Usage {
    /// The usage of process `pid`. Numbers that can't be read are 0.
    pub(crate) fn of(pid: u32) -> Usage {
        let Ok(stat) = Stat::from_file(format!("/proc/{pid}/stat")) else { return Usage::default() };
        let tick_us = 1_000_000 / rustix::param::clock_ticks_per_second().max(1);
        let page = rustix::param::page_size() as u64;
        Usage {
            cpu_us: (stat.utime + stat.stime) * tick_us,
            resident_bytes: stat.rss * page,
            waits: waits(pid),
        }
    }

    /// The usage since `before`. Memory is as it is now.
    pub(crate) fn since(self, before: Usage) -> Usage {
        Usage {
            cpu_us: self.cpu_us.saturating_sub(before.cpu_us),
            resident_bytes: self.resident_bytes,
            waits: self.waits.saturating_sub(before.waits),
        }
    }

    /// The sum of both.
    pub(crate) fn plus(self, other: Usage) -> Usage {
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
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads
        .filter_map(|thread| Status::from_file(thread.path().join("status")).ok()?.voluntary_ctxt_switches)
        .sum()
}

/// The bytes that all processes have written to the disk of `path` since the machine's start. (The
/// kernel's numbers for one process count whole pages in memory: many times what reaches the disk.)
pub(crate) fn disk_written_bytes(path: &Path) -> Option<u64> {
    let device = rustix::fs::stat(path).ok()?.st_dev;
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    Some(stat.split_whitespace().nth(6)?.parse::<u64>().ok()? * 512)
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
