//! Standard error as a log. It never ends or blocks a server.
//!
//! After [`detach`], lines wait in memory for a thread that writes them. Lines that overflow that
//! queue, or can't be written, are dropped. The log reports how many once it works again.

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use synod_protocol::printable;
use tracing::Level;
use tracing_subscriber::EnvFilter;

/// Maximum size of the queue, in bytes.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long the end of a process waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The target of the line that says why a server ends. No filter hides it.
const EXIT_TARGET: &str = "exit";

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
/// Set once a server's log has begun.
static STYLE: OnceLock<Style> = OnceLock::new();

type Destination = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// What the lines of a server's log look like.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Time, level and message.
    Text,
    /// One object in each line.
    Json,
}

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

/// Begins a server's log, unless this process has a subscriber already.
#[doc(hidden)]
pub fn begin(style: Style, filter: EnvFilter) {
    detach();
    let exits = format!("{EXIT_TARGET}=error").parse().expect("a target and a level are a directive");
    let builder = tracing_subscriber::fmt()
        .with_writer(Log::default)
        .with_ansi(has_colours())
        .with_env_filter(filter.add_directive(exits));
    let begun = match style {
        Style::Text => builder.try_init(),
        Style::Json => builder.json().flatten_event(true).with_span_list(false).try_init(),
    };
    if begun.is_ok() {
        STYLE.get_or_init(|| style);
    }
}

/// Logs why a server ends. Returns false if no log has begun.
pub(crate) fn report_exit(text: &str) -> bool {
    let has_begun = STYLE.get().is_some();
    if has_begun {
        tracing::error!(target: EXIT_TARGET, "{}", printable(text));
    }
    has_begun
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

/// Says a line for which scripts wait. As text, it goes bare to standard output, and to a
/// redirected log. As JSON, it goes to the log, or to standard output if the log's level hides it.
pub fn announce(line: String) {
    let is_json = STYLE.get() == Some(&Style::Json);
    if is_json || is_redirected() {
        tracing::info!("{line}");
    }
    if is_json && tracing::enabled!(Level::INFO) {
        return;
    }

    let line = if is_json { serde_json::json!({ "message": line }).to_string() } else { line };
    let _lost = std::thread::Builder::new().spawn(move || writeln!(io::stdout(), "{line}"));
}

pub(crate) fn has_colours() -> bool {
    io::stderr().is_terminal()
        && !is_redirected()
        && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty())
}

fn is_redirected() -> bool {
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
