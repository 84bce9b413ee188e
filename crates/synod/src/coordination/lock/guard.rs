//! The guard: the process between a lock's holder and its command. It ends only when nothing runs
//! below it any more.
//!
//! It polls the holder for the lease's remaining time, and counts that time from its request. So a
//! late reply never extends the deadline, and a suspended holder needn't send anything. It has its
//! own name and process group, so `killall synod` and `kill -9 %1` don't hit it.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{self, Pid, Signal, WaitOptions, getpid};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synod_client::{FencingToken, LeaseId};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::signals::Signals;
use super::tree;

/// Started under this name, the program is a guard.
const NAME: &str = "lock-guard";
/// Time between two requests to the holder.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between SIGTERM and SIGKILL, if the lock lasts that long.
const GRACE: Duration = Duration::from_secs(2);

/// A message from the holder to the guard.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Answers [`Report::HowLong`].
    Left(Duration),
    /// Send SIGTERM to the command, and go on waiting for it.
    AskToEnd,
    /// End all processes, with [`GRACE`].
    End,
    /// Kill all processes: somebody has removed the lock.
    Kill,
}

/// A message from the guard to the holder.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// Requests the time for which the command may still run.
    HowLong,
    /// Nothing runs any more.
    Over(Outcome),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The command's exit code as a shell shows it, and whether other processes outlived it.
    Ended { code: u8, left_others: bool },
    /// The lease ran out while the command was running.
    Lost,
    /// Killed by [`Order::Kill`].
    Removed,
    /// Why the command couldn't be started.
    NotRun(String),
}

/// The connection between holder and guard.
struct Channel(Lines<BufReader<UnixStream>>);

impl Channel {
    fn new(stream: UnixStream) -> Channel {
        Channel(BufReader::new(stream).lines())
    }

    async fn send(&mut self, word: &impl Serialize) {
        let line = serde_json::to_string(word).expect("orders and reports are plain data") + "\n";
        // If the other process has ended, the next read reports that.
        let _ended = self.0.get_mut().write_all(line.as_bytes()).await;
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}

/// A guard, as its holder sees it.
pub(super) struct Guard {
    pub(super) pid: Pid,
    process: tokio::process::Child,
    channel: Channel,
    /// Processes that the holder had before, such as the `tee` of `synod lock .. > >(tee log)`.
    spared: Vec<Pid>,
}

impl Guard {
    /// Starts a guard. It runs `command` once its first question is answered.
    pub(super) async fn start(
        command: &[String],
        lease: LeaseId,
        token: FencingToken,
        may_read: bool,
    ) -> anyhow::Result<Guard> {
        tree::adopt_orphans()?;
        let spared = tree::below(getpid(), &[]);
        let listener = UnixListener::bind(socket(&lease.to_string()))?;
        // This path works even if the program was updated while it waited for the lock.
        let mut guard = tokio::process::Command::new("/proc/self/exe");
        guard.arg0(NAME).arg(lease.to_string()).args(command).env("SYNOD_FENCING_TOKEN", token.to_string());
        guard.stdin(if may_read { Stdio::inherit() } else { Stdio::null() });
        if has_own_group() {
            guard.process_group(0);
        }
        let mut process = guard.spawn().context("cannot start a process; the command was not run")?;
        let pid =
            process.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("nobody has waited for it");
        loop {
            let (stream, _) = tokio::select! {
                caller = listener.accept() => caller?,
                status = process.wait() => bail!("{NAME} exited ({}); the command was not run", status?),
            };
            if stream.peer_cred()?.pid().and_then(Pid::from_raw) == Some(pid) {
                return Ok(Guard { pid, process, channel: Channel::new(stream), spared });
            }
        }
    }

    /// None if the guard has died.
    pub(super) async fn report(&mut self) -> Option<Report> {
        self.channel.receive().await
    }

    pub(super) async fn order(&mut self, order: &Order) {
        self.channel.send(order).await;
    }

    /// Waits for the guard's end. If it has died, kills what it has left.
    pub(super) async fn finish(mut self) {
        if self.process.wait().await.is_ok_and(|status| status.success()) {
            return;
        }
        loop {
            let orphans = tree::below(getpid(), &self.spared);
            if orphans.is_empty() {
                return;
            }
            tree::signal(&orphans, Signal::KILL);
            sleep(POLL_INTERVAL).await;
            for orphan in orphans {
                let _not_yet = process::waitpid(Some(orphan), WaitOptions::NOHANG);
            }
        }
    }
}

/// Runs the guard, if this program was started as one.
pub(crate) fn run_if_asked() -> Option<ExitCode> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let [name, lease, program, arguments @ ..] = &arguments[..] else { return None };
    if name != NAME {
        return None;
    }
    // For `ps` and `top`, which would show "exe".
    let _unnamed = std::fs::write("/proc/self/comm", NAME);
    let work = async {
        // The guard ignores signals, because the holder decides what they mean.
        let _unheeded = Signals::listen()?;
        let mut channel = Channel::new(UnixStream::connect(socket(&lease.to_string_lossy())).await?);
        let outcome = guard(&mut channel, Command::new(program).args(arguments)).await;
        channel.send(&Report::Over(outcome.unwrap_or_else(|error| Outcome::NotRun(error.to_string())))).await;
        io::Result::Ok(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Some(runtime.and_then(|runtime| runtime.block_on(work)).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// Starts the command if the lock is still held. Fails only before that.
async fn guard(channel: &mut Channel, command: &mut Command) -> anyhow::Result<Outcome> {
    tree::adopt_orphans()?;
    let (mut exits, mut asked) = (signal(SignalKind::child())?, Instant::now());
    channel.send(&Report::HowLong).await;
    let Some(Order::Left(left)) = channel.receive().await else {
        bail!("the command was interrupted before it started")
    };
    let mut lock_deadline = asked + left;
    if lock_deadline <= Instant::now() {
        return Ok(Outcome::Lost);
    }
    let mut job = Job::start(command)?;
    let (mut has_holder, mut is_answered, mut lost) = (true, true, None);
    while job.reap() {
        let now = Instant::now();
        if lock_deadline <= now && job.code.is_none() {
            lost.get_or_insert(Outcome::Lost);
        }
        let kill_at = job.kill_at.map_or(lock_deadline, |at| at.min(lock_deadline));
        let is_due = lost.is_some() || kill_at <= now;
        if is_due {
            tree::signal(&tree::below(getpid(), &[]), Signal::KILL);
        }
        tokio::select! {
            _ = exits.recv() => {}
            () = sleep_until(if is_due { now + POLL_INTERVAL } else { kill_at }) => {}
            () = sleep_until(asked + POLL_INTERVAL), if is_answered => {
                (asked, is_answered) = (Instant::now(), false);
                channel.send(&Report::HowLong).await;
            }
            order = channel.receive(), if has_holder => match order {
                Some(Order::Left(left)) => (lock_deadline, is_answered) = (lock_deadline.max(asked + left), true),
                Some(Order::AskToEnd) => job.ask_to_end(),
                Some(Order::End) => job.end(),
                Some(Order::Kill) => lost = lost.or(Some(Outcome::Removed)),
                None => {
                    has_holder = false;
                    job.end();
                }
            },
        }
    }
    Ok(lost.unwrap_or(Outcome::Ended { code: job.code.unwrap_or(1), left_others: job.left_others }))
}

/// The command, and all that it has started.
struct Job {
    pid: Pid,
    has_own_group: bool,
    /// The command's exit code, once it has ended.
    code: Option<u8>,
    left_others: bool,
    /// The end of the grace, once all were sent SIGTERM.
    kill_at: Option<Instant>,
}

impl Job {
    fn start(command: &mut Command) -> io::Result<Job> {
        let has_own_group = has_own_group();
        if has_own_group {
            command.process_group(0);
        }
        let pid = Pid::from_child(&command.spawn()?);
        // The command has inherited the holder's group, so the guard can leave it.
        let _apart_already = process::setsid();
        Ok(Job { pid, has_own_group, code: None, left_others: false, kill_at: None })
    }

    /// Reaps the children that have exited. Returns whether any is left.
    fn reap(&mut self) -> bool {
        loop {
            match process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.pid => {
                    let code =
                        status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
                    self.code = code.and_then(|code| u8::try_from(code).ok());
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_no_children) => return false,
            }
        }
        if self.code.is_some() && self.kill_at.is_none() {
            self.left_others = true;
            self.end();
        }
        true
    }

    fn ask_to_end(&self) {
        let send = if self.has_own_group { process::kill_process_group } else { process::kill_process };
        if self.code.is_none() {
            let _ended = send(self.pid, Signal::TERM);
        }
    }

    fn end(&mut self) {
        if self.kill_at.is_none() {
            self.kill_at = Some(Instant::now() + GRACE);
            let all = tree::below(getpid(), &[]);
            tree::signal(&all, Signal::TERM);
            tree::signal(&all, Signal::CONT);
        }
    }
}

/// Whether the command gets a process group of its own. To read from a terminal, it must stay in
/// the holder's.
fn has_own_group() -> bool {
    !io::stdin().is_terminal()
}

/// The holder's socket, in the abstract namespace, so that no file is left behind.
fn socket(lease: &str) -> String {
    format!("\0synod-lock-{lease}")
}
