//! The entries of the history's index. An entry holds everything about one change of a key, except
//! the old and the new value. For those, it holds their locations in a page of the history.
//!
//! An entry is encoded as `[key length][key][length of the numbers][numbers]`. The third field is
//! one byte. The key length and the numbers are LEB128. Entries never outlive the process, so the
//! encoding has no version.

use std::num::NonZeroU64;

use synod_protocol::command::KeyMetadata;
use synod_protocol::metamorphic::Cap;
use synod_protocol::{LeaseId, Revision, Slot};
use twox_hash::XxHash3_64;

use crate::history::{Change, EntryOffset, HistoryPosition};

/// A value of at most this many bytes gets a checksum in its entry, so that it can be read and
/// verified without reading its whole page.
pub(super) const MAX_CHECKED_BYTES: Cap<u64> = Cap::size(32 << 10, 0..=200);
/// Flags that show whether a change has a previous record and a new record.
const BEFORE: u64 = 1;
const AFTER: u64 = 2;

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
    pub(super) checksum: u64,
}

/// A record without its value.
#[derive(Clone, Copy)]
pub(crate) struct IndexedRecord {
    pub(crate) metadata: KeyMetadata,
    pub(crate) value: ValueLocation,
}

/// A decoded entry, without its key.
pub(crate) struct IndexedChange {
    pub(crate) revision: Revision,
    pub(crate) at: EntryOffset,
    pub(crate) time_us: u64,
    pub(crate) leases: [Option<LeaseId>; 2],
    pub(crate) before: Option<IndexedRecord>,
    pub(crate) after: Option<IndexedRecord>,
}

/// An encoded entry.
#[derive(Clone, Copy)]
pub(crate) struct RawEntry<'a> {
    pub(crate) key: &'a [u8],
    /// The whole encoding.
    pub(super) bytes: &'a [u8],
    numbers: &'a [u8],
}

impl<'a> RawEntry<'a> {
    /// The entry at the start of `bytes`, which must not be corrupt.
    pub(super) fn first(bytes: &'a [u8]) -> RawEntry<'a> {
        let mut rest = bytes;
        let key_bytes = take_number(&mut rest) as usize;
        let (key, rest) = rest.split_at(key_bytes);
        let (numbers, rest) = rest[1..].split_at(usize::from(rest[0]));
        RawEntry { key, bytes: &bytes[..bytes.len() - rest.len()], numbers }
    }

    pub(super) fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = RawEntry<'a>> {
        std::iter::from_fn(move || {
            let entry = (!bytes.is_empty()).then(|| RawEntry::first(bytes))?;
            bytes = &bytes[entry.bytes.len()..];
            Some(entry)
        })
    }

    /// The entry's first number. For a change, this is the revision. The index also uses this
    /// encoding to list its blocks of entries (see `run.rs`). There, the number is a block's
    /// offset.
    pub(super) fn number(mut self) -> u64 {
        take_number(&mut self.numbers)
    }

    pub(crate) fn revision(self) -> Revision {
        Revision(self.number())
    }

    /// Whether the change overwrites an existing key, rather than creating or deleting a key.
    pub(crate) fn is_update(mut self) -> bool {
        take_number(&mut self.numbers);
        self.number() == BEFORE | AFTER
    }

    pub(crate) fn decode(mut self) -> IndexedChange {
        let mut next = || take_number(&mut self.numbers);
        let revision = Revision(next());
        let flags = next();
        let at = (Slot(next()), next());
        let time_us = next();
        let leases = [next(), next()].map(|lease| NonZeroU64::new(lease).map(LeaseId));

        let [before, after] = [BEFORE, AFTER].map(|flag| {
            (flags & flag != 0).then(|| {
                let [created, modified] = [next(), next()].map(|age| Revision(revision.0.wrapping_sub(age)));
                IndexedRecord {
                    metadata: KeyMetadata { created, modified, version: next() },
                    value: ValueLocation {
                        at,
                        is_old: flag == BEFORE,
                        offset: next() as usize,
                        bytes: next() as usize,
                        checksum: next(),
                    },
                }
            })
        });
        IndexedChange { revision, at, time_us, leases, before, after }
    }
}

/// Appends the entry for `change` to `out`. The change must borrow its values from the page body
/// `body`, because their offsets are computed from their addresses.
pub(super) fn put_change(out: &mut Vec<u8>, at: HistoryPosition, change: Change<'_>, body: &[u8]) {
    let Change { revision, key, before, after, leases } = change;
    let flags = before.map_or(0, |_| BEFORE) | after.map_or(0, |_| AFTER);
    let [old_lease, new_lease] = leases.map(|lease| lease.map_or(0, |lease| lease.0.get()));
    let common = [revision.0, flags, at.spot.0.0, at.spot.1, at.time_us, old_lease, new_lease];

    let records = before.into_iter().chain(after).flat_map(|record| {
        let KeyMetadata { created, modified, version } = record.stamp;
        let offset = (record.value.as_ptr().addr() - body.as_ptr().addr()) as u64;
        let bytes = record.value.len() as u64;
        let checksum = if bytes <= MAX_CHECKED_BYTES.get() { checksum(record.value) } else { 0 };
        [
            revision.0.wrapping_sub(created.0),
            revision.0.wrapping_sub(modified.0),
            version,
            offset,
            bytes,
            checksum,
        ]
    });
    put_entry(out, key, common.into_iter().chain(records));
}

/// Appends an entry. It may have at most 25 numbers, so that their encoded length (up to 10 bytes
/// each) fits in one byte.
pub(super) fn put_entry(out: &mut Vec<u8>, key: &[u8], numbers: impl Iterator<Item = u64>) {
    put_number(out, key.len() as u64);
    out.extend_from_slice(key);
    out.push(0);

    let start = out.len();
    numbers.for_each(|number| put_number(out, number));
    out[start - 1] = (out.len() - start) as u8;
}

/// A checksum of 42 bits, which takes six bytes in an entry.
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes) >> 22
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(bytes: &mut &[u8]) -> u64 {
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
