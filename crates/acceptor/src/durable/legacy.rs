//! Reads journals that were written by old releases, which had no rosters. The [`Head`] is the
//! summary of the acceptor's state with which each journal segment begins. This file decodes heads
//! in the old format, and applies old records to a head.
//!
//! These legacy formats are never written. Replaying them produces a [`LegacyFormation`], from
//! which `synod admin form` derives the first roster. The old formats disappear from the disk once
//! the journal has replaced its old segments.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synod_protocol::message::{Formation, LegacyFormation};
use synod_protocol::wire::Payload;
use synod_protocol::{AcceptorId, Ballot, ClusterId, DiskId, Slot, Value};

use super::Head;
use crate::record::legacy::{Admission, Admit, Row, Rows};

/// The stage that the cluster's formation had reached on this disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum LegacyState {
    Empty,
    Prepared { formation: u128, disk: DiskId },
    Replaced { disk: DiskId },
    Open { formation: u128, disk: DiskId, disks: Vec<(AcceptorId, DiskId)>, cluster: ClusterId },
}

/// A segment's head in the legacy format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SegmentHead {
    pub(crate) through: u64,
    acceptor: AcceptorId,
    formation: LegacyState,
    rows: Rows,
    promised: Ballot,
    floor: Slot,
    held: Slot,
    highest: Slot,
    position: u64,
}

impl Payload for SegmentHead {
    fn values<'a>(&'a self, _visit: &mut dyn FnMut(&'a Value)) {}
    fn values_mut(&mut self, _visit: &mut dyn FnMut(&mut Value)) {}
}

impl From<SegmentHead> for Head {
    fn from(old: SegmentHead) -> Head {
        let SegmentHead { acceptor, promised, floor, held, highest, position, .. } = old;
        let mut head = Head { promised, floor, held, highest, position, ..Head::empty(acceptor) };
        match old.formation {
            LegacyState::Empty | LegacyState::Replaced { .. } => {}
            LegacyState::Prepared { formation, disk } => {
                head.formation = Formation::Prepared { formation, disk }
            }
            LegacyState::Open { formation, disk, disks, cluster } => {
                head.apply_opened(disk, cluster, formation, &disks);
            }
        }
        head.apply_rows(&old.rows);
        head
    }
}

impl Head {
    /// Applies the legacy record that completed formation and made this disk a member of `cluster`.
    pub(crate) fn apply_opened(
        &mut self,
        disk: DiskId,
        cluster: ClusterId,
        formation: u128,
        disks: &[(AcceptorId, DiskId)],
    ) {
        let (disks, replaced) = (disks.iter().copied().collect(), BTreeMap::new());
        let legacy = LegacyFormation { disk, cluster, formation, disks, replaced };
        self.formation = Formation::Earlier(Box::new(legacy));
    }

    /// Applies a legacy record which says that this disk joined `cluster` in place of a lost disk.
    pub(crate) fn apply_entered(&mut self, admission: &Admission, cluster: ClusterId) {
        let Admission { admit, formation, disks, rows, floor, highest } = admission;
        self.apply_opened(admit.disk, cluster, *formation, disks);
        self.apply_rows(rows);
        self.promised = admit.ballot;
        (self.floor, self.held, self.highest) = (*floor, floor.previous(), floor.previous().max(*highest));
    }

    /// Applies the legacy record which says that another acceptor's disk was replaced.
    pub(crate) fn apply_readmitted(&mut self, Admit { ballot, acceptor, disk }: Admit) {
        self.promised = self.promised.max(ballot);
        self.apply_rows(&BTreeMap::from([(acceptor, Row { since: ballot, disk, position: 0 })]));
    }

    /// For each acceptor whose disk was ever replaced, remembers the newest disk in `rows`. The
    /// disk positions in `rows` are ignored, because the acceptors will report them again.
    pub(crate) fn apply_rows(&mut self, rows: &Rows) {
        let Formation::Earlier(legacy) = &mut self.formation else { return };
        for (acceptor, Row { since, disk, .. }) in rows.iter().filter(|(_, row)| !row.since.is_none()) {
            let known = legacy.replaced.entry(*acceptor).or_insert((*since, *disk));
            *known = (*since, *disk).max(*known);
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::ProposerId;

    use super::*;
    use crate::Record;

    #[test]
    fn s1_no_promise_fell_when_an_earlier_release_let_another_disk_in() {
        let ballot = |round| Ballot { round, proposer: ProposerId(1), life: 1 };
        let mut head = Head { promised: ballot(4), ..Head::empty(AcceptorId(1)) };
        for (admitted_at, promised) in [(3, 4), (5, 5)] {
            let admit = Admit { ballot: ballot(admitted_at), acceptor: AcceptorId(2), disk: DiskId(9) };
            head.apply(&Record::Readmitted { admit });
            assert_eq!(head.promised, ballot(promised));
        }
    }
}
