//! Refuses new client connections before they exhaust the memory limit (invariant I14 of the
//! specification).
//!
//! Most of a connection's memory is inside the HTTP and TLS libraries, and varies by a factor of
//! three, so no quota can count it. A fixed limit on connections would either refuse some that fit,
//! or admit too many. The gateway therefore measures the process instead.

use std::sync::Arc;

use synod_console::memory::Usage;

/// The reason that is logged for a refused connection.
pub(super) const TOO_MANY: &str =
    "too many connections for the memory limit: raise the limit, or find the clients that open so many";

/// The memory of a typical idle connection.
const TYPICAL_BYTES: u64 = 40_000;

/// Counts a connection as open until it is dropped.
pub(super) type OpenConnection = Arc<()>;

/// The client connections of one gateway.
pub(super) struct ConnectionMemory {
    limit_bytes: u64,
    /// Has one more reference for each open connection.
    open: OpenConnection,
    /// The largest number of connections that have been open at the same time.
    peak: u64,
}

impl ConnectionMemory {
    /// `limit_bytes` is the memory limit of the process.
    pub(super) fn new(limit_bytes: u64) -> ConnectionMemory {
        ConnectionMemory { limit_bytes, open: Arc::default(), peak: 0 }
    }

    /// Admits one more connection, unless it might exhaust the memory.
    pub(super) fn admit(&mut self, measure: impl FnOnce() -> Usage) -> Option<OpenConnection> {
        let count = Arc::strong_count(&self.open) as u64;

        // The allocator retains the memory of closed connections, so a measurement counts it as
        // used, although new connections reuse it.
        let needs_more_memory = count > self.peak;
        // If something else fills the memory, refusing clients wouldn't help.
        let is_significant = count * TYPICAL_BYTES > self.limit_bytes / 4;
        if needs_more_memory && is_significant {
            let Usage { limit_bytes, used_bytes } = measure();
            if used_bytes > limit_bytes - limit_bytes / 16 {
                return None;
            }
        }

        self.peak = self.peak.max(count);
        Some(Arc::clone(&self.open))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT_BYTES: u64 = 160 * TYPICAL_BYTES;

    /// Opens connections until one is refused. `used_bytes` gets the number of open ones.
    fn fill(memory: &mut ConnectionMemory, used_bytes: impl Fn(u64) -> u64) -> Vec<OpenConnection> {
        let usage = |open| Usage { limit_bytes: LIMIT_BYTES, used_bytes: used_bytes(open) };
        (0..1_000).map_while(|open| memory.admit(|| usage(open))).collect()
    }

    #[test]
    fn i14_connections_are_admitted_until_the_memory_is_nearly_full() {
        for (each_bytes, admitted) in [(TYPICAL_BYTES / 2, 301), (2 * TYPICAL_BYTES, 76)] {
            let mut memory = ConnectionMemory::new(LIMIT_BYTES);
            assert_eq!(fill(&mut memory, |open| open * each_bytes).len(), admitted);
        }
    }

    #[test]
    fn closed_connections_make_room_although_their_memory_is_retained() {
        let mut memory = ConnectionMemory::new(LIMIT_BYTES);
        let admitted = fill(&mut memory, |open| open * TYPICAL_BYTES).len();
        assert_eq!(fill(&mut memory, |_| LIMIT_BYTES).len(), admitted);
    }

    #[test]
    fn connections_always_get_a_quarter_of_the_memory() {
        assert_eq!(fill(&mut ConnectionMemory::new(LIMIT_BYTES), |_| 2 * LIMIT_BYTES).len(), 40);
    }
}
