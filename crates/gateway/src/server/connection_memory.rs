//! Refuses new client connections before they exhaust the memory limit (invariant I14 of the
//! specification).
//!
//! Most of a connection's memory is inside the HTTP and TLS libraries, and varies by a factor of
//! three, so no quota can count it. A fixed limit on connections would either refuse some that fit,
//! or admit too many. The gateway therefore measures the process instead.
//!
//! A connection allocates its memory only after it has been accepted. So when many arrive at once,
//! the gateway accepts as many as would fit at worst, and waits until it can measure them.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use synod_console::memory::Usage;
use tokio::time::{Instant, sleep};

/// The reason that is logged for a refused connection.
pub(super) const TOO_MANY: &str =
    "too many connections for the memory limit: raise the limit, or find the clients that open so many";

/// The most memory that a new connection is expected to allocate. It touches only a part of that,
/// but `RLIMIT_DATA` counts all of it.
const ALLOCATED_BYTES: u64 = 400_000;
/// The most memory that an idle connection is expected to touch, with TLS and a watch.
const RESIDENT_BYTES: u64 = 128_000;
/// The time within which a new connection is expected to have allocated its memory.
const SETTLING: Duration = Duration::from_millis(500);
/// How often a waiting connection checks whether others have closed or settled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Counts a connection as open until it is dropped.
pub(super) struct OpenConnection {
    /// A reference to [`ConnectionMemory::open`].
    _counted: Arc<()>,
    /// Keeps this connection's entry in [`ConnectionMemory::unsettled`] alive.
    _alive: Arc<()>,
}

/// The client connections of one gateway.
pub(super) struct ConnectionMemory {
    /// This many connections are admitted without a measurement.
    guaranteed: u64,
    /// Has one more reference for each open connection.
    open: Arc<()>,
    /// The connections that a measurement may not include yet, with the times of their admission.
    unsettled: VecDeque<(Instant, Weak<()>)>,
}

impl ConnectionMemory {
    /// `limit_bytes` is the memory limit of the process.
    pub(super) fn new(limit_bytes: u64) -> ConnectionMemory {
        // If something else fills the memory, refusing the first few clients wouldn't help.
        let guaranteed = limit_bytes / 4 / ALLOCATED_BYTES;
        ConnectionMemory { guaranteed, open: Arc::default(), unsettled: VecDeque::new() }
    }

    /// Admits one more connection, unless the memory is nearly full. Waits for up to `SETTLING`.
    pub(super) async fn admit(&mut self, mut measure: impl FnMut() -> Usage) -> Option<OpenConnection> {
        loop {
            self.unsettled.drain(..self.unsettled.partition_point(|(at, _)| at.elapsed() >= SETTLING));
            let count = Arc::strong_count(&self.open) as u64;
            if count <= self.guaranteed {
                break;
            }

            let Usage { limit_bytes, used_bytes } = measure();
            let free_bytes = limit_bytes.saturating_sub(used_bytes);
            if free_bytes < limit_bytes / 16 {
                return None;
            }

            self.unsettled.retain(|(_, connection)| connection.strong_count() > 0);
            if self.unsettled.len() as u64 * ALLOCATED_BYTES <= free_bytes - limit_bytes / 32 {
                // The allocator retains the memory of closed connections, so it is still measured
                // as used. New connections reuse most of it, and must not be refused forever.
                self.guaranteed = self.guaranteed.max(count.min(limit_bytes / RESIDENT_BYTES));
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        let alive = Arc::new(());
        self.unsettled.push_back((Instant::now(), Arc::downgrade(&alive)));
        Some(OpenConnection { _counted: Arc::clone(&self.open), _alive: alive })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::FutureExt;

    use super::*;

    const LIMIT_BYTES: u64 = 1_000 * RESIDENT_BYTES;

    /// Opens connections until one is refused. Each allocates `each_bytes` only after a delay.
    async fn storm(memory: &mut ConnectionMemory, other_bytes: u64, each_bytes: u64) -> u64 {
        let open = RefCell::new(Vec::<(Instant, OpenConnection)>::new());
        let measure = || {
            let allocated = open.borrow().partition_point(|(at, _)| at.elapsed() > SETTLING / 2);
            Usage { limit_bytes: LIMIT_BYTES, used_bytes: other_bytes + allocated as u64 * each_bytes }
        };

        while let Some(connection) = memory.admit(measure).await {
            open.borrow_mut().push((Instant::now(), connection));
        }
        open.into_inner().len() as u64
    }

    #[tokio::test(start_paused = true)]
    async fn i14_a_storm_of_connections_nearly_fills_the_memory() {
        // The cheap connections of one storm must not let the next storm exceed the limit.
        let mut memory = ConnectionMemory::new(LIMIT_BYTES);
        for each_bytes in [ALLOCATED_BYTES, RESIDENT_BYTES / 8, RESIDENT_BYTES / 2] {
            let bytes = storm(&mut memory, 0, each_bytes).await * each_bytes;
            assert!((LIMIT_BYTES / 16 * 15..LIMIT_BYTES).contains(&bytes), "{bytes} for {each_bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn some_connections_are_admitted_even_if_something_else_fills_the_memory() {
        assert_eq!(storm(&mut ConnectionMemory::new(LIMIT_BYTES), 2 * LIMIT_BYTES, 0).await, 80);
    }

    #[tokio::test(start_paused = true)]
    async fn closed_connections_make_room_although_their_memory_is_retained() {
        let mut memory = ConnectionMemory::new(LIMIT_BYTES);
        let admitted = storm(&mut memory, 0, RESIDENT_BYTES).await;
        assert_eq!(storm(&mut memory, LIMIT_BYTES, 0).await, admitted);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_that_close_at_once_do_not_delay_the_next() {
        let mut memory = ConnectionMemory::new(LIMIT_BYTES);
        let half_full = || Usage { limit_bytes: LIMIT_BYTES, used_bytes: LIMIT_BYTES / 2 };
        let mut held = Vec::new();
        for _ in 0..2_000 {
            held.push(memory.admit(half_full).await.unwrap());
        }

        sleep(SETTLING).await;
        for _ in 0..2_000 {
            assert!(memory.admit(half_full).now_or_never().flatten().is_some());
        }
    }
}
