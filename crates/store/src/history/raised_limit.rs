//! How the history records that the limit of a value was raised, so that each moment of an archive
//! is restored with its own limit (I23).
//!
//! The kinds of entries are frozen, since archivers of earlier releases read the pages. So a raise
//! is written as the end of a lease that doesn't exist, which changes nothing for them. The high
//! half of that id is a mark, and the low half is the limit.

use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use synod_protocol::LeaseId;

use super::entry::HistoryEntry;

/// Clients choose the ids of their leases. There are more marks than a cluster has leases.
const MARKS: RangeInclusive<u64> = 0xf100_0000..=0xf1ff_ffff;

/// From here on, values may have so many bytes.
pub(crate) struct RaisedLimit {
    pub(crate) value_bytes: u64,
}

impl RaisedLimit {
    /// Its entry, in a state in which these leases exist.
    pub(crate) fn to_entry(&self, exists: impl Fn(LeaseId) -> bool) -> HistoryEntry<'static> {
        let mut ids = MARKS.filter_map(|mark| NonZeroU64::new(mark << 32 | self.value_bytes)).map(LeaseId);
        HistoryEntry::Ended(ids.find(|id| !exists(*id)).expect("there are more marks than leases"))
    }

    /// What the end of a lease that didn't exist stands for.
    pub(super) fn of_unknown_lease(LeaseId(id): LeaseId) -> Option<RaisedLimit> {
        let value_bytes = id.get() & u64::from(u32::MAX);
        MARKS.contains(&(id.get() >> 32)).then_some(RaisedLimit { value_bytes })
    }
}
