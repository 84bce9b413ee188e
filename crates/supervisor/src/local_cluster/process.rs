//! Handles for child processes. With an [`OwnedProcess`], the caller polls for the exit. With a
//! `WatchedProcess`, the exit is reported on a channel, which suits an event loop.
//!
//! Both types keep the process's *lifeline* open, which is the pipe to its standard input. A daemon
//! stops when that pipe is closed. Neither type signals a process after reaping it, so a signal
//! never reaches another process that has reused the process id.

use std::io;
use std::process::{self, ExitStatus};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use synod_protocol::NodeId;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::program::Program;

/// Time between two checks whether a process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A child process. Dropping this kills the process, and blocks until it has exited.
#[derive(Debug)]
pub struct OwnedProcess {
    child: process::Child,
    is_reaped: bool,
}

impl OwnedProcess {
    /// Starts `command`. The command is only borrowed, so the caller can start it again later.
    ///
    /// # Errors
    /// If the executable can't be run.
    pub fn spawn(command: &mut process::Command) -> io::Result<OwnedProcess> {
        Ok(OwnedProcess { child: command.spawn()?, is_reaped: false })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Closes the process's standard input (the lifeline), which asks a daemon to stop cleanly.
    pub fn close_lifeline(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Sends SIGKILL, without waiting for the process to end.
    pub fn kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Sends SIGSTOP. The process's connections stay open.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        if !self.is_reaped {
            // An error means that the process has exited, so it needs no signal.
            let _exited = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    /// The exit status, or `None` while the process runs.
    ///
    /// # Errors
    /// If the operating system can't report the status.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.child.try_wait()?;
        self.is_reaped = status.is_some();
        Ok(status)
    }

    /// Waits until the process exits by itself. Returns `None` if it still runs after `timeout`.
    ///
    /// # Errors
    /// As for [`OwnedProcess::try_wait`].
    pub async fn wait(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let started_at = Instant::now();
        loop {
            let status = self.try_wait()?;
            if status.is_some() || started_at.elapsed() > timeout {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for OwnedProcess {
    fn drop(&mut self) {
        self.kill();
        let _reaped = self.child.wait();
    }
}

/// The exit of a `WatchedProcess`.
#[derive(Debug)]
pub struct Exit {
    /// The node that the process ran.
    pub node: NodeId,
    /// The process id.
    pub pid: u32,
    /// The exit status, or the error from waiting for the process.
    pub status: io::Result<ExitStatus>,
}

/// A running daemon. A background task waits for its exit, and delivers signals to it.
#[derive(Debug)]
pub(crate) struct WatchedProcess {
    /// The process id.
    pub pid: u32,
    signals: mpsc::UnboundedSender<Signal>,
}

impl WatchedProcess {
    /// Asks the process to stop (SIGTERM).
    pub(crate) fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Kills the process (SIGKILL), which simulates a crash.
    pub(crate) fn kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Pauses the process (SIGSTOP). Its connections stay open.
    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the process (SIGCONT).
    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        // If the task is gone, the process has exited, and there is nothing to signal.
        let _ended = self.signals.send(signal);
    }
}

/// Starts `program`, and sends its exit to `exits`.
///
/// # Errors
/// If the program's log can't be opened, or its executable can't be run.
pub(crate) fn spawn_watched(
    program: &Program,
    exits: &mpsc::UnboundedSender<Exit>,
) -> io::Result<WatchedProcess> {
    let child = Command::from(program.command()?).spawn().map_err(|error| {
        io::Error::new(error.kind(), format!("cannot run {}: {error}", program.binary.display()))
    })?;
    let pid = child.id().expect("it was not waited for yet");
    let (signals, signals_rx) = mpsc::unbounded_channel();
    tokio::spawn(watch(program.node, pid, child, signals_rx, exits.clone()));
    Ok(WatchedProcess { pid, signals })
}

/// Delivers signals to `child` until it exits, and then reports the exit.
async fn watch(
    node: NodeId,
    pid: u32,
    mut child: Child,
    mut signals_rx: mpsc::UnboundedReceiver<Signal>,
    exits: mpsc::UnboundedSender<Exit>,
) {
    // `Child::wait` closes the child's standard input, which would stop the daemon. So take that
    // pipe out first, and keep it open.
    let lifeline = child.stdin.take();
    let mut has_sender = true;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            signal = signals_rx.recv(), if has_sender => match signal {
                Some(signal) => send(&child, signal),
                None => has_sender = false,
            },
        }
    };

    drop(lifeline);
    // The receiver is gone only if the supervisor is shutting down.
    let _ending = exits.send(Exit { node, pid, status });
}

fn send(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    if let Some(Err(error)) = pid.map(|pid| kill_process(pid, signal)) {
        tracing::debug!(%error, "failed to signal a process, because it had already exited");
    }
}
