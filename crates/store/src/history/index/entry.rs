//! The entries of the history's index. An entry holds everything about one change of a key, except
//! the key, the old value and the new value. For the values, it holds their locations in a page of
//! the history.
//!
//! The entries of one key are stored together, oldest first, and are delta-encoded: an entry has
//! only what doesn't follow from the entry before it. In particular, the record that a change
//! replaces is usually the one that the previous entry wrote. An update takes about 20 bytes.
//!
//! Numbers are LEB128. Entries never outlive the process, so the encoding has no version.

use std::num::NonZeroU64;

use bytes::{Buf, BufMut};
use synod_protocol::command::KeyMetadata;
use synod_protocol::metamorphic::Cap;
use synod_protocol::{LeaseId, Revision, Slot};
use twox_hash::XxHash3_64;

use crate::history::{Change, EntryOffset, HistoryPosition};
use crate::storage::RecordRef;

/// A value of at most this many bytes gets a checksum in its entry, so that it can be read and
/// verified without reading its whole page.
pub(super) const MAX_CHECKED_BYTES: Cap<u64> = Cap::size(32 << 10, 0..=200);

/// The bits of an entry's first byte.
mod flag {
    /// The key had a record before the change.
    pub(super) const BEFORE: u8 = 1;
    /// The key has a record after the change.
    pub(super) const AFTER: u8 = 2;
    /// The old record is the previous entry's new record, and isn't repeated.
    pub(super) const CHAINED: u8 = 4;
    /// The old lease is stored, because it isn't the previous entry's new lease.
    pub(super) const OLD_LEASE: u8 = 8;
    /// The new lease is stored, because it isn't the old lease.
    pub(super) const NEW_LEASE: u8 = 16;
}

/// The location of a value in the history. Locations sort in the order of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValueLocation {
    /// The position of the change that holds the value.
    pub(super) at: EntryOffset,
    /// Whether this is the change's previous value rather than its new value.
    pub(super) is_old: bool,
    /// The value's offset in the body of the page that contains the change.
    pub(super) offset: usize,
    /// The length of the value.
    pub bytes: usize,
    /// 0 if the value has no checksum.
    pub(super) checksum: u32,
}

/// A record without its value.
#[derive(Clone, Copy)]
pub(crate) struct IndexedRecord {
    pub(crate) metadata: KeyMetadata,
    pub(crate) value: ValueLocation,
}

impl IndexedRecord {
    /// Whether the records are equal, wherever their values are stored.
    fn equals(&self, other: &IndexedRecord) -> bool {
        self.metadata == other.metadata
            && self.value.bytes == other.value.bytes
            && self.value.checksum == other.value.checksum
    }
}

/// A decoded entry.
#[derive(Clone, Copy)]
pub(crate) struct IndexedChange {
    pub(crate) revision: Revision,
    pub(crate) at: EntryOffset,
    pub(crate) time_us: u64,
    pub(crate) leases: [Option<LeaseId>; 2],
    pub(crate) before: Option<IndexedRecord>,
    pub(crate) after: Option<IndexedRecord>,
}

impl IndexedChange {
    /// The entry for `change`, which must have been decoded from the page body `body`. The offsets
    /// of its values are computed from their addresses.
    pub(super) fn new(at: HistoryPosition, change: Change<'_>, body: &[u8]) -> IndexedChange {
        let locate = |RecordRef { stamp, value }: RecordRef<'_>, is_old| IndexedRecord {
            metadata: stamp,
            value: ValueLocation {
                at: at.spot,
                is_old,
                offset: value.as_ptr().addr() - body.as_ptr().addr(),
                bytes: value.len(),
                checksum: if value.len() as u64 <= MAX_CHECKED_BYTES.get() { checksum(value) } else { 0 },
            },
        };
        IndexedChange {
            revision: change.revision,
            at: at.spot,
            time_us: at.time_us,
            leases: change.leases,
            before: change.before.map(|record| locate(record, true)),
            after: change.after.map(|record| locate(record, false)),
        }
    }

    /// Stands in for the previous entry of a key's first entry, in a run that begins at `from`.
    pub(super) fn origin(from: HistoryPosition) -> IndexedChange {
        let HistoryPosition { spot, revision, time_us } = from;
        IndexedChange { revision, at: spot, time_us, leases: [None; 2], before: None, after: None }
    }

    /// Whether the change overwrites an existing key, rather than creating or deleting a key.
    pub(crate) fn is_update(&self) -> bool {
        self.before.is_some() && self.after.is_some()
    }

    pub(super) fn encode(&self, previous: &IndexedChange, out: &mut Vec<u8>) {
        let [old_lease, new_lease] = self.leases;
        let is_chained = matches!((&self.before, &previous.after), (Some(old), Some(new)) if old.equals(new));
        let bit = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        let flags = bit(self.before.is_some(), flag::BEFORE)
            | bit(self.after.is_some(), flag::AFTER)
            | bit(is_chained, flag::CHAINED)
            | bit(old_lease != previous.leases[1], flag::OLD_LEASE)
            | bit(new_lease != old_lease, flag::NEW_LEASE);
        out.push(flags);

        put_number(out, self.revision.0.wrapping_sub(previous.revision.0));
        put_number(out, self.at.0.0.wrapping_sub(previous.at.0.0));
        put_number(out, self.at.1);
        put_number(out, self.time_us.wrapping_sub(previous.time_us));
        for (bit, lease) in [(flag::OLD_LEASE, old_lease), (flag::NEW_LEASE, new_lease)] {
            if flags & bit != 0 {
                put_number(out, lease.map_or(0, |lease| lease.0.get()));
            }
        }

        // The new record's metadata isn't stored. As in a page, it follows from the old record.
        let mut new_end = 0;
        if let Some(IndexedRecord { value, .. }) = &self.after {
            put_number(out, value.offset as u64);
            put_number(out, value.bytes as u64);
            out.put_u32_le(value.checksum);
            new_end = value.offset + value.bytes;
        }

        let Some(IndexedRecord { metadata, value }) = &self.before else { return };
        // In a page, the old value comes shortly after the new one.
        put_number(out, value.offset.wrapping_sub(new_end) as u64);
        if !is_chained {
            put_number(out, self.revision.0.wrapping_sub(metadata.created.0));
            put_number(out, self.revision.0.wrapping_sub(metadata.modified.0));
            put_number(out, metadata.version);
            put_number(out, value.bytes as u64);
            out.put_u32_le(value.checksum);
        }
    }

    /// Takes the entry that follows `self` from the start of `bytes`, which must not be corrupt.
    fn decode_next(&self, bytes: &mut &[u8]) -> IndexedChange {
        let flags = bytes.get_u8();
        let has = |bit: u8| flags & bit != 0;
        let revision = Revision(self.revision.0.wrapping_add(take_number(bytes)));
        let at = (Slot(self.at.0.0.wrapping_add(take_number(bytes))), take_number(bytes));
        let time_us = self.time_us.wrapping_add(take_number(bytes));

        let mut take_lease = || NonZeroU64::new(take_number(bytes)).map(LeaseId);
        let old_lease = if has(flag::OLD_LEASE) { take_lease() } else { self.leases[1] };
        let new_lease = if has(flag::NEW_LEASE) { take_lease() } else { old_lease };

        let new_value = has(flag::AFTER).then(|| ValueLocation {
            at,
            is_old: false,
            offset: take_number(bytes) as usize,
            bytes: take_number(bytes) as usize,
            checksum: bytes.get_u32_le(),
        });

        let before = has(flag::BEFORE).then(|| {
            let new_end = new_value.map_or(0, |value| value.offset + value.bytes);
            let offset = new_end.wrapping_add(take_number(bytes) as usize);
            if has(flag::CHAINED)
                && let Some(IndexedRecord { metadata, value }) = self.after
            {
                return IndexedRecord {
                    metadata,
                    value: ValueLocation { at, is_old: true, offset, ..value },
                };
            }
            IndexedRecord {
                metadata: KeyMetadata {
                    created: Revision(revision.0.wrapping_sub(take_number(bytes))),
                    modified: Revision(revision.0.wrapping_sub(take_number(bytes))),
                    version: take_number(bytes),
                },
                value: ValueLocation {
                    at,
                    is_old: true,
                    offset,
                    bytes: take_number(bytes) as usize,
                    checksum: bytes.get_u32_le(),
                },
            }
        });

        let metadata = KeyMetadata {
            created: before.map_or(revision, |old| old.metadata.created),
            modified: revision,
            version: before.map_or(1, |old| old.metadata.version + 1),
        };
        let after = new_value.map(|value| IndexedRecord { metadata, value });
        IndexedChange { revision, at, time_us, leases: [old_lease, new_lease], before, after }
    }
}

/// Decodes the entries of one key, in a run that begins at `from`.
pub(super) fn decode_all(from: HistoryPosition, mut bytes: &[u8]) -> impl Iterator<Item = IndexedChange> {
    let mut change = IndexedChange::origin(from);
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        change = change.decode_next(&mut bytes);
        Some(change)
    })
}

/// Copies the entries of one key from a run that begins at `from`, for a run that begins at
/// `new_from`. Only the first entry's position depends on that, so the rest needs no decoding.
pub(super) fn copy_all(
    from: HistoryPosition,
    mut bytes: &[u8],
    new_from: HistoryPosition,
    out: &mut Vec<u8>,
) {
    out.push(bytes.get_u8());

    // These are the numbers with which `encode` begins. The index within the slot isn't a delta.
    let shifts = [
        from.revision.0.wrapping_sub(new_from.revision.0),
        from.spot.0.0.wrapping_sub(new_from.spot.0.0),
        0,
        from.time_us.wrapping_sub(new_from.time_us),
    ];
    for shift in shifts {
        put_number(out, take_number(&mut bytes).wrapping_add(shift));
    }
    out.extend_from_slice(bytes);
}

pub(super) fn checksum(bytes: &[u8]) -> u32 {
    XxHash3_64::oneshot(bytes) as u32
}

pub(super) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(super) fn take_number(bytes: &mut &[u8]) -> u64 {
    let mut number = 0;
    let mut shift = 0;
    while let Some(&byte) = bytes.split_off_first() {
        number |= u64::from(byte & 0x7f) << shift;
        shift += 7;
        if byte < 0x80 {
            break;
        }
    }
    number
}
