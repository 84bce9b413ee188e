//! Impossible items with right digests, and random bytes.

use super::*;
use crate::session::ReplyCache;
use crate::snapshot::format::Encoder;
use crate::{Cursor, MemoryStorage};
use synod_protocol::Revision;
use synod_protocol::command::KeyMetadata;

const LIMITS: Limits = Limits { key_bytes: 2, value_bytes: 4, session_window: 3, sessions: 2 };

fn header() -> Header {
    let apply_state =
        ApplyState { applied: Slot(9), state_hash: 5, revision: Revision(20), ..ApplyState::default() };
    Header { limits: wire::hash_of(&LIMITS), apply_state, base: None, sessions: 1, keys: 1 }
}

fn id(slot: u64) -> SessionId {
    SessionId { slot: Slot(slot), position: 0 }
}

fn session(nonce: u128) -> Session {
    Session { nonce, actor: None, renewed: Slot(9), lowest: 1, replies: ReplyCache::default() }
}

fn record(modified: u64, value: &[u8]) -> RecordRef<'_> {
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(modified), version: 1 };
    RecordRef { stamp, value }
}

/// Builds a state from a chunk with these items and an end.
fn built(items: impl FnOnce(&mut Encoder) -> bool) -> Result<(), SnapshotError> {
    let mut encoder = Encoder::new(0, 0, u64::MAX);
    items(&mut encoder);
    encoder.end();
    let mut loader = SnapshotLoader::new(LIMITS, MemoryStorage::default());
    loader.push_chunk(&encoder.finish().0)?;
    loader.finish().map(|_| ())
}

#[track_caller]
fn refused(what: &str, items: impl FnOnce(&mut Encoder) -> bool) {
    let error = built(items).expect_err(what);
    assert!(error.to_string().contains(what), "{error}");
}

#[test]
fn possible_items_are_taken() {
    built(|encoder| {
        encoder.header(&header());
        encoder.session(id(1), &session(1));
        encoder.key(b"k", record(20, b"v"))
    })
    .unwrap();
}

#[test]
fn impossible_items_are_refused_even_with_a_right_digest() {
    let items = |items: fn(&mut Encoder) -> bool| {
        move |encoder: &mut Encoder| {
            encoder.header(&header());
            items(encoder)
        }
    };
    refused("an end marker in the wrong place", |_| true);
    refused("a key in the wrong place", |encoder| encoder.key(b"k", record(2, b"")));
    refused("a second header", items(|encoder| encoder.header(&header())));
    refused("number of sessions doesn't", items(|encoder| encoder.key(b"k", record(2, b"v"))));
    refused("number of keys doesn't", items(|encoder| encoder.session(id(1), &session(1))));
    refused("more sessions", |encoder| encoder.header(&Header { sessions: 3, ..header() }));
    let restoring = Some(crate::apply_state::RestoreState { backup: 1, highest: Revision(1) });
    let restored = ApplyState { restoring, ..header().apply_state };
    refused("unfinished restore", |encoder| encoder.header(&Header { apply_state: restored, ..header() }));
    refused(
        "sessions out of order",
        items(|encoder| {
            encoder.session(id(2), &session(1));
            encoder.session(id(2), &session(1))
        }),
    );
    refused(
        "two sessions with the same nonce",
        items(|encoder| {
            encoder.session(id(1), &session(1));
            encoder.session(id(2), &session(1))
        }),
    );
    refused("hasn't applied", items(|encoder| encoder.session(id(10), &session(1))));
    refused(
        "keys out of order",
        items(|encoder| {
            encoder.key(b"k", record(2, b""));
            encoder.key(b"k", record(2, b""))
        }),
    );
    refused(
        "a session in the wrong place",
        items(|encoder| {
            encoder.key(b"k", record(2, b""));
            encoder.session(id(1), &session(1))
        }),
    );
    refused("longer than the limit", items(|encoder| encoder.key(b"key", record(2, b""))));
    refused("longer than the limit", items(|encoder| encoder.key(b"k", record(2, b"value"))));
    refused("impossible revisions", items(|encoder| encoder.key(b"k", record(21, b""))));
    refused("impossible revisions", items(|encoder| encoder.key(b"k", record(0, b""))));
    refused("a delete of a key that doesn't exist", items(|encoder| encoder.key_deleted(b"k")));
}

/// I14: random bytes are refused, without a panic, and without memory for the lengths that they
/// claim.
#[test]
fn i14_random_bytes_are_refused() {
    let snapshot = SnapshotLoader::new(LIMITS, MemoryStorage::default()).finish();
    assert_eq!(snapshot.unwrap_err(), SnapshotError::Incomplete { items: 0 });
    let machine = StateMachine::new(LIMITS, MemoryStorage::default());
    let whole = machine.snapshot().chunk(&Cursor::start(), u64::MAX).bytes;
    for kind in 0..=u8::MAX {
        for filler in [0, 1, 0x7f, 0xff] {
            let mut bytes = whole[..16].to_vec();
            bytes.push(kind);
            bytes.extend_from_slice(&[filler; 200]);
            let mut loader = SnapshotLoader::new(LIMITS, MemoryStorage::default());
            assert!(loader.push_chunk(&bytes).is_err(), "kind {kind}, {filler}");
        }
    }
}
