//! Snapshots, and their encoding in chunks (I10: a snapshot is the complete replicated state at one
//! slot).
//!
//! A [`StateSnapshot`] is cheap to take, never changes, and may be sent to another thread.
//! Checkpoint files, backups and transfers to other learners all consist of its chunks. The chunks
//! hold a sequence of *items*, such as one session or one key, for these parts of the state:
//!
//! - the scalar fields, such as the applied slot, state hash, revision and cluster version;
//! - the users and roles, and the storage quota;
//! - the sessions, with their cached replies;
//! - the leases, with their owners and attached keys;
//! - the keys.
//!
//! A [`SnapshotDelta`] holds the differences from an older snapshot, in the same format, for
//! incremental checkpoints. It includes all leases, since most are renewed between two checkpoints.
//! A [`SnapshotLoader`] rebuilds the state from snapshots and deltas.
//!
//! [`StateSnapshot::chunk`] produces the chunk at any [`Cursor`], so an interrupted transfer can
//! resume. A cursor includes the number of earlier items and their digest. With these, the receiver
//! verifies that all chunks come from the same snapshot. Chunks have no checksums of their own,
//! because the files and messages that carry them have checksums.

mod backup;
mod format;
mod loader;
mod reader;
mod session_merge;
mod streaming;

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_protocol::command::SessionId;
use synod_protocol::metamorphic::Cap;
use synod_protocol::rights::Rights;
use synod_protocol::{ClusterId, ClusterVersion, LeaseId, Revision, Slot, wire};

use crate::apply_state::ApplyState;
use crate::lease::owners::owner_candidates;
use crate::session::Sessions;
use crate::state_machine::{Parts, StateMachine};
use crate::storage::{KeylessSnapshot, RecordRef, Snapshot, Storage};
pub use backup::{BackupError, BackupReader, BackupWriter};
use format::{Base, Encoder, Header};
pub use loader::{SnapshotError, SnapshotLoader};
pub use reader::{SnapshotReader, SnapshotSummary};
pub use streaming::{KeyCount, SnapshotHead, SnapshotSplitter, SplitPart};

/// While the disk engine reads the keys for a chunk, it must step over deleted and overwritten
/// records. It may read this many bytes beyond the chunk's size limit. The chunk then ends, even if
/// it has no items.
const MAX_SKIPPED_BYTES: Cap<u64> = Cap::size(1 << 20, 1..=500);

/// A position in a snapshot, between two items. Cursors of one snapshot are ordered by position.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Cursor {
    section: Section,
    /// The number of items before this position.
    items: u64,
    /// The digest of the items before this position.
    digest: u64,
}

/// How far the snapshot has been written at a cursor. The variants are in the snapshot's order, and
/// each describes the items before the cursor.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
enum Section {
    /// No item yet.
    #[default]
    Start,
    /// The header.
    Header,
    /// The header, users and roles, and the sessions up to this one.
    Sessions(Option<SessionId>),
    /// Also all sessions, and the leases up to this one.
    Leases(Option<LeaseId>),
    /// Also all leases, and the attachments of keys to leases up to this key.
    Attached(Option<Bytes>),
    /// Also all attachments, and the keys up to this key.
    Keys(Option<Bytes>),
}

impl Cursor {
    /// The position before the first item.
    pub fn start() -> Cursor {
        Cursor::default()
    }

    /// How many items come before this position.
    pub fn items(&self) -> u64 {
        self.items
    }
}

/// A part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The encoded items. They can be decoded without the other chunks.
    pub bytes: Bytes,
    /// The position of the next chunk. `None` after the last one.
    pub next: Option<Cursor>,
}

/// Describes where a snapshot comes from, for disaster recovery and restores. This is not
/// replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct SnapshotOrigin {
    /// The low 32 bits of the source cluster's id. The names of an archive's files begin with the
    /// same bits.
    pub cluster: Option<u32>,
    /// Whether a disaster recovery has assembled the snapshot from surviving data. If so, it is
    /// possible that no learner ever had this state.
    pub is_rescued: bool,
    /// The source cluster's full id. Present from cluster version 4 on, and in snapshots that a
    /// recovery writes.
    pub cluster_id: Option<ClusterId>,
    /// Whether a recovery has inferred the sessions from the log, so that some may be missing.
    pub lacks_sessions: bool,
    /// A cluster that is loaded from this snapshot must advance its revision by at least this
    /// number, so that it doesn't reuse the revisions of lost writes. It is 0 unless a recovery has
    /// set it.
    pub skip: u64,
}

/// The whole state at one slot.
#[derive(Clone, Debug)]
pub struct StateSnapshot<T> {
    limits: u128,
    parts: Parts,
    keys: T,
    origin: SnapshotOrigin,
}

impl<S: Storage> StateMachine<S> {
    /// Takes a snapshot of the whole state at the applied slot. The snapshot is copy-on-write, so
    /// this is cheap.
    ///
    /// # Panics
    /// If a range tombstone has not been collected yet.
    pub fn snapshot(&self) -> StateSnapshot<S::Snapshot> {
        let keys = self.storage().snapshot().unfiltered().clone();
        let origin = SnapshotOrigin::default();
        StateSnapshot { limits: wire::hash_of(self.limits()), parts: self.parts(), keys, origin }
    }

    /// A snapshot that omits the keys, and which lease each key is attached to. It is meant for an
    /// archive, which already has that data. Returns `None` while a large delete is still being
    /// cleaned up (its range tombstone has not been collected).
    pub fn keyless_snapshot(&self) -> Option<StateSnapshot<KeylessSnapshot>> {
        self.storage().is_collected().then(|| {
            let mut parts = self.parts();
            parts.leases.forget_keys();
            let keys = KeylessSnapshot(self.storage().len());
            StateSnapshot {
                limits: wire::hash_of(self.limits()),
                parts,
                keys,
                origin: SnapshotOrigin::default(),
            }
        })
    }

    /// Takes the snapshot for a checkpoint. Call [`StateMachine::checkpoint_done`] once the
    /// checkpoint is durable, and only then take the next one.
    pub fn checkpoint(&mut self) -> StateSnapshot<S::Snapshot> {
        self.begin_checkpoint();
        self.snapshot()
    }
}

impl<T: Snapshot> StateSnapshot<T> {
    /// The slot whose state this is.
    pub fn applied(&self) -> Slot {
        self.parts.apply_state.applied
    }

    /// The state hash at the applied slot.
    pub fn state_hash(&self) -> u64 {
        self.parts.apply_state.state_hash
    }

    /// The revision of the last mutation.
    pub fn revision(&self) -> Revision {
        self.parts.apply_state.revision
    }

    /// The cluster version, if it is 3 or higher.
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.parts.apply_state.version
    }

    /// See [`StateMachine::time_us`].
    pub fn time_us(&self) -> Option<u64> {
        self.parts.apply_state.time()
    }

    /// How many keys there are.
    pub fn key_count(&self) -> u64 {
        self.keys.len()
    }

    /// The keys.
    pub fn keys(&self) -> &T {
        &self.keys
    }

    /// The snapshot without its keys, for an engine that stores the keys itself.
    /// [`SnapshotLoader::with_stored_keys`] builds the state again.
    pub fn without_keys(&self) -> StateSnapshot<KeylessSnapshot> {
        let keys = KeylessSnapshot(self.keys.len());
        StateSnapshot { limits: self.limits, parts: self.parts.clone(), keys, origin: self.origin }
    }

    /// Sets the source [cluster](SnapshotOrigin::cluster) in the snapshot's origin.
    #[must_use]
    pub fn of_cluster(mut self, cluster: Option<u32>) -> StateSnapshot<T> {
        self.origin.cluster = cluster;
        self
    }

    /// Sets the snapshot's origin.
    #[must_use]
    pub fn with_origin(self, origin: SnapshotOrigin) -> StateSnapshot<T> {
        StateSnapshot { origin, ..self }
    }

    /// Marks the snapshot as [assembled by a disaster recovery](SnapshotOrigin::is_rescued).
    #[must_use]
    pub fn rescued(mut self) -> StateSnapshot<T> {
        self.origin.is_rescued = true;
        self
    }

    /// Omits the leases' owners from the snapshot, as Synod's first release does.
    pub fn without_lease_owners(mut self) -> StateSnapshot<T> {
        self.parts.leases.owners_mut().set_lost(true);
        self
    }

    /// The chunk at `at`. It has about `max_bytes` at most, unless a single item is larger. If the
    /// cursor belongs to another snapshot, loaders will refuse the chunk.
    pub fn chunk(&self, at: &Cursor, max_bytes: u64) -> Chunk {
        self.chunk_after(None, at, max_bytes)
    }

    /// Like [`StateSnapshot::chunk`], but returns the reason if a record can't be read.
    pub fn try_chunk(&self, at: &Cursor, max_bytes: u64) -> Result<Chunk, String> {
        self.keys.try_read(|keys| {
            let snapshot = StateSnapshot { keys: keys.clone(), parts: self.parts.clone(), ..*self };
            snapshot.chunk(at, max_bytes)
        })
    }

    /// Returns the data that [`StateSnapshot::delta_since`] needs in order to compare a later
    /// snapshot with this one. It doesn't include the keys' records.
    pub fn delta_base(&self) -> DeltaBase<T> {
        let has_quota = self.parts.authorizer.quota().is_some();
        DeltaBase {
            apply_state: self.parts.apply_state,
            sessions: self.parts.sessions.clone(),
            keys: self.keys.mark(),
            has_quota,
        }
    }

    /// Whether the storage quota was removed since `older`. If so, the next checkpoint should be a
    /// full one. An incremental one would still depend on a file with a quota, which Synod's first
    /// release can't read after a downgrade.
    pub fn removes_quota_of(&self, older: &DeltaBase<T>) -> bool {
        older.has_quota && self.parts.authorizer.quota().is_none()
    }

    /// The changes since an older snapshot of the same state machine. `older` comes from that
    /// snapshot's `delta_base`.
    pub fn delta_since(&self, older: &DeltaBase<T>) -> SnapshotDelta<T> {
        let difference = self.keys.difference(&older.keys);
        SnapshotDelta {
            newer: self.clone(),
            base: DeltaSource {
                apply_state: older.apply_state,
                sessions: older.sessions.clone(),
                difference,
            },
        }
    }

    fn header(&self, older: Option<&DeltaSource<T>>) -> Header {
        let apply_state = self.parts.apply_state;
        let base = older.map(|older| Base {
            applied: older.apply_state.applied,
            state_hash: older.apply_state.state_hash,
        });
        Header {
            limits: self.limits,
            apply_state,
            base,
            sessions: self.parts.sessions.len(),
            keys: self.keys.len(),
        }
    }

    fn chunk_after(&self, older: Option<&DeltaSource<T>>, at: &Cursor, max_bytes: u64) -> Chunk {
        let mut encoder = Encoder::new(at.items, at.digest, max_bytes);
        let full = self.fill(older, &mut encoder, at.section.clone(), max_bytes);
        let (bytes, items, digest) = encoder.finish();
        let next = full.break_value().map(|section| Cursor { section, items, digest });
        Chunk { bytes, next }
    }

    /// Writes items from `section` on. If the chunk fills up, breaks with the position at which the
    /// next chunk starts.
    fn fill(
        &self,
        older: Option<&DeltaSource<T>>,
        encoder: &mut Encoder,
        section: Section,
        max_bytes: u64,
    ) -> ControlFlow<Section> {
        let mut section = section;
        loop {
            section = match section {
                Section::Start if !encoder.header(&self.header(older)) => {
                    return ControlFlow::Break(Section::Start);
                }
                Section::Start => Section::Header,
                Section::Header if !self.fill_rights(encoder) => return ControlFlow::Break(Section::Header),
                Section::Header => Section::Sessions(None),
                Section::Sessions(after) => {
                    self.fill_sessions(older, encoder, after)?;
                    encoder.header_extensions(
                        self.parts.apply_state,
                        self.origin,
                        self.parts.authorizer.etcd_passwords(),
                        &self.parts.authorizer.rights().retired,
                    );
                    Section::Leases(None)
                }
                Section::Leases(after) => {
                    self.fill_leases(encoder, after)?;
                    Section::Attached(None)
                }
                Section::Attached(after) => {
                    self.fill_attached(encoder, after)?;
                    Section::Keys(None)
                }
                Section::Keys(after) => {
                    let last = self.fill_keys(older, encoder, after, max_bytes)?;
                    let has_ended = encoder.end();
                    return if has_ended {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(Section::Keys(last))
                    };
                }
            };
        }
    }

    /// Writes the users and roles, if there are any, and the storage quota. Returns whether they
    /// fitted.
    fn fill_rights(&self, encoder: &mut Encoder) -> bool {
        let rights = self.parts.authorizer.rights();
        (*rights == Rights::default() || encoder.rights(rights))
            && self.parts.authorizer.quota().iter().all(|quota| encoder.quota(quota))
    }

    fn fill_sessions(
        &self,
        older: Option<&DeltaSource<T>>,
        encoder: &mut Encoder,
        mut after: Option<SessionId>,
    ) -> ControlFlow<Section> {
        let none = Sessions::default();
        let older = older.map_or(&none, |older| &older.sessions);
        for (id, session) in self.parts.sessions.changes(older, after) {
            let fits = match session {
                Some(session) => encoder.session(id, session),
                None => encoder.session_ended(id),
            };
            if !fits {
                return ControlFlow::Break(Section::Sessions(after));
            }
            after = Some(id);
        }
        ControlFlow::Continue(())
    }

    fn fill_leases(&self, encoder: &mut Encoder, mut after: Option<LeaseId>) -> ControlFlow<Section> {
        let (owners, rights) = (self.parts.leases.owners(), self.parts.authorizer.rights());
        let has_owners = !owners.are_lost() && !rights.users.is_empty();
        let owner_candidates: Vec<_> = owner_candidates(rights).filter(|_| has_owners).collect();

        for (id, lease) in self.parts.leases.iter_after(after) {
            if !encoder.lease(id, lease) {
                return ControlFlow::Break(Section::Leases(after));
            }
            if let Ok(owner) = owner_candidates.binary_search(&owners.get(id)).map(|index| index as u32) {
                encoder.owner(owner);
            }
            after = Some(id);
        }
        ControlFlow::Continue(())
    }

    fn fill_attached(&self, encoder: &mut Encoder, after: Option<Bytes>) -> ControlFlow<Section> {
        let mut last = after.as_ref();
        for (key, lease) in self.parts.leases.keys_after(after.as_deref()) {
            if !encoder.attached(key, lease) {
                return ControlFlow::Break(Section::Attached(last.cloned()));
            }
            last = Some(key);
        }
        ControlFlow::Continue(())
    }

    /// Writes the keys that sort after `after`. Returns `Continue` with the last written key if all
    /// of them fit, and otherwise `Break` with the position of the next chunk.
    fn fill_keys(
        &self,
        older: Option<&DeltaSource<T>>,
        encoder: &mut Encoder,
        mut after: Option<Bytes>,
        max_bytes: u64,
    ) -> ControlFlow<Section, Option<Bytes>> {
        let first = after.clone();
        let mut last = Vec::new();
        let (mut any, mut full) = (false, false);
        let mut visit = |key: &[u8], record: Option<RecordRef<'_>>| {
            let fits = match record {
                Some(record) => encoder.key(key, record),
                None => encoder.key_deleted(key),
            };
            if !fits {
                full = true;
                return ControlFlow::Break(());
            }
            last.clear();
            last.extend_from_slice(key);
            any = true;
            ControlFlow::Continue(())
        };

        match older {
            Some(DeltaSource { difference, .. }) => self.keys.changes(difference, first.as_deref(), visit),
            None => {
                let first = first.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let read_bytes = max_bytes.saturating_add(MAX_SKIPPED_BYTES.get());
                if let Some(stopped_at) =
                    self.keys.slice(first, None, read_bytes, |key, record| visit(key, Some(record)))
                {
                    return ControlFlow::Break(Section::Keys(Some(stopped_at)));
                }
            }
        }

        if any {
            after = Some(Bytes::from(last));
        }
        if full { ControlFlow::Break(Section::Keys(after)) } else { ControlFlow::Continue(after) }
    }
}

/// The part of a snapshot that is kept in order to compute later deltas.
#[derive(Clone, Debug)]
pub struct DeltaBase<T: Snapshot> {
    apply_state: ApplyState,
    sessions: Sessions,
    keys: T::Mark,
    has_quota: bool,
}

/// The changes from an older snapshot to a newer one, in chunks like those of a snapshot. A
/// [`SnapshotLoader`] adds them to the older snapshot's state.
#[derive(Clone, Debug)]
pub struct SnapshotDelta<T: Snapshot> {
    newer: StateSnapshot<T>,
    base: DeltaSource<T>,
}

/// The older snapshot's state without its keys, and the difference between the keys of both
/// snapshots.
#[derive(Clone, Debug)]
struct DeltaSource<T: Snapshot> {
    apply_state: ApplyState,
    sessions: Sessions,
    difference: T::Difference,
}

impl<T: Snapshot> SnapshotDelta<T> {
    /// The chunk at `at`, as in [`StateSnapshot::chunk`].
    pub fn chunk(&self, at: &Cursor, max_bytes: u64) -> Chunk {
        self.newer.chunk_after(Some(&self.base), at, max_bytes)
    }
}

#[cfg(test)]
mod tests;
