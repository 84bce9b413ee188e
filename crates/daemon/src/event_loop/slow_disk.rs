//! An acceptor's event loop on a slow disk.
//!
//! The loop answers nobody while it syncs, and under steady writes one sync follows another. A
//! quorum read would wait for two, and a handshake for two in each of its round trips. So after a
//! slow sync, the proposers' messages wait for a moment in which everybody else is served. Writes
//! lose little, since those that arrive meanwhile share the next sync.

use std::cell::Cell;

use synod_link::host::Host;
use synod_process::Maintenance;
use synod_protocol::role::Role;
use synod_protocol::trace::summary::Summarize;
use synod_protocol::wire::Payload;
use synod_protocol::{Halt, NodeId};
use tokio::time::{Duration, Instant, sleep, timeout_at};

use super::{BATCH_EVENTS, EventLoop};
use crate::inbox::Input;

/// A sync is this many times as long as the pause after it.
const SYNC_PER_PAUSE: u32 = 16;
/// How often a pause looks for callbacks that are due.
const PAUSE_TICK: Duration = Duration::from_millis(10);
/// How often a virtual sync looks whether its disk has become quicker.
const VIRTUAL_TICK: Duration = Duration::from_millis(100);

impl<R, D> EventLoop<R, D>
where
    R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
    D: Maintenance<R> + Send + 'static,
{
    /// Serves all but the proposers for a moment, if the last step has waited for the disk. The
    /// role's timers wait too: the leader's heartbeats are among what is held back.
    pub(super) async fn pause_after_sync(&mut self) -> Result<(), Halt> {
        let sync = self.process.network.slow_sync();
        if self.recorder.start().elapsed() < self.stepped_at + sync / 2 {
            return Ok(());
        }

        let end = Instant::now() + sync / SYNC_PER_PAUSE;
        let mut held = Vec::new();
        while Instant::now() < end && self.stop.is_none() {
            match timeout_at(end.min(Instant::now() + PAUSE_TICK), self.inbox.recv()).await {
                Ok(Some(input @ Input::Message { from: (NodeId::Proposer(_), _), .. })) => held.push(input),
                Ok(Some(input)) => self.run_slow_batch(input, 1).await?,
                Ok(None) | Err(_) => {}
            }

            let now = self.recorder.start().elapsed();
            self.process.wake_network(now);
            self.execute_commands();
            self.run_chores(now)?;
        }

        // Each proposer's messages keep their order.
        held.extend(std::iter::from_fn(|| self.inbox.try_recv().ok()));
        held.into_iter().for_each(|input| self.inputs().send(input));
        Ok(())
    }

    /// What a sync takes, if this is an acceptor on a virtual host.
    #[inline]
    pub(super) fn virtual_sync_time(&self) -> Duration {
        self.virtual_host.as_ref().map_or(Duration::ZERO, Host::sync_time)
    }

    /// Like [`EventLoop::step`], on a virtual disk that is slow.
    pub(super) async fn step_slowly(&mut self, first: Option<Input<R::Message>>) -> Result<(), Halt> {
        let began = self.recorder.start().elapsed();
        if let Some(first) = first {
            self.run_slow_batch(first, BATCH_EVENTS).await?;
        }

        self.step(None)?;
        self.stepped_at = began;
        Ok(())
    }

    /// Runs a batch of up to so many inputs. A real disk blocks the thread, and a virtual one is
    /// waited for.
    async fn run_slow_batch(&mut self, first: Input<R::Message>, max_inputs: usize) -> Result<(), Halt> {
        let start = self.recorder.start();
        let began = Instant::now();
        let batch = self.gather(began - start, Some(first), max_inputs);
        while batch.has_records() && began.elapsed() < self.virtual_sync_time() {
            sleep(VIRTUAL_TICK.min(self.virtual_sync_time() - began.elapsed())).await;
        }

        // The clock is first read for the beginning of the sync.
        let first_reading = Cell::new(Some(began));
        let clock = || first_reading.take().unwrap_or_else(Instant::now) - start;
        let done = self.process.release(batch, &mut self.disk, clock);
        self.send(done.map_err(|error| self.storage_failure("make its records durable", &error))?)
    }
}
