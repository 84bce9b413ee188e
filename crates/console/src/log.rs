//! Standard error as a log. It never ends or blocks a server.
//!
//! After [`detach`], lines wait in memory for a thread that writes them. Lines that overflow that
//! queue, or can't be written, are dropped. The log reports how many once it works again.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// Maximum size of the queue, in bytes.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long the end of a process waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

struct Queue {
    lines: VecDeque<Vec<u8>>,
    /// Bytes of these lines, and of the one that is being written.
    bytes: usize,
    /// Lines dropped since the last report of dropped lines.
    lost: u64,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { lines: VecDeque::new(), bytes: 0, lost: 0 });
static CHANGED: Condvar = Condvar::new();
static HAS_THREAD: OnceLock<bool> = OnceLock::new();
static DESTINATION: Mutex<Option<Destination>> = Mutex::new(None);

type Destination = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// A writer for log lines. It takes whole lines, and never fails.
#[derive(Clone, Copy, Debug, Default)]
pub struct Log;

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !is_detached() {
            let _lost = io::stderr().write_all(line);
            return Ok(line.len());
        }
        let mut queue = queue();
        if queue.bytes < MAX_QUEUED_BYTES {
            queue.bytes += line.len();
            queue.lines.push_back(line.into());
            CHANGED.notify_all();
        } else {
            queue.lost += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lets a thread write the log. Call it outside a tokio runtime, and [`flush`] before the end.
pub fn detach() {
    HAS_THREAD.get_or_init(|| {
        // A file that outgrows `ulimit -f` sends a deadly signal. The handler outlives its runtime.
        #[cfg(unix)]
        if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() {
            let _entered = runtime.enter();
            let _handled = tokio::signal::unix::signal(rustix::process::Signal::XFSZ.as_raw().into());
        }
        std::thread::Builder::new().name("log".into()).spawn(write_lines).is_ok()
    });
}

/// Passes each line of a detached log to `destination`, and not to standard error.
#[doc(hidden)]
pub fn redirect(destination: Destination) {
    *DESTINATION.lock().unwrap_or_else(PoisonError::into_inner) = Some(destination);
}

/// Waits a moment until all lines are written.
pub fn flush() {
    drop(CHANGED.wait_timeout_while(queue(), FLUSH_TIMEOUT, |queue| queue.bytes > 0));
}

/// Prints a server's line to standard output, which is often its log too, and to a redirected log.
pub fn announce(line: String) {
    if is_redirected() {
        tracing::info!("{line}");
    }
    let _lost = std::thread::Builder::new().spawn(move || writeln!(io::stdout(), "{line}"));
}

pub(crate) fn is_redirected() -> bool {
    DESTINATION.lock().is_ok_and(|destination| destination.is_some())
}

pub(crate) fn is_detached() -> bool {
    HAS_THREAD.get() == Some(&true)
}

fn queue() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write_lines() {
    loop {
        let waiting = CHANGED.wait_while(queue(), |queue| queue.lines.is_empty());
        let line = waiting.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default();
        let is_written = match &mut *DESTINATION.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(destination) => destination(&line).is_ok(),
            None => io::stderr().write_all(&line).is_ok(),
        };
        let mut queue = queue();
        queue.bytes -= line.len();
        queue.lost += u64::from(!is_written);
        CHANGED.notify_all();
        if is_written && queue.lost > 0 && queue.bytes < MAX_QUEUED_BYTES / 2 {
            let lines = std::mem::take(&mut queue.lost);
            drop(queue);
            tracing::warn!(lines, "the log couldn't be written for a while: lines are lost");
        }
    }
}
