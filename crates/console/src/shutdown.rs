//! Graceful shutdown. It is requested by Ctrl-C, SIGTERM, or a closed output pipe.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(unix)]
use tokio::signal::unix::{Signal as Interrupt, Signal as Terminate, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlC as Interrupt, CtrlClose as Terminate, ctrl_c, ctrl_close};
use tokio::sync::Notify;

/// Whether the program listens to [`Shutdown`].
static IS_LISTENING: AtomicBool = AtomicBool::new(false);
/// Whether a pipe was found closed. It asks to stop only once, since the program may print more
/// while it cleans up.
static BROKEN_PIPE: AtomicBool = AtomicBool::new(false);
static REQUESTED: Notify = Notify::const_new();

/// Listens for requests to stop. While it exists, only SIGKILL ends the program from outside.
#[derive(Debug)]
pub struct Shutdown {
    interrupt: Interrupt,
    terminate: Terminate,
}

impl Shutdown {
    /// Begins to listen. Call it once, inside a tokio runtime.
    ///
    /// # Errors
    /// If the program can't listen to signals.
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

    /// Treats the end of standard input as a request to stop, so that the program ends with its
    /// parent.
    pub fn watch_stdin(&self) {
        on_end_of_input(|| REQUESTED.notify_one());
    }

    /// Whether some part of the program listens.
    pub fn is_listening() -> bool {
        IS_LISTENING.load(Ordering::Relaxed)
    }

    /// Completes at the next request to stop.
    pub async fn requested(&mut self) {
        self.next_cause().await;
    }

    /// Completes at the next request to stop, and describes it for a log.
    #[doc(hidden)]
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

    /// The result of `work`, or nothing if a request to stop comes first.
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

/// Lets a service outlive its terminal. Call it inside a tokio runtime.
///
/// # Errors
/// If the program can't listen to signals.
#[cfg(unix)]
pub fn ignore_hangups() -> io::Result<()> {
    // The handler outlives the stream.
    signal(SignalKind::hangup()).map(drop)
}

/// Calls `ended` when standard input reaches its end, or can't be read.
pub fn on_end_of_input(ended: impl FnOnce() + Send + 'static) {
    // A thread of its own: this read can't be interrupted, and must not delay the program's end.
    std::thread::spawn(move || {
        let _ended = io::copy(&mut io::stdin().lock(), &mut io::sink());
        ended();
    });
}

/// Requests a shutdown. Returns whether the program listens for such requests.
pub(crate) fn request() -> bool {
    let listens = Shutdown::is_listening();
    if listens && !BROKEN_PIPE.swap(true, Ordering::Relaxed) {
        REQUESTED.notify_one();
    }
    listens
}
