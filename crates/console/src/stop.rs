//! Requests to stop: Ctrl-C, SIGTERM, or a closed output pipe.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(unix)]
use tokio::signal::unix::{Signal as Interrupt, Signal as Terminate, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlC as Interrupt, CtrlClose as Terminate, ctrl_c, ctrl_close};
use tokio::sync::Notify;

/// Whether the program listens to [`Stop`].
static LISTENS: AtomicBool = AtomicBool::new(false);
/// Whether a pipe was found closed. It asks to stop only once, since the program may print more
/// while it cleans up.
static UNREAD: AtomicBool = AtomicBool::new(false);
static TOLD: Notify = Notify::const_new();

/// Listens for requests to stop. While it exists, only SIGKILL ends the program from outside.
#[derive(Debug)]
pub struct Stop {
    interrupt: Interrupt,
    terminate: Terminate,
}

impl Stop {
    /// Begins to listen. Call it once, inside a tokio runtime.
    ///
    /// # Errors
    /// If the program can't listen to signals.
    pub fn listen() -> io::Result<Stop> {
        #[cfg(windows)]
        let stop = Stop { interrupt: ctrl_c()?, terminate: ctrl_close()? };
        #[cfg(unix)]
        let stop =
            Stop { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? };
        LISTENS.store(true, Ordering::Relaxed);
        Ok(stop)
    }

    /// Makes the end of standard input a request to stop.
    pub fn hold_lifeline(&self) {
        on_end_of_input(|| TOLD.notify_one());
    }

    /// Whether some part of the program listens.
    pub fn is_awaited() -> bool {
        LISTENS.load(Ordering::Relaxed)
    }

    /// Completes at the next request to stop.
    pub async fn asked(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            () = TOLD.notified() => {}
        }
    }

    /// The result of `work`, or nothing if a request to stop comes first.
    pub async fn before<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.asked() => None,
        }
    }
}

impl Drop for Stop {
    fn drop(&mut self) {
        LISTENS.store(false, Ordering::Relaxed);
    }
}

/// Calls `ended` when standard input ends, or can't be read.
pub fn on_end_of_input(ended: impl FnOnce() + Send + 'static) {
    // A thread of its own: this read can't be interrupted, and must not delay the program's end.
    std::thread::spawn(move || {
        let _ended = io::copy(&mut io::stdin().lock(), &mut io::sink());
        ended();
    });
}

/// Asks the program to stop. Returns whether it listens.
pub(crate) fn ask() -> bool {
    let listens = Stop::is_awaited();
    if listens && !UNREAD.swap(true, Ordering::Relaxed) {
        TOLD.notify_one();
    }
    listens
}
