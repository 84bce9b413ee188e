//! The high-water mark of revisions, which gives a gateway monotonic reads and read-your-writes.
//!
//! A member of etcd has one store, so its serializable reads see all that it has reported, on any
//! connection. A gateway's threads read from different learners, and one may lag. So a serializable
//! read counts only if its revision has reached this mark.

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
        // Reads seldom raise it, and a load leaves its cache line shared.
        if revision > self.get() {
            self.0.fetch_max(revision.0, Relaxed);
        }
    }

    /// A linearizable read that began when the mark was `before` has found `current`. That is lower
    /// only if the cluster was replaced or rolled back, and then the mark falls too.
    pub(crate) fn confirm(&self, before: Revision, current: Revision) {
        if current < before {
            // If the mark was raised meanwhile, it is newer than this read, and stays.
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
