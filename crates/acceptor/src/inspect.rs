//! Reads a journal without its acceptor: what its segments hold, and whether and where it is
//! damaged.
//!
//! Runs the daemon's own recovery, on any disk, and changes nothing (I16). Absent on purpose:
//! printing, and repair. A damaged acceptor gets a new disk (S12).

use synod_journal::io_errors::ErrorClass;
use synod_journal::{BatchLocation, Disk, Error, Options, Recovery, Replayed, Summary};
use synod_protocol::wire;

use crate::durable::{Durable, Head};
use crate::record::Record;
use crate::vote_log::replay::{Replay, SegmentHead};

/// What a journal holds, in the order in which it was written.
#[derive(Debug)]
pub enum JournalItem<'a> {
    /// A segment begins.
    Segment {
        /// Its number.
        segment: u64,
        /// The first batch in it.
        first_batch: u64,
        /// The acceptor's state without its votes, from when the segment was begun.
        head: &'a Head,
    },
    /// A record.
    Record {
        /// The batch it is part of.
        place: BatchLocation,
        /// The record.
        record: &'a Record,
    },
}

/// Reads the whole journal, and passes each item to `visit`. Returns the state that an acceptor
/// would start with; nothing for a journal without segments.
///
/// # Errors
/// Whatever would keep the acceptor from starting: above all damage, with its file and offset.
pub fn inspect<D: Disk>(
    disk: D,
    mut visit: impl FnMut(JournalItem<'_>),
) -> Result<Option<(Durable, Summary)>, Error> {
    let mut replay = Replay::for_inspection();
    let recovery = Recovery::read(disk, Options::default(), |replayed| {
        match &replayed {
            Replayed::Head { segment, first_batch, blob } => {
                let SegmentHead { head, .. } = SegmentHead::decode(blob.clone())?;
                visit(JournalItem::Segment { segment: *segment, first_batch: *first_batch, head: &head });
            }
            Replayed::Record { place: location, record } => {
                let record: Record = wire::decode_frame(record.clone())?;
                visit(JournalItem::Record { place: *location, record: &record });
            }
        }
        replay.apply(replayed)
    })?;
    let summary = recovery.summary().clone();
    Ok((summary.segments > 0).then_some((replay.finish().0, summary)))
}

/// Whether this error means that the journal is damaged, rather than that it couldn't be read.
pub fn is_damage(error: &Error) -> bool {
    matches!(error.class(), ErrorClass::Damaged | ErrorClass::Wrong)
}
