//! Checks whether an older state of a cluster is an ancestor of a newer state, that is, whether the
//! cluster went through the older state to reach the newer one. This module does no I/O.
//!
//! Two states of one cluster can belong to different histories for two reasons:
//!
//! - A majority of the disks was rolled back, and the cluster then chose other values for the same
//!   slots. This breaks safety rule S12: a disk that has lost votes must not count.
//! - A learner has diverged. This breaks safety rule S7: all learners have the same state at a
//!   given slot.
//!
//! If the acceptors still have the chosen values between the two states, these values are applied
//! to the older state, and the state hashes are compared. Otherwise, only the keys are compared. A
//! key that hasn't been modified since the older state's revision must be identical in both states.

use synod_protocol::ClusterVersion;
use synod_protocol::command::Record;
use synod_store::{Cursor, SnapshotReader, StateMachine, Storage};

use crate::recovery::votes::{AcceptorVotes, choose};

/// The number of bytes of records that are compared at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// Whether an older state is an ancestor of a newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ancestry {
    /// Applying the surviving chosen values to the older state yields the newer state.
    Proven,
    /// The acceptors' votes don't cover the slots between the two states, so only the keys were
    /// compared. They show no conflict.
    Possible,
    /// The two states belong to different histories.
    Refuted,
}

/// Checks whether `older` is an ancestor of `newer`. Each must be exactly a state that a learner
/// had, including the client sessions and the state hash.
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

/// Compares only the keys of two states, which can refute ancestry but never prove it. This also
/// works for a state that was rebuilt from an archive, and so has no client sessions and no state
/// hash.
pub(crate) fn compare_keys<S: Storage, T: Storage>(
    older: &StateMachine<S>,
    newer: &StateMachine<T>,
) -> Ancestry {
    let revision = older.revision();

    // Each key of the newer state that was created at or before `revision` must also exist in the
    // older state. If the key hasn't been modified since, both records must have the same metadata
    // and value. Otherwise, the older record must have the same creation revision and a lower
    // version.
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
