//! How far acceptors' disks have come (S12).
//!
//! A disk that is restored from an old copy has forgotten votes. So acceptors tell their disks'
//! positions, rounded down to [`POSITION_STEP`], and others remember the highest. A disk that is
//! behind its own position isn't counted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;
use crate::roster::Rosters;

/// Positions are rounded down to a multiple of so many records. A disk that went back by fewer may
/// go unnoticed. With a smaller step, acceptors record each other's positions more often.
pub const POSITION_STEP: u64 = 100;

/// A disk, and a position that it has surely reached: its number of synced records, rounded down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DiskAt {
    /// The disk.
    pub id: DiskId,
    /// A multiple of [`POSITION_STEP`].
    pub position: u64,
}

impl DiskAt {
    /// A disk with so many synced records.
    pub fn new(id: DiskId, records: u64) -> DiskAt {
        DiskAt { id, position: records - records % POSITION_STEP }
    }
}

impl From<DiskId> for DiskAt {
    /// A disk whose position isn't known.
    fn from(id: DiskId) -> DiskAt {
        DiskAt { id, position: 0 }
    }
}

/// The highest known position of each disk that has reached one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Positions(BTreeMap<DiskId, u64>);

impl Positions {
    /// Whether no disk has reached a position.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The positions, by disk.
    pub fn all(&self) -> impl Iterator<Item = DiskAt> {
        self.0.iter().map(|(id, position)| DiskAt { id: *id, position: *position })
    }

    /// Notes how far a disk has come. Returns whether that is news.
    pub fn reached(&mut self, disk: DiskAt) -> bool {
        let is_news = disk.position > self.of(disk.id);
        if is_news {
            self.0.insert(disk.id, disk.position);
        }
        is_news
    }

    fn of(&self, disk: DiskId) -> u64 {
        self.0.get(&disk).copied().unwrap_or(0)
    }

    /// Takes in higher positions. Returns whether there were any.
    pub fn merge(&mut self, other: &Positions) -> bool {
        let mut is_news = false;
        for disk in other.all() {
            is_news |= self.reached(disk);
        }
        is_news
    }

    /// What `told` adds.
    #[must_use]
    pub fn raised_by(&self, told: &Positions) -> Positions {
        Positions(
            told.all()
                .filter(|disk| disk.position > self.of(disk.id))
                .map(|disk| (disk.id, disk.position))
                .collect(),
        )
    }

    /// Forgets the disks that aren't members any more.
    pub fn keep_members(&mut self, rosters: &Rosters) {
        self.0
            .retain(|disk, _| rosters.all().any(|roster| roster.disks.values().any(|member| member == disk)));
    }

    /// The same without one disk.
    #[must_use]
    pub fn without(mut self, disk: DiskId) -> Positions {
        self.0.remove(&disk);
        self
    }

    /// If `disk` has gone back, the position that it had reached. Only call this if `disk` was told
    /// *after* these positions: an earlier answer is merely late.
    pub fn went_back(&self, disk: DiskAt) -> Option<u64> {
        let known = self.of(disk.id);
        (disk.position < known).then_some(known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(disk: u64, records: u64) -> DiskAt {
        DiskAt::new(DiskId(disk), records)
    }

    #[test]
    fn s12_positions_are_rounded_down_and_a_disk_that_went_back_is_noticed() {
        let mut known = Positions::default();
        assert!(!known.reached(at(10, POSITION_STEP - 1)) && known.is_empty(), "nothing to tell yet");
        assert!(known.reached(at(10, 2 * POSITION_STEP + 7)));
        assert!(!known.reached(at(10, 2 * POSITION_STEP + 8)), "no news");
        assert!(!known.reached(at(10, POSITION_STEP)), "an answer that was late");
        assert_eq!(known.went_back(at(10, 2 * POSITION_STEP)), None);
        assert_eq!(known.went_back(at(10, 2 * POSITION_STEP - 1)), Some(2 * POSITION_STEP));
        assert_eq!(known.went_back(at(11, 0)), None, "another disk");
    }

    #[test]
    fn s12_positions_merge_by_the_highest() {
        let told = |positions: &[(u64, u64)]| {
            let mut told = Positions::default();
            positions.iter().for_each(|(disk, step)| assert!(told.reached(at(*disk, step * POSITION_STEP))));
            told
        };
        let mut known = told(&[(10, 3), (20, 5)]);
        assert_eq!(known.raised_by(&told(&[(10, 4), (20, 5), (30, 1)])), told(&[(10, 4), (30, 1)]));
        assert!(!known.merge(&told(&[(10, 2)])) && known.merge(&told(&[(10, 4)])));
        assert_eq!(known, told(&[(10, 4), (20, 5)]));
        assert_eq!(known.without(DiskId(10)), told(&[(20, 5)]));
    }
}
