//! Rollback detection for the acceptors' disks (safety rule S12).
//!
//! A disk that is restored from an old copy has forgotten votes. So each acceptor reports its disk
//! position, which is the number of records that it has synced, rounded down. Other processes
//! remember the highest position of each disk. A disk that reports 400 after it has reported 500
//! isn't counted in any quorum.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;
use crate::membership::roster::Rosters;

/// Positions are rounded down to a multiple of this many records, so a smaller rollback may go
/// unnoticed. From cluster version 3 on, an acceptor doesn't round below its last vote. For
/// example, with 540 records and the last vote in record 523, it reports 523 instead of 500.
pub const POSITION_STEP: u64 = 100;

/// A disk, and a position that it has certainly reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DiskPosition {
    /// The disk.
    pub id: DiskId,
    /// A number of synced records.
    pub position: u64,
}

impl DiskPosition {
    /// The position of a disk with this many synced records, rounded down to [`POSITION_STEP`].
    pub fn new(id: DiskId, records: u64) -> DiskPosition {
        DiskPosition { id, position: records - records % POSITION_STEP }
    }
}

impl From<DiskId> for DiskPosition {
    /// A disk whose position isn't known.
    fn from(id: DiskId) -> DiskPosition {
        DiskPosition { id, position: 0 }
    }
}

/// The highest known position of each disk. Disks at position 0 have no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DiskPositions(BTreeMap<DiskId, u64>);

impl DiskPositions {
    /// Whether no position is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The positions, by disk.
    pub fn all(&self) -> impl Iterator<Item = DiskPosition> {
        self.0.iter().map(|(id, position)| DiskPosition { id: *id, position: *position })
    }

    /// Records a disk's position. Returns whether it is higher than the known one.
    pub fn record(&mut self, disk: DiskPosition) -> bool {
        let is_higher = disk.position > self.position_of(disk.id);
        if is_higher {
            self.0.insert(disk.id, disk.position);
        }
        is_higher
    }

    fn position_of(&self, disk: DiskId) -> u64 {
        self.0.get(&disk).copied().unwrap_or(0)
    }

    /// Records all positions of `other`. Returns whether any was higher than the known one.
    pub fn merge(&mut self, other: &DiskPositions) -> bool {
        let mut is_higher = false;
        for disk in other.all() {
            is_higher |= self.record(disk);
        }
        is_higher
    }

    /// The positions in `reported` that are higher than the known ones.
    #[must_use]
    pub fn advances_in(&self, reported: &DiskPositions) -> DiskPositions {
        DiskPositions(
            reported
                .all()
                .filter(|disk| disk.position > self.position_of(disk.id))
                .map(|disk| (disk.id, disk.position))
                .collect(),
        )
    }

    /// Forgets the disks that aren't members any more.
    pub fn retain_members(&mut self, rosters: &Rosters) {
        self.0
            .retain(|disk, _| rosters.all().any(|roster| roster.disks.values().any(|member| member == disk)));
    }

    /// These positions without one disk.
    #[must_use]
    pub fn without(mut self, disk: DiskId) -> DiskPositions {
        self.0.remove(&disk);
        self
    }

    /// If `disk` was rolled back, returns the higher position that it had reached before. Only call
    /// this if `disk` was reported *after* the positions in `self` were. An older report that was
    /// merely delayed would look like a rollback.
    pub fn rolled_back_from(&self, disk: DiskPosition) -> Option<u64> {
        let known = self.position_of(disk.id);
        (disk.position < known).then_some(known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(disk: u64, records: u64) -> DiskPosition {
        DiskPosition::new(DiskId(disk), records)
    }

    #[test]
    fn s12_positions_are_rounded_down_and_a_rollback_is_detected() {
        let mut known = DiskPositions::default();
        assert!(!known.record(at(10, POSITION_STEP - 1)) && known.is_empty(), "nothing to report yet");
        assert!(known.record(at(10, 2 * POSITION_STEP + 7)));
        assert!(!known.record(at(10, 2 * POSITION_STEP + 8)), "not higher");
        assert!(!known.record(at(10, POSITION_STEP)), "a delayed report");
        assert_eq!(known.rolled_back_from(at(10, 2 * POSITION_STEP)), None);
        assert_eq!(known.rolled_back_from(at(10, 2 * POSITION_STEP - 1)), Some(2 * POSITION_STEP));
        assert_eq!(known.rolled_back_from(at(11, 0)), None, "another disk");
    }

    #[test]
    fn s12_positions_merge_by_the_highest() {
        let reported = |positions: &[(u64, u64)]| {
            let mut reported = DiskPositions::default();
            positions
                .iter()
                .for_each(|(disk, step)| assert!(reported.record(at(*disk, step * POSITION_STEP))));
            reported
        };
        let mut known = reported(&[(10, 3), (20, 5)]);
        assert_eq!(known.advances_in(&reported(&[(10, 4), (20, 5), (30, 1)])), reported(&[(10, 4), (30, 1)]));
        assert!(!known.merge(&reported(&[(10, 2)])) && known.merge(&reported(&[(10, 4)])));
        assert_eq!(known, reported(&[(10, 4), (20, 5)]));
        assert_eq!(known.without(DiskId(10)), reported(&[(20, 5)]));
    }
}
