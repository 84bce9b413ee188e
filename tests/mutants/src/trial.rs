//! Runs programs of the copy with one switch on.

use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::switch;

/// Kilobytes of memory that a test may use, so that a mistake can't stop the machine.
const MEMORY: &str = "8000000";
/// Bytes of a program's error output that are kept.
const ERRORS_BYTES: u64 = 16 << 20;

/// A program that was built.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) path: PathBuf,
    /// The directory of its crate.
    pub(crate) folder: PathBuf,
    pub(crate) name: String,
    pub(crate) is_test: bool,
}

impl Program {
    /// Its command, with this switch on. Other work on the machine goes first.
    pub(crate) fn command(&self, on: Option<&str>) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", "ulimit -v \"$0\"; exec nice -n 19 \"$@\"", MEMORY]).arg(&self.path);
        shell.current_dir(&self.folder).env(switch::VARIABLE, on.unwrap_or_default());
        shell.env("RUST_BACKTRACE", "0");
        shell
    }
}

/// Whether the command succeeds, and its error output. Nothing if it doesn't end in time.
pub(crate) fn run(command: &mut Command, patience: Duration) -> Result<Option<(bool, String)>> {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let pipe = child.stderr.take().context("no pipe for errors")?;
    let reader = thread::spawn(|| {
        let mut bytes = Vec::new();
        pipe.take(ERRORS_BYTES).read_to_end(&mut bytes).map(|_| String::from_utf8_lossy(&bytes).into())
    });
    let end = Instant::now() + patience;
    while Instant::now() < end {
        if let Some(status) = child.try_wait()?.filter(|_| reader.is_finished()) {
            return Ok(Some((status.success(), reader.join().expect("reading doesn't panic")?)));
        }
        thread::sleep(Duration::from_millis(5));
    }
    child.kill()?;
    child.wait()?;
    Ok(None)
}

/// Tries all items, one on each core at a time. Returns the complaints, sorted.
pub(crate) fn on_all_cores<T: Sync>(
    items: &[T],
    complaint: impl Fn(&T) -> Result<Option<String>> + Sync,
) -> Result<Vec<String>> {
    let next = AtomicUsize::new(0);
    let work = || -> Result<Vec<String>> {
        let own = std::iter::from_fn(|| items.get(next.fetch_add(1, Ordering::Relaxed)));
        own.filter_map(|item| complaint(item).transpose()).collect()
    };
    thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().expect("a panic was told already")?);
        }
        all.sort();
        Ok(all)
    })
}
