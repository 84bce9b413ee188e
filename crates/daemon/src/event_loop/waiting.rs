//! How the event loop waits for its next input or deadline.

use std::future::poll_fn;
use std::task::Poll;

use synod_link::host;
use tokio::runtime::{Handle, RuntimeMetrics};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Duration, Instant};

use super::alarm::Alarm;

pub(super) struct Waiter {
    /// The process's time zero.
    start: Instant,
    timer: Alarm,
    /// When the timer fires.
    timer_at: Duration,
    /// It is absent on a virtual host, which has no pipes.
    runtime: Option<RuntimeMetrics>,
    /// How often the runtime had waited for its sockets when the latest step began.
    parks: u64,
}

impl Waiter {
    pub(super) fn new(start: Instant) -> Waiter {
        let runtime = (!host::is_virtual()).then(|| Handle::current().metrics());
        Waiter { start, timer: Alarm::new(), timer_at: Duration::MAX, runtime, parks: 0 }
    }

    /// Whether the timer must be set for `wake_at`. One that fires early enough is kept, so that
    /// deadlines which keep moving out cost nothing.
    #[inline]
    pub(super) fn is_outdated(&self, wake_at: Duration) -> bool {
        wake_at < self.timer_at || self.timer.has_fired()
    }

    /// The next input, or `None` at the latest at `wake_at`.
    pub(super) async fn wait<T>(&mut self, inbox: &mut UnboundedReceiver<T>, wake_at: Duration) -> Option<T> {
        if self.is_outdated(wake_at) {
            self.timer_at = wake_at;
            self.timer.set(self.start + wake_at);
        }

        // Each call passes here, and `select!` would build a future for each branch.
        let first = poll_fn(|context| match inbox.poll_recv(context) {
            Poll::Pending => self.timer.poll(context).map(|()| None),
            input @ Poll::Ready(_) => input,
        })
        .await;

        // While a pipe keeps it busy, the runtime polls its sockets only every few dozen tasks.
        // Remote peers would wait for as many syncs. A yield makes it poll them.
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
