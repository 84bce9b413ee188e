//! lock: runs a command while no other holder of the lock does.

use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use synod_console::{Stop, eprintln};
use synod_operator::text;
use tokio::process::Child;

use super::{Exit, Invocation};

/// Exit code if the lock was lost and the command was ended.
const LOST: u8 = 75;

/// Run a command on one machine at a time: wait for a lock, run it, pass the lock on
///
/// Those who wait get the lock in the order in which they came. If this machine dies or is cut off,
/// the lock passes on after the time to live. If the lock is lost while the command runs, the
/// command is killed, and the exit code is 75; otherwise it is the command's own.
///
/// A machine that was paused may run the command for a moment longer than it holds the lock. So the
/// command finds a number in SYNOD_FENCING_TOKEN that is higher than that of every holder before:
/// give it to whatever the lock protects, and let that refuse a lower one than it has seen.
#[derive(Debug, Args)]
pub(super) struct Lock {
    /// The lock
    name: String,
    /// Seconds after which the lock passes on if this machine isn't heard of
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    ttl: u64,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Lock {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let (client, mut stop) = (invocation.client(), Stop::listen()?);
        let waiting = client.lock(text::parse(&self.name)?, Duration::from_secs(self.ttl));
        let Some(lock) = stop.before(waiting).await else {
            return Ok(Exit::Failed);
        };
        let lock = lock?;
        eprintln!("locked, fencing token {}", lock.token());
        // On a terminal, the command must stay in this group to be able to read from it.
        let is_apart = !std::io::stdin().is_terminal();
        let mut command = tokio::process::Command::new(&self.command[0]);
        command.args(&self.command[1..]).env("SYNOD_FENCING_TOKEN", lock.token().to_string());
        if is_apart {
            command.process_group(0);
        }
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) => {
                lock.unlock().await?;
                return Err(error)
                    .context(format!("cannot run {:?}; the lock is free again", self.command[0]));
            }
        };
        let ended = loop {
            tokio::select! {
                status = child.wait() => break Some(status?),
                () = lock.lost() => break None,
                // The lock is held until the command has ended.
                () = stop.asked() => signal(&child, is_apart, Signal::TERM),
            }
        };
        let Some(status) = ended else {
            signal(&child, is_apart, Signal::KILL);
            child.wait().await?;
            eprintln!(
                "the lock is lost, since its lease couldn't be renewed within {} s: the command was killed",
                self.ttl
            );
            return Ok(Exit::Of(LOST));
        };
        if let Err(error) = lock.unlock().await {
            eprintln!(
                "the command has ended, but the lock may be held for up to {} s more: {error}",
                self.ttl
            );
        }
        Ok(Exit::Of(code(status)))
    }
}

/// Sends a signal to the command, and to all that it has started if they are a group of their own.
fn signal(child: &Child, is_apart: bool, signal: Signal) {
    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let send = if is_apart { kill_process_group } else { kill_process };
    if let Some(Err(error)) = pid.map(|pid| send(pid, signal)) {
        tracing::info!(%error, "the command has ended already");
    }
}

/// The command's exit code; if a signal has ended it, the one that a shell shows.
fn code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
