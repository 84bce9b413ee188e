//! Runs programs of the copy with one switch on.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::switch;

/// Kilobytes of memory that a test may use, so that a mistake can't stop the machine.
const MEMORY: &str = "4000000";
/// Bytes of a program's error output that are kept.
const ERRORS_BYTES: u64 = 16 << 20;

/// How long a program's children may keep its output open after it has ended.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two checks whether a program has ended.
const POLL: Duration = Duration::from_millis(3);

/// A program that was built.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) path: PathBuf,
    /// The directory of its crate.
    pub(crate) folder: PathBuf,
    pub(crate) name: String,
    pub(crate) is_test: bool,
}

/// The share of the CPU that a program gets.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Priority {
    Normal,
    /// Other work goes first, unless the program starts real processes, which have deadlines.
    Low,
}

impl Program {
    /// The whole names of the tests that these arguments select.
    pub(crate) fn tests(&self, arguments: &[String]) -> Result<Vec<String>> {
        let output = self.command(None, Priority::Normal).arg("--list").args(arguments).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "can't list the tests of {}: {errors}", self.name);

        let listed = String::from_utf8(output.stdout)?;
        Ok(listed.lines().filter_map(|line| line.strip_suffix(": test")).map(String::from).collect())
    }

    pub(crate) fn starts_processes(&self) -> bool {
        self.name == "process"
    }

    /// Whether its tests use neither a disk nor a clock, and so can run at any pace.
    pub(crate) fn only_computes(&self) -> bool {
        ["simulation", "synod_model"].contains(&self.name.as_str())
    }

    /// Its command, with this switch on.
    pub(crate) fn command(&self, on: Option<&str>, priority: Priority) -> Command {
        let nice = if priority == Priority::Low && !self.starts_processes() { "19" } else { "0" };
        let mut shell = Command::new("sh");
        shell.args(["-c", "ulimit -d \"$0\"; exec nice -n \"$@\"", MEMORY, nice]).arg(&self.path);
        shell.current_dir(&self.folder).env(switch::VARIABLE, on.unwrap_or_default());
        shell.env("RUST_BACKTRACE", "0").env("SYNOD_BUILT", "1");
        // A mistake may leave processes behind. They are killed with this group.
        shell.process_group(0);
        shell
    }
}

/// Whether the command succeeds, and its error output. Nothing if it doesn't end in time.
pub(crate) fn run(command: &mut Command, timeout: Duration) -> Result<Option<(bool, String)>> {
    command.stdin(Stdio::null());
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let pipe = child.stderr.take().context("no pipe for errors")?;
    let reader = thread::spawn(|| {
        let mut bytes = Vec::new();
        pipe.take(ERRORS_BYTES).read_to_end(&mut bytes).map(|_| String::from_utf8_lossy(&bytes).into())
    });
    let end = Instant::now() + timeout;
    while Instant::now() < end {
        if let Some(status) = child.try_wait()? {
            let _none_left = kill_process_group(Pid::from_child(&child), Signal::KILL);
            let end = end.min(Instant::now() + OUTPUT_TIMEOUT);
            while !reader.is_finished() && Instant::now() < end {
                thread::sleep(POLL);
            }
            let errors = reader.is_finished().then(|| reader.join().expect("reading doesn't panic"));
            return Ok(Some((status.success(), errors.transpose()?.unwrap_or_default())));
        }
        thread::sleep(POLL);
    }
    end_with_children(Pid::from_child(&child));
    child.wait()?;
    Ok(None)
}

/// Kills a process, all that it has started, and the groups that they lead.
fn end_with_children(pid: Pid) {
    let _gone = kill_process(pid, Signal::STOP);
    for task in
        std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).into_iter().flatten().flatten()
    {
        let children = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
        children
            .split(' ')
            .filter_map(|child| Pid::from_raw(child.parse().ok()?))
            .for_each(end_with_children);
    }
    let _gone = (kill_process_group(pid, Signal::KILL), kill_process(pid, Signal::KILL));
}

pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Tries all items, so many at a time. Returns the complaints, sorted.
pub(crate) fn side_by_side<T: Sync>(
    at_once: usize,
    items: &[T],
    complaint: impl Fn(&T) -> Result<Option<String>> + Sync,
) -> Result<Vec<String>> {
    let next = AtomicUsize::new(0);
    let work = || -> Result<Vec<String>> {
        let own = std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)));
        own.filter_map(|item| complaint(item).transpose()).collect()
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..at_once).map(|_| scope.spawn(work)).collect();
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().expect("a panic was told already")?);
        }
        all.sort();
        Ok(all)
    })
}
