//! Suspends the event loop until its next input arrives or its next deadline passes.

use std::future::poll_fn;
use std::task::Poll;

use synod_link::host;
use tokio::runtime::{Handle, RuntimeMetrics};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Duration, Instant};

use super::alarm::Alarm;

pub(super) struct Waiter {
    /// The instant from which deadlines are measured.
    start: Instant,
    timer: Alarm,
    /// When the timer fires.
    timer_at: Duration,
    /// The runtime's counters. `None` in a virtual-time test, which doesn't need them.
    runtime: Option<RuntimeMetrics>,
    /// How often the runtime had parked (gone idle) when the latest step began. The runtime polls
    /// its sockets each time it parks.
    parks: u64,
}

impl Waiter {
    pub(super) fn new(start: Instant) -> Waiter {
        let runtime = (!host::is_virtual()).then(|| Handle::current().metrics());
        Waiter { start, timer: Alarm::new(), timer_at: Duration::MAX, runtime, parks: 0 }
    }

    /// Whether the timer must be set again for `wake_at`. A pending timer that will fire too early
    /// is left alone, so that repeatedly postponing a deadline costs nothing.
    #[inline]
    pub(super) fn is_outdated(&self, wake_at: Duration) -> bool {
        wake_at < self.timer_at || self.timer.has_fired()
    }

    /// Waits for the next input. Returns `None` if the timer fires first, which happens no later
    /// than `wake_at`.
    pub(super) async fn wait<T>(&mut self, inbox: &mut UnboundedReceiver<T>, wake_at: Duration) -> Option<T> {
        if self.is_outdated(wake_at) {
            self.timer_at = wake_at;
            self.timer.set(self.start + wake_at);
        }

        // This is on the path of every request, so it avoids `select!`, which would build a future
        // for each branch.
        let first = poll_fn(|context| match inbox.poll_recv(context) {
            Poll::Pending => self.timer.poll(context).map(|()| None),
            input @ Poll::Ready(_) => input,
        })
        .await;

        // Messages from the other roles of this process can keep the runtime from parking. It then
        // polls its sockets only once every few dozen tasks, so remote peers could wait for a few
        // dozen syncs. If it hasn't parked since the last step, yield to make it poll the sockets.
        if let Some(runtime) = &self.runtime {
            if runtime.worker_park_count(0) == self.parks && first.is_some() {
                tokio::task::yield_now().await;
            }
            self.parks = runtime.worker_park_count(0);
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use tokio::io::AsyncReadExt;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    #[tokio::test]
    async fn neither_local_input_nor_the_timer_overtakes_the_sockets() {
        let (local, mut inbox) = unbounded_channel();
        let (mut peer, socket) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut socket = tokio::net::UnixStream::from_std(socket).unwrap();
        let remote = local.clone();
        tokio::spawn(async move { while socket.read_u8().await.is_ok() && remote.send("remote").is_ok() {} });

        let event_loop = tokio::spawn(async move {
            let mut waiter = Waiter::new(Instant::now());
            for _ in 0..5 {
                peer.write_all(b"x").unwrap();
                local.send("local").unwrap();
                assert_eq!(waiter.wait(&mut inbox, Duration::from_secs(600)).await, Some("local"));
                assert_eq!(inbox.try_recv(), Ok("remote"), "both belong to one batch");
            }

            // During a pause, the timer expires first, and then a message arrives.
            let deadline = waiter.start.elapsed() + Duration::from_millis(50);
            tokio::spawn(async move {
                std::thread::sleep(Duration::from_millis(60));
                peer.write_all(b"x").unwrap();
            });
            assert_eq!(waiter.wait(&mut inbox, deadline).await, Some("remote"));
        });
        event_loop.await.unwrap();
    }
}
