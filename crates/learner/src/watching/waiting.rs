//! Questions for changes that nothing has answered yet, found by the key that changes.
//!
//! Each question is kept under its stem: the bytes with which all its keys begin. So only questions
//! whose stem is a beginning of the changed key are looked at, however many there are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use synod_protocol::ClientId;
use synod_protocol::message::{Keys, Place};

use crate::shares::Holder;

/// Who asked, and the number of the question.
pub(crate) type Asked = (ClientId, u64);
/// Bytes that a question takes beside its keys.
const WATCH_BYTES: usize = 512;
const FIRST: Asked = (ClientId(0), 0);
const LAST: Asked = (ClientId(u64::MAX), u64::MAX);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Waiting {
    questions: BTreeMap<Asked, (Keys, Place, Held)>,
    by_stem: BTreeSet<(Bytes, Asked)>,
    /// Bytes of each holder's questions.
    bytes: BTreeMap<Holder, u64>,
}

/// Whose a question is, and how many bytes it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Held(Holder, u64);

impl Held {
    pub(crate) fn new(holder: Holder, keys: &Keys) -> Held {
        Held(holder, (WATCH_BYTES + 2 * (keys.first.len() + keys.end.as_ref().map_or(0, Bytes::len))) as u64)
    }
}

impl Waiting {
    pub(crate) fn is_empty(&self) -> bool {
        self.questions.is_empty()
    }

    pub(crate) fn has_room(&self, Held(holder, bytes): Held, most_bytes: u64) -> bool {
        self.bytes.get(&holder).unwrap_or(&0) + bytes <= most_bytes
    }

    pub(crate) fn insert(&mut self, asked: Asked, keys: Keys, after: Place, held: Held) {
        *self.bytes.entry(held.0).or_default() += held.1;
        self.by_stem.insert((keys.stem(), asked));
        self.questions.insert(asked, (keys, after, held));
    }

    /// Removes a question. Returns from where on it asked.
    pub(crate) fn remove(&mut self, asked: Asked) -> Option<Place> {
        let (keys, after, Held(holder, bytes)) = self.questions.remove(&asked)?;
        match self.bytes[&holder] - bytes {
            0 => self.bytes.remove(&holder),
            rest => self.bytes.insert(holder, rest),
        };
        self.by_stem.remove(&(keys.stem(), asked));
        Some(after)
    }

    pub(crate) fn get(&self, asked: Asked) -> &(Keys, Place, Held) {
        &self.questions[&asked]
    }

    /// All questions, or those of one client.
    pub(crate) fn of(&self, client: Option<ClientId>) -> impl Iterator<Item = (Asked, Place)> {
        let whose = client.map_or((Bound::Unbounded, Bound::Unbounded), |client| {
            (Bound::Included((client, 0)), Bound::Included((client, u64::MAX)))
        });
        self.questions.range(whose).map(|(asked, (_, after, _))| (*asked, *after))
    }

    /// The questions for this key.
    pub(crate) fn for_key(&self, key: &[u8]) -> impl Iterator<Item = Asked> {
        let key = Bytes::copy_from_slice(key);
        let (whole, mut upto) = (key.clone(), Some(key.len()));
        let stems = std::iter::from_fn(move || {
            // The last stem that isn't behind this much of the key. If the key doesn't begin with
            // it, then no stem is longer than what they have in common.
            while let Some(length) = upto {
                let (stem, _) = self.by_stem.range(..=(key.slice(..length), LAST)).next_back()?;
                let common = stem.iter().zip(&key).take_while(|(ours, theirs)| ours == theirs).count();
                let is_stem = common == stem.len();
                upto = if is_stem { common.checked_sub(1) } else { Some(common) };
                if is_stem {
                    return Some(self.by_stem.range((stem.clone(), FIRST)..=(stem.clone(), LAST)));
                }
            }
            None
        });
        stems.flatten().map(|(_, asked)| *asked).filter(move |asked| self.questions[asked].0.contains(&whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_finds_the_questions_whose_ranges_it_is_in() {
        let letters = [b"".as_slice(), b"a", b"\xff", b"ab", b"b", b"a\0", b"aa\xff", b"abb", b"b\xff\xff"];
        let key = |at: usize| Bytes::from_static(letters[at]);
        let ranges = (0..letters.len()).flat_map(|first| {
            let own =
                [Keys::one(key(first)), Keys::prefix(key(first)), Keys { first: key(first), end: None }];
            own.into_iter().chain((0..letters.len()).map(move |end| Keys::range(key(first), key(end))))
        });
        let (all, mut waiting) = ((0..).zip(ranges).collect::<Vec<_>>(), Waiting::default());
        let place = Place { revision: synod_protocol::Revision(1), more: 0 };
        for (id, keys) in &all {
            waiting.insert(
                (ClientId(id % 3), *id),
                keys.clone(),
                place,
                Held::new(Holder::Client(ClientId(id % 3)), keys),
            );
        }
        let others = [b"aab".as_slice(), b"abbb", b"c", b"b\xff", b"a\0\0", b"\xff\xff"];
        for key in letters.into_iter().chain(others) {
            let mut found: Vec<u64> = waiting.for_key(key).map(|(_, id)| id).collect();
            found.sort_unstable();
            let expected = all.iter().filter(|(_, keys)| keys.contains(key)).map(|(id, _)| *id);
            assert_eq!(found, expected.collect::<Vec<_>>(), "{key:?}");
        }
        all.iter().for_each(|(id, _)| _ = waiting.remove((ClientId(id % 3), *id)));
        assert_eq!(waiting, Waiting::default());
    }
}
