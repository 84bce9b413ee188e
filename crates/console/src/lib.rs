//! What all programs share: the flags that name a cluster, printing, logging and graceful shutdown.
//!
//! [`println!`] and [`eprintln!`] replace std's, which panic when the reader has closed the pipe
//! (`synod status | head -1`). Here, data that nobody reads asks the program to stop, as Ctrl-C
//! does. The program ends at once, or first cleans up if it listens to [`Shutdown`]. A message that
//! nobody reads is dropped. Log lines have colours only on a terminal.

mod audit_format;
pub mod cluster;
mod cluster_source;
pub mod duration;
mod error_text;
#[cfg(unix)]
pub mod file_limit;
pub mod flags;
pub mod host_check;
mod line_queue;
pub mod local_cluster;
pub mod log;
pub mod memory;
mod metrics;
#[cfg(unix)]
mod notify;
pub mod request_log;
mod shutdown;
pub mod stopped_cluster;

use std::error::Error;
use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};

use synod_protocol::{metamorphic, printable};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::SubscriberBuilder;
use tracing_subscriber::fmt::format::{DefaultFields, Format};

pub use cluster_source::{ClusterSource, ConflictingFlags};
use log::Log;
pub use metrics::MetricsPage;
#[cfg(unix)]
pub use notify::{ready, still_starting};
#[cfg(unix)]
pub use shutdown::ignore_hangups;
pub use shutdown::{Shutdown, on_end_of_input};

/// The release of this program and its commit, such as `0.1.1 (1a2b3c4d)`.
pub const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ")");

/// Exit code after the reader has closed the pipe: the one that a shell shows for SIGPIPE.
const BROKEN_PIPE: i32 = 141;

/// Prints a line of data to standard output.
#[macro_export]
macro_rules! println {
    ($($text:tt)*) => { $crate::print(::std::format_args!($($text)*)) };
}

/// Prints a line for people to standard error.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::eprint(::std::format_args!($($text)*)) };
}

/// Standard output. If a write fails, the program ends. It returns an error only if the program
/// listens to [`Shutdown`].
#[derive(Clone, Copy, Debug)]
pub struct Output;

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stdout().write(bytes).inspect_err(on_write_error)
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush().inspect_err(on_write_error)
    }
}

/// Prints a line to standard output, for [`println!`].
pub fn print(text: Arguments<'_>) {
    let line = format!("{text}\n");
    match log::stdout_queue() {
        Some(queue) => queue.push_in_order(line.as_bytes()),
        // After an error, the program was asked to stop already.
        None => drop(Output.write_all(line.as_bytes())),
    }
}

/// Prints a line to standard error, for [`eprintln!`]. Invisible marks in it are escaped.
pub fn eprint(text: Arguments<'_>) {
    let line = format!("{}\n", printable(&text.to_string()));
    match log::stderr_queue() {
        Some(queue) => queue.push_in_order(line.as_bytes()),
        // If standard error doesn't work, the failure can't be reported anywhere.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Prints why `program` failed: the error, each cause that its text doesn't contain yet, and at
/// most one hint. A server logs it, once its log has begun.
pub fn fail(program: &str, error: &(dyn Error + 'static)) {
    let line = format!("{program}: {}", error_text::describe(error));
    if !log::report_exit(&line) {
        eprint(format_args!("{line}"));
    }
}

fn on_write_error(error: &io::Error) {
    let code = match error.kind() {
        ErrorKind::Interrupted => return,
        ErrorKind::BrokenPipe => BROKEN_PIPE,
        _ => {
            eprint(format_args!("can't write to standard output: {error}; the rest of the output is lost"));
            1
        }
    };
    if !shutdown::request() {
        std::process::exit(code);
    }
}

/// Log lines on standard error, with colours if that is a terminal and `NO_COLOR` isn't set.
pub fn log_lines() -> SubscriberBuilder<DefaultFields, Format, LevelFilter, fn() -> Log> {
    tracing_subscriber::fmt().with_writer(Log::default as fn() -> Log).with_ansi(log::has_colours())
}

/// Makes the C library's allocator reuse buffers of some megabytes. Call it once, at the start.
///
/// By default glibc returns each such buffer to the system, and the next one is faulted in page by
/// page. Once a program has freed a larger block, glibc serves all smaller ones from its heap, and
/// keeps up to twice that size free there: see the "dynamic mmap threshold" in mallopt(3). The
/// block is never touched, so it takes no memory.
pub fn reuse_large_buffers() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(16 << 20)));
}

/// In a debug build, makes the [caps](metamorphic) small if a test asks for that.
pub fn randomize_caps() {
    if cfg!(debug_assertions)
        && let Some(seed) = std::env::var(metamorphic::SEED_VARIABLE).ok().and_then(|seed| seed.parse().ok())
    {
        metamorphic::SmallCaps { seed, with_rules: false }.in_process();
    }
}

/// The environment variable that sets the number of a gateway's worker threads.
pub const GATEWAY_THREADS_VARIABLE: &str = "SYNOD_GATEWAY_THREADS";
