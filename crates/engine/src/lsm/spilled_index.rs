//! Collects the entries of the [key index](super::key_index) while a snapshot is *spilled* (written
//! in parts) into a new tree. The first checkpoint then writes the index from memory. Otherwise it
//! would have to read all records again, and the learner isn't ready until it has ended.
//!
//! This is only a shortcut. If the entries take too much memory (I14: memory stays bounded), or the
//! keys don't arrive in order, they are discarded, and the index is rebuilt from the records.

use bytes::{Buf, BufMut, Bytes};
use synod_store::RecordRef;

use super::encoding::Write;
use super::key_index::{self, ENTRY_BYTES};
use super::overlay::Overlay;

/// The index entries of all records in a tree.
#[derive(Default)]
pub(super) struct SpilledIndex {
    /// One buffer for each spill. For each key, it holds the key's length, the key and its entry.
    parts: Vec<Bytes>,
    bytes: u64,
    last_key: Option<Bytes>,
}

impl SpilledIndex {
    /// Adds the keys of a spilled overlay. Returns `None` if the overlay doesn't just append keys,
    /// or if the entries would exceed `max_bytes`.
    pub(super) fn with(mut self, overlay: &Overlay, max_bytes: u64) -> Option<SpilledIndex> {
        let part_bytes = overlay.entries().map(|(key, _)| size_of::<u32>() + key.len() + ENTRY_BYTES).sum();
        self.bytes += part_bytes as u64;
        if self.bytes > max_bytes || !overlay.cleared().is_empty() {
            return None;
        }

        let mut part = Vec::with_capacity(part_bytes);
        let mut last_key = self.last_key.as_ref();
        for (key, record) in overlay.entries() {
            if last_key.replace(key) >= Some(key) {
                return None;
            }
            part.put_u32_le(key.len() as u32);
            part.extend_from_slice(key);
            part.extend_from_slice(&key_index::encode(RecordRef::of(record.as_ref()?)));
        }

        self.last_key = last_key.cloned();
        self.parts.push(part.into());
        Some(self)
    }

    /// The tree writes for the entries, sorted by key.
    pub(super) fn into_writes(self) -> impl Iterator<Item = Write> {
        self.parts.into_iter().flat_map(|mut part| {
            std::iter::from_fn(move || {
                let key_bytes = part.try_get_u32_le().ok()?;
                let key = part.split_to(key_bytes as usize);
                let entry = part.split_to(ENTRY_BYTES);
                Some(([key_index::PREFIX, &key].concat(), Some(entry.to_vec())))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::Revision;
    use synod_protocol::command::KeyMetadata;
    use synod_protocol::message::KeyRange;

    use super::*;

    const RECORD: RecordRef<'_> = RecordRef {
        stamp: KeyMetadata { created: Revision(1), modified: Revision(7), version: 3 },
        value: b"value",
    };

    fn overlay(keys: &[&str]) -> Overlay {
        let mut overlay = Overlay::default();
        keys.iter().for_each(|key| overlay.set(key.as_bytes(), Some(RECORD.to_record())));
        overlay
    }

    fn begun() -> SpilledIndex {
        SpilledIndex::default().with(&overlay(&["", "b"]), u64::MAX).unwrap()
    }

    #[test]
    fn appended_keys_become_the_entries_of_the_index() {
        let index = begun().with(&overlay(&["ba", "c"]), u64::MAX).unwrap();
        let expected = ["", "b", "ba", "c"]
            .map(|key| ([key_index::PREFIX, key.as_bytes()].concat(), Some(key_index::encode(RECORD))));
        assert_eq!(Vec::from_iter(index.into_writes()), expected);
    }

    #[test]
    fn any_other_change_discards_the_entries() {
        let mut deleting = overlay(&["c"]);
        deleting.set(b"d", None);
        let mut clearing = overlay(&["c"]);
        clearing.clear_range(KeyRange::all());
        for other in [overlay(&["a", "c"]), overlay(&["b"]), deleting, clearing] {
            assert!(begun().with(&other, u64::MAX).is_none(), "{other:?}");
        }
    }

    #[test]
    fn i14_entries_that_exceed_the_limit_are_discarded() {
        let bytes = begun().with(&overlay(&["c"]), u64::MAX).unwrap().bytes;
        assert!(begun().with(&overlay(&["c"]), bytes).is_some());
        assert!(begun().with(&overlay(&["c"]), bytes - 1).is_none());
    }
}
