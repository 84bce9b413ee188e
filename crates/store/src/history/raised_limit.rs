//! The history entry which records that the maximum size of a value was raised. With this entry, a
//! point-in-time restore from an archive gets the limit that was in effect at that point (I23:
//! every moment in an archive can be restored).
//!
//! A new kind of entry can't be added, because an archiver of an earlier release couldn't decode
//! it. So the new limit is disguised as the end of a lease that doesn't exist, which earlier
//! releases ignore. The high 32 bits of the lease id are a marker, and the low 32 bits are the
//! limit. For example, a limit of 4 MiB is written as the end of lease `0xf100_0000_0040_0000`.

use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use synod_protocol::LeaseId;

use super::entry::HistoryEntry;

/// The possible markers. One marker wouldn't be enough: clients choose their lease ids, so a real
/// lease could have the resulting id. There are more markers than a cluster can have leases, so one
/// of them always gives an unused id.
const MARKS: RangeInclusive<u64> = 0xf100_0000..=0xf1ff_ffff;

/// Records that the maximum size of a value was raised to `value_bytes`.
pub(crate) struct RaisedLimit {
    pub(crate) value_bytes: u64,
}

impl RaisedLimit {
    /// Encodes the limit as a history entry, with a lease id for which `exists` is false.
    pub(crate) fn to_entry(&self, exists: impl Fn(LeaseId) -> bool) -> HistoryEntry<'static> {
        let mut ids = MARKS.filter_map(|mark| NonZeroU64::new(mark << 32 | self.value_bytes)).map(LeaseId);
        HistoryEntry::Ended(ids.find(|id| !exists(*id)).expect("there are more marks than leases"))
    }

    /// Decodes the limit from an entry that ends a nonexistent lease. Returns `None` if the lease
    /// id has no marker.
    pub(super) fn of_unknown_lease(LeaseId(id): LeaseId) -> Option<RaisedLimit> {
        let value_bytes = id.get() & u64::from(u32::MAX);
        MARKS.contains(&(id.get() >> 32)).then_some(RaisedLimit { value_bytes })
    }
}
