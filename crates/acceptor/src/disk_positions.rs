//! Rollback detection (S12). A disk that is restored from an old copy has forgotten votes, and must
//! never be counted again.
//!
//! A disk's position is the number of records that it has applied. Each acceptor reports its
//! position with its replies ([`OwnPosition`]). The leader passes the highest positions on. The
//! other acceptors keep them in their journals and segment heads, and report them to candidates and
//! in quorum reads. The process that counts those replies judges the disks; an acceptor judges only
//! its own. It records that verdict, since further records would hide the rollback.
//!
//! A sound disk is never taken for one that was rolled back, even when messages are late. An
//! acceptor reports its position to a leader only while it has promised no higher ballot, and other
//! acceptors record that position only at exactly that promise. So a candidate's Phase 1 finds only
//! positions that the disk had reached before it promised the candidate's ballot.

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions, POSITION_STEP};
use synod_protocol::{Ballot, ClusterVersion, ProposerId};
use tracing::{debug, error};

use crate::durable::Head;
use crate::record::Record;

/// The position that an acceptor reports: from cluster version 3 on, at least that of its last
/// vote. Older releases report rounded positions, which would look like a rollback after exact
/// ones.
///
/// Other records don't count. Otherwise acceptors would record each other's positions without end,
/// and a promise to a new leader could make up for a lost vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct OwnPosition {
    /// The position after the last vote, or at the start. `None` below cluster version 3.
    exact: Option<u64>,
}

impl OwnPosition {
    pub(crate) fn on_cluster_version(&mut self, version: ClusterVersion, head: &Head) {
        if version >= ClusterVersion::V3 {
            self.exact.get_or_insert(head.position);
        }
    }

    /// Exact positions exist only from cluster version 3 on. So one in `reported` proves that
    /// version to an acceptor that crashed before it had recorded it.
    pub(crate) fn on_reported(&mut self, reported: &DiskPositions, head: &Head) {
        if self.exact.is_none() && reported.all().any(|disk| !disk.position.is_multiple_of(POSITION_STEP)) {
            self.exact = Some(head.position);
        }
    }

    /// `record` was applied to `head`.
    #[inline]
    pub(crate) fn on_applied(&mut self, record: &Record, head: &Head) {
        if let Some(exact) = &mut self.exact
            && (matches!(record, Record::Voted { entries, .. } if !entries.is_empty())
                || matches!(record, Record::Rosters { .. }))
        {
            *exact = head.position;
        }
    }

    /// The disk and its position. The position never falls, not even across a restart.
    #[inline]
    pub(crate) fn of(self, head: &Head) -> DiskPosition {
        let rounded = head.disk();
        DiskPosition { position: rounded.position.max(self.exact.unwrap_or(0)), ..rounded }
    }

    /// The position that `check` compares with what others know. Rounding matters only in reports.
    pub(crate) fn for_check(self, head: &Head) -> DiskPosition {
        self.exact.map_or(DiskPosition { position: head.position, ..head.disk() }, |_| self.of(head))
    }

    /// The record by which a disk that `reported` has shown to be rolled back remembers that: an
    /// entry for itself among the positions of the others.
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

/// Checks the positions that the proposer of `ballot` has sent. Returns those that should be
/// recorded, if any, or why this acceptor must stop.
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
