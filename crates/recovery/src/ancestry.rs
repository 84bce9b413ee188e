//! Whether two states of one cluster belong to one history. They may not if a majority was rolled
//! back, and went on (S12), or if a learner has diverged (S7). Pure.
//!
//! If the chosen values between the states have survived, the state hash decides. Otherwise the
//! keys' revisions may show a fork: what the newer state hasn't changed since the older one's
//! revision must be the same in both.

use synod_protocol::ClusterVersion;
use synod_protocol::command::Record;
use synod_store::{Cursor, SnapshotReader, StateMachine, Storage};

use crate::votes::{AcceptorVotes, choose};

/// The bytes of records that are compared at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// Whether an older state is an ancestor of a newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ancestry {
    /// The votes lead from the one to the other.
    Proven,
    /// No votes link them, and their keys don't contradict each other.
    Possible,
    /// They belong to different histories.
    Refuted,
}

/// Compares two states that learners have had.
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

/// Compares only the keys, which the end of an archive has too.
pub(crate) fn compare_keys<S: Storage, T: Storage>(
    older: &StateMachine<S>,
    newer: &StateMachine<T>,
) -> Ancestry {
    let revision = older.revision();
    let fits = |key: &[u8], new: &Record| {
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
        if !records.iter().all(|(key, record)| fits(key, record)) {
            return Ancestry::Refuted;
        }
        next = chunk.next;
    }
    if revision > newer.revision() { Ancestry::Refuted } else { Ancestry::Possible }
}
