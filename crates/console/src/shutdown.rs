//! Graceful shutdown, which is requested by Ctrl-C, SIGTERM, a closed output pipe, or optionally
//! the end of standard input.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(unix)]
use tokio::signal::unix::{Signal as Interrupt, Signal as Terminate, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlC as Interrupt, CtrlClose as Terminate, ctrl_c, ctrl_close};
use tokio::sync::Notify;

/// Whether a [`Shutdown`] exists, which means that the program handles shutdown requests.
static IS_LISTENING: AtomicBool = AtomicBool::new(false);
/// Whether a write to standard output has failed, usually because the pipe was closed. Only the
/// first failure requests a shutdown, because the program may print more while it cleans up.
static BROKEN_PIPE: AtomicBool = AtomicBool::new(false);
static REQUESTED: Notify = Notify::const_new();

/// Listens for shutdown requests. While a `Shutdown` exists, Ctrl-C and SIGTERM don't terminate the
/// program, but only ask it to stop.
#[derive(Debug)]
pub struct Shutdown {
    interrupt: Interrupt,
    terminate: Terminate,
}

impl Shutdown {
    /// Installs the signal handlers. Call this once, inside a tokio runtime.
    ///
    /// # Errors
    /// If a signal handler can't be installed.
    pub fn listen() -> io::Result<Shutdown> {
        #[cfg(windows)]
        let stop = Shutdown { interrupt: ctrl_c()?, terminate: ctrl_close()? };
        #[cfg(unix)]
        let stop = Shutdown {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        };
        IS_LISTENING.store(true, Ordering::Relaxed);
        Ok(stop)
    }

    /// Treats the end of standard input as a shutdown request, so that the program exits when its
    /// parent does.
    pub fn watch_stdin(&self) {
        on_end_of_input(|| REQUESTED.notify_one());
    }

    /// Whether some part of the program is listening for shutdown requests.
    pub fn is_listening() -> bool {
        IS_LISTENING.load(Ordering::Relaxed)
    }

    /// Waits for the next shutdown request.
    pub async fn requested(&mut self) {
        self.next_cause().await;
    }

    /// Waits for the next shutdown request, and returns a description of its cause for the log.
    pub async fn next_cause(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "received SIGINT (Ctrl-C)",
            _ = self.terminate.recv() => "received SIGTERM",
            () = REQUESTED.notified() => if BROKEN_PIPE.load(Ordering::Relaxed) {
                "standard output was closed"
            } else {
                "standard input was closed (--lifeline)"
            },
        }
    }

    /// Runs `work` and returns its result, or cancels it and returns `None` if a shutdown is
    /// requested first.
    pub async fn run_until_requested<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.requested() => None,
        }
    }
}

impl Drop for Shutdown {
    fn drop(&mut self) {
        IS_LISTENING.store(false, Ordering::Relaxed);
    }
}

/// Ignores SIGHUP, so that a service outlives its terminal. Call this inside a tokio runtime.
///
/// # Errors
/// If the signal handler can't be installed.
#[cfg(unix)]
pub fn ignore_hangups() -> io::Result<()> {
    // tokio keeps the handler installed after the stream is dropped.
    signal(SignalKind::hangup()).map(drop)
}

/// Calls `ended` when standard input reaches its end, or can't be read.
pub fn on_end_of_input(ended: impl FnOnce() + Send + 'static) {
    // Use a detached thread, because this read can't be interrupted and must not delay the
    // program's exit.
    std::thread::spawn(move || {
        let _ended = io::copy(&mut io::stdin().lock(), &mut io::sink());
        ended();
    });
}

/// Requests a shutdown because a write to standard output has failed. Returns whether the program
/// listens for shutdown requests.
pub(crate) fn request() -> bool {
    let listens = Shutdown::is_listening();
    if listens && !BROKEN_PIPE.swap(true, Ordering::Relaxed) {
        REQUESTED.notify_one();
    }
    listens
}
