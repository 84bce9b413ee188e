//! Repairs a corrupt journal while the acceptor runs. The repair consists of waiting until log
//! truncation has dropped the corrupt segment (one of the journal's files).
//!
//! A running acceptor needs to read its journal only for the values of older votes, because it has
//! everything else in memory. What happens if such a value is corrupt depends on its slot:
//!
//! - In the held prefix, the acceptor can do without the value. The slot is chosen, and promises
//!   don't include its vote.
//! - Above the held prefix, a future Phase 1 may depend on the vote. So the acceptor stops.
//!
//! Alagappan et al. make the same distinction between committed and uncommitted entries
//! ("Protocol-Aware Recovery", 2018).

use std::collections::BTreeSet;

use synod_journal::io_errors::is_missing;
use synod_journal::{BatchLocation, Disk, Error};
use synod_protocol::Slot;
use tracing::{error, info};

use super::replay::encode_head;
use super::{VoteLog, VoteLogError};
use crate::acceptor::Acceptor;
use crate::corruption::Corruption;

#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The newest corrupt segment. Segments are dropped oldest first, so the repair is complete
    /// once this one is dropped.
    segment: u64,
    /// Equals `segment` once the `Acceptor` knows the final highest slot in that segment. That slot
    /// can rise until the segment is closed, that is, until the journal begins a new segment.
    announced: Option<u64>,
    /// The slots with unreadable votes that the `Acceptor` hasn't been told about yet.
    unreadable: BTreeSet<Slot>,
    /// Whether a vote above the held prefix is corrupt.
    has_lost_vote: bool,
}

impl Repair {
    pub(super) fn is_possible(&self) -> bool {
        !self.has_lost_vote
    }
}

/// Whether this read error shows that the data is lost, rather than temporarily unavailable.
pub(super) fn is_corruption(error: &VoteLogError) -> bool {
    match error {
        // An unknown format is corruption too, because this process has already read or written the
        // segment in a format that it knows.
        VoteLogError::Journal(Error::Damaged { .. } | Error::Format { .. }) => true,
        VoteLogError::Journal(Error::Io { action: "read", source, .. }) => is_missing(source),
        _ => false,
    }
}

pub(super) fn segment_name(segment: u64) -> String {
    format!("segment-{segment:016x}")
}

impl<D: Disk> VoteLog<D> {
    /// Where the journal has the latest vote for `slot`, for tools that inject corruption.
    pub fn location(&self, slot: Slot) -> Option<BatchLocation> {
        self.index.location(slot)
    }

    fn begin_repair(&mut self, segment: u64) -> &mut Repair {
        let repair = self.repair.get_or_insert_default();
        repair.segment = repair.segment.max(segment);
        repair
    }

    /// Begins a repair, because a scrub (a background check) has found `segment` corrupt. Fails if
    /// a vote above the held prefix is affected.
    pub(super) fn on_corrupt_segment(&mut self, segment: u64) -> Result<(), VoteLogError> {
        self.begin_repair(segment);
        self.last_read = None;

        let undecided = self.index.slots_through(segment).take_while(|slot| *slot > self.head.held);
        for slot in Vec::from_iter(undecided) {
            if let Err(error) = self.read_back(slot)
                && is_corruption(&error)
            {
                self.on_failed_read(slot, &error);
                return Err(error);
            }
        }
        Ok(())
    }

    #[cold]
    pub(super) fn on_failed_read(&mut self, slot: Slot, error: &VoteLogError) {
        let Some(location) = self.index.location(slot) else { return };
        if !is_corruption(error) {
            return;
        }

        if slot > self.head.held {
            self.begin_repair(location.segment()).has_lost_vote = true;
            // Mark the corrupt batch as completely written. Otherwise, if it is the journal's last
            // batch, a restart would mistake it for a torn write, and silently forget its votes.
            // `retire` does this by beginning a new segment. If that fails, `seal` appends a marker
            // to the current segment. Errors are ignored here, because the process exits with the
            // read error anyway.
            let _ = self.retire(location.segment()).or_else(|_| self.journal.seal().map(|()| false));
            // Repeat the failed read with `Journal::read`. A failure there makes the journal refuse
            // all further writes.
            let _ = self.journal.read(location);
            return;
        }

        error!(%slot, segment = location.segment(), hint = "don't restart this acceptor until `synod status` shows that the journal is repaired", "the vote for a chosen slot is corrupt; other members will supply its value");
        self.begin_repair(location.segment()).unreadable.insert(slot);
        self.unreported_segments.insert(location.segment());
    }

    fn retire(&mut self, segment: u64) -> Result<bool, Error> {
        let through = self.journal.position();
        self.journal.retire(segment, || encode_head(through, &self.head))
    }

    /// Tries to finish the repair, by dropping the corrupt segment. If that isn't possible yet,
    /// tells the `Acceptor` which votes are unreadable, and up to which slot the log must be
    /// truncated.
    #[cold]
    pub(super) fn continue_repair(&mut self, acceptor: &mut Acceptor) -> Result<(), VoteLogError> {
        let Some(mut repair) = self.repair.take() else { return Ok(()) };
        let is_repaired = match self.retire(repair.segment) {
            Err(error) if error.is_no_space() => false,
            retired => retired?,
        };

        let known = acceptor.corruption_mut();
        if is_repaired {
            info!(
                segment = repair.segment,
                "the journal is repaired: log truncation has dropped the corrupt segment"
            );
            *known = Corruption::default();
            return Ok(());
        }

        // On a full disk, the journal may be unable to begin a new segment, and then it keeps
        // appending votes to the corrupt one. So that segment's highest slot is looked up again
        // each time, until the segment is closed.
        known.unreadable.append(&mut repair.unreadable);
        if repair.announced != Some(repair.segment) {
            known.last_slot = self.index.slots_through(repair.segment).next().unwrap_or_default();
            repair.announced = (repair.segment < self.journal.segment()).then_some(repair.segment);
        }
        self.repair = Some(repair);
        Ok(())
    }

    /// The state of the repair, for operators.
    pub(super) fn describe_repair(&self) -> Option<String> {
        let repair = self.repair.as_ref()?;
        let need = if repair.segment == self.journal.segment() {
            "free disk space"
        } else {
            "a leader and a new checkpoint from every learner (start or remove any learners that are down)"
        };
        Some(format!(
            "its journal is corrupt ({}), so it can't restart. Keep it running until log truncation has \
             dropped that segment, which needs {need}",
            segment_name(repair.segment)
        ))
    }
}
