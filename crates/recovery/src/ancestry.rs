//! Checks whether an older state of a cluster is an ancestor of a newer state. This module does no
//! I/O.
//!
//! Two states can belong to different histories in two ways. A majority of the disks may have been
//! rolled back before the cluster chose more values (S12: a disk that has lost votes must not
//! count). Or a learner may have diverged (S7: all learners have the same state at a given slot).
//!
//! If the chosen values between the two states have survived, they are applied to the older state,
//! and the state hashes are compared. Otherwise, the keys may still reveal a fork: a key that the
//! newer state hasn't modified since the older state's revision must be identical in both.

use synod_protocol::ClusterVersion;
use synod_protocol::command::Record;
use synod_store::{Cursor, SnapshotReader, StateMachine, Storage};

use crate::votes::{AcceptorVotes, choose};

/// The number of bytes of records that are compared at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// Whether an older state is an ancestor of a newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ancestry {
    /// Applying the surviving chosen values to the older state yields the newer state.
    Proven,
    /// The surviving votes don't connect the two states, but their keys are consistent.
    Possible,
    /// The two states belong to different histories.
    Refuted,
}

/// Checks whether `older` is an ancestor of `newer`. Both must be exact states of a learner,
/// including the sessions and the state hash.
pub fn compare_states<S: Storage, T: Storage>(
    mut older: StateMachine<S>,
    newer: &StateMachine<T>,
    acceptors: &[AcceptorVotes],
) -> Ancestry {
    let choice = choose(older.applied(), acceptors);
    for value in &choice.values {
        let is_known = older.version_of(value) <= ClusterVersion::NEWEST && older.can_apply(value);
        if older.applied() >= choice.certain.min(newer.applied()) || !is_known {
            break;
        }
        older.apply(older.applied().next(), value);
    }

    match older.applied() == newer.applied() {
        true if older.state_hash() == newer.state_hash() => Ancestry::Proven,
        true => Ancestry::Refuted,
        false => compare_keys(&older, newer),
    }
}

/// Compares only the keys of two states. This also works for the end of an archive, which has no
/// sessions and no state hash. It can refute ancestry, but never prove it.
pub(crate) fn compare_keys<S: Storage, T: Storage>(
    older: &StateMachine<S>,
    newer: &StateMachine<T>,
) -> Ancestry {
    let revision = older.revision();

    // A key that was created by `revision` must exist in the older state. It must be identical
    // there if it wasn't modified later, and otherwise have a lower version.
    let is_consistent = |key: &[u8], new: &Record| {
        let is_earlier = |old: Record| match new.stamp.modified <= revision {
            true => old.stamp == new.stamp && old.value == new.value,
            false => old.stamp.created == new.stamp.created && old.stamp.version < new.stamp.version,
        };
        new.stamp.created > revision || older.get(key).is_some_and(is_earlier)
    };

    let snapshot = newer.snapshot();
    let mut reader = SnapshotReader::new();
    let mut next = Some(Cursor::start());
    while let Some(cursor) = next {
        let chunk = snapshot.chunk(&cursor, CHUNK_BYTES);
        let records = reader.read_chunk(&chunk.bytes).expect("I10: a state's own snapshot is valid");
        if !records.iter().all(|(key, record)| is_consistent(key, record)) {
            return Ancestry::Refuted;
        }
        next = chunk.next;
    }
    if revision > newer.revision() { Ancestry::Refuted } else { Ancestry::Possible }
}
