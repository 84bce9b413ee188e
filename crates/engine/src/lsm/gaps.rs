//! Lets scans of the LSM tree skip *gaps*, which are key ranges that contain only tombstones.
//! Tombstones stay in the tree until a compaction reaches the last level. The first scan steps
//! through them and reports the gap, and later scans seek past it.
//!
//! A gap is a range of keys, not a place in a file, so it stays valid across checkpoints and
//! compactions. Gaps are kept only in memory, so the first scan after a restart finds them again.
//!
//! A scan reads a snapshot. By the time that it reports a gap, a newer write may have put a key
//! into that gap. Each report is therefore checked against the *live overlay*, which holds the
//! writes since the last checkpoint began, and any such keys are cut out of the gap. If the
//! snapshot is older than that overlay, the check could miss keys, so the report is ignored.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::Mutex;
use synod_protocol::message::KeyRange;
use synod_store::EmptyRanges;

use super::overlay::Overlay;

/// One in this many deletes triggers a *probe*: a short scan that looks for a gap at the deleted
/// key.
const DELETES_PER_PROBE: u64 = 256;
/// Each probe is delayed until this many later probes are queued, so that the key's neighbors have
/// been deleted too when the probe runs.
const WAITING_PROBES: usize = 8;

/// The gaps of a storage.
#[derive(Default)]
pub(super) struct Gaps {
    known: EmptyRanges,
    /// Gaps that scans have reported, and that haven't been checked against the live overlay yet.
    reported: Arc<Mutex<EmptyRanges>>,
    deletes: u64,
    probes: VecDeque<Vec<u8>>,
}

/// The gaps of a snapshot and its clones.
#[derive(Clone)]
pub(super) struct SnapshotGaps {
    known: Arc<Mutex<EmptyRanges>>,
    reported: Arc<Mutex<EmptyRanges>>,
}

impl Gaps {
    pub(super) fn on_emptied(&mut self, keys: KeyRange<&[u8]>) {
        self.known.add(keys);
    }

    pub(super) fn on_put(&mut self, key: &[u8]) {
        self.known.fill(key);
    }

    /// Records a delete, and sometimes returns a key from which the caller should run a short scan.
    /// That scan finds gaps early. So after many adjacent keys were deleted one by one, even a
    /// client's first range read is fast.
    pub(super) fn on_delete(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        self.deletes += 1;
        if self.deletes.is_multiple_of(DELETES_PER_PROBE) {
            self.probes.push_back(key.to_vec());
        }
        if self.probes.len() > WAITING_PROBES { self.probes.pop_front() } else { None }
    }

    /// Call this before the `live` overlay is replaced. It accepts the pending reports, and ignores
    /// all later reports from existing snapshots.
    pub(super) fn on_overlay_end(&mut self, live: &Overlay) {
        self.accept_reports(live);
        self.reported = Arc::default();
    }

    pub(super) fn snapshot(&mut self, live: &Overlay) -> SnapshotGaps {
        self.accept_reports(live);
        SnapshotGaps { known: Arc::new(self.known.clone().into()), reported: Arc::clone(&self.reported) }
    }

    fn accept_reports(&mut self, live: &Overlay) {
        let reported = std::mem::take(&mut *self.reported.lock());
        for gap in reported.ranges() {
            let before = self.known.clone();
            self.known.add(gap.borrowed());

            // Walk through the overlay, and cut the keys that exist there out of the gap. A
            // reported gap usually extends a gap that was already known. The walk jumps over known
            // gaps, because the overlay has only tombstones there.
            let mut entries = live.from(Bound::Included(&gap.first));
            while let Some((key, record)) = entries.next().filter(|(key, _)| gap.contains(key)) {
                if record.is_some() {
                    self.known.fill(key);
                } else if let Some(known) = before.containing(key) {
                    let Some(end) = &known.end else { break };
                    entries = live.from(Bound::Included(end));
                }
            }
        }
    }
}

impl SnapshotGaps {
    pub(super) fn known(&self) -> EmptyRanges {
        self.known.lock().clone()
    }

    /// Records that the snapshot has no key from `first` up to and including `last`.
    pub(super) fn report(&self, first: Bound<&[u8]>, last: &[u8]) {
        let first = lowest_key(first);
        let end = lowest_key(Bound::Excluded(last));
        for ranges in [&self.known, &self.reported] {
            ranges.lock().add(KeyRange { first: &first[..], end: Some(&end[..]) });
        }
    }
}

/// The lowest key that satisfies a lower bound.
pub(super) fn lowest_key(first: Bound<&[u8]>) -> Vec<u8> {
    match first {
        Bound::Included(key) => key.to_vec(),
        Bound::Excluded(key) => [key, &[0]].concat(),
        Bound::Unbounded => Vec::new(),
    }
}
