//! Standard error as a log. It never ends or blocks a server.
//!
//! After [`detach`], lines wait in memory for a thread that writes them. Lines that overflow that
//! queue, or can't be written, are dropped. The log reports how many once it works again.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use synod_protocol::printable;
use synod_protocol::request_log::{AUDIT_CLIENT_TARGET, AUDIT_TARGET, SLOW_TARGET};
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::MakeWriterExt;

use crate::audit_format::WithAudit;
use crate::error_text::HINT;
use crate::line_queue::LineQueue;

/// How long the end of a process waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The target of the line that says why a server ends. No filter hides it.
const EXIT_TARGET: &str = "exit";

static STDERR: LineQueue = LineQueue::new();
static STDOUT: LineQueue = LineQueue::new();
static HAS_STDOUT_THREAD: OnceLock<bool> = OnceLock::new();
static HAS_THREAD: OnceLock<bool> = OnceLock::new();
/// A destination that the log's thread hasn't taken yet. The lock is never held during a write,
/// which may block indefinitely.
static NEW_DESTINATION: Mutex<Option<Destination>> = Mutex::new(None);
static IS_REDIRECTED: AtomicBool = AtomicBool::new(false);
/// Set once a server's log has begun.
static STYLE: OnceLock<Style> = OnceLock::new();

type Destination = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// What the lines of a server's log look like.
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
        STDERR.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The writer for the slow request log and the audit log.
struct RequestLines;

impl Write for RequestLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        STDERR.push_request(line);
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

/// Lets a thread write the lines of [`println!`](crate::println), for a program whose standard
/// output carries messages instead of data. Call [`flush`] before the end.
pub fn detach_stdout() {
    let write = |line: &[u8]| io::stdout().write_all(line).is_ok();
    let report_loss =
        |lines| STDOUT.push(format!("(lines dropped while this output was blocked: {lines})\n").as_bytes());
    HAS_STDOUT_THREAD.get_or_init(|| {
        std::thread::Builder::new()
            .name("stdout".into())
            .spawn(move || STDOUT.drain(write, report_loss))
            .is_ok()
    });
}

/// Begins a server's log, unless this process has a subscriber already.
pub fn begin(style: Style, filter: EnvFilter) {
    detach();

    // Only its setting enables the audit log, so no filter hides it either.
    let always = |target| format!("{target}=info").parse().expect("a target and a level are a directive");
    let is_request =
        |event: &Metadata<'_>| [AUDIT_TARGET, AUDIT_CLIENT_TARGET, SLOW_TARGET].contains(&event.target());
    let builder = tracing_subscriber::fmt()
        .with_writer((|| RequestLines).with_filter(is_request).or_else(Log::default))
        .with_ansi(has_colours())
        .with_env_filter(
            [EXIT_TARGET, AUDIT_TARGET, AUDIT_CLIENT_TARGET]
                .map(always)
                .into_iter()
                .fold(filter, EnvFilter::add_directive),
        );
    let begun = match style {
        Style::Text => builder.map_event_format(WithAudit).try_init(),
        Style::Json => {
            builder.json().flatten_event(true).with_span_list(false).map_event_format(WithAudit).try_init()
        }
    };
    if begun.is_ok() {
        STYLE.get_or_init(|| style);
    }
}

/// Whether this process has a server's log.
pub(crate) fn has_begun() -> bool {
    STYLE.get().is_some()
}

/// Logs why a server ends. Returns false if no log has begun.
pub(crate) fn report_exit(text: &str) -> bool {
    let has_begun = has_begun();
    if has_begun {
        log_exit(text);
    }
    has_begun
}

/// A log entry is one line, so an error's hint goes into a field.
fn log_exit(text: &str) {
    let text = printable(text);
    match text.split_once(HINT) {
        Some((error, hint)) => tracing::error!(target: EXIT_TARGET, hint, "{error}"),
        None => tracing::error!(target: EXIT_TARGET, "{text}"),
    }
}

/// Passes each line of a detached log to `destination`, and not to standard error.
pub fn redirect(destination: Destination) {
    *NEW_DESTINATION.lock() = Some(destination);
    IS_REDIRECTED.store(true, Ordering::Relaxed);
}

/// Waits a moment until all lines are written.
pub fn flush() {
    STDOUT.flush(FLUSH_TIMEOUT);
    STDERR.flush(FLUSH_TIMEOUT);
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
    IS_REDIRECTED.load(Ordering::Relaxed)
}

fn is_detached() -> bool {
    HAS_THREAD.get() == Some(&true)
}

/// The queue of standard error, if that is detached.
pub(crate) fn stderr_queue() -> Option<&'static LineQueue> {
    is_detached().then_some(&STDERR)
}

/// The queue of standard output, if that is detached.
pub(crate) fn stdout_queue() -> Option<&'static LineQueue> {
    (HAS_STDOUT_THREAD.get() == Some(&true)).then_some(&STDOUT)
}

fn write_lines() {
    let mut destination: Destination = Box::new(|line| io::stderr().write_all(line));
    let write = |line: &[u8]| {
        if let Some(new) = NEW_DESTINATION.lock().take() {
            destination = new;
        }
        destination(line).is_ok()
    };
    STDERR.drain(write, |lines| tracing::warn!(lines, "dropped log lines while the log output was blocked"));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The fields of the one entry that is logged for `text`.
    fn exit_fields(text: &str) -> Value {
        let buffer = Buffer::default();
        let subscriber =
            tracing_subscriber::fmt().json().with_writer(std::sync::Mutex::new(buffer.clone())).finish();
        tracing::subscriber::with_default(subscriber, || log_exit(text));

        let entry: Value = serde_json::from_slice(&buffer.0.lock()).unwrap();
        entry["fields"].clone()
    }

    #[test]
    fn the_hint_of_a_fatal_error_is_logged_as_a_field() {
        assert_eq!(exit_fields("no port\nhint: retry"), json!({ "message": "no port", "hint": "retry" }));
        assert_eq!(exit_fields("no port"), json!({ "message": "no port" }));
    }
}
