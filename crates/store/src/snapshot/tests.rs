//! Golden bytes of a snapshot: later releases must read old checkpoints and backups.

use super::*;
use crate::MemoryStorage;
use synod_protocol::Value;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Call, Command, Operation};

fn machine() -> StateMachine<MemoryStorage> {
    let session = SessionId { slot: Slot(1), position: 0 };
    let call = |sequence, operation| Command::Call(Call { session, sequence, lowest: 1, operation });
    let mut loader = BatchBuilder::default();
    loader.push(&Command::Open { nonce: 0xab });
    loader.push(&call(1, Operation::Put { key: b"k", value: b"v1" }));
    loader.push(&call(2, Operation::Put { key: b"k", value: b"v2" }));
    let mut machine = StateMachine::new(Limits::default(), MemoryStorage::default());
    machine.apply(Slot(1), &loader.finish().0);
    machine.apply(Slot(2), &Value::NOOP);
    machine
}

#[test]
fn golden_bytes_of_a_snapshot() {
    let chunk = machine().snapshot().chunk(&Cursor::start(), u64::MAX);
    assert_eq!(chunk.next, None);
    let hex: String = chunk.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = concat!(
        "0000000000000000",                 // items before it
        "0000000000000000",                 // their digest
        "01",                               // the header
        "01000000",                         // form
        "97f652993223c7be896e302218c389fe", // hash of the limits
        "0200000000000000",                 // applied slot
        "aa17c0992383b6cd",                 // state hash
        "0200000000000000",                 // revision
        "00",                               // no restore under way
        "00",                               // of everything
        "0100000000000000",                 // sessions
        "0100000000000000",                 // keys
        "02",                               // a session
        "010000000000000000000000",         // slot and position
        "ab000000000000000000000000000000", // nonce
        "0100000000000000",                 // renewed
        "0100000000000000",                 // lowest unacknowledged
        "0200000000000000",                 // cached replies
        "0100000000000000",                 // sequence
        "0100000000000000",                 // slot
        "010100000000000000",               // put at revision 1
        "0200000000000000",                 // sequence
        "0100000000000000",                 // slot
        "010200000000000000",               // put at revision 2
        "04",                               // a key
        "01000000",                         // length of the key
        "02000000",                         // length of the value
        "0100000000000000",                 // created
        "0200000000000000",                 // modified
        "0200000000000000",                 // version
        "6b",                               // the key
        "7632",                             // the value
        "06",                               // the end
        "0300000000000000",                 // items before it
        "4ad1769d000fef52",                 // their digest
    );
    assert_eq!(hex, expected);
}

#[test]
fn cursors_survive_encoding_and_are_ordered_as_their_positions() {
    let snapshot = machine().snapshot();
    let (mut cursors, mut at) = (Vec::new(), Some(Cursor::start()));
    while let Some(cursor) = at.filter(|_| cursors.len() < 9) {
        at = snapshot.chunk(&cursor, 0).next;
        cursors.push(cursor);
    }
    assert_eq!(cursors.len(), 4, "head, session, key, end");
    assert!(cursors.is_sorted_by(|one, next| one < next));
    assert!((0..).zip(&cursors).all(|(items, cursor)| cursor.items() == items));
}

#[test]
fn golden_bytes_of_an_origin_which_older_releases_take_for_ended_sessions() {
    let chunk = machine().snapshot().of_cluster(Some(0xabcd)).rescued().chunk(&Cursor::start(), u64::MAX);
    let hex: String = chunk.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert!(hex.contains(concat!("030200000000000080cdab0000", "03030000000000008000000000")), "{hex}");
    let mut reader = SnapshotReader::new();
    reader.read_chunk(&chunk.bytes).unwrap();
    assert_eq!(
        reader.origin(),
        SnapshotOrigin { cluster: Some(0xabcd), is_rescued: true, ..Default::default() }
    );
    assert_eq!(reader.finish().unwrap().chain, machine().state_hash());
}
