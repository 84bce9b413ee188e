//! `synod lock`: runs a command under a distributed lock, with a fencing token.
//!
//! This process, the holder, renews the lease. A second one, the [`guard`], runs the command. If
//! either is killed, the other ends the command and all that it has started. The lock is given up
//! only after that.

pub(crate) mod guard;
mod signals;
mod tree;

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use rustix::process::Signal;
use synod_admin::text;
use synod_client::{Lease, RecipeError, Ticket};
use synod_console::{duration, eprintln};
use tokio::time::sleep;

use crate::exit::Exit;
use crate::invocation::{Invocation, Source};
use guard::{Guard, Order, Outcome, Report};
use signals::{SignalAction, Signals};

/// Exit code if somebody else has the lock, and the time to wait is over.
const EXIT_LOCK_BUSY: u8 = 73;
/// Exit code if the lock was lost and the command was ended.
const EXIT_LOCK_LOST: u8 = 75;
/// Time for the command to restore the terminal after Ctrl-Z, as editors do.
const TERMINAL_RESTORE_DELAY: Duration = Duration::from_millis(100);

/// Run a command on one machine at a time: acquire a lock, run the command, release the lock
///
/// Waiters get the lock in FIFO order. However this program ends, the command and all its
/// descendants end before the lock is released. If this machine dies or is cut off, the lock is
/// released after the time to live. If the lock is lost while the command runs, the command is
/// killed, and the exit code is 75; otherwise it is the command's own.
///
/// A paused machine may run the command for a moment after losing the lock. So the command gets a
/// fencing token in SYNOD_FENCING_TOKEN, higher than that of every earlier holder: pass it to the
/// protected resource, which should refuse a token lower than one that it has seen.
#[derive(Debug, Args)]
pub(crate) struct Lock {
    /// The lock
    name: String,
    /// Time to live of the lock's lease, in seconds or with a unit, such as 5m
    #[arg(long, value_name = "TIME", default_value_t = 10, value_parser = duration::seconds(1..=86_400))]
    ttl: u64,
    /// If the lock is held, exit immediately with code 73
    #[arg(long, short = 'n', conflicts_with = "wait")]
    no_wait: bool,
    /// Wait at most this long, such as 30s; then exit with code 73
    #[arg(long, short = 'w', value_name = "TIME", value_parser = duration::parse)]
    wait: Option<Duration>,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Lock {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let mut signals = Signals::listen()?;
        let mut waiting = std::pin::pin!(self.acquire(invocation));
        let acquired = loop {
            tokio::select! {
                acquired = &mut waiting => break acquired?,
                action = signals.next() => match action {
                    SignalAction::Stop => return Ok(Exit::Failed),
                    SignalAction::End(signal) => return Ok(Exit::Signal(signal)),
                    SignalAction::Suspend => {
                        eprintln!("\nsuspended: unless you resume it, this command loses its place in the \
                             lock's queue within {} s", self.ttl);
                        signals::suspend();
                    }
                },
            }
        };
        let Some((lease, ticket)) = acquired else {
            eprintln!("another client holds the lock {}; the command was not run", self.name);
            return Ok(Exit::Of(EXIT_LOCK_BUSY));
        };
        eprintln!("locked, fencing token {}", ticket.token());
        let may_read = invocation.source != Source::Script;
        let mut guard = Guard::start(&self.command, lease.id(), ticket.token(), may_read).await?;
        let (outcome, signal) = self.hold(&mut guard, &lease, &ticket, &mut signals).await;
        guard.finish().await;
        if outcome != Some(Outcome::Lost)
            && let Err(error) = lease.revoke().await
        {
            eprintln!(
                "the command has finished, but releasing the lock failed, so it may stay held for up to \
                 {} s: {error}",
                self.ttl
            );
        }
        let exit = self.report(outcome)?;
        Ok(signal.map_or(exit, Exit::Signal))
    }

    /// Waits for the lock. None if somebody else has it for too long.
    async fn acquire(&self, invocation: &Invocation) -> anyhow::Result<Option<(Lease, Ticket)>> {
        let (client, name) = (invocation.client(), text::unescape(&self.name)?);
        let timeout = sleep(if self.no_wait { Duration::ZERO } else { self.wait.unwrap_or(Duration::MAX) });
        let lease = client.lease(Duration::from_secs(self.ttl)).await?;
        let ticket = client.wait_queue(name).enter(lease.id(), "").await?;
        let is_first = tokio::select! {
            first = ticket.first() => first.map(|()| true)?,
            () = lease.lost() => bail!(RecipeError::Lost),
            // Only a reply distinguishes a lock that is taken from a cluster that is slow.
            () = timeout => ticket.is_first().await?,
        };
        if !is_first {
            lease.revoke().await?;
            return Ok(None);
        }
        Ok(Some((lease, ticket)))
    }

    /// Serves the guard until it exits. Returns the outcome that it reported, and any terminating
    /// signal.
    async fn hold(
        &self,
        guard: &mut Guard,
        lease: &Lease,
        ticket: &Ticket,
        signals: &mut Signals,
    ) -> (Option<Outcome>, Option<Signal>) {
        // The margin leaves time to kill the command before the lease expires.
        let margin = (Duration::from_secs(self.ttl) / 20).min(Duration::from_secs(1));
        let left = || lease.remaining().saturating_sub(margin);
        let (mut lost, mut is_watched, mut ended_by) = (std::pin::pin!(ticket.lost()), true, None);
        loop {
            tokio::select! {
                report = guard.report() => match report {
                    Some(Report::HowLong) => guard.order(&Order::Left(left())).await,
                    Some(Report::Over(outcome)) => return (Some(outcome), ended_by),
                    None => return (None, ended_by),
                },
                () = &mut lost, if is_watched => {
                    is_watched = false;
                    guard.order(&Order::Kill).await;
                }
                action = signals.next() => match action {
                    SignalAction::Stop => guard.order(&Order::AskToEnd).await,
                    SignalAction::End(signal) => {
                        ended_by = Some(signal);
                        guard.order(&Order::End).await;
                    }
                    SignalAction::Suspend => suspend(guard, left).await,
                },
            }
        }
    }

    fn report(&self, outcome: Option<Outcome>) -> anyhow::Result<Exit> {
        match outcome {
            Some(Outcome::Ended { code, left_others }) => {
                if left_others {
                    eprintln!(
                        "the command left processes behind, which were terminated before the lock was \
                         released"
                    );
                }
                Ok(Exit::Of(code))
            }
            Some(Outcome::Lost) => {
                eprintln!(
                    "the lock was lost, because its lease couldn't be renewed within {} s; the command \
                     was killed",
                    self.ttl
                );
                Ok(Exit::Of(EXIT_LOCK_LOST))
            }
            Some(Outcome::Removed) => {
                eprintln!(
                    "the lock was lost, because its key, its lease or the permission for the key was \
                     removed; the command was killed"
                );
                Ok(Exit::Of(EXIT_LOCK_LOST))
            }
            Some(Outcome::NotRun(why)) => {
                bail!("cannot run {:?}, so the lock was released: {why}", self.command[0])
            }
            None => {
                eprintln!("the process that supervises the command has died; the command was killed");
                Ok(Exit::Of(EXIT_LOCK_LOST))
            }
        }
    }
}

/// Stops the command and this process, and returns after `fg` or `bg`.
async fn suspend(guard: &Guard, left: impl Fn() -> Duration) {
    sleep(TERMINAL_RESTORE_DELAY).await;
    tree::stop(guard.pid);
    eprintln!(
        "\nsuspended, together with the command. The lock isn't being renewed: resume with `fg` within \
         {:.1} s, or the command is killed and the lock is released",
        left().saturating_sub(guard::POLL_INTERVAL).as_secs_f64()
    );
    signals::suspend();
    if !left().is_zero() {
        tree::signal(&tree::below(guard.pid, &[]), Signal::CONT);
    }
}
