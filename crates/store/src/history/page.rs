//! The page format of the history. A page holds the encoded entries of consecutive slots. The same
//! format is used in a learner's memory, in its history files and in archives.
//!
//! A page is a [`PageHeader`], followed by entries. Numbers are little-endian. Each entry begins
//! with its kind:
//!
//! | kind | what follows |
//! |---|---|
//! | slot | the number and the time of the slot to which the next entries belong |
//! | change | key and value lengths; key; value; any previous record; any old and new lease |
//! | granted | a lease id and its time to live |
//! | ended | a lease id |
//! | rights | a length, and the change of users or roles |
//!
//! The revision and the new key metadata of a change aren't stored. They are derived from the
//! previous entry's revision and the key's previous record. Each page can be decoded on its own.
//! Learners have different page boundaries, but all have the same entries.

use std::num::NonZeroU64;
use std::sync::OnceLock;

use bytes::{BufMut, Bytes};
use synod_protocol::command::KeyMetadata;
use synod_protocol::{LeaseId, Revision, Slot, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::entry::{Change, HistoryEntry};
use crate::storage::RecordRef;

/// The first bytes of a page. The last character is the version of this format.
const MAGIC: u64 = u64::from_le_bytes(*b"SYNODPG1");

/// The upper bound on the number of *marks* in a page's sparse index. A mark is a position at which
/// decoding can start. The marks take 2 % of the size of a full page.
const MARKS_PER_PAGE: usize = 32;

/// The first byte of an entry. For a change, it is a combination of the first four constants, which
/// are bit flags.
mod kind {
    pub(super) const NEXT_REVISION: u8 = 1;
    pub(super) const BEFORE: u8 = 2;
    pub(super) const AFTER: u8 = 4;
    pub(super) const LEASES: u8 = 8;
    pub(super) const SLOT: u8 = 16;
    pub(super) const GRANTED: u8 = 17;
    pub(super) const ENDED: u8 = 18;
    pub(super) const RIGHTS: u8 = 19;
}

/// A slot, and the index of an entry within that slot.
pub type EntryOffset = (Slot, u64);

/// A position between two entries of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryPosition {
    /// The entry offset: the slot, and the index of the next entry in it.
    pub spot: EntryOffset,
    /// The revision of the last change before this position.
    pub revision: Revision,
    /// The time of the last slot that has begun at or before this position, in microseconds since
    /// 1970. It is 0 if unknown.
    pub time_us: u64,
}

impl HistoryPosition {
    /// The position after `slot`, which ended at `revision`.
    pub fn after_slot(slot: Slot, revision: Revision) -> HistoryPosition {
        HistoryPosition { spot: (slot.next(), 0), revision, time_us: 0 }
    }
}

/// The state that a restarted learner needs in order to continue its history after a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResumeState {
    /// If a checkpoint began where the page ends, the state hash of that checkpoint.
    pub chain: u64,
    /// The revision of the latest compaction.
    pub compacted: Revision,
    /// Whether the cluster began with a restore.
    pub is_restored: bool,
}

/// The header of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHeader {
    /// The position at which the page's entries begin.
    pub from: HistoryPosition,
    /// The position at which the entries end, and the next page begins.
    pub to: HistoryPosition,
    /// The state for continuing the history after this page. An archive's pages have the default
    /// value here.
    pub bookmark: ResumeState,
    /// The size of the whole page in bytes, including this header.
    pub bytes: u64,
}

impl PageHeader {
    /// The size of a header in bytes: 13 numbers, the checksum of the entries, and the checksum of
    /// the header.
    pub const BYTES: usize = 15 * 8;

    /// Reads the header that `bytes` begin with. Returns `None` if it is truncated or corrupt.
    pub fn read(bytes: &[u8]) -> Option<PageHeader> {
        let (covered, checksum) = bytes.get(..PageHeader::BYTES)?.split_last_chunk()?;
        let mut rest = ByteReader(covered);
        if rest.number()? != MAGIC || xxh3_64(covered).to_le_bytes() != *checksum {
            return None;
        }
        let (from, to) = (rest.position()?, rest.position()?);
        let resume = ResumeState {
            chain: rest.number()?,
            compacted: Revision(rest.number()?),
            is_restored: rest.number()? > 0,
        };
        Some(PageHeader {
            from,
            to,
            bookmark: resume,
            bytes: rest.number().filter(|bytes| *bytes >= PageHeader::BYTES as u64)?,
        })
    }
}

/// A page of the history: a header and consecutive entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The page's header.
    pub head: PageHeader,
    /// The encoded entries.
    pub body: Bytes,
}

impl Page {
    /// Reads the page that `bytes` begin with. Returns `None` if it is truncated or corrupt.
    pub fn read(bytes: &Bytes) -> Option<Page> {
        let head = PageHeader::read(bytes)?;
        let end = usize::try_from(head.bytes).ok().filter(|end| *end <= bytes.len())?;
        let page = Page { head, body: bytes.slice(PageHeader::BYTES..end) };
        bytes.starts_with(&page.header_bytes()).then_some(page)
    }

    /// The encoded header, including both checksums.
    pub fn header_bytes(&self) -> [u8; PageHeader::BYTES] {
        let PageHeader { from, to, bookmark: ResumeState { chain, compacted, is_restored }, bytes } =
            self.head;
        let points = [from, to]
            .map(|HistoryPosition { spot, revision, time_us }| [spot.0.0, spot.1, revision.0, time_us]);
        let checksum = Value::new(self.body.clone()).digest() as u64;
        let rest = [chain, compacted.0, u64::from(is_restored), bytes, checksum];

        let mut head = [0; PageHeader::BYTES];
        let (covered, checksum) = head.split_at_mut(PageHeader::BYTES - 8);
        let mut out = &mut *covered;
        [MAGIC].iter().chain(points.as_flattened()).chain(&rest).for_each(|number| out.put_u64_le(*number));
        checksum.copy_from_slice(&xxh3_64(covered).to_le_bytes());
        head
    }

    /// The encoded page: header and body.
    pub fn to_bytes(&self) -> Bytes {
        [&self.header_bytes()[..], &self.body].concat().into()
    }

    /// The page's entries, each with the position before it.
    pub fn entries(&self) -> impl Iterator<Item = (HistoryPosition, HistoryEntry<'_>)> {
        Entries::new(self.head.from, &self.body)
    }

    /// Whether a page that begins at `next` directly follows this page. Times aren't compared,
    /// because learners may record different times for the same position.
    pub fn ends_at(&self, next: HistoryPosition) -> bool {
        self.head.to.spot == next.spot && self.head.to.revision == next.revision
    }

    /// Trims this page to the entries after the revision `floor` and before `end`, which must be
    /// within this page. The result is meant for another learner, so its resume state is cleared:
    /// that state refers to this learner's checkpoints.
    pub(super) fn cut(&self, floor: Revision, end: EntryOffset) -> Page {
        let mut from = self.head.from;
        let mut to = from;
        let mut kept = 0..0;
        let mut entries = Entries::new(from, &self.body);
        while entries.next().is_some_and(|(before, _)| before.spot < end) {
            to = entries.at;
            kept.end = self.body.len() - entries.rest.0.len();
            if to.revision <= floor {
                from = to;
                kept.start = kept.end;
            }
        }
        to.spot = end;

        let bytes = (PageHeader::BYTES + kept.len()) as u64;
        Page {
            head: PageHeader { from, to, bookmark: ResumeState::default(), bytes },
            body: self.body.slice(kept),
        }
    }
}

/// A page in memory with a sparse index, like the restart points in LevelDB's blocks. The first
/// read builds the index, so writes don't pay for it.
#[derive(Clone, Debug)]
pub(super) struct IndexedPage {
    pub(super) page: Page,
    /// Some positions between entries, each with its offset in the body.
    marks: OnceLock<Vec<(HistoryPosition, usize)>>,
}

impl IndexedPage {
    pub(super) fn new(page: Page) -> IndexedPage {
        IndexedPage { page, marks: OnceLock::new() }
    }

    /// The last mark that satisfies `may_skip`. A read can start at that mark.
    pub(super) fn last_mark(
        &self,
        may_skip: impl Fn(HistoryPosition) -> bool,
    ) -> Option<(HistoryPosition, usize)> {
        let marks = self.marks.get_or_init(|| self.find_marks());
        marks[..marks.partition_point(|(position, _)| may_skip(*position))].last().copied()
    }

    fn find_marks(&self) -> Vec<(HistoryPosition, usize)> {
        let Page { head, body } = &self.page;
        let mut entries = Entries::new(head.from, body);
        let mut marks = Vec::new();
        while entries.next().is_some() {
            let offset = body.len() - entries.rest.0.len();
            if offset * MARKS_PER_PAGE > (marks.len() + 1) * body.len() {
                marks.push((entries.at, offset));
            }
        }
        marks
    }
}

/// A page that is being written.
#[derive(Clone, Debug)]
pub(super) struct OpenPage {
    pub(super) from: HistoryPosition,
    pub(super) to: HistoryPosition,
    pub(super) body: Vec<u8>,
    /// The offset in `body` at which each slot's entries begin. Watchers read the latest slots
    /// again and again, and use these offsets to skip the earlier ones.
    pub(super) slots: Vec<(HistoryPosition, usize)>,
}

impl OpenPage {
    pub(super) fn new(from: HistoryPosition) -> OpenPage {
        OpenPage { from, to: from, body: Vec::new(), slots: Vec::new() }
    }

    /// Appends an entry at the position `self.to`.
    #[inline(always)]
    pub(super) fn push(&mut self, entry: HistoryEntry<'_>) {
        if self.to.spot.1 == 0 || self.body.is_empty() {
            self.slots.push((self.to, self.body.len()));
            self.numbers(kind::SLOT, &[self.to.spot.0.0, self.to.time_us]);
        }
        self.to.spot.1 += 1;
        match entry {
            HistoryEntry::Change(change) => self.change(change),
            HistoryEntry::Granted(lease, ttl_ms) => self.numbers(kind::GRANTED, &[lease.0.get(), ttl_ms]),
            HistoryEntry::Ended(lease) => self.numbers(kind::ENDED, &[lease.0.get()]),
            HistoryEntry::Rights(change) => {
                self.numbers(kind::RIGHTS, &[change.len() as u64]);
                self.body.extend_from_slice(change);
            }
        }
    }

    fn numbers(&mut self, kind: u8, numbers: &[u64]) {
        self.body.push(kind);
        numbers.iter().for_each(|number| self.body.put_u64_le(*number));
    }

    #[inline(always)]
    fn change(&mut self, Change { revision, key, before, after, leases }: Change<'_>) {
        let bit = |is: bool, bit: u8| if is { bit } else { 0 };
        let kind = bit(revision > self.to.revision, kind::NEXT_REVISION)
            | bit(before.is_some(), kind::BEFORE)
            | bit(after.is_some(), kind::AFTER)
            | bit(leases != [None; 2], kind::LEASES);
        self.to.revision = revision;

        let (value, mut prefix) = (after.map_or(&[][..], |after| after.value), [kind; 9]);
        prefix[1..].copy_from_slice(&(key.len() as u64 | (value.len() as u64) << 32).to_le_bytes());
        self.body.extend_from_slice(&prefix);
        self.body.extend_from_slice(key);
        self.body.extend_from_slice(value);

        if let Some(RecordRef { stamp, value }) = before {
            let numbers = [stamp.created.0, stamp.modified.0, stamp.version, value.len() as u64];
            self.body.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
            self.body.extend_from_slice(value);
        }
        if kind & kind::LEASES != 0 {
            leases.into_iter().for_each(|lease| self.body.put_u64_le(lease.map_or(0, |lease| lease.0.get())));
        }
    }

    /// Closes and returns the page. The next page begins where it ends.
    pub(super) fn close(&mut self, resume: ResumeState) -> Page {
        let bytes = (PageHeader::BYTES + self.body.len()) as u64;
        let head = PageHeader { from: self.from, to: self.to, bookmark: resume, bytes };
        self.from = self.to;
        self.slots.clear();
        if self.body.len() < self.body.capacity() / 4 * 3 {
            self.body.shrink_to_fit();
        }
        Page { head, body: std::mem::take(&mut self.body).into() }
    }
}

/// An iterator that decodes the entries of a page body.
pub(super) struct Entries<'a> {
    at: HistoryPosition,
    rest: ByteReader<'a>,
}

impl<'a> Entries<'a> {
    pub(super) fn new(at: HistoryPosition, body: &'a [u8]) -> Entries<'a> {
        Entries { at, rest: ByteReader(body) }
    }

    fn change(&mut self, kind: u8) -> Option<Change<'a>> {
        let (has, rest) = (|bit| kind & bit != 0, &mut self.rest);
        if has(kind::NEXT_REVISION) {
            self.at.revision = self.at.revision.next();
        }
        let (revision, lengths) = (self.at.revision, rest.number()?);
        let (key, value) = (rest.bytes(lengths & 0xffff_ffff)?, rest.bytes(lengths >> 32)?);
        let before = if has(kind::BEFORE) { Some(rest.record()?) } else { None };
        let (created, version) = before.map_or((revision, 1), |it| (it.stamp.created, it.stamp.version + 1));
        let after = has(kind::AFTER)
            .then_some(RecordRef { stamp: KeyMetadata { created, modified: revision, version }, value });
        let leases = if has(kind::LEASES) { [rest.lease(), rest.lease()] } else { [None; 2] };
        Some(Change { revision, key, before, after, leases })
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = (HistoryPosition, HistoryEntry<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let mut kind = self.rest.bytes(1)?[0];
        if kind == kind::SLOT {
            // If the slot began in the previous page, keep counting its entries instead of
            // restarting at 0.
            self.at.spot = self.at.spot.max((Slot(self.rest.number()?), 0));
            self.at.time_us = self.rest.number()?;
            kind = self.rest.bytes(1)?[0];
        }
        let before = self.at;
        self.at.spot.1 += 1;
        let entry = match kind {
            kind::GRANTED => HistoryEntry::Granted(self.rest.lease()?, self.rest.number()?),
            kind::ENDED => HistoryEntry::Ended(self.rest.lease()?),
            kind::RIGHTS => HistoryEntry::Rights(self.rest.counted()?),
            kind => HistoryEntry::Change(self.change(kind)?),
        };
        Some((before, entry))
    }
}

/// Decodes fields from the front of a byte slice.
struct ByteReader<'a>(&'a [u8]);

impl<'a> ByteReader<'a> {
    fn bytes(&mut self, length: u64) -> Option<&'a [u8]> {
        self.0.split_off(..usize::try_from(length).ok()?)
    }

    fn number(&mut self) -> Option<u64> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*number))
    }

    fn counted(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?;
        self.bytes(length)
    }

    fn lease(&mut self) -> Option<LeaseId> {
        NonZeroU64::new(self.number()?).map(LeaseId)
    }

    fn record(&mut self) -> Option<RecordRef<'a>> {
        let stamp = KeyMetadata {
            created: Revision(self.number()?),
            modified: Revision(self.number()?),
            version: self.number()?,
        };
        Some(RecordRef { stamp, value: self.counted()? })
    }

    fn position(&mut self) -> Option<HistoryPosition> {
        Some(HistoryPosition {
            spot: (Slot(self.number()?), self.number()?),
            revision: Revision(self.number()?),
            time_us: self.number()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i12_a_page_has_its_golden_bytes_and_every_cut_and_changed_bit_is_found() {
        let (lease, revision) = (LeaseId(NonZeroU64::MAX), Revision(4));
        let record = |modified, version, value| {
            Some(RecordRef { stamp: KeyMetadata { created: Revision(2), modified, version }, value })
        };
        let (before, after) = (record(Revision(3), 2, b"old"), record(revision, 3, b"new"));
        let entries = [
            HistoryEntry::Granted(lease, 9),
            HistoryEntry::Change(Change { revision, key: b"k", before, after, leases: [None, Some(lease)] }),
            HistoryEntry::Change(Change { revision, key: b"", before, after: None, leases: [None; 2] }),
            HistoryEntry::Ended(lease),
            HistoryEntry::Rights(b"rights"),
        ];
        let mut open = OpenPage::new(HistoryPosition {
            time_us: 7,
            ..HistoryPosition::after_slot(Slot(5), Revision(3))
        });
        entries.into_iter().for_each(|entry| open.push(entry));
        let page = open.close(ResumeState { chain: 8, compacted: Revision(1), is_restored: true });
        assert!(page.entries().map(|(_, entry)| entry).eq(entries));
        let bytes = page.to_bytes();
        assert_eq!(Page::read(&bytes), Some(page));
        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                (Page::read(&damaged.into()), Page::read(&bytes.slice(..bit / 8))),
                (None, None),
                "bit {bit}"
            );
        }
        assert_eq!(format!("{:x}", xxh3_64(&bytes)), "99eafcb9839e8039", "archives have these bytes");
    }
}
