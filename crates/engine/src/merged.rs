//! Reads the overlay, the frozen overlay and the tree as one ordered map. If several have a key,
//! the newest one counts. Deleted keys are told too, so that each step is short.

use std::iter::Peekable;
use std::ops::Bound;

use bytes::Bytes;
use synod_protocol::message::Keys;
use synod_store::Record;

use crate::record;
use crate::storage::DiskSnapshot;

type Entries<'a> = Peekable<Box<dyn Iterator<Item = (Bytes, Option<Record>)> + 'a>>;

/// Bytes that are read in the time that one more entry takes.
const ENTRY_BYTES: usize = 128;

/// Keys in order, with their records unless they are deleted.
pub(crate) struct Merged<'a> {
    /// The newest first.
    layers: [Entries<'a>; 3],
    /// About how many bytes it has read, older records included.
    pub(crate) read_bytes: u64,
}

impl<'a> Merged<'a> {
    /// From `first` on.
    pub(crate) fn new(snapshot: &'a DiskSnapshot, first: Bound<&'a [u8]>) -> Merged<'a> {
        let owned = |(key, record): (&Bytes, &Option<Record>)| (key.clone(), record.clone());
        let live: Box<dyn Iterator<Item = _>> = Box::new(snapshot.live.from(first).map(owned));
        let cleared = snapshot.live.cleared.iter();
        let frozen = outside(cleared.clone(), first, move |first| {
            snapshot.frozen.iter().flat_map(move |layer| layer.from(first)).map(owned)
        });
        let cleared = cleared.chain(snapshot.frozen.as_ref().map_or(&[][..], |layer| &layer.cleared));
        let base = outside(cleared, first, |first| base(snapshot, first));
        Merged { layers: [live.peekable(), frozen.peekable(), base.peekable()], read_bytes: 0 }
    }
}

/// The entries from `first` on. It jumps over the `cleared` ranges.
fn outside<'a, I: Iterator<Item = (Bytes, Option<Record>)> + 'a>(
    cleared: impl Iterator<Item = &'a Keys> + Clone + 'a,
    first: Bound<&'a [u8]>,
    from: impl Fn(Bound<&'a [u8]>) -> I + 'a,
) -> Box<dyn Iterator<Item = I::Item> + 'a> {
    let mut entries = Some(from(first));
    Box::new(std::iter::from_fn(move || {
        loop {
            let entry = entries.as_mut()?.next()?;
            let Some(keys) = cleared.clone().find(|keys| keys.contains(&entry.0)) else { return Some(entry) };
            entries = keys.end.as_deref().map(|end| from(Bound::Included(end)));
        }
    }))
}

fn base(snapshot: &DiskSnapshot, first: Bound<&[u8]>) -> impl Iterator<Item = (Bytes, Option<Record>)> {
    let first = match first {
        Bound::Unbounded => Bound::Included(vec![record::RECORDS]),
        Bound::Included(_) | Bound::Excluded(_) => first.map(record::record_key),
    };
    // Records are the last entries of the tree.
    let tables = &*snapshot.tables;
    tables.entries(first.map(Into::into)).map(|found| {
        let decoded = found.and_then(|entry| {
            let key = Bytes::copy_from_slice(&entry.key.user_key[1..]);
            let record = (!entry.key.is_tombstone()).then(|| record::decode(&key, &entry.value));
            Ok((key, record.transpose()?))
        });
        decoded.unwrap_or_else(|error| snapshot.base.stop(error))
    })
}

impl Iterator for Merged<'_> {
    type Item = (Bytes, Option<Record>);

    fn next(&mut self) -> Option<(Bytes, Option<Record>)> {
        let least = self.layers.iter_mut().filter_map(|layer| Some(&layer.peek()?.0)).min()?.clone();
        let mut newest = None;
        for layer in &mut self.layers {
            while let Some((key, record)) = layer.next_if(|(key, _)| *key == least) {
                let value_bytes = record.as_ref().map_or(0, |record| record.value.len());
                self.read_bytes += (ENTRY_BYTES + key.len() + value_bytes) as u64;
                newest = newest.or(Some(record));
            }
        }
        Some((least, newest.flatten()))
    }
}
