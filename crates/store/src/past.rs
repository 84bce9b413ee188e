//! The latest changes. With them, older revisions can be read, and watches can begin there.
//!
//! They aren't part of the state: each learner keeps as many as fit its memory, and has none after
//! a start. It has every change from the revision [`Past::first`] on, with the record that the key
//! had before. So the keys at an older revision are the present ones, with each key's first change
//! after that revision undone.
//!
//! Keys and values are in the chosen batches, which are kept, not copied. The record before a
//! change nearly always comes from an earlier change that is there too. Then only its revision is
//! noted. Changes are in chapters, and such a note reaches back one chapter at most: older records
//! are copied. So the oldest chapter only supports the next one, and can be dropped as a whole.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use synod_protocol::command::{Record, Stamp};
use synod_protocol::message::{Event, Keys};
use synod_protocol::{LeaseId, Revision};

use crate::storage::RecordRef;
use crate::witness::Change;

/// Chapters that the budget is divided into.
const CHAPTERS: usize = 8;
/// Batches that are shorter are copied: they may lie in a large buffer that would stay with them.
const SHARED_BYTES: usize = 4 << 10;
/// Bytes that an absent key takes beside itself.
const ABSENT_BYTES: usize = 96;

/// A change. Small, and shares nothing by itself: noting one is a part of every put.
#[derive(Clone, Debug)]
struct PastChange {
    revision: Revision,
    key: Part,
    after: Option<Written>,
    before: Before,
}

/// The record that a key has after a change.
#[derive(Clone, Debug)]
struct Written {
    value: Part,
    created: Revision,
    version: u64,
    lease: Option<LeaseId>,
}

/// The record that a key had before a change.
#[derive(Clone, Debug)]
enum Before {
    /// It was absent. If that is remembered, since this revision.
    Nothing(Option<Revision>),
    /// The one that it got at this revision, which is kept.
    At(Revision),
    /// One of the chapter's copies.
    Copy(u32),
}

/// A part of one of a chapter's texts.
#[derive(Clone, Copy, Debug)]
struct Part {
    text: u32,
    from: u32,
    bytes: u32,
}

#[derive(Clone, Debug, Default)]
struct Chapter {
    changes: Vec<PastChange>,
    /// The batches of these changes, and keys that are in no batch: those of a lease that ends.
    texts: Vec<Bytes>,
    copies: Vec<Record>,
    bytes: usize,
}

/// The batch that is being applied.
#[derive(Clone, Debug, Default)]
struct Batch {
    bytes: Bytes,
    /// Its number in the last chapter, which has it as soon as it has a change of it.
    text: Option<u32>,
}

/// The latest changes.
#[derive(Clone, Debug)]
pub struct Past {
    /// The oldest first; never empty.
    chapters: VecDeque<Chapter>,
    /// What was before this revision isn't known, or isn't told any more.
    begun: Revision,
    /// Nor are the changes up to this one. The revision of a compaction can still be watched.
    untold: Revision,
    /// Keys that are absent, and since when, as far as that is remembered.
    absent: BTreeMap<Bytes, Revision>,
    batch: Batch,
    most_bytes: usize,
}

impl Past {
    /// Nothing but the present, which is at `revision`; later changes take `most_bytes` at most,
    /// about.
    pub fn new(revision: Revision, most_bytes: u64) -> Past {
        let most_bytes = usize::try_from(most_bytes).unwrap_or(usize::MAX);
        Past {
            chapters: VecDeque::from([Chapter::default()]),
            begun: revision,
            untold: revision,
            absent: BTreeMap::new(),
            batch: Batch::default(),
            most_bytes,
        }
    }

    /// The changes that follow come from this batch.
    pub fn begin(&mut self, batch: &Bytes) {
        self.batch = Batch { bytes: batch.clone(), text: None };
    }

    /// Notes a change.
    pub fn note(&mut self, Change { revision, key, before, after, leases }: Change<'_>) {
        self.begin_chapter(revision);
        let linked = self.linked_from();
        let Some(chapter) = self.chapters.back_mut() else { return };
        let before = match before {
            None => Before::Nothing(self.absent.remove(key)),
            Some(record) if record.stamp.modified >= linked => Before::At(record.stamp.modified),
            Some(record) => chapter.copy(Record { lease: leases[0], ..record.to_record() }),
        };
        if after.is_none() {
            chapter.bytes += ABSENT_BYTES + key.len();
            self.absent.insert(Bytes::copy_from_slice(key), revision);
        }
        let key = chapter.place(key, &mut self.batch);
        let after = after.map(|RecordRef { stamp: Stamp { created, version, .. }, value }| Written {
            value: chapter.place(value, &mut self.batch),
            created,
            version,
            lease: leases[1],
        });
        chapter.bytes += size_of::<PastChange>();
        chapter.changes.push(PastChange { revision, key, after, before });
    }

    /// Begins a new chapter if the last one is full. A revision is never split.
    fn begin_chapter(&mut self, revision: Revision) {
        let is_full = |last: &Chapter| last.bytes >= self.most_bytes / CHAPTERS && last.ends_before(revision);
        if self.chapters.back().is_some_and(is_full) {
            let oldest = if self.chapters.len() == CHAPTERS { self.forget_chapter() } else { None };
            self.chapters.push_back(oldest.map(Chapter::emptied).unwrap_or_default());
            self.batch.text = None;
        }
    }

    fn forget_chapter(&mut self) -> Option<Chapter> {
        let oldest = self.chapters.pop_front()?;
        for change in oldest.changes.iter().filter(|change| change.after.is_none()) {
            let key = Noted { change, chapter: &oldest }.key();
            if self.absent.get(key) == Some(&change.revision) {
                self.absent.remove(key);
            }
        }
        Some(oldest)
    }

    /// Forgets how keys were before this revision.
    pub fn compact(&mut self, revision: Revision) {
        if revision <= self.first() {
            return;
        }
        // The chapter before the first one that is needed supports it.
        while self.chapters.len() > 2 && self.chapters[1].ends_before(revision) {
            self.forget_chapter();
        }
        self.begun = revision;
        self.untold = self.untold.max(Revision(revision.0 - 1));
    }

    /// Changes from this revision on may be named by later ones: those of the last two chapters.
    fn linked_from(&self) -> Revision {
        let last_two = self.chapters.len().saturating_sub(2);
        let first = (last_two..self.chapters.len()).find_map(|at| self.chapters[at].changes.first());
        first.map_or(Revision(u64::MAX), |change| change.revision)
    }

    /// The oldest revision at which the keys can be read.
    pub fn first(&self) -> Revision {
        self.begun.max(self.forgotten())
    }

    /// Every change after this revision can be told.
    pub fn told_after(&self) -> Revision {
        self.untold.max(self.forgotten())
    }

    /// There is no room for changes up to this revision.
    fn forgotten(&self) -> Revision {
        // The oldest chapter of a full past supports the next one.
        let supports = self.chapters.len() == CHAPTERS;
        let last = self.chapters[0].changes.last().filter(|_| supports);
        last.map_or(Revision::ZERO, |last| last.revision)
    }

    /// All changes after a revision, in order. Of those of other keys, only the revisions.
    /// Nothing if some of them are forgotten.
    pub fn after<'a>(
        &'a self,
        revision: Revision,
        keys: &'a Keys,
    ) -> Option<impl Iterator<Item = (Revision, Option<Event>)> + 'a> {
        let event = |change: Noted<'_>| keys.contains(change.key()).then(|| self.event(change));
        (revision >= self.told_after())
            .then(|| self.behind(revision).map(move |change| (change.revision(), event(change))))
    }

    /// The changes of one key after a revision, in order, found from its last change back. `last`
    /// is when its record was written, if it has one. Nothing if some changes are forgotten.
    pub fn trail(&self, key: &[u8], last: Option<Revision>, revision: Revision) -> Option<Vec<Event>> {
        if revision < self.told_after() {
            return None;
        }
        let (mut trail, mut at) = (Vec::new(), last.or_else(|| self.absent.get(key).copied()));
        while let Some(changed) = at.filter(|changed| *changed > revision) {
            let noted = self.change(key, changed)?;
            let event = self.event(noted);
            at = match (&noted.change.before, &event.before) {
                (Before::Nothing(since), _) => *since,
                (Before::At(_) | Before::Copy(_), before) => {
                    before.as_ref().map(|record| record.stamp.modified)
                }
            };
            trail.push(event);
        }
        trail.reverse();
        Some(trail)
    }

    /// The keys of these changes, which costs less than the changes.
    pub fn keys_after(&self, revision: Revision) -> Option<impl Iterator<Item = &[u8]>> {
        (revision >= self.told_after()).then(|| self.behind(revision).map(Noted::key))
    }

    fn behind(&self, revision: Revision) -> impl Iterator<Item = Noted<'_>> {
        let ends = move |chapter: &&Chapter| chapter.ends_before(revision.next());
        self.chapters.iter().skip_while(ends).flat_map(move |chapter| {
            let first = chapter.changes.partition_point(|change| change.revision <= revision);
            chapter.changes[first..].iter().map(move |change| Noted { change, chapter })
        })
    }

    fn event(&self, noted: Noted<'_>) -> Event {
        let before = match noted.change.before {
            Before::Nothing(_) => None,
            Before::Copy(number) => Some(noted.chapter.copies[number as usize].clone()),
            // What the key got then is kept.
            Before::At(revision) => self.change(noted.key(), revision).and_then(Noted::after),
        };
        let key = noted.chapter.share(noted.change.key);
        Event { revision: noted.revision(), key, before, after: noted.after() }
    }

    /// What happened to a key at a revision that is kept.
    fn change(&self, key: &[u8], revision: Revision) -> Option<Noted<'_>> {
        let there = self.behind(Revision(revision.0.saturating_sub(1)));
        there.take_while(|change| change.revision() == revision).find(|change| change.key() == key)
    }

    /// For keys of a range that have changed since `revision`: their records at it. Nothing if
    /// that is forgotten.
    pub fn undo(&self, keys: &Keys, revision: Revision) -> Option<BTreeMap<Bytes, Option<Record>>> {
        let mut undone = BTreeMap::new();
        if revision < self.first() {
            return None;
        }
        for change in self.behind(revision).filter(|change| keys.contains(change.key())) {
            undone
                .entry(change.chapter.share(change.change.key))
                .or_insert_with(|| self.event(change).before);
        }
        Some(undone)
    }
}

/// A change, with the chapter that has its texts.
#[derive(Clone, Copy)]
struct Noted<'a> {
    change: &'a PastChange,
    chapter: &'a Chapter,
}

impl<'a> Noted<'a> {
    fn revision(self) -> Revision {
        self.change.revision
    }

    fn key(self) -> &'a [u8] {
        let Part { text, from, bytes } = self.change.key;
        &self.chapter.texts[text as usize][from as usize..][..bytes as usize]
    }

    fn after(self) -> Option<Record> {
        let Written { value, created, version, lease } = self.change.after.as_ref()?;
        let stamp = Stamp { created: *created, modified: self.change.revision, version: *version };
        Some(Record { stamp, value: self.chapter.share(*value), lease: *lease })
    }
}

impl Chapter {
    /// An empty one that keeps the room which this one has.
    fn emptied(mut self) -> Chapter {
        self.changes.clear();
        self.texts.clear();
        self.copies.clear();
        Chapter { bytes: 0, ..self }
    }

    fn keep(&mut self, text: Bytes) -> u32 {
        self.bytes += size_of::<Bytes>() + text.len();
        self.texts.push(text);
        self.texts.len() as u32 - 1
    }

    fn copy(&mut self, record: Record) -> Before {
        self.bytes += size_of::<Record>() + record.value.len();
        self.copies.push(record);
        Before::Copy(self.copies.len() as u32 - 1)
    }

    /// Where these bytes are in the batch. If they are elsewhere, a copy is kept.
    fn place(&mut self, part: &[u8], Batch { bytes: batch, text }: &mut Batch) -> Part {
        let from = part.as_ptr().addr().wrapping_sub(batch.as_ptr().addr());
        let (text, from) = if from <= batch.len() && part.len() <= batch.len() - from {
            let shared =
                || if batch.len() < SHARED_BYTES { Bytes::copy_from_slice(batch) } else { batch.clone() };
            (*text.get_or_insert_with(|| self.keep(shared())), from)
        } else {
            (self.keep(Bytes::copy_from_slice(part)), 0)
        };
        Part { text, from: from as u32, bytes: part.len() as u32 }
    }

    fn share(&self, Part { text, from, bytes }: Part) -> Bytes {
        self.texts[text as usize].slice(from as usize..(from + bytes) as usize)
    }

    /// Whether it has changes, and all of them lie before this revision.
    fn ends_before(&self, revision: Revision) -> bool {
        self.changes.last().is_some_and(|last| last.revision < revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn d9_the_past_keeps_within_its_budget() {
        let mut past = Past::new(Revision::ZERO, 100_000);
        let stamp = |revision| Stamp { created: revision, modified: revision, version: 1 };
        for revision in (1..10_000).map(Revision) {
            let record = Some(RecordRef { stamp: stamp(revision), value: &[7; 100] });
            // Every second key is deleted.
            let (before, after) = if revision.0 % 2 == 0 { (record, None) } else { (None, record) };
            past.note(Change { revision, key: &revision.0.to_be_bytes(), before, after, leases: [None; 2] });
            let bytes: usize = past.chapters.iter().map(|chapter| chapter.bytes).sum();
            assert!(bytes <= 100_000 + CHAPTERS * 500, "{bytes}");
            assert!(past.absent.len() <= 1_000, "{} deleted keys", past.absent.len());
        }
        assert!(past.first() > Revision(9_500) && past.first() < Revision(9_990), "{}", past.first());
    }
}
