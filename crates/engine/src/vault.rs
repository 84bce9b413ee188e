//! Makes checkpoints durable. Each is one atomic, synced set of writes.

use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use synod_protocol::cap::Cap;
use synod_store::{Cursor, Image, RecordRef};

use crate::base::{Base, Write};
use crate::error::EngineError;
use crate::layer::Layer;
use crate::record::{self, About};
use crate::storage::DiskSnapshot;
use crate::tables::Tables;

/// About how many bytes a piece of the rest has.
const PIECE_BYTES: Cap<u64> = Cap::part(1 << 20, 1..=500);

/// Makes the checkpoints of one storage durable.
#[derive(Clone)]
pub struct Vault {
    base: Base,
}

impl Vault {
    pub(crate) fn new(base: Base) -> Vault {
        Vault { base }
    }

    /// The folder of the storage.
    pub(crate) fn folder(&self) -> &Path {
        self.base.folder()
    }

    /// Makes an image from [`StateMachine::checkpoint`](synod_store::StateMachine::checkpoint)
    /// durable. Blocks while it writes and syncs. If the disk is full
    /// ([`EngineError::is_no_space`]), the store keeps the last checkpoint, and the next one
    /// contains these writes too. After any other failure, the process must end (S3).
    pub fn keep(&self, image: &Image<DiskSnapshot>) -> Result<(), EngineError> {
        let snapshot = image.keys();
        assert!(snapshot.live.is_empty(), "`StateMachine::checkpoint` makes images for the vault");
        let pieces = pieces(image);
        let about = About { keys: image.key_count(), rest: pieces.len() as u32 };
        // If the last checkpoint had more pieces, they stay in the tree. `about` has their number,
        // so nobody reads them.
        let rest =
            (0..).zip(&pieces).map(|(number, piece)| (record::rest_key(number).into(), Some(piece.to_vec())));
        let head = std::iter::once((record::ABOUT.into(), Some(about.bytes()))).chain(rest);
        let tables = self.base.tables();
        let writes = |layer| writes(layer, &tables, &self.base);
        self.told(self.base.write(head.chain(snapshot.frozen.iter().flat_map(writes))))
    }

    /// Merges tables if necessary. Blocks. If the disk is full, the store is unchanged. True if
    /// there may be more to do.
    pub fn compact(&self) -> Result<bool, EngineError> {
        self.told(self.base.compact())
    }

    /// Writes a layer to the tree before the first checkpoint.
    pub(crate) fn spill(&self, layer: &Layer) -> Result<(), EngineError> {
        self.base.write(writes(layer, &self.base.tables(), &self.base))?;
        match self.base.compact() {
            Err(error) if error.is_no_space() => Ok(()),
            done => done.map(drop),
        }
    }

    fn told<T>(&self, done: Result<T, EngineError>) -> Result<T, EngineError> {
        done.inspect_err(|error| self.base.tell(error))
    }
}

/// The layer's writes, sorted by key. Those for its cleared ranges are found while they are
/// written, so they take no memory.
fn writes(layer: &Layer, tables: &Tables, base: &Base) -> impl Iterator<Item = Write> {
    let own = layer.entries().map(|(key, record)| {
        let value = record.as_ref().map(|record| record::encode(key, RecordRef::of(record)));
        (record::record_key(key), value)
    });
    let (mut own, mut cleared) = (own.peekable(), cleared(layer, tables, base).peekable());
    std::iter::from_fn(move || {
        if let Some(key) = cleared.next_if(|key| own.peek().is_none_or(|(next, _)| key < next)) {
            return Some((key, None));
        }
        own.next().inspect(|(key, _)| drop(cleared.next_if_eq(key)))
    })
}

/// The tree's keys that have a record in the layer's cleared ranges, in order.
fn cleared(layer: &Layer, tables: &Tables, base: &Base) -> impl Iterator<Item = Vec<u8>> {
    let (mut ranges, mut last) = (layer.cleared.clone(), Vec::new());
    ranges.sort();
    let within = ranges.into_iter().flat_map(move |keys| {
        let entries = tables.entries(Bound::Included(record::record_key(&keys.first).into()));
        let found = entries.map(move |entry| entry.unwrap_or_else(|error| base.stop(error)).key);
        found.take_while(move |key| keys.contains(&key.user_key[1..]))
    });
    // Ranges may overlap, and only the first entry of a key counts.
    within.filter_map(move |key| {
        last = (key.user_key[..] > last[..]).then(|| key.user_key.to_vec())?;
        (!key.is_tombstone()).then(|| last.clone())
    })
}

fn pieces(image: &Image<DiskSnapshot>) -> Vec<Bytes> {
    let rest = image.without_keys();
    let (mut pieces, mut at) = (Vec::new(), Some(Cursor::start()));
    while let Some(cursor) = at {
        let chunk = rest.chunk(&cursor, PIECE_BYTES.get());
        pieces.push(chunk.bytes);
        at = chunk.next;
    }
    pieces
}
