//! Snapshots: the whole replicated state at one slot, and its encoding in chunks (I10).
//!
//! A [`StateSnapshot`] holds the applied slot, state hash, revision, cluster version and restore
//! state; users and roles; the sessions with their cached replies; the leases; and the keys. It is
//! cheap to take, never changes, and may be sent to another thread. Checkpoint files, snapshot
//! transfers and backups all consist of its chunks. A [`SnapshotDelta`] has the differences from an
//! older snapshot in the same format, for incremental checkpoints. It holds all leases, since most
//! are renewed between two checkpoints. A [`SnapshotLoader`] rebuilds the state from either.
//!
//! [`StateSnapshot::chunk`] produces the chunk at any [`Cursor`], so an interrupted transfer can
//! resume. A cursor includes the number of items before it and their digest, by which the receiver
//! verifies that all chunks come from the same snapshot. Chunks have no checksums of their own,
//! since files and messages do.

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

/// The maximum bytes of tombstones and older versions that are skipped for one chunk. So a chunk
/// may have no items.
const MAX_SKIPPED_BYTES: Cap<u64> = Cap::size(1 << 20, 1..=500);

/// A position in a snapshot, between two items. Cursors of one snapshot are ordered by position.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Cursor {
    section: Section,
    /// Items before it.
    items: u64,
    /// Digest of the items before it.
    digest: u64,
}

/// The items before a cursor.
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
    /// Also all leases, and their attachments up to this key.
    Attached(Option<Bytes>),
    /// All that, and the keys up to this one.
    Keys(Option<Bytes>),
}

impl Cursor {
    /// Before the first item.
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
    /// Its bytes. They can be decoded without the other chunks.
    pub bytes: Bytes,
    /// The position of the next chunk. `None` after the last one.
    pub next: Option<Cursor>,
}

/// Where a snapshot comes from. That is no replicated state: only disaster recovery looks at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct SnapshotOrigin {
    /// The low 32 bits of its cluster's id, which also begin the names of an archive's files.
    pub cluster: Option<u32>,
    /// Whether a disaster recovery has put it together, so that no learner may ever have had it.
    pub is_rescued: bool,
    /// Its cluster's whole id: from cluster version 4 on, and in what a recovery writes.
    pub cluster_id: Option<ClusterId>,
    /// Whether a recovery has inferred its sessions from the log, so that some may be missing.
    pub lacks_sessions: bool,
    /// How many revisions a cluster must skip that is loaded from it, if a recovery has said so.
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
    /// Takes a snapshot of the whole state at the applied slot. It is copy-on-write, and so cheap.
    ///
    /// # Panics
    /// If a range tombstone has not been collected yet.
    pub fn snapshot(&self) -> StateSnapshot<S::Snapshot> {
        let keys = self.storage().snapshot().unfiltered().clone();
        let origin = SnapshotOrigin::default();
        StateSnapshot { limits: wire::hash_of(self.limits()), parts: self.parts(), keys, origin }
    }

    /// The state without its keys and their leases, which an archive has already. `None` while a
    /// range tombstone has not been collected.
    #[doc(hidden)]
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

    /// The snapshot with its [cluster](SnapshotOrigin::cluster).
    #[must_use]
    pub fn of_cluster(mut self, cluster: Option<u32>) -> StateSnapshot<T> {
        self.origin.cluster = cluster;
        self
    }

    /// The snapshot with this origin.
    #[doc(hidden)]
    #[must_use]
    pub fn with_origin(self, origin: SnapshotOrigin) -> StateSnapshot<T> {
        StateSnapshot { origin, ..self }
    }

    /// The snapshot, marked as [rescued](SnapshotOrigin::is_rescued).
    #[must_use]
    pub fn rescued(mut self) -> StateSnapshot<T> {
        self.origin.is_rescued = true;
        self
    }

    /// The snapshot as the first release writes it: without the lease-owner table.
    pub fn without_lease_owners(mut self) -> StateSnapshot<T> {
        self.parts.leases.owners_mut().set_lost(true);
        self
    }

    /// The chunk at `at`, of at most `max_bytes` unless a single item is larger. A cursor of
    /// another snapshot yields a chunk that loaders refuse.
    pub fn chunk(&self, at: &Cursor, max_bytes: u64) -> Chunk {
        self.chunk_after(None, at, max_bytes)
    }

    /// Like [`StateSnapshot::chunk`], but returns the reason if a record can't be read.
    #[doc(hidden)]
    pub fn try_chunk(&self, at: &Cursor, max_bytes: u64) -> Result<Chunk, String> {
        self.keys.try_read(|keys| {
            let snapshot = StateSnapshot { keys: keys.clone(), parts: self.parts.clone(), ..*self };
            snapshot.chunk(at, max_bytes)
        })
    }

    /// The part of this snapshot that [`StateSnapshot::delta_since`] needs later: everything but
    /// the keys' records.
    pub fn delta_base(&self) -> DeltaBase<T> {
        let has_quota = self.parts.authorizer.quota().is_some();
        DeltaBase {
            apply_state: self.parts.apply_state,
            sessions: self.parts.sessions.clone(),
            keys: self.keys.mark(),
            has_quota,
        }
    }

    /// Whether the size quota was removed since `older`. The first release can't read a snapshot
    /// with a quota, so no incremental checkpoint should build on `older`.
    pub fn removes_quota_of(&self, older: &DeltaBase<T>) -> bool {
        older.has_quota && self.parts.authorizer.quota().is_none()
    }

    /// The delta since an older snapshot of the same state machine, given that snapshot's delta
    /// base.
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

    /// Writes items from `section` on. Breaks with the position where the chunk is full.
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

    /// Writes users and roles, if there are any. Returns whether they fitted.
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

    /// Writes keys. Returns the last one written.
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

/// The older snapshot, without its keys.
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
