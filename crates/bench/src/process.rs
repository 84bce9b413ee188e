//! Processes that a measurement starts, and the resources that they use, as the kernel tells.
//!
//! A process is killed when its handle is dropped. Linux only: everything is read from `/proc`.

use std::fs::File;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};

/// The part that a process has in the measured system. Costs are printed for each part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// Votes on values.
    Acceptor,
    /// Puts commands in order.
    Proposer,
    /// Holds the state.
    Learner,
    /// Lets etcd's clients in.
    Gateway,
    /// Does all of this, in etcd.
    Member,
    /// The load generator itself.
    Client,
}

impl Part {
    /// Its name in a result.
    pub fn name(self) -> &'static str {
        match self {
            Part::Acceptor => "acceptors",
            Part::Proposer => "proposers",
            Part::Learner => "learners",
            Part::Gateway => "gateway",
            Part::Member => "members",
            Part::Client => "client",
        }
    }
}

/// A process started here.
#[derive(Debug)]
pub struct Started {
    /// Its part.
    pub part: Part,
    /// Its number among those of the same part, from 1.
    pub id: usize,
    child: Child,
    /// Held open: a daemon with a lifeline ends when it closes.
    _lifeline: Option<ChildStdin>,
}

impl Started {
    /// Starts `command`, with its output in `log`.
    ///
    /// # Errors
    /// If it can't be started.
    pub fn start(part: Part, id: usize, mut command: Command, log: &Path) -> Result<Started> {
        let file = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
        let program = command.get_program().to_string_lossy().into_owned();
        command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file);
        let mut child = command.spawn().with_context(|| format!("cannot start {program}"))?;
        let lifeline = child.stdin.take();
        Ok(Started { part, id, child, _lifeline: lifeline })
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The most resident memory that it has had.
    pub fn peak_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let kib =
            status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        kib.unwrap_or(0_u64) << 10
    }

    /// Whether it has ended by itself.
    pub fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Pauses it until [`Started::go_on`]. A process that has ended stays ended.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets it continue.
    pub fn go_on(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        // The id stays its own until it was waited for, which happens when this is dropped.
        let _ended = kill_process(Pid::from_child(&self.child), signal);
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        // If it has ended by itself, there is nothing to kill or to wait for.
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Resources that a process has used since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Processor time in microseconds, as exact as the kernel's tick.
    pub cpu_us: u64,
    /// Resident memory in bytes, at this moment.
    pub resident_bytes: u64,
    /// How often one of its threads gave up a core to wait: for messages, the disk, or another
    /// thread.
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

/// The sum over all its threads, without those that have ended.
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
pub struct DiskUsage {
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

impl DiskUsage {
    /// The usage of the disk that holds `path`; `None` if the kernel doesn't tell.
    pub fn of(path: &Path) -> Option<DiskUsage> {
        let device = rustix::fs::stat(path).ok()?.st_dev;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let stat = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        let sectors = |at: usize| stat.split_whitespace().nth(at)?.parse::<u64>().ok();
        Some(DiskUsage { read_bytes: sectors(2)? * 512, written_bytes: sectors(6)? * 512 })
    }
}

/// `count` ports on the loopback that are free now. Use them soon.
///
/// # Errors
/// If there aren't enough.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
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
