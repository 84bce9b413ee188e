//! The high-water mark of revisions, which gives a gateway monotonic reads and read-your-writes.
//!
//! An etcd member has a single store, so its serializable reads see every revision that it has
//! reported, on any connection. A gateway's threads read from different learners, and one of those
//! learners may lag. The gateway therefore accepts the result of a serializable read only if its
//! revision has reached the mark. For example, after any thread has reported revision 9, a read
//! that a learner answers at revision 7 is repeated.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use synod_protocol::Revision;

/// The highest revision that any thread of this gateway has reported or confirmed.
#[derive(Debug, Default)]
pub(crate) struct HighWaterMark(AtomicU64);

impl HighWaterMark {
    pub(crate) fn get(&self) -> Revision {
        Revision(self.0.load(Relaxed))
    }

    #[inline]
    pub(crate) fn raise(&self, revision: Revision) {
        // Reads seldom raise the mark. Checking with a load first keeps the cache line shared among
        // the cores.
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
            // If the mark was raised meanwhile, its value is newer than this read, so keep it.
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
