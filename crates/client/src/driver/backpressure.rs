//! Backpressure between a client's handles, which submit requests, and its driver task, which sends
//! them to the cluster. The driver grants *credit*, the number of further writes that it can
//! accept. When there is no credit, a handle refuses a write without queuing it.
//!
//! Refusing writes in the driver would be too late. Under overload, the driver would be too busy
//! refusing writes to process replies, and its queue would grow without bound. Rule I14 of the
//! specification requires bounded queues.

use std::sync::atomic::{AtomicU64, Ordering};

/// The credit for writes, shared by a client's handles and its driver. The atomics don't guard any
/// other data, so relaxed ordering is enough.
#[derive(Debug)]
pub(super) struct WriteCredit {
    /// How many writes the handles have submitted so far.
    submitted: AtomicU64,
    /// The highest value that `submitted` may reach. The driver sets it.
    limit: AtomicU64,
}

impl WriteCredit {
    /// Begins with credit for this many writes.
    pub(super) fn new(credit: u64) -> WriteCredit {
        WriteCredit { submitted: AtomicU64::new(0), limit: AtomicU64::new(credit) }
    }

    /// Takes the credit for one write. Returns false if there is none.
    pub(super) fn try_acquire(&self) -> bool {
        let limit = self.limit.load(Ordering::Relaxed);
        let next = |submitted| (submitted < limit).then_some(submitted + 1);
        self.submitted.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }

    /// Updates the limit. The driver has dequeued `received` writes so far, and can accept `credit`
    /// more.
    pub(super) fn grant(&self, received: u64, credit: u64) {
        self.limit.store(received + credit, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_submit_only_as_many_writes_as_they_have_credit_for() {
        let credit = WriteCredit::new(2);
        let admitted = |count: u32| (0..count).filter(|_| credit.try_acquire()).count();
        assert_eq!(admitted(5), 2);
        credit.grant(2, 3);
        assert_eq!(admitted(5), 3);
        // Five were submitted. The driver has received two, and has no space for the other three.
        credit.grant(2, 0);
        assert_eq!(admitted(1), 0);
        credit.grant(5, 1);
        assert_eq!(admitted(5), 1);
    }
}
