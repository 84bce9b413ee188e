//! The *high-water mark* is the highest revision that this gateway has reported. It gives the
//! gateway's clients monotonic reads and read-your-writes.
//!
//! An etcd member has a single store, so its serializable reads see every revision that it has
//! reported, on any connection. But a gateway's threads read from different learners, and one of
//! those learners may lag. The gateway therefore accepts the result of a serializable read only if
//! its revision has reached the mark. For example, suppose that one thread has reported revision 9.
//! If a learner then answers another thread's read at revision 7, that read is repeated.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use synod_protocol::Revision;

/// The highest revision that any thread of this gateway has reported to a client, or seen in a
/// quorum read.
#[derive(Debug, Default)]
pub(crate) struct HighWaterMark(AtomicU64);

impl HighWaterMark {
    pub(crate) fn get(&self) -> Revision {
        Revision(self.0.load(Relaxed))
    }

    #[inline]
    pub(crate) fn raise(&self, revision: Revision) {
        // Most reads don't raise the mark. Check with a load first, because a write would
        // invalidate the cache line on all other cores.
        if revision > self.get() {
            self.0.fetch_max(revision.0, Relaxed);
        }
    }

    /// Records that a linearizable read has found the revision `current`. `before` is the mark at
    /// the start of that read.
    ///
    /// `current` can be lower than `before` only if the cluster was replaced or rolled back. In
    /// that case, the mark is lowered too.
    pub(crate) fn confirm(&self, before: Revision, current: Revision) {
        if current < before {
            // If another thread has raised the mark meanwhile, that value is newer than this read.
            // The exchange then fails, and the newer value stays.
            let _ = self.0.compare_exchange(before.0, current.0, Relaxed, Relaxed);
        }
        self.raise(current);
    }
}

#[test]
fn the_mark_falls_only_if_a_linearizable_read_contradicts_it() {
    let mark = HighWaterMark::default();
    [9, 7].into_iter().for_each(|revision| mark.raise(Revision(revision)));
    mark.confirm(Revision(5), Revision(6));
    assert_eq!(mark.get(), Revision(9));
    mark.confirm(Revision(9), Revision(2));
    assert_eq!(mark.get(), Revision(2));
}
