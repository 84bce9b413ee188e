//! Keeps an acceptor responsive when its disk is slow, and simulates slow disks in virtual-time
//! tests.
//!
//! The event loop can't reply while it syncs, and under steady writes one sync follows another. A
//! request would then wait for two syncs. First it waits for the sync in progress. Then it joins a
//! batch with new votes, and its reply is sent only after those are synced. This would affect every
//! quorum read, and every round trip of a handshake.
//!
//! So after a slow sync, the loop pauses its voting: it holds back the proposers' messages, and
//! serves all other peers. For example, a sync of 800 ms is followed by a pause of 50 ms. Write
//! throughput suffers little, because the writes that arrive during the pause share the next sync.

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

/// A pause is this many times shorter than the sync before it.
const SYNC_PER_PAUSE: u32 = 16;
/// How often the loop checks for due network timers during a pause.
const PAUSE_TICK: Duration = Duration::from_millis(10);
/// How often a simulated sync checks whether the test has made the disk faster.
const VIRTUAL_TICK: Duration = Duration::from_millis(100);

impl<R, D> EventLoop<R, D>
where
    R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
    D: Maintenance<R> + Send + 'static,
{
    /// If the last step included a slow sync, briefly serves all peers except the proposers. The
    /// role's timers don't fire during the pause. Otherwise the acceptor could consider the leader
    /// silent while the leader's heartbeats are being held back.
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

        // Requeue the held messages ahead of newer inputs, so that each proposer's messages stay in
        // order.
        held.extend(std::iter::from_fn(|| self.inbox.try_recv().ok()));
        held.into_iter().for_each(|input| self.inputs().send(input));
        Ok(())
    }

    /// The duration of a simulated sync. It is zero unless this is an acceptor in a virtual-time
    /// test.
    #[inline]
    pub(super) fn virtual_sync_time(&self) -> Duration {
        self.virtual_host.as_ref().map_or(Duration::ZERO, Host::sync_time)
    }

    /// Like [`EventLoop::step`], for a simulated slow disk.
    pub(super) async fn step_slowly(&mut self, first: Option<Input<R::Message>>) -> Result<(), Halt> {
        let began = self.recorder.start().elapsed();
        if let Some(first) = first {
            self.run_slow_batch(first, BATCH_EVENTS).await?;
        }

        self.step(None)?;
        self.stepped_at = began;
        Ok(())
    }

    /// Runs a batch of up to `max_inputs` inputs. A real sync blocks the thread, and a simulated
    /// sync sleeps in virtual time.
    async fn run_slow_batch(&mut self, first: Input<R::Message>, max_inputs: usize) -> Result<(), Halt> {
        let start = self.recorder.start();
        let began = Instant::now();
        let batch = self.gather(began - start, Some(first), max_inputs);
        while batch.has_records() && began.elapsed() < self.virtual_sync_time() {
            sleep(VIRTUAL_TICK.min(self.virtual_sync_time() - began.elapsed())).await;
        }

        // `release` takes its first clock reading as the start of the sync. Return `began` for that
        // reading, so that the measured duration includes the simulated sync above.
        let first_reading = Cell::new(Some(began));
        let clock = || first_reading.take().unwrap_or_else(Instant::now) - start;
        let done = self.process.release(batch, &mut self.disk, clock);
        self.send(done.map_err(|error| self.storage_failure("sync its records to disk", &error))?)
    }
}
