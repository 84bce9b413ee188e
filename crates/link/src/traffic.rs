//! Counts the bytes on all connections of this process, so that a program can report its traffic
//! without access to the connections themselves.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

pub(crate) static SENT: AtomicU64 = AtomicU64::new(0);
pub(crate) static RECEIVED: AtomicU64 = AtomicU64::new(0);

/// Bytes of the frames that this process has sent to Synod's processes.
pub fn sent_bytes() -> u64 {
    SENT.load(Relaxed)
}

/// Bytes of the frames that this process has received from Synod's processes.
pub fn received_bytes() -> u64 {
    RECEIVED.load(Relaxed)
}

#[inline]
pub(crate) fn count(counter: &AtomicU64, bytes: usize) {
    counter.fetch_add(bytes as u64, Relaxed);
}
