//! Recovery: rebuilds the durable state, and the locations of its votes, from the heads and records
//! in the journal.
//!
//! It begins with the head of the first segment that is kept. That head includes what counts of
//! older segments. Records are applied with the code that applies them in service. Upholds S12
//! (the journal's owner) and I16 (nothing is changed here). Absent on purpose: reading files.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_journal::{ReplayResult, Replayed};
use synod_protocol::wire::{self, Payload, WireError};
use synod_protocol::{AcceptorId, Value};

use super::index::Index;
use crate::durable::{Durable, Head, legacy};
use crate::record::Record;

/// Why recovery refuses a journal that isn't damaged.
#[derive(Debug, thiserror::Error)]
pub enum ForeignJournal {
    /// Another acceptor's directory.
    #[error(
        "this is the journal of {found}, not of {wanted}. Start {found} with this directory, or give \
         {wanted} its own --data-dir"
    )]
    OtherAcceptor {
        /// The acceptor that wrote the journal.
        found: AcceptorId,
        /// The acceptor that was started on it.
        wanted: AcceptorId,
    },
    /// The limits have changed since formation.
    #[error(
        "this journal was created with other [limits] than the cluster file has. Start the acceptor with \
         the original [limits]. To allow larger values, use `synod admin limit --value-bytes`. To change \
         other limits, restore a backup into a new cluster"
    )]
    OtherLimits,
    /// A record that can't be decoded, probably of another release.
    #[error("a journal record can't be decoded by this release: {0}")]
    Record(#[from] WireError),
    /// The head of a segment lacks something that the records before it say.
    #[error(
        "the journal is inconsistent (a segment header lacks earlier changes), so {0} has to be replaced"
    )]
    HeadBehind(AcceptorId),
}

/// Begins a segment's head. Those of earlier releases begin with the number of a batch.
const FORMAT_MARKER: u64 = u64::MAX;

/// The acceptor's state in a segment's head.
#[derive(Serialize, Deserialize)]
pub(crate) struct SegmentHead {
    mark: u64,
    /// The last batch that `head` includes: the one before the segment's first batch, or the first
    /// batch itself if recovery wrote it again.
    pub(crate) through: u64,
    /// The durable state without the votes.
    pub(crate) head: Head,
}

impl Payload for SegmentHead {
    fn values<'a>(&'a self, _visit: &mut dyn FnMut(&'a Value)) {}
    fn values_mut(&mut self, _visit: &mut dyn FnMut(&mut Value)) {}
}

impl SegmentHead {
    /// Decodes a segment's head, also one of an earlier release.
    pub(crate) fn decode(blob: Bytes) -> Result<SegmentHead, WireError> {
        let legacy = wire::decode_frame::<legacy::SegmentHead>(blob.clone());
        match legacy {
            Ok(old) if old.through != FORMAT_MARKER => {
                Ok(SegmentHead { mark: FORMAT_MARKER, through: old.through, head: old.into() })
            }
            Ok(_) | Err(_) => wire::decode_frame(blob),
        }
    }
}

/// Encodes a segment's head.
pub(crate) fn encode_head(through: u64, head: &Head) -> Vec<u8> {
    let mut blob = Vec::new();
    let head = SegmentHead { mark: FORMAT_MARKER, through, head: head.clone() };
    wire::encode_body(&head, &mut blob, &mut |_| {});
    blob
}

/// The state rebuilt so far.
pub(crate) struct Replay {
    /// The acceptor that must have written the journal; any if none.
    wanted: Option<AcceptorId>,
    durable: Durable,
    index: Index,
    /// The last batch that the first head includes; none before that head is read.
    through: Option<u64>,
    cache_bytes: u64,
}

impl Replay {
    /// Begins to read the journal of `acceptor`.
    pub(crate) fn new(acceptor: AcceptorId, cache_bytes: u64) -> Replay {
        let durable = Durable::empty(acceptor);
        Replay { wanted: Some(acceptor), durable, cache_bytes, ..Replay::for_inspection() }
    }

    /// Begins to read the journal of any acceptor; keeps no values in memory.
    pub(crate) fn for_inspection() -> Replay {
        Replay {
            wanted: None,
            durable: Durable::empty(AcceptorId(0)),
            index: Index::default(),
            through: None,
            cache_bytes: 0,
        }
    }

    /// Applies the next head or record of the journal.
    pub(crate) fn apply(&mut self, replayed: Replayed) -> ReplayResult {
        match replayed {
            Replayed::Head { blob, .. } => Ok(self.apply_head(SegmentHead::decode(blob)?)?),
            Replayed::Record { place: location, record } => {
                let record: Record = wire::decode_frame(record)?;
                let repeated = self.through.is_some_and(|through| location.batch() <= through);
                if repeated {
                    self.durable.restore(&record);
                } else {
                    self.durable.replay(&record);
                }
                self.index.apply(&record, location);
                self.durable.evict(self.cache_bytes);
                Ok(())
            }
        }
    }

    /// The durable state, and the index of its votes.
    pub(crate) fn finish(self) -> (Durable, Index) {
        (self.durable, self.index)
    }

    fn apply_head(&mut self, found: SegmentHead) -> Result<(), ForeignJournal> {
        let SegmentHead { through, head, .. } = found;
        if let Some(wanted) = self.wanted.filter(|wanted| *wanted != head.acceptor) {
            return Err(ForeignJournal::OtherAcceptor { found: head.acceptor, wanted });
        }
        if self.through.is_none() {
            self.through = Some(through);
            self.index = Index::with_floor(head.floor);
            self.durable = Durable::from_head(head);
            return Ok(());
        }
        check_head(&self.durable, &head)
    }
}

/// A later head may be ahead of the records before it, since its first batch is replayed after it.
/// It is never behind them.
fn check_head(durable: &Durable, head: &Head) -> Result<(), ForeignJournal> {
    let replayed = durable.head();
    let fell = head.position < replayed.position
        || head.promised < replayed.promised
        || head.held < replayed.held
        || head.floor < replayed.floor
        || head.rosters.version() < replayed.rosters.version()
        // Positions of disks that are no members any more are forgotten.
        || (head.rosters == replayed.rosters && !head.positions.advances_in(&replayed.positions).is_empty())
        || head.acceptor != replayed.acceptor;
    if fell {
        return Err(ForeignJournal::HeadBehind(head.acceptor));
    }
    Ok(())
}

/// Checks the limits with which the acceptor joined its cluster.
pub(crate) fn check_limits(durable: &Durable, limits: u64) -> Result<(), ForeignJournal> {
    let is_other = durable.cluster().is_some() && durable.head().limits != limits;
    if is_other { Err(ForeignJournal::OtherLimits) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::membership::disk_positions::DiskPosition;
    use synod_protocol::{Ballot, DiskId, ProposerId, Slot};

    #[test]
    fn i12_a_head_that_is_behind_the_records_before_it_in_anything_is_refused() {
        let ballot = Ballot { round: 4, proposer: ProposerId(1), life: 1 };
        let mut replayed = Head {
            promised: ballot,
            floor: Slot(3),
            held: Slot(5),
            highest: Slot(6),
            position: 9,
            ..Head::empty(AcceptorId(1))
        };
        replayed.positions.record(DiskPosition::new(DiskId(2), 300));
        replayed.rosters.next = Some((ballot, replayed.rosters.now.clone()));
        let durable = Durable::from_head(replayed.clone());
        assert!(check_head(&durable, &replayed).is_ok());
        let behind: [fn(&mut Head); 7] = [
            |head| head.position -= 1,
            |head| head.promised.round -= 1,
            |head| head.held = head.held.previous(),
            |head| head.floor = head.floor.previous(),
            |head| head.positions = Default::default(),
            |head| head.rosters = Default::default(),
            |head| head.acceptor = AcceptorId(2),
        ];
        for (number, change) in behind.into_iter().enumerate() {
            let mut head = replayed.clone();
            change(&mut head);
            assert!(check_head(&durable, &head).is_err(), "change {number}");
        }
    }
}
