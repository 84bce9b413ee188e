//! Counts system calls of the measured processes, with `perf` or else `strace`: the kernel keeps no
//! such count.
//!
//! Both slow the processes down, `strace` many times over, so nothing else is measured in a round
//! that counts. With `strace`, batches also get larger, so a request seems to need fewer system
//! calls than it does. `/proc/PID/io` is no substitute, because it leaves out syncs, sockets and
//! polling.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// The events that perf counts. All but the first are syncs.
const EVENTS: [&str; 5] = [
    "raw_syscalls:sys_enter",
    "syscalls:sys_enter_fdatasync",
    "syscalls:sys_enter_fsync",
    "syscalls:sys_enter_sync_file_range",
    "syscalls:sys_enter_msync",
];
/// strace's names for the syncs.
const SYNCS: [&str; 4] = ["fdatasync", "fsync", "sync_file_range", "msync"];
/// Time that the tool gets to attach: it doesn't report when it has.
const ATTACH_DELAY: Duration = Duration::from_millis(500);

const REQUIREMENTS: &str = "system calls are counted by `perf` (Debian: linux-perf; needs root, or kernel.perf_event_paranoid = -1 and a \
                   readable /sys/kernel/tracing) or `strace` (Debian: strace; needs to be allowed to trace what this program starts)";

/// The counted system calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyscallCounts {
    /// All system calls.
    pub all: u64,
    /// Those that sync a file.
    pub syncs: u64,
}

/// A counter that runs until it is stopped.
#[derive(Debug)]
pub(crate) struct SyscallCounter {
    child: Child,
    /// Parses the counter's output.
    parse: fn(&str) -> Option<SyscallCounts>,
    file: PathBuf,
}

impl SyscallCounter {
    /// Begins to count system calls of these processes. The counter writes to `folder`.
    ///
    /// # Errors
    /// If neither tool is installed and permitted.
    pub(crate) async fn start(pids: &[u32], dir: &Path) -> Result<SyscallCounter> {
        let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
        let mut perf = Command::new("perf");
        let file = dir.join("perf.csv");
        perf.args(["stat", "-x,", "-e", &EVENTS.join(","), "-p", &pids.join(","), "-o"]).arg(&file);
        if let Some(counter) = try_start(perf, parse_perf, file).await? {
            return Ok(counter);
        }
        let mut strace = Command::new("strace");
        let file = dir.join("strace.txt");
        strace.args(["-f", "-c", "-o"]).arg(&file);
        for pid in &pids {
            strace.args(["-p", pid]);
        }
        try_start(strace, parse_strace, file)
            .await?
            .with_context(|| format!("cannot count system calls: {REQUIREMENTS}"))
    }

    /// Ends counting, and returns the counts.
    ///
    /// # Errors
    /// If the counter's output can't be read.
    pub(crate) fn stop(mut self) -> Result<SyscallCounts> {
        // On SIGINT the tool prints its counts. If it has already exited, its output says why.
        let _ended = kill_process(Pid::from_child(&self.child), Signal::INT);
        self.child.wait()?;
        let text = std::fs::read_to_string(&self.file)
            .with_context(|| format!("cannot read {}", self.file.display()))?;
        let counts = (self.parse)(&text);
        let counts = counts
            .with_context(|| format!("cannot parse the system call counts: {text:?}; {REQUIREMENTS}"))?;
        ensure!(counts.all > 0, "no system call was counted: {REQUIREMENTS}");
        Ok(counts)
    }
}

impl Drop for SyscallCounter {
    fn drop(&mut self) {
        // If it has ended by itself, there is nothing to kill or to wait for.
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Returns `None` if the program doesn't exist, or ends at once.
async fn try_start(
    mut command: Command,
    parse: fn(&str) -> Option<SyscallCounts>,
    file: PathBuf,
) -> Result<Option<SyscallCounter>> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let child = match command.spawn() {
        Ok(child) => child,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => bail!("cannot start {:?}: {error}", command.get_program()),
    };
    let mut counter = SyscallCounter { child, parse, file };
    tokio::time::sleep(ATTACH_DELAY).await;
    Ok(counter.child.try_wait()?.is_none().then_some(counter))
}

/// Parses lines of `number,unit,event,...`. An event that this kernel lacks, or that never
/// happened, has no number.
fn parse_perf(text: &str) -> Option<SyscallCounts> {
    let mut counts = SyscallCounts::default();
    for line in text.lines() {
        let fields: Vec<&str> = line.split(',').collect();
        let [number, _, event, ..] = fields[..] else { continue };
        let number: u64 = number.parse().unwrap_or(0);
        match EVENTS.iter().position(|known| *known == event)? {
            0 => counts.all = number,
            _ => counts.syncs += number,
        }
    }
    Some(counts)
}

/// Parses a table of `% time, seconds, usecs/call, calls, errors (if any), syscall`.
fn parse_strace(text: &str) -> Option<SyscallCounts> {
    let mut counts = SyscallCounts::default();
    for line in text.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [percent, _, _, calls, .., name] = fields[..] else { continue };
        let (Ok(_), Ok(calls)) = (percent.parse::<f64>(), calls.parse::<u64>()) else { continue };
        if name != "total" {
            counts.all += calls;
            counts.syncs += if SYNCS.contains(&name) { calls } else { 0 };
        }
    }
    (counts.all > 0).then_some(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn perf_output_is_parsed() {
        let text = "# started on Sat\n\n960406,,raw_syscalls:sys_enter,390,100.00,,\n7,,syscalls:sys_enter_fdatasync,390,100.00,,\n\
                    3,,syscalls:sys_enter_fsync,390,100.00,,\n<not counted>,,syscalls:sys_enter_msync,0,100.00,,\n";
        assert_eq!(parse_perf(text), Some(SyscallCounts { all: 960_406, syncs: 10 }));
        assert_eq!(parse_perf("5,,cycles,1,100.00,,\n"), None);
    }

    #[test]
    fn strace_output_is_parsed() {
        let text = "% time     seconds  usecs/call     calls    errors syscall\n\
                    ------ ----------- ----------- --------- --------- ----------------\n \
                    50.21    0.062940           2     22015        12 recvfrom\n \
                    49.79    0.062419           2       100           fdatasync\n\
                    ------ ----------- ----------- --------- --------- ----------------\n\
                    100.00    0.125359           2     22115        12 total\n";
        assert_eq!(parse_strace(text), Some(SyscallCounts { all: 22_115, syncs: 100 }));
        assert_eq!(parse_strace("strace: Operation not permitted\n"), None);
    }
}
