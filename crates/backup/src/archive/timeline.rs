//! Finds the position in an archive that corresponds to the target time of a restore, although
//! clocks may have been wrong.
//!
//! An archive has timestamps from two sources. Each entry (one change) is dated by the leader's
//! clock. The end of a page (a block of entries) is usually dated by the archiver's clock.
//!
//! If the timestamps contradict each other around the target, it is unknown which clock was right,
//! so the target is refused. Call an entry *early* if it is dated at or before the target, and
//! *late* otherwise. The target is refused in three cases:
//!
//! - An early entry comes after a late entry. For example, entries dated 10:00, 10:20 and 10:10
//!   make the target 10:15 ambiguous.
//! - The last early entry comes after a timestamp that is more than 5 s higher than its own.
//! - The first late entry is followed by a timestamp that is more than 5 s lower than its own.
//!
//! One kind of target is never refused: the exact timestamp of a slot, as `synod log` prints it,
//! always selects that slot.

use synod_protocol::{Revision, Slot};
use synod_store::history::{EntryOffset, HistoryPosition, Page};

/// Microseconds by which two clocks may differ without contradicting each other.
const TOLERANCE_US: u64 = 5_000_000;

/// Two clocks contradict each other about the position of the target time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this time is ambiguous because a clock was wrong: it matches revisions {earliest} to {latest}. Give \
     a revision, or a time exactly as `synod log` prints it"
)]
pub(super) struct AmbiguousTime {
    earliest: Revision,
    latest: Revision,
}

/// The position of the target time in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    /// The last slot whose timestamp equals the target.
    Slot(Slot),
    /// The target lies just before this entry, which is the first with a later timestamp. `None`
    /// means after all entries.
    Before(Option<EntryOffset>),
}

/// The search for one target time. Pages must be pushed in the order of the history.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    target_us: u64,
    /// The last slot whose timestamp equals the target.
    exact: Option<Slot>,
    /// The highest timestamp so far, and the revision at the position that has this timestamp.
    highest: (u64, Revision),
    /// Whether any entry has a timestamp at or before the target.
    has_earlier_entry: bool,
    /// The revision at which the ambiguous range may begin. It is set if the last early entry comes
    /// after a timestamp that is more than `TOLERANCE_US` higher than its own.
    ambiguous_from: Option<Revision>,
    /// The position before the first entry that is later than the target.
    first_later: Option<HistoryPosition>,
    /// The revision at which the ambiguous range ends. `None` if the clocks don't contradict each
    /// other.
    ambiguous_up_to: Option<Revision>,
}

impl Timeline {
    pub(super) fn new(target_us: u64) -> Timeline {
        Timeline { target_us, ..Timeline::default() }
    }

    /// Processes the next page, and ignores any part of it before `start`.
    pub(super) fn push_page(&mut self, page: &Page, start: EntryOffset) {
        let mut positions = page.entries().map(|(position, _)| position).peekable();
        while let Some(position) = positions.next() {
            let revision_after = positions.peek().unwrap_or(&page.head.to).revision;
            if position.spot >= start && position.time_us > 0 {
                self.push_entry(position, revision_after);
            }
        }
        if page.head.to.spot >= start && page.head.to.time_us > 0 {
            self.push_time(page.head.to);
        }
    }

    fn push_entry(&mut self, position: HistoryPosition, revision_after: Revision) {
        if position.time_us > self.target_us {
            self.first_later.get_or_insert(position);
        } else {
            let is_contradicted = self.highest.0 > position.time_us + TOLERANCE_US;
            self.has_earlier_entry = true;
            self.ambiguous_from = is_contradicted.then_some(self.highest.1);
            self.ambiguous_up_to = (is_contradicted || self.first_later.is_some()).then_some(revision_after);
            if position.time_us == self.target_us {
                self.exact = Some(position.spot.0);
            }
        }
        self.push_time(position);
    }

    fn push_time(&mut self, position: HistoryPosition) {
        if self.first_later.is_some_and(|later| position.time_us + TOLERANCE_US < later.time_us) {
            self.ambiguous_up_to.get_or_insert(position.revision);
        }
        if position.time_us > self.highest.0 {
            self.highest = (position.time_us, position.revision);
        }
    }

    /// Whether any entry so far has a timestamp at or before the target.
    pub(super) fn has_earlier_entry(&self) -> bool {
        self.has_earlier_entry
    }

    /// The position of the target. Call this after the last page.
    pub(super) fn moment(&self) -> Result<Moment, AmbiguousTime> {
        match (self.exact, self.ambiguous_up_to) {
            (Some(slot), _) => Ok(Moment::Slot(slot)),
            (None, None) => Ok(Moment::Before(self.first_later.map(|later| later.spot))),
            (None, Some(latest)) => {
                let bounds =
                    self.first_later.map(|later| later.revision).into_iter().chain(self.ambiguous_from);
                Err(AmbiguousTime { earliest: bounds.fold(latest, Revision::min), latest })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::command::{BatchHeader, BatchVersion, KeyMetadata};
    use synod_store::history::History;
    use synod_store::{Change, HistoryEntry, RecordRef};

    use super::*;

    const SECOND: u64 = 1_000_000;

    /// Finds a time among puts, each with its second on the leader's clock and on the archiver's.
    fn find(puts: &[(u64, u64)], second: u64) -> Result<Moment, (u64, u64)> {
        let mut history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 20);
        let mut timeline = Timeline::new(second * SECOND);
        for &(leader, archiver) in puts {
            let end = history.end_position();
            let header = BatchHeader { time_us: leader * SECOND, rules: BatchVersion::NEWEST };
            history.begin_slot(header.prepend_to(&[], &mut Default::default()).bytes());
            let revision = end.revision.next();
            let stamp = KeyMetadata { created: revision, modified: revision, version: 1 };
            let after = Some(RecordRef { stamp, value: b"v" });
            history.append(HistoryEntry::Change(Change {
                revision,
                key: b"k",
                before: None,
                after,
                leases: [None; 2],
            }));
            history.end_slot();
            let mut page = history.archive_page(end.spot, 1 << 20).unwrap();
            page.head.to.time_us = archiver * SECOND;
            timeline.push_page(&page, (Slot::ZERO, 0));
        }
        timeline.moment().map_err(|error| (error.earliest.0, error.latest.0))
    }

    #[test]
    fn i23_a_time_is_found_or_refused_whichever_way_a_clock_was_wrong() {
        let before = |slot| Ok(Moment::Before(Some((Slot(slot), 0))));
        let skewed = [(100, 102), (110, 108), (120, 120)];
        assert_eq!(
            [105, 109, 115, 125].map(|at| find(&skewed, at)),
            [before(2), before(2), before(3), Ok(Moment::Before(None))]
        );

        let ahead = [(100, 100), (9_000, 110), (120, 120), (130, 130)];
        assert_eq!([115, 125, 135].map(|at| find(&ahead, at)), [Err((1, 2)), Err((1, 3)), Err((1, 4))]);
        assert_eq!([120, 9_000].map(|at| find(&ahead, at)), [3, 2].map(|slot| Ok(Moment::Slot(Slot(slot)))));
        assert_eq!(find(&ahead, 50), before(1), "no clock is in doubt about earlier times");
        assert_eq!(find(&ahead[..2], 115), Err((1, 2)), "only the archiver's clock shows it");

        let behind = [(100, 100), (110, 110), (10, 120), (130, 130)];
        assert_eq!([105, 115].map(|at| find(&behind, at)), [Err((1, 3)), Err((1, 3))]);
        assert_eq!(find(&behind, 135), Ok(Moment::Before(None)));
        assert_eq!(find(&[(100, 100), (103, 103), (101, 103)], 102), Err((1, 3)), "out of order by a little");
    }
}
