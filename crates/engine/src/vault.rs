//! Makes checkpoints durable. Each is one atomic, synced set of writes.

use std::path::Path;

use bytes::Bytes;
use synod_store::{Cursor, Image, RecordRef};

use crate::base::{Base, Write};
use crate::error::EngineError;
use crate::layer::Layer;
use crate::record::{self, About};
use crate::storage::DiskSnapshot;

/// About how many bytes a piece of the rest has.
const PIECE_BYTES: u64 = 1 << 20;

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
        self.told(self.base.write(head.chain(snapshot.frozen.iter().flat_map(writes))))
    }

    /// Merges tables if necessary. Blocks. If the disk is full, the store is unchanged. True if
    /// there may be more to do.
    pub fn compact(&self) -> Result<bool, EngineError> {
        self.told(self.base.compact())
    }

    /// Writes a layer to the tree before the first checkpoint.
    pub(crate) fn spill(&self, layer: &Layer) -> Result<(), EngineError> {
        self.base.write(writes(layer))?;
        match self.base.compact() {
            Err(error) if error.is_no_space() => Ok(()),
            done => done.map(drop),
        }
    }

    fn told<T>(&self, done: Result<T, EngineError>) -> Result<T, EngineError> {
        done.inspect_err(|error| self.base.tell(error))
    }
}

/// The layer's writes, sorted by key.
fn writes(layer: &Layer) -> impl Iterator<Item = Write> {
    layer.entries().map(|(key, record)| {
        let value = record.as_ref().map(|record| record::encode(key, RecordRef::of(record)));
        (record::record_key(key), value)
    })
}

fn pieces(image: &Image<DiskSnapshot>) -> Vec<Bytes> {
    let rest = image.without_keys();
    let (mut pieces, mut at) = (Vec::new(), Some(Cursor::start()));
    while let Some(cursor) = at {
        let chunk = rest.chunk(&cursor, PIECE_BYTES);
        pieces.push(chunk.bytes);
        at = chunk.next;
    }
    pieces
}
