//! The hash chain: one xxh3-64 for each slot over the slot, its commands, their replies and the
//! mutations (S7).
//!
//! If two learners have equal chains at a slot, they got the same log and computed the same state
//! from it. Every part is hashed field by field, with its kind and its lengths, so that no compiler
//! and no later release changes the chain of a log. What a command adds is in its file in
//! [`command`](crate::command). The chain finds bugs and damage, not forgery.

use synod_protocol::Slot;
use synod_protocol::command::{Reply, SessionId, Stamp};
use xxhash_rust::xxh3::Xxh3Default;

use crate::command::{kind, outcome};
use crate::storage::RecordRef;

/// Small parts are gathered up to so many bytes. The hash is the same as one by one, but quicker.
const GATHERED_BYTES: usize = 2 << 10;

/// The hash of one slot, while the slot is applied.
pub(crate) struct SlotHash {
    hash: Xxh3Default,
    gathered: [u8; GATHERED_BYTES],
    length: usize,
}

impl SlotHash {
    /// Begins the hash of `slot`, after the hash `previous`. `commands` is the chosen batch.
    #[inline]
    pub(crate) fn begin(previous: u64, slot: Slot, commands: &[u8]) -> SlotHash {
        let mut slot_hash = SlotHash { hash: Xxh3Default::new(), gathered: [0; GATHERED_BYTES], length: 0 };
        slot_hash.number(previous);
        slot_hash.number(slot.0);
        slot_hash.bytes(commands);
        slot_hash
    }

    /// A key was set to this record.
    pub(crate) fn record(&mut self, kind: u8, key: &[u8], record: RecordRef<'_>) {
        let RecordRef { stamp: Stamp { created, modified, version }, value } = record;
        self.parts([&[kind], &(key.len() as u64).to_le_bytes()]);
        self.add(key);
        self.bytes(value);
        self.parts(
            [created.0, modified.0, version].map(u64::to_le_bytes).each_ref().map(|part| part.as_slice()),
        );
    }

    /// A call was answered.
    pub(crate) fn reply(&mut self, reply: &Reply) {
        let (tag, detail) = outcome::parts(reply.outcome);
        let SessionId { slot, position } = reply.session;
        self.parts([
            &[kind::REPLY, tag],
            &slot.0.to_le_bytes(),
            &position.to_le_bytes(),
            &reply.sequence.to_le_bytes(),
            &reply.slot.0.to_le_bytes(),
            &detail.to_le_bytes(),
        ]);
    }

    /// An entry of the batch isn't a command.
    pub(crate) fn skipped(&mut self) {
        self.add(&[kind::SKIPPED]);
    }

    /// The chain at the end of the slot.
    pub(crate) fn end(&mut self) -> u64 {
        self.hash.update(&self.gathered[..std::mem::take(&mut self.length)]);
        self.hash.digest()
    }

    #[inline(always)]
    fn add(&mut self, bytes: &[u8]) {
        let Some(room) = self.gathered[self.length..].get_mut(..bytes.len()) else {
            return self.spill(bytes);
        };
        room.copy_from_slice(bytes);
        self.length += bytes.len();
    }

    fn spill(&mut self, bytes: &[u8]) {
        self.hash.update(&self.gathered[..std::mem::take(&mut self.length)]);
        self.hash.update(bytes);
    }

    /// Hashes several parts, of 64 bytes at most in all.
    #[inline(always)]
    pub(crate) fn parts<const COUNT: usize>(&mut self, parts: [&[u8]; COUNT]) {
        if self.length > GATHERED_BYTES - 64 {
            self.spill(&[]);
        }
        let (room, mut length) = (&mut self.gathered[self.length..][..64], 0);
        for part in parts {
            room[length..length + part.len()].copy_from_slice(part);
            length += part.len();
        }
        self.length += length;
    }

    pub(crate) fn session(&mut self, session: SessionId) {
        self.number(session.slot.0);
        self.add(&session.position.to_le_bytes());
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.add(bytes);
    }

    pub(crate) fn number(&mut self, number: u64) {
        self.add(&number.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::Revision;
    use synod_protocol::command::{Opened, Outcome, Refusal};

    fn record(value: &[u8], created: u64, modified: u64, version: u64) -> RecordRef<'_> {
        let stamp = Stamp { created: Revision(created), modified: Revision(modified), version };
        RecordRef { stamp, value }
    }

    fn chain(parts: impl FnOnce(&mut SlotHash)) -> u64 {
        let mut hash = SlotHash::begin(1, Slot(2), b"commands");
        parts(&mut hash);
        hash.end()
    }

    fn reply(outcome: Outcome) -> Reply {
        Reply { session: SessionId { slot: Slot(1), position: 0 }, sequence: 1, slot: Slot(2), outcome }
    }

    #[test]
    fn s7_the_chain_covers_every_part_and_its_length() {
        let session = SessionId { slot: Slot(1), position: 0 };
        let all = [
            chain(|_| {}),
            SlotHash::begin(2, Slot(2), b"commands").end(),
            SlotHash::begin(1, Slot(3), b"commands").end(),
            SlotHash::begin(1, Slot(2), b"command").end(),
            chain(|hash| hash.record(kind::PUT, b"ab", record(b"c", 1, 2, 2))),
            chain(|hash| hash.record(kind::PUT, b"a", record(b"bc", 1, 2, 2))),
            chain(|hash| hash.record(kind::PUT, b"a", record(b"bc", 2, 2, 2))),
            chain(|hash| hash.record(kind::PUT, b"a", record(b"bc", 1, 3, 2))),
            chain(|hash| hash.record(kind::PUT, b"a", record(b"bc", 1, 2, 1))),
            chain(|hash| hash.record(kind::RESTORE, b"a", record(b"bc", 1, 2, 2))),
            chain(|hash| hash.restore_end(Revision(2))),
            chain(|hash| hash.delete(b"ab", Revision(2))),
            chain(|hash| hash.delete(b"ab", Revision(3))),
            chain(|hash| hash.opened(&Opened { nonce: 1, session: Some(session) })),
            chain(|hash| hash.opened(&Opened { nonce: 1, session: None })),
            chain(|hash| hash.expire(session, true)),
            chain(|hash| hash.expire(session, false)),
            chain(SlotHash::skipped),
        ];
        let outcomes = [
            Outcome::Put { revision: Revision(1) },
            Outcome::Put { revision: Revision(2) },
            Outcome::Deleted { revision: Some(Revision(1)) },
            Outcome::Deleted { revision: None },
            Outcome::Renewed,
            Outcome::Closed,
            Outcome::Restored,
            Outcome::Refused(Refusal::NoSession),
            Outcome::Refused(Refusal::OutsideWindow),
            Outcome::Refused(Refusal::KeyTooLong { limit: 1 }),
            Outcome::Refused(Refusal::ValueTooLong { limit: 1 }),
            Outcome::Refused(Refusal::Restoring),
            Outcome::Refused(Refusal::NotEmpty { revision: Revision(1) }),
            Outcome::Refused(Refusal::BadRevision),
            Outcome::Refused(Refusal::OtherBackup { backup: 1 }),
        ];
        let replies = outcomes.map(|outcome| chain(|hash| hash.reply(&reply(outcome))));
        let distinct: std::collections::BTreeSet<_> = all.iter().chain(&replies).collect();
        assert_eq!(distinct.len(), all.len() + replies.len());
    }

    #[test]
    fn s7_the_chain_is_the_same_wherever_gathered_parts_are_cut() {
        for length in 0..GATHERED_BYTES + 100 {
            let value: Vec<u8> = (0..length).map(|at| (at / 3) as u8).collect();
            let (mut hash, mut all) = (SlotHash::begin(0, Slot(0), b""), vec![0; 24]);
            for _ in 0..2 {
                hash.bytes(&value);
                hash.parts([&[1; 60], &[2; 4]]);
                all.extend([&(length as u64).to_le_bytes(), &value[..], &[1; 60], &[2; 4]].concat());
            }
            assert_eq!(hash.end(), xxhash_rust::xxh3::xxh3_64(&all), "{length} bytes");
        }
    }

    #[test]
    fn golden_chain_of_a_small_slot() {
        let got = chain(|hash| {
            hash.record(kind::PUT, b"key", record(b"value", 1, 2, 2));
            hash.reply(&reply(Outcome::Put { revision: Revision(2) }));
        });
        assert_eq!(
            format!("{got:016x}"),
            "577934745934036c",
            "a changed chain makes old and new releases disagree"
        );
    }
}
