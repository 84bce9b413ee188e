//! Detects that an acceptor's disk was rolled back. A disk that is restored from an old copy has
//! forgotten votes, and must never be counted again (S12).
//!
//! A disk's position is the number of journal records that it has applied. Each acceptor reports
//! its position in its replies ([`OwnPosition`]), and the leader forwards the highest positions to
//! the other acceptors. They store these positions in their journals and segment heads, and report
//! them to candidates and in quorum reads. For example, if a2 once reported 500 and later reports
//! 400, its disk was rolled back.
//!
//! The candidate or learner that counts the replies checks all disks. An acceptor checks only its
//! own disk. If that disk was rolled back, the acceptor records the fact, because further records
//! would raise the position and hide the rollback.
//!
//! An intact disk is never mistaken for a rolled-back disk, even when messages are delayed. An
//! acceptor reports its position to a leader only while it has promised no higher ballot, and other
//! acceptors record that position only while their promise is exactly that leader's ballot. So a
//! candidate's Phase 1 finds only positions that the disk had reached before it promised the
//! candidate's ballot.

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions, POSITION_STEP};
use synod_protocol::{Ballot, ClusterVersion, ProposerId};
use tracing::{debug, error};

use crate::durable::Head;
use crate::record::Record;

/// The position that an acceptor reports for its own disk.
///
/// The position is rounded down to a multiple of `POSITION_STEP`. From cluster version 3 on, it is
/// also at least the exact position of the last vote. Exact positions must wait for that version
/// because older releases always round: after a downgrade, a rounded position would look like a
/// rollback.
///
/// Records other than votes don't advance the exact position. Otherwise acceptors would endlessly
/// record each other's positions, and a promise to a new leader could hide the loss of a vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct OwnPosition {
    /// The position just after the last vote. Until there is a new vote, it is the position at
    /// which exact reporting began. `None` below cluster version 3.
    exact: Option<u64>,
}

impl OwnPosition {
    pub(crate) fn on_cluster_version(&mut self, version: ClusterVersion, head: &Head) {
        if version >= ClusterVersion::V3 {
            self.exact.get_or_insert(head.position);
        }
    }

    /// Switches to exact positions if `reported` contains an unrounded position. Such a position
    /// proves that the cluster is at version 3 or later, even if this acceptor crashed before it
    /// had recorded that version.
    pub(crate) fn on_reported(&mut self, reported: &DiskPositions, head: &Head) {
        if self.exact.is_none() && reported.all().any(|disk| !disk.position.is_multiple_of(POSITION_STEP)) {
            self.exact = Some(head.position);
        }
    }

    /// Advances the exact position if `record`, which has just been applied to `head`, holds votes
    /// or rosters.
    #[inline]
    pub(crate) fn on_applied(&mut self, record: &Record, head: &Head) {
        if let Some(exact) = &mut self.exact
            && (matches!(record, Record::Voted { entries, .. } if !entries.is_empty())
                || matches!(record, Record::Rosters { .. }))
        {
            *exact = head.position;
        }
    }

    /// Returns the disk and the position to report. The position never decreases, even across a
    /// restart.
    #[inline]
    pub(crate) fn of(self, head: &Head) -> DiskPosition {
        let rounded = head.disk();
        DiskPosition { position: rounded.position.max(self.exact.unwrap_or(0)), ..rounded }
    }

    /// Returns the position that `check` compares with the position that other processes remember.
    /// Below cluster version 3 it is not rounded, because only reports need rounding.
    pub(crate) fn for_check(self, head: &Head) -> DiskPosition {
        self.exact.map_or(DiskPosition { position: head.position, ..head.disk() }, |_| self.of(head))
    }

    /// Returns the positions to record after `reported` has shown that this disk was rolled back.
    /// The rollback is stored as an entry for this disk among the positions of the other disks.
    ///
    /// Returns `None` below cluster version 3, and if the rollback is already recorded.
    pub(crate) fn evidence(self, head: &Head, reported: &DiskPositions) -> Option<DiskPositions> {
        let own = reported.all().find(|disk| disk.id == head.disk().id)?;
        let mut positions = DiskPositions::default();
        positions.record(own);
        self.exact.and(check_own_record(head).ok()).map(|()| positions)
    }
}

/// Fails if the disk has recorded that it was rolled back.
pub(crate) fn check_own_record(head: &Head) -> Result<(), String> {
    let Some(DiskPosition { id, position }) = head.positions.all().find(|disk| disk.id == head.disk().id)
    else {
        return Ok(());
    };
    Err(format!(
        "S12: this acceptor's disk {id} was found to be rolled back from position {position}, so it has forgotten votes and takes \
         part no more"
    ))
}

/// Checks the positions that the proposer of `ballot` has sent. Returns the new positions of other
/// disks that should be recorded, if there are any. Fails if this acceptor's disk was rolled back,
/// so that the acceptor must stop.
pub(crate) fn check(
    head: &Head,
    own: DiskPosition,
    from: ProposerId,
    ballot: Ballot,
    reported: &DiskPositions,
) -> Result<Option<DiskPositions>, String> {
    let Head { promised, position, positions, .. } = head;
    if let Some(known) = reported.rolled_back_from(own) {
        let why = format!(
            "S12: {from} knows that this acceptor's disk {} has had {known} records, and it has {position}: it was restored from a copy, or \
                 has lost what it had synced, so it has forgotten votes and takes part no more",
            own.id
        );
        error!(%from, %known, %position, "S12: this disk went back; stops");
        return Err(why);
    }

    if ballot != *promised {
        debug!(%ballot, %promised, %from, "ignored positions of another ballot");
        return Ok(None);
    }

    let advanced = positions.advances_in(&reported.clone().without(own.id));
    Ok((!advanced.is_empty()).then_some(advanced))
}
