//! Detects progress, for timeouts that should expire only when a wait has stalled.
//!
//! The waiting code keeps recording *measures*: numbers that rise as the work advances, such as a
//! learner's applied slot. Only a new maximum counts as progress. For example, a learner that keeps
//! restarting, and reapplies the same slots each time, doesn't extend the timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::message::LearnerStatus;
use synod_protocol::{LearnerId, Slot};
use tokio::time::Instant;

/// The highest number so far for each measure `K`.
#[derive(Debug)]
pub struct Progress<K> {
    highest: BTreeMap<K, u64>,
    advanced_at: Instant,
}

impl<K> Default for Progress<K> {
    fn default() -> Progress<K> {
        Progress { highest: BTreeMap::new(), advanced_at: Instant::now() }
    }
}

impl<K: Ord> Progress<K> {
    /// Records a number, and returns whether it is progress. The first number of each measure
    /// always counts as progress.
    pub fn record(&mut self, measure: K, number: u64) -> bool {
        let has_advanced = self.highest.get(&measure).is_none_or(|highest| number > *highest);
        if has_advanced {
            self.highest.insert(measure, number);
            self.advanced_at = Instant::now();
        }
        has_advanced
    }

    /// The time since the last progress.
    pub fn stalled_for(&self) -> Duration {
        self.advanced_at.elapsed()
    }
}

/// The measures of progress for a learner that is catching up.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CatchUp {
    /// The last slot that the learner has applied.
    AppliedSlot(LearnerId),
    /// The bytes that the learner has received of the snapshot of this slot.
    SnapshotBytes(LearnerId, Option<Slot>),
}

impl Progress<CatchUp> {
    /// Records a learner's status, and returns whether it shows progress.
    pub fn record_learner(&mut self, learner: LearnerId, status: &LearnerStatus) -> bool {
        match &status.transfer {
            Some(transfer) if transfer.bytes > 0 => {
                self.record(CatchUp::SnapshotBytes(learner, transfer.slot), transfer.bytes)
            }
            Some(_) | None => self.record(CatchUp::AppliedSlot(learner), status.applied.0),
        }
    }
}

#[test]
fn only_a_new_maximum_is_progress() {
    let mut progress = Progress::default();
    let samples = [('a', 5), ('b', 0), ('a', 4), ('b', 0), ('a', 5), ('a', 6)];
    assert_eq!(
        samples.map(|(measure, number)| progress.record(measure, number)),
        [true, true, false, false, false, true]
    );
}
