//! Stores the *synced* watches. As in etcd, these are the watches whose clients have all changes so
//! far, and that wait for the next one.
//!
//! Each watch is indexed by the prefix that all keys in its range share. For example, a watch from
//! `/app/a` to `/app/z` is indexed by `/app/`. When `/app/b` changes, only the watches under a
//! prefix of that key are examined, however many other watches there are.
//!
//! The memory of the watches counts against a quota for each user or connection (A8: no user can
//! take all resources).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use synod_protocol::ClientId;
use synod_protocol::message::{KeyRange, WatchCursor};
use synod_protocol::selection::OldValues;

use crate::admission::MemoryOwner;

/// Identifies a watch by its client, and by the id that the client gave it.
pub(super) type WatchId = (ClientId, u64);
/// Bytes that a watch takes in addition to its keys.
const WATCH_OVERHEAD_BYTES: usize = 512;
const MIN_ID: WatchId = (ClientId(0), 0);
const MAX_ID: WatchId = (ClientId(u64::MAX), u64::MAX);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SyncedWatches {
    watches: BTreeMap<WatchId, SyncedWatch>,
    by_prefix: BTreeSet<(Bytes, WatchId)>,
    /// Bytes of each owner's watches.
    reserved_bytes: BTreeMap<MemoryOwner, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SyncedWatch {
    keys: KeyRange,
    cursor: WatchCursor,
    old_values: OldValues,
    reservation: Reservation,
}

/// The memory that one watch takes, and the user or connection to which it is charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Reservation {
    owner: MemoryOwner,
    bytes: u64,
}

impl Reservation {
    pub(super) fn new(owner: MemoryOwner, keys: &KeyRange) -> Reservation {
        let key_bytes = keys.first.len() + keys.end.as_ref().map_or(0, Bytes::len);
        Reservation { owner, bytes: (WATCH_OVERHEAD_BYTES + 2 * key_bytes) as u64 }
    }
}

impl SyncedWatches {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }

    /// Whether the owner would stay within `max_bytes` with this reservation. An owner's first
    /// watch always fits, however long its keys are.
    pub(super) fn fits(&self, Reservation { owner, bytes }: Reservation, max_bytes: u64) -> bool {
        self.reserved_bytes.get(&owner).is_none_or(|reserved| reserved + bytes <= max_bytes)
    }

    /// Adds a watch whose id isn't in use.
    pub(super) fn insert(
        &mut self,
        id: WatchId,
        keys: KeyRange,
        cursor: WatchCursor,
        old_values: OldValues,
        reservation: Reservation,
    ) {
        *self.reserved_bytes.entry(reservation.owner).or_default() += reservation.bytes;
        self.by_prefix.insert((keys.common_prefix(), id));
        self.watches.insert(id, SyncedWatch { keys, cursor, old_values, reservation });
    }

    /// Removes a watch. Returns its keys and its cursor.
    pub(super) fn remove(&mut self, id: WatchId) -> Option<(KeyRange, WatchCursor)> {
        let SyncedWatch { keys, cursor, reservation: Reservation { owner, bytes }, .. } =
            self.watches.remove(&id)?;
        match self.reserved_bytes[&owner] - bytes {
            0 => self.reserved_bytes.remove(&owner),
            rest => self.reserved_bytes.insert(owner, rest),
        };
        self.by_prefix.remove(&(keys.common_prefix(), id));
        Some((keys, cursor))
    }

    pub(super) fn remove_client(&mut self, client: ClientId) {
        let ids: Vec<_> = self.watches.range((client, 0)..=(client, u64::MAX)).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| _ = self.remove(id));
    }

    pub(super) fn keys(&self, id: WatchId) -> &KeyRange {
        &self.watches[&id].keys
    }

    pub(super) fn cursor(&self, id: WatchId) -> WatchCursor {
        self.watches[&id].cursor
    }

    pub(super) fn old_values(&self, id: WatchId) -> OldValues {
        self.watches[&id].old_values
    }

    /// The watches for whose keys and cursor `matches` is true.
    pub(super) fn matching(&self, matches: impl Fn(&KeyRange, WatchCursor) -> bool) -> Vec<WatchId> {
        let found = self.watches.iter().filter(|(_, watch)| matches(&watch.keys, watch.cursor));
        found.map(|(id, _)| *id).collect()
    }

    pub(super) fn assert_invariants(&self) {
        let (indexed, watches) = (self.by_prefix.len(), self.watches.len());
        assert!(indexed == watches, "D18: {indexed} of {watches} synced watches can be found by key");
        let counted: u64 = self.reserved_bytes.values().sum();
        let actual: u64 = self.watches.values().map(|watch| watch.reservation.bytes).sum();
        assert!(counted == actual, "A8: quotas count {counted} bytes of watches, which take {actual}");
    }

    /// The watches whose range contains this key.
    pub(super) fn for_key(&self, key: &[u8]) -> impl Iterator<Item = WatchId> {
        let key = Bytes::copy_from_slice(key);
        let (whole, mut max_len) = (key.clone(), Some(key.len()));
        let candidates = std::iter::from_fn(move || {
            // Find the indexed prefixes of the key, longest first. Each step looks up the last
            // entry that sorts at or before the key's first `length` bytes. If that entry is a
            // prefix of the key, yield its watches, and continue with shorter prefixes. If not,
            // continue with the bytes that the entry and the key have in common, because no
            // remaining prefix is longer.
            //
            // For example, take the entries `/`, `/app/` and `/app/a`, and the key `/app/b`. The
            // first step finds `/app/a`, which shares only `/app/` with the key. The next two steps
            // find `/app/` and `/`.
            while let Some(length) = max_len {
                let (prefix, _) = self.by_prefix.range(..=(key.slice(..length), MAX_ID)).next_back()?;
                let common = prefix.iter().zip(&key).take_while(|(ours, theirs)| ours == theirs).count();
                let is_prefix = common == prefix.len();
                max_len = if is_prefix { common.checked_sub(1) } else { Some(common) };
                if is_prefix {
                    return Some(self.by_prefix.range((prefix.clone(), MIN_ID)..=(prefix.clone(), MAX_ID)));
                }
            }
            None
        });
        candidates.flatten().map(|(_, id)| *id).filter(move |id| self.watches[id].keys.contains(&whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_finds_the_watches_whose_ranges_contain_it() {
        let letters = [b"".as_slice(), b"a", b"\xff", b"ab", b"b", b"a\0", b"aa\xff", b"abb", b"b\xff\xff"];
        let key = |at: usize| Bytes::from_static(letters[at]);
        let ranges = (0..letters.len()).flat_map(|first| {
            let own = [
                KeyRange::one(key(first)),
                KeyRange::prefix(key(first)),
                KeyRange { first: key(first), end: None },
            ];
            own.into_iter().chain((0..letters.len()).map(move |end| KeyRange::range(key(first), key(end))))
        });
        let (all, mut synced) = ((0..).zip(ranges).collect::<Vec<_>>(), SyncedWatches::default());
        let cursor = WatchCursor { revision: synod_protocol::Revision(1), more: 0 };
        for (id, keys) in &all {
            synced.insert(
                (ClientId(id % 3), *id),
                keys.clone(),
                cursor,
                OldValues::Included,
                Reservation::new(MemoryOwner::Client(ClientId(id % 3)), keys),
            );
        }
        let others = [b"aab".as_slice(), b"abbb", b"c", b"b\xff", b"a\0\0", b"\xff\xff"];
        for key in letters.into_iter().chain(others) {
            let mut found: Vec<u64> = synced.for_key(key).map(|(_, id)| id).collect();
            found.sort_unstable();
            let expected = all.iter().filter(|(_, keys)| keys.contains(key)).map(|(id, _)| *id);
            assert_eq!(found, expected.collect::<Vec<_>>(), "{key:?}");
        }
        all.iter().for_each(|(id, _)| _ = synced.remove((ClientId(id % 3), *id)));
        assert_eq!(synced, SyncedWatches::default());
    }
}
