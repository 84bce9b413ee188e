//! The history entry for a raise of the limit on the size of a value. With this entry, each moment
//! of an archive is restored with the limit that was in effect then (I23).
//!
//! No new kind of entry can be added, because archivers of earlier releases read the pages. So a
//! raise is written as the end of a lease that doesn't exist, which has no effect in those
//! releases. The high 32 bits of the lease id are a marker, and the low 32 bits are the limit. For
//! example, a raise to 4 MiB is the end of lease `0xf100_0000_0040_0000`.

use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use synod_protocol::LeaseId;

use super::entry::HistoryEntry;

/// The possible markers. Clients choose their lease ids, so any single marker could collide with a
/// real lease. There are more markers than a cluster can have leases, so one is always free.
const MARKS: RangeInclusive<u64> = 0xf100_0000..=0xf1ff_ffff;

/// A raise of the limit on the size of a value to `value_bytes`.
pub(crate) struct RaisedLimit {
    pub(crate) value_bytes: u64,
}

impl RaisedLimit {
    /// Encodes this raise as a history entry, with a lease id for which `exists` is false.
    pub(crate) fn to_entry(&self, exists: impl Fn(LeaseId) -> bool) -> HistoryEntry<'static> {
        let mut ids = MARKS.filter_map(|mark| NonZeroU64::new(mark << 32 | self.value_bytes)).map(LeaseId);
        HistoryEntry::Ended(ids.find(|id| !exists(*id)).expect("there are more marks than leases"))
    }

    /// Decodes the raise from the id of an ended lease that didn't exist. `None` if the id has no
    /// marker.
    pub(super) fn of_unknown_lease(LeaseId(id): LeaseId) -> Option<RaisedLimit> {
        let value_bytes = id.get() & u64::from(u32::MAX);
        MARKS.contains(&(id.get() >> 32)).then_some(RaisedLimit { value_bytes })
    }
}
