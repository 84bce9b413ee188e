//! Detects that an acceptor's disk was rolled back. A disk that is restored from an old copy has
//! forgotten votes, and must never count in a quorum again (safety rule S12).
//!
//! A disk's *position* is the number of records that were ever applied from its journal. If a2 once
//! reported 500 and later reports 400, its disk was rolled back. Positions spread as follows:
//!
//! 1. Each acceptor reports its position in its replies to the leader ([`OwnPosition`]).
//! 2. The leader forwards the highest positions to the other acceptors, which store them on disk.
//! 3. Those acceptors report the stored positions in Phase 1 and in quorum reads.
//!
//! The proposer or learner that counts such replies checks all disks. An acceptor checks only its
//! own disk. From cluster version 3 on, it permanently records a rollback that it finds, unless its
//! disk is full. Otherwise new records would raise its position again, and hide the rollback.
//!
//! A delayed Promise carries an old position, but it never makes an intact disk look rolled back.
//! Suppose that a2 promises ballot 7 at position 500, and its Promise is delayed. The other
//! Promises for ballot 7 contain only positions that came from leaders of lower ballots, because an
//! acceptor stores positions only from the leader of its promised ballot. And a2 stopped reporting
//! to those leaders when it promised ballot 7. So none of these positions for a2 is above 500.

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions, POSITION_STEP};
use synod_protocol::{Ballot, ClusterVersion, ProposerId};
use tracing::{debug, error};

use crate::durable::Head;
use crate::record::Record;

/// The position that an acceptor reports for its own disk.
///
/// Below cluster version 3, the acceptor reports its position rounded down to a multiple of
/// `POSITION_STEP` (100). From version 3 on, it reports the higher of two numbers: that rounded
/// position, and the exact position of its last vote. This must wait for version 3, because until
/// then the acceptor may be downgraded to a release that always rounds. A report of 523 followed by
/// 500 would then look like a rollback.
///
/// Only records with votes or rosters advance the exact position. The other records don't, for two
/// reasons:
///
/// - Storing another disk's position takes a record. If that record advanced the position,
///   acceptors would endlessly store each other's new positions.
/// - A promise could hide a lost vote. A disk that has lost its vote at position 523 would be back
///   at 523 after its next promise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct OwnPosition {
    /// The position just after the last vote or roster. It starts at the position that the disk had
    /// when exact reporting began. `None` below cluster version 3.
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

    /// Returns this disk's position for `check`, which compares it with the position that other
    /// processes remember. From cluster version 3 on, this is the reported position. Below version
    /// 3, it is the unrounded number of records.
    pub(crate) fn for_check(self, head: &Head) -> DiskPosition {
        self.exact.map_or(DiskPosition { position: head.position, ..head.disk() }, |_| self.of(head))
    }

    /// Returns the entry that marks this disk as rolled back, after `reported` has revealed the
    /// rollback. `Head::positions` normally lists only other disks, so an entry for this disk
    /// serves as the mark.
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
        "S12: this acceptor's disk {id} was rolled back from journal position {position}. It has lost \
         votes, and must not vote again"
    ))
}

/// Checks the disk positions that the proposer of `ballot` has sent. Returns the positions of other
/// disks that have advanced and should be stored, if there are any. Fails if this acceptor's own
/// disk was rolled back. The acceptor must then stop.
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
            "S12: {from} reports that this acceptor's disk {} once had {known} records, but it now has \
             {position}. The disk was restored from a copy or has lost synced data, so it lacks votes and \
             must not vote again",
            own.id
        );
        error!(%from, %known, %position, "S12: this acceptor's disk was rolled back and has lost votes; stopping");
        return Err(why);
    }

    if ballot != *promised {
        debug!(%ballot, %promised, %from, "ignored disk positions from another ballot");
        return Ok(None);
    }

    let advanced = positions.advances_in(&reported.clone().without(own.id));
    Ok((!advanced.is_empty()).then_some(advanced))
}
