//! The keys at an older revision: the present ones, with each key's first change since then undone.
//!
//! The past may have gigabytes. So each question reads only a slice of it, and what was found is
//! kept until the client asks again. If too much has changed, only the first keys are kept.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::cap::Cap;
use synod_protocol::command::Record;
use synod_protocol::message::{Keys, Place};

use super::{Past, Unread};

/// Searches that are kept at once.
const KEPT: Cap<usize> = Cap::part(4, 1..=2);
/// Questions for other searches after which an unfinished one counts as given up.
const PATIENCE: Cap<u64> = Cap::part(256, 4..=16);
/// Keys in one answer, at most.
const KEYS: Cap<usize> = Cap::part(2_000, 1..=4);
/// Bytes that a key takes beside itself and its value.
const KEY_BYTES: usize = 128;

/// Keys that have changed since a revision, as they were at it.
#[derive(Clone, Debug, Default)]
pub struct Undone {
    /// Their records then.
    pub records: BTreeMap<Bytes, Option<Record>>,
    /// Nothing is told of the keys from this one on. Absent if the whole range is.
    pub next: Option<Bytes>,
}

#[derive(Clone, Debug)]
struct Search {
    keys: Keys,
    revision: Revision,
    /// Changes up to this revision were read.
    upto: Revision,
    records: BTreeMap<Bytes, Option<Record>>,
    bytes: u64,
    /// From this question on, another search may take its place.
    stays_until: u64,
}

/// Searches that clients will come back for.
#[derive(Clone, Debug, Default)]
pub struct Undoing {
    /// The one that was asked for longest ago comes first.
    searches: VecDeque<Search>,
    questions: u64,
    /// `questions` at the last sweep.
    swept: u64,
}

impl Undoing {
    /// The first keys of a range that have changed since `revision`. Reads and keeps about
    /// `slice_bytes`. Nothing if there is more to read: then ask again.
    pub fn undo(
        &mut self,
        past: &Past,
        keys: &Keys,
        revision: Revision,
        slice_bytes: u64,
    ) -> Result<Option<Undone>, Unread> {
        if revision < past.first() {
            return Err(Unread::Forgotten);
        }
        if revision >= past.present().revision || keys.is_empty() {
            return Ok(Some(Undone::default()));
        }
        self.questions += 1;
        let known =
            self.searches.iter().position(|it| it.revision == revision && it.keys.contains(&keys.first));
        let mut search = known.and_then(|at| self.searches.remove(at)).unwrap_or_else(|| Search {
            keys: keys.clone(),
            revision,
            upto: revision,
            records: BTreeMap::new(),
            bytes: 0,
            stays_until: 0,
        });
        // New changes may have pushed these keys out of it. Then the next question begins another.
        let is_known = search.go_on(past, slice_bytes)? && search.keys.contains(&keys.first);
        let undone = is_known.then(|| search.answer(keys));
        search.stays_until = if undone.is_some() { 0 } else { self.questions + PATIENCE.get() };
        self.searches.push_back(search);
        if self.searches.len() > KEPT.get() {
            // Searches that pushed each other out would never end: the new one waits instead.
            let idle = self.searches.iter().position(|search| search.stays_until <= self.questions);
            self.searches.remove(idle.unwrap_or(KEPT.get()));
        }
        Ok(undone)
    }

    /// Frees the memory if nobody has asked since the last sweep. Returns whether any is left.
    pub fn sweep(&mut self) -> bool {
        if std::mem::replace(&mut self.swept, self.questions) == self.questions {
            self.searches.clear();
        }
        !self.searches.is_empty()
    }
}

impl Search {
    /// Reads the next slice. Returns whether all is known.
    fn go_on(&mut self, past: &Past, slice_bytes: u64) -> Result<bool, Unread> {
        let size = |key: &[u8], record: &Option<Record>| {
            (KEY_BYTES + key.len() + record.as_ref().map_or(0, |it| it.value.len())) as u64
        };
        let Search { keys, upto, records, bytes, .. } = self;
        let is_single = keys.single().is_some();
        *upto = past.changes_of(
            keys,
            Place { revision: *upto, more: 0 },
            slice_bytes,
            &mut |_, change, keys| {
                if !records.contains_key(change.key) {
                    let record = change.record_before();
                    *bytes += size(change.key, &record);
                    records.insert(Bytes::copy_from_slice(change.key), record);
                }
                while *bytes > slice_bytes
                    && records.len() > 1
                    && let Some((key, record)) = records.pop_last()
                {
                    *bytes -= size(&key, &record);
                    keys.end = Some(key);
                }
                if is_single && !records.is_empty() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        )?;
        Ok(*upto == past.present().revision || is_single && !records.is_empty())
    }

    fn answer(&self, keys: &Keys) -> Undone {
        let mut found = self.records.range(keys.first.clone()..).take_while(|(key, _)| keys.contains(key));
        let records =
            found.by_ref().take(KEYS.get()).map(|(key, record)| (key.clone(), record.clone())).collect();
        let next = found.next().map(|(key, _)| key).or(self.keys.end.as_ref());
        Undone { records, next: next.filter(|next| keys.contains(next)).cloned() }
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::Slot;

    use super::*;
    use crate::past::Point;
    use crate::{Change, Entry};

    #[test]
    fn d14_keys_that_new_changes_push_out_of_a_search_are_searched_again() {
        let (mut past, mut undoing) =
            (Past::new(Point::behind(Slot::ZERO, Revision::ZERO), 1 << 20), Undoing::default());
        for (revision, key) in (1..).map(Revision).zip([b"z", b"b", b"a"]) {
            past.note(Entry::Change(Change { revision, key, before: None, after: None, leases: [None; 2] }));
            let keys = if revision.0 < 3 { Keys::all() } else { Keys::prefix("z") };
            let slice_bytes = if revision.0 < 3 { 1_000 } else { 200 };
            let undone =
                (0..9).find_map(|_| undoing.undo(&past, &keys, Revision::ZERO, slice_bytes).unwrap());
            assert!(undone.unwrap().records.contains_key(&b"z"[..]), "after revision {revision}");
        }
    }
}
