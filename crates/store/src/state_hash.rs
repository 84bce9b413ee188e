//! The state hash, which detects divergence between learners (S7: all learners have the same state
//! at a given slot). It is a hash chain with one xxh3-64 for each slot. That hash covers the
//! previous hash, the slot number, and the slot's commands, replies and mutations.
//!
//! If two learners have equal hashes at a slot, they got the same log and computed the same state
//! from it. The same log must give the same hash with any compiler and in any later release. So
//! each item is encoded explicitly, field by field, with its kind and its lengths. The hash detects
//! bugs and corruption, not forgery.

use std::hash::Hasher;

use synod_protocol::command::{KeyMetadata, Opened, Reply, SessionId};
use synod_protocol::rights::Rights;
use synod_protocol::{LeaseId, Lineage, Revision, Slot, wire};
use twox_hash::XxHash3_64;
use twox_hash::xxhash3_64::{DEFAULT_SECRET_LENGTH, RawHasher, SecretBuffer};

use crate::outcome_codec;
use crate::storage::RecordRef;

/// The hasher collects its input in a buffer of this many bytes. Hashing many small fields in one
/// call is faster, and gives the same hash.
const BUFFER_BYTES: usize = 2 << 10;

/// The kinds of entries in the state hash. A number never changes its meaning.
pub(crate) mod kind {
    pub(crate) const PUT: u8 = 1;
    pub(crate) const DELETE: u8 = 2;
    pub(crate) const OPENED: u8 = 3;
    pub(crate) const REPLY: u8 = 4;
    pub(crate) const EXPIRE: u8 = 5;
    pub(crate) const SKIPPED: u8 = 6;
    pub(crate) const RESTORE: u8 = 7;
    pub(crate) const RESTORE_END: u8 = 8;
    pub(crate) const EXPIRE_LEASE: u8 = 9;
    pub(crate) const ATTACH: u8 = 10;
    pub(crate) const RIGHTS: u8 = 11;
    pub(crate) const QUOTA: u8 = 16;
    pub(crate) const LINEAGE: u8 = 17;
}

/// The hash of one slot, while the slot is applied.
pub(crate) struct SlotHasher {
    /// The running hash of the bytes that were flushed from the buffer. `None` while all of the
    /// slot's bytes fit in the buffer, in which case `end` hashes them in one call.
    flushed: Option<RawHasher<&'static [u8; DEFAULT_SECRET_LENGTH]>>,
    buffer: [u8; BUFFER_BYTES],
    length: usize,
}

impl SlotHasher {
    /// Begins the hash of `slot`, after the hash `previous`. `commands` is the chosen batch.
    #[inline]
    pub(crate) fn begin(previous: u64, slot: Slot, commands: &[u8]) -> SlotHasher {
        let mut slot_hash = SlotHasher { flushed: None, buffer: [0; BUFFER_BYTES], length: 0 };
        slot_hash.number(previous);
        slot_hash.number(slot.0);
        slot_hash.bytes(commands);
        slot_hash
    }

    /// Hashes that a key was set to this record.
    pub(crate) fn record(&mut self, kind: u8, key: &[u8], record: RecordRef<'_>) {
        let RecordRef { stamp: KeyMetadata { created, modified, version }, value } = record;
        self.parts([&[kind], &(key.len() as u64).to_le_bytes()]);
        self.add(key);
        self.bytes(value);
        self.parts(
            [created.0, modified.0, version].map(u64::to_le_bytes).each_ref().map(|part| part.as_slice()),
        );
    }

    /// Hashes the reply to a request.
    pub(crate) fn reply(&mut self, reply: &Reply) {
        let (tag, detail) = outcome_codec::parts(reply.outcome);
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

    /// Hashes that a batch entry was skipped, because it isn't a valid command at the slot's
    /// cluster version.
    pub(crate) fn skipped(&mut self) {
        self.add(&[kind::SKIPPED]);
    }

    /// Hashes the deletion of a key.
    pub(crate) fn delete(&mut self, key: &[u8], revision: Revision) {
        self.parts([&[kind::DELETE]]);
        self.bytes(key);
        self.number(revision.0);
    }

    /// Hashes the result of an `Open` command: the session, or a refusal.
    pub(crate) fn opened(&mut self, opened: &Opened) {
        self.parts([&[kind::OPENED, u8::from(opened.session.is_some())], &opened.nonce.to_le_bytes()]);
        self.session(opened.session.unwrap_or(SessionId { slot: Slot::ZERO, position: 0 }));
    }

    /// Hashes the result of a session's expiry command, which has no effect if the session was
    /// renewed in time.
    pub(crate) fn expire(&mut self, session: SessionId, expired: bool) {
        self.parts([&[kind::EXPIRE, u8::from(expired)]]);
        self.session(session);
    }

    /// Hashes the result of a lease's expiry command, which has no effect if the lease was renewed
    /// in time.
    pub(crate) fn expire_lease(&mut self, lease: LeaseId, has_expired: bool) {
        self.parts([&[kind::EXPIRE_LEASE, u8::from(has_expired)], &lease.0.get().to_le_bytes()]);
    }

    /// Hashes that the key which was just set is attached to `lease`.
    pub(crate) fn attach(&mut self, lease: LeaseId) {
        self.parts([&[kind::ATTACH], &lease.0.get().to_le_bytes()]);
    }

    /// Hashes that the store's revision was set directly to `revision`. This happens at the end of
    /// a restore or import, and when a command skips revisions.
    pub(crate) fn restore_end(&mut self, revision: Revision) {
        self.parts([&[kind::RESTORE_END], &revision.0.to_le_bytes()]);
    }

    /// Hashes the lineage of a restore or import that has begun or resumed.
    pub(crate) fn lineage(&mut self, lineage: &Lineage) {
        self.parts([&[kind::LINEAGE], &lineage.checksum.to_le_bytes(), &lineage.skip.to_le_bytes()]);
    }

    /// Hashes all users and roles, after a change.
    pub(crate) fn rights(&mut self, rights: &Rights) {
        self.parts([&[kind::RIGHTS], &wire::hash_of(rights).to_le_bytes()]);
        if !rights.retired.is_empty() {
            let retired = wire::hash_of(&Vec::from_iter(rights.retired.iter()));
            self.parts([&[kind::RIGHTS], &retired.to_le_bytes()]);
        }
    }

    /// Hashes that the usage of the storage quota has changed by `delta_bytes`. A decrease is
    /// passed as a wrapped-around number (two's complement).
    pub(crate) fn quota(&mut self, delta_bytes: u64) {
        self.parts([&[kind::QUOTA], &delta_bytes.to_le_bytes()]);
    }

    /// The state hash at the end of the slot.
    pub(crate) fn end(&mut self) -> u64 {
        let buffered = &self.buffer[..std::mem::take(&mut self.length)];
        let Some(hash) = &mut self.flushed else { return XxHash3_64::oneshot(buffered) };
        hash.write(buffered);
        hash.finish()
    }

    #[inline(always)]
    fn add(&mut self, bytes: &[u8]) {
        let Some(free) = self.buffer[self.length..].get_mut(..bytes.len()) else {
            return self.flush(bytes);
        };
        free.copy_from_slice(bytes);
        self.length += bytes.len();
    }

    fn flush(&mut self, bytes: &[u8]) {
        let hash = self.flushed.get_or_insert_with(|| RawHasher::new(SecretBuffer::default()));
        hash.write(&self.buffer[..std::mem::take(&mut self.length)]);
        hash.write(bytes);
    }

    /// Hashes several parts, which must have at most 64 bytes in total.
    #[inline(always)]
    fn parts<const COUNT: usize>(&mut self, parts: [&[u8]; COUNT]) {
        if self.length > BUFFER_BYTES - 64 {
            self.flush(&[]);
        }
        let (free, mut length) = (&mut self.buffer[self.length..][..64], 0);
        for part in parts {
            free[length..length + part.len()].copy_from_slice(part);
            length += part.len();
        }
        self.length += length;
    }

    fn session(&mut self, session: SessionId) {
        self.number(session.slot.0);
        self.add(&session.position.to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.add(bytes);
    }

    fn number(&mut self, number: u64) {
        self.add(&number.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_protocol::command::{Outcome, Refusal};

    fn record(value: &[u8], created: u64, modified: u64, version: u64) -> RecordRef<'_> {
        let stamp = KeyMetadata { created: Revision(created), modified: Revision(modified), version };
        RecordRef { stamp, value }
    }

    fn hash_of(parts: impl FnOnce(&mut SlotHasher)) -> u64 {
        let mut hash = SlotHasher::begin(1, Slot(2), b"commands");
        parts(&mut hash);
        hash.end()
    }

    fn reply(outcome: Outcome) -> Reply {
        Reply { session: SessionId { slot: Slot(1), position: 0 }, sequence: 1, slot: Slot(2), outcome }
    }

    #[test]
    fn s7_the_state_hash_covers_every_part_and_its_length() {
        let session = SessionId { slot: Slot(1), position: 0 };
        let all = [
            hash_of(|_| {}),
            SlotHasher::begin(2, Slot(2), b"commands").end(),
            SlotHasher::begin(1, Slot(3), b"commands").end(),
            SlotHasher::begin(1, Slot(2), b"command").end(),
            hash_of(|hash| hash.record(kind::PUT, b"ab", record(b"c", 1, 2, 2))),
            hash_of(|hash| hash.record(kind::PUT, b"a", record(b"bc", 1, 2, 2))),
            hash_of(|hash| hash.record(kind::PUT, b"a", record(b"bc", 2, 2, 2))),
            hash_of(|hash| hash.record(kind::PUT, b"a", record(b"bc", 1, 3, 2))),
            hash_of(|hash| hash.record(kind::PUT, b"a", record(b"bc", 1, 2, 1))),
            hash_of(|hash| hash.record(kind::RESTORE, b"a", record(b"bc", 1, 2, 2))),
            hash_of(|hash| hash.restore_end(Revision(2))),
            hash_of(|hash| hash.delete(b"ab", Revision(2))),
            hash_of(|hash| hash.delete(b"ab", Revision(3))),
            hash_of(|hash| hash.opened(&Opened { nonce: 1, session: Some(session) })),
            hash_of(|hash| hash.opened(&Opened { nonce: 1, session: None })),
            hash_of(|hash| hash.expire(session, true)),
            hash_of(|hash| hash.expire(session, false)),
            hash_of(SlotHasher::skipped),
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
        let replies = outcomes.map(|outcome| hash_of(|hash| hash.reply(&reply(outcome))));
        let distinct: std::collections::BTreeSet<_> = all.iter().chain(&replies).collect();
        assert_eq!(distinct.len(), all.len() + replies.len());
    }

    #[test]
    fn s7_the_state_hash_is_the_same_wherever_buffered_parts_are_cut() {
        for length in 0..BUFFER_BYTES + 100 {
            let value: Vec<u8> = (0..length).map(|at| (at / 3) as u8).collect();
            let (mut hash, mut all) = (SlotHasher::begin(0, Slot(0), b""), vec![0; 24]);
            for _ in 0..2 {
                hash.bytes(&value);
                hash.parts([&[1; 60], &[2; 4]]);
                all.extend([&(length as u64).to_le_bytes(), &value[..], &[1; 60], &[2; 4]].concat());
            }
            assert_eq!(hash.end(), xxhash_rust::xxh3::xxh3_64(&all), "{length} bytes");
        }
    }

    #[test]
    fn golden_state_hash_of_a_small_slot() {
        let got = hash_of(|hash| {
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
