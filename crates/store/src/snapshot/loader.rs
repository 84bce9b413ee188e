//! Rebuilds a state from the chunks of a snapshot, and validates them (I10: a snapshot is the
//! complete state at its slot).
//!
//! Chunks must arrive in order. Each begins with the number and the digest of the items in all
//! earlier chunks, so the loader detects a chunk that is missing, repeated or from another
//! snapshot. The loader also refuses:
//!
//! - items that are out of order;
//! - keys and sessions that exceed the cluster's limits;
//! - keys, sessions and leases that no sequence of commands could have produced;
//! - numbers of keys and sessions that differ from those in the header;
//! - a snapshot from a cluster with other limits, or with an unsupported cluster version.
//!
//! Only [`SnapshotLoader::finish`] returns a state, after the last chunk. After an error, the
//! loader must be discarded.
//!
//! The loader also accepts a *delta*, which holds the changes since an older snapshot.

use std::cmp::Ordering;
use std::sync::Arc;

use synod_protocol::cluster::Limits;
use synod_protocol::command::{SessionId, check_lengths};
use synod_protocol::rights::{EtcdPassword, Secret};
use synod_protocol::wire;
use synod_protocol::{ClusterId, ClusterVersion, LeaseId, Lineage, MAX_VALUE_BYTES, Slot};

use super::SnapshotOrigin;
use super::format::{self, Base, Decoder, Header, Item, record};
use crate::apply_state::{ApplyState, is_valid_metadata};
use crate::auth::Authorizer;
use crate::lease::owners::owner_candidates;
use crate::lease::{Lease, Leases};
use crate::session::{Session, Sessions};
use crate::state_machine::{Parts, StateMachine};
use crate::storage::{RecordRef, Storage};

/// Why the chunks are not a valid snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Bytes that aren't a chunk of this release's format.
    #[error("item {item} of the snapshot can't be decoded: it is corrupt, or from another release")]
    Malformed {
        /// The number of items before the unreadable one.
        item: u64,
    },
    /// A chunk that doesn't continue the previous chunks.
    #[error(
        "expected the chunk after item {expected}, got the one after item {got}: a chunk is missing, repeated or from another snapshot"
    )]
    OutOfOrder {
        /// The number of items loaded so far.
        expected: u64,
        /// The number of preceding items that the chunk claims.
        got: u64,
    },
    /// An item that no valid snapshot has at this position.
    #[error("item {item} of the snapshot is invalid: {what}")]
    Impossible {
        /// The number of items before the invalid one.
        item: u64,
        /// What is wrong with the item.
        what: &'static str,
    },
    /// The snapshot comes from a cluster with other `[limits]` settings.
    #[error("the snapshot can't be used, because it was made in a cluster with different [limits]")]
    OtherLimits,
    /// The delta builds on another state.
    #[error("the snapshot holds the changes since slot {theirs}, but this state is at slot {ours}")]
    OtherBase {
        /// The applied slot on which the delta builds.
        theirs: Slot,
        /// The applied slot of this state.
        ours: Slot,
    },
    /// The digest of the items is wrong, so some bytes are corrupt.
    #[error("the snapshot is corrupt: checksum mismatch after {items} items")]
    Digest {
        /// The number of items loaded so far.
        items: u64,
    },
    /// The last chunk is missing.
    #[error("the snapshot ends after {items} items, before its last chunk")]
    Incomplete {
        /// The number of items loaded so far.
        items: u64,
    },
}

/// The part of the snapshot that comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Header,
    Sessions(Header, Option<SessionId>),
    /// The last key is in `last_key`.
    Keys(Header),
    Ended(Header),
}

/// Rebuilds a state machine from the chunks of a snapshot or of a delta.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotLoader<S> {
    limits: Limits,
    /// Whether to accept snapshots from clusters with other `[limits]` settings.
    any_limits: bool,
    /// Whether the snapshot has no keys, although its header counts them.
    is_keyless: bool,
    /// Whether sessions and leases are skipped, because the caller handles them.
    skips_tables: bool,
    /// The state on which a delta must build. It is the empty state for a full snapshot.
    base: Base,
    sessions: Sessions,
    leases: Leases,
    authorizer: Authorizer,
    /// The possible lease owners, to which the owner items refer by index. The next field,
    /// `owners`, counts the owner items so far.
    owner_candidates: Vec<Option<String>>,
    owners: u64,
    origin: SnapshotOrigin,
    /// Collects the bytes of a field that is split over several items, such as the lineage.
    record: Vec<u8>,
    storage: S,
    stage: Stage,
    last_key: Option<Vec<u8>>,
    items: u64,
    digest: u64,
}

impl<S: Storage> SnapshotLoader<S> {
    /// Builds a state under `limits` in an empty storage.
    pub fn new(limits: Limits, mut storage: S) -> SnapshotLoader<S> {
        storage.on_bulk_load();
        storage.set_loading(true);
        SnapshotLoader::on_top_of(StateMachine::new(limits, storage))
    }

    /// A loader that applies a delta to `machine`. If `machine` has applied no slot, the loader
    /// accepts a full snapshot instead.
    pub fn on_top_of(machine: StateMachine<S>) -> SnapshotLoader<S> {
        // A delta holds all leases, users and roles, so those of the old state are dropped.
        let (limits, Parts { apply_state, sessions, .. }, storage) = machine.into_parts();
        let base = Base { applied: apply_state.applied, state_hash: apply_state.state_hash };
        SnapshotLoader {
            limits,
            any_limits: false,
            is_keyless: false,
            skips_tables: false,
            base,
            sessions,
            leases: Leases::default(),
            authorizer: Authorizer::default(),
            owner_candidates: Vec::new(),
            owners: 0,
            origin: SnapshotOrigin::default(),
            record: Vec::new(),
            storage,
            stage: Stage::Header,
            last_key: None,
            items: 0,
            digest: 0,
        }
    }

    /// A loader for the chunks of
    /// [`StateSnapshot::without_keys`](crate::StateSnapshot::without_keys). `storage` must already
    /// hold the snapshot's keys.
    pub fn with_stored_keys(limits: Limits, storage: S) -> SnapshotLoader<S> {
        SnapshotLoader::on_top_of(StateMachine::from_parts(limits, Parts::default(), storage))
    }

    /// A loader for a full snapshot that doesn't check the cluster's limits.
    pub(crate) fn without_limits(storage: S) -> SnapshotLoader<S> {
        let any = u64::MAX;
        let limits = Limits { key_bytes: any, value_bytes: any, sessions: any, session_window: any };
        SnapshotLoader { any_limits: true, ..SnapshotLoader::new(limits, storage) }
    }

    /// Expects a keyless snapshot, whose header counts the keys but which contains none.
    pub(crate) fn expecting_no_keys(self) -> SnapshotLoader<S> {
        SnapshotLoader { is_keyless: true, ..self }
    }

    /// Makes the loader skip all further sessions and leases, without keeping or counting them.
    pub(crate) fn skip_tables(&mut self) {
        self.skips_tables = true;
    }

    /// [`StateMachine::memory_bytes`] of the state that has been loaded so far.
    pub fn memory_bytes(&self) -> u64 {
        self.storage.memory_bytes() + self.leases.memory_bytes() + self.sessions.memory_bytes()
    }

    /// The leases loaded so far. They are complete once the first key has been loaded.
    pub(crate) fn leases(&self) -> &Leases {
        &self.leases
    }

    /// The users and roles loaded so far.
    pub(crate) fn authorizer(&self) -> &Authorizer {
        &self.authorizer
    }

    /// The snapshot's origin. It is complete once the first key has been loaded.
    pub(crate) fn origin(&self) -> SnapshotOrigin {
        self.origin
    }

    /// The storage in which the state is built.
    pub(crate) fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    /// The storage with the keys loaded so far.
    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// Whether the storage must write to disk before more chunks are pushed.
    pub fn is_full(&self) -> bool {
        self.storage.is_full()
    }

    /// Spills the loaded keys to disk, as far as there is free space.
    pub fn spill(&mut self) {
        self.storage.relieve();
    }

    /// Validates and loads the next chunk.
    pub fn push_chunk(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        let malformed = |item| SnapshotError::Malformed { item };
        let (mut decoder, items, digest) = Decoder::new(chunk).ok_or(malformed(self.items))?;
        if items != self.items {
            return Err(SnapshotError::OutOfOrder { expected: self.items, got: items });
        }
        self.check_digest(digest)?;

        while !decoder.is_empty() {
            let (item, bytes) = decoder.item().ok_or(malformed(self.items))?;
            self.item(item)?;
            self.digest = format::digest(self.digest, bytes);
            self.items += 1;
        }
        Ok(())
    }

    /// The slot of the state. `None` before the first chunk.
    pub fn applied(&self) -> Option<Slot> {
        match self.stage {
            Stage::Header => None,
            Stage::Sessions(header, _) | Stage::Keys(header) | Stage::Ended(header) => {
                Some(header.apply_state.applied)
            }
        }
    }

    /// Returns the loaded state, which equals the state from which the snapshot was taken. Fails if
    /// the last chunk is missing.
    pub fn finish(self) -> Result<StateMachine<S>, SnapshotError> {
        let Stage::Ended(header) = self.stage else {
            return Err(SnapshotError::Incomplete { items: self.items });
        };
        let SnapshotLoader { limits, sessions, mut leases, authorizer, mut storage, owners, .. } = self;
        storage.set_loading(false);

        // If there are users, every lease should have an owner item. Synod's first release drops
        // these items. If some are missing, record that the owners are lost (see `lease::owners`).
        let are_lost = owners < leases.len() && !authorizer.rights().users.is_empty();
        leases.owners_mut().set_lost(are_lost);
        let parts =
            Parts { apply_state: header.apply_state, sessions, leases, authorizer: Arc::new(authorizer) };
        Ok(StateMachine::from_parts(limits, parts, storage))
    }

    fn item(&mut self, item: Item<'_>) -> Result<(), SnapshotError> {
        match item {
            Item::Session(id, _) if self.skips_tables => self.session_in_order(id),
            Item::Lease(..) | Item::Owner(_) | Item::Attached(..) if self.skips_tables => Ok(()),
            Item::Header(header) => self.header(header),
            Item::Rights(rights) => {
                let is_in_order = matches!(self.stage, Stage::Sessions(_, None));
                self.check(is_in_order, "users and roles in the wrong place")?;
                self.owner_candidates =
                    owner_candidates(&rights).map(|name| name.map(String::from)).collect();
                self.authorizer = Authorizer::new(*rights);
                Ok(())
            }
            Item::Session(id, session) => {
                self.session_in_order(id)?;
                self.session(id, session)
            }
            Item::SessionEnded(id) => {
                self.session_in_order(id)?;
                self.sessions.end(id);
                Ok(())
            }
            Item::Lease(id, lease) => self.lease(id, lease),
            Item::ClusterVersion(version) => self.cluster_version(version),
            Item::Restored => self.extend_header(|state| state.is_restored = true),
            Item::Cluster(digits) => self.extend_origin(|origin| origin.cluster = Some(digits)),
            Item::Rescued { lacks_sessions } => self.extend_origin(|origin| {
                origin.is_rescued = true;
                origin.lacks_sessions = lacks_sessions;
            }),
            Item::RecordPart { kind, bytes, is_last } => {
                self.record.extend(bytes);
                if is_last { self.record(kind) } else { Ok(()) }
            }
            Item::Compacted(revision) => self.extend_header(|state| state.compacted = Some(revision)),
            Item::Time(time_us) => self.extend_header(|state| state.time_us = time_us),
            Item::Owner(index) => self.owner(index),
            Item::Quota(quota) => {
                self.authorizer.set_quota(Some(quota));
                self.check(
                    matches!(self.stage, Stage::Sessions(_, None)),
                    "a storage quota in the wrong place",
                )
            }
            Item::Attached(key, lease) => self.attached(key, lease),
            Item::Key(key, record) => {
                self.key_in_order(key)?;
                self.key(key, record)
            }
            Item::KeyDeleted(key) => {
                self.key_in_order(key)?;
                let existed = self.storage.delete(key, |_| {});
                self.check(existed, "a delete of a key that doesn't exist")
            }
            Item::End(items, digest) => self.end(items, digest),
        }
    }

    fn header(&mut self, header: Header) -> Result<(), SnapshotError> {
        self.check(self.stage == Stage::Header, "a second header")?;
        if !self.any_limits && header.limits != wire::hash_of(&self.limits) {
            return Err(SnapshotError::OtherLimits);
        }

        let ours = self.base;
        let theirs = header.base.unwrap_or(Base { applied: Slot::ZERO, state_hash: 0 });
        if theirs != ours {
            return Err(SnapshotError::OtherBase { theirs: theirs.applied, ours: ours.applied });
        }

        let ApplyState { applied, revision, restoring, .. } = header.apply_state;
        self.check(
            applied >= ours.applied,
            "an incremental snapshot that is older than the state to which it applies",
        )?;
        self.check(
            restoring.is_none() || revision.0 == 0,
            "an unfinished restore in a state that already has writes",
        )?;
        self.check(header.sessions <= self.limits.sessions, "more sessions than the limit")?;
        self.stage = Stage::Sessions(header, None);
        Ok(())
    }

    fn cluster_version(&mut self, version: ClusterVersion) -> Result<(), SnapshotError> {
        let Stage::Sessions(header, _) = &mut self.stage else {
            return self.check(false, "a cluster version in the wrong place");
        };
        header.apply_state.version = Some(version);
        self.storage.on_cluster_version(version);
        self.check(
            version >= ClusterVersion::V3,
            "a cluster version that is too low to be stored in a snapshot",
        )?;
        // If the cluster version is too new for this release, the keys can still be read, but no
        // slot could be applied. So accept it only with `any_limits`, which is set for loaders that
        // merely read a snapshot.
        let is_supported = self.any_limits || version <= ClusterVersion::NEWEST;
        self.check(is_supported, "a cluster version that this release doesn't support")
    }

    /// Loads an item with a field of `ApplyState` that the header lacks. These fields are set only
    /// at cluster version 3 or higher, and such a version is stored in an earlier item. So the item
    /// is invalid if no cluster version came before it.
    fn extend_header(&mut self, extend: impl FnOnce(&mut ApplyState)) -> Result<(), SnapshotError> {
        let Stage::Sessions(header, _) = &mut self.stage else {
            return self.check(false, "a timestamp, compaction or restore record in the wrong place");
        };
        extend(&mut header.apply_state);
        self.check(
            self.apply_state().version.is_some(),
            "a timestamp, compaction or restore record without a cluster version",
        )
    }

    /// Decodes a field that was split over several items, after its last part has arrived.
    fn record(&mut self, kind: u64) -> Result<(), SnapshotError> {
        let (bytes, malformed) =
            (std::mem::take(&mut self.record), SnapshotError::Malformed { item: self.items });
        match kind {
            record::CLUSTER_ID => {
                let id = ClusterId(u128::from_le_bytes(*bytes.first_chunk().ok_or(malformed)?));
                self.extend_origin(|origin| origin.cluster_id = Some(id))
            }
            record::SKIP => {
                let skip = u64::from_le_bytes(*bytes.first_chunk().ok_or(malformed)?);
                self.extend_origin(|origin| origin.skip = skip)
            }
            record::LINEAGE => {
                let lineage = Lineage::decode(&bytes).ok_or(malformed)?;
                self.extend_header(|state| state.lineage = Some(lineage))
            }
            record::RAISED_VALUE_BYTES => {
                self.raised_limit(u64::from_le_bytes(*bytes.first_chunk().ok_or(malformed)?))
            }
            _ if record::RETIRED_NAMES.contains(&kind) => {
                let padded = str::from_utf8(&bytes).map_err(|_| malformed)?;
                self.authorizer.add_retired_name(padded.trim_end_matches('\0').into());
                Ok(())
            }
            _ if record::ETCD_PASSWORDS.contains(&kind) => {
                let (id, hash) = bytes.split_first_chunk().ok_or(malformed)?;
                let hash = Secret(String::from_utf8_lossy(hash).into());
                self.authorizer.add_etcd_password(EtcdPassword { id: u64::from_le_bytes(*id), hash });
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Loads the raised value limit. Unlike `extend_header`, this requires no cluster version,
    /// because a state that was recovered from an archive may have none.
    fn raised_limit(&mut self, value_bytes: u64) -> Result<(), SnapshotError> {
        let Stage::Sessions(header, _) = &mut self.stage else {
            return self.check(false, "a value size limit in the wrong place");
        };
        header.apply_state.raised_value_bytes = value_bytes;
        self.check(value_bytes <= MAX_VALUE_BYTES, "a value size limit that this release doesn't support")
    }

    fn extend_origin(&mut self, extend: impl FnOnce(&mut SnapshotOrigin)) -> Result<(), SnapshotError> {
        extend(&mut self.origin);
        self.check(
            matches!(self.stage, Stage::Sessions(..)),
            "a record of the snapshot's origin in the wrong place",
        )
    }

    fn session_in_order(&mut self, id: SessionId) -> Result<(), SnapshotError> {
        let Stage::Sessions(header, last) = self.stage else {
            return self.check(false, "a session in the wrong place");
        };
        self.check(last.is_none_or(|last| last < id), "sessions out of order")?;
        self.stage = Stage::Sessions(header, Some(id));
        Ok(())
    }

    fn session(&mut self, id: SessionId, session: Session) -> Result<(), SnapshotError> {
        let apply_state = self.apply_state();
        let newest = session.replies.last().unwrap_or(session.lowest);
        self.check(
            newest - session.lowest < self.limits.session_window,
            "replies outside the session's window",
        )?;
        let slots = id.slot <= session.renewed && session.renewed <= apply_state.applied;
        self.check(slots, "a session used at slots that the state hasn't applied")?;
        let replies = session.replies.iter().all(|(_, cached)| cached.slot <= apply_state.applied);
        self.check(replies, "a reply of a slot that the state hasn't applied")?;

        self.sessions.end(id);
        let nonce_free = self.sessions.set(id, session);
        self.check(nonce_free, "two sessions with the same nonce")
    }

    fn lease(&mut self, id: LeaseId, lease: Lease) -> Result<(), SnapshotError> {
        let is_in_order = matches!(self.stage, Stage::Sessions(..));
        self.check(is_in_order, "a lease in the wrong place")?;
        self.check(lease.renewed <= self.apply_state().applied, "a lease renewed at a later slot")?;
        let is_new = self.leases.grant(id, lease.ttl_ms, lease.renewed);
        self.check(is_new, "two leases with the same ID")
    }

    fn owner(&mut self, index: u32) -> Result<(), SnapshotError> {
        let (Some(lease), Some(name)) = (self.leases.last(), self.owner_candidates.get(index as usize))
        else {
            return self.check(false, "a lease owner without a lease, or who isn't a user");
        };
        name.iter().for_each(|name| self.leases.owners_mut().set(lease, name));
        self.owners += 1;
        self.check(self.owners == self.leases.len(), "a lease with two owners, or with none")
    }

    fn attached(&mut self, key: &[u8], lease: LeaseId) -> Result<(), SnapshotError> {
        let is_in_order = matches!(self.stage, Stage::Sessions(..));
        self.check(is_in_order, "a lease's key in the wrong place")?;
        let is_free = self.leases.lease_of(key).is_none() && self.leases.get(lease).is_some();
        self.check(is_free, "a key that is attached to two leases, or to a missing lease")?;
        self.leases.attach(key, Some(lease));
        Ok(())
    }

    fn key_in_order(&mut self, key: &[u8]) -> Result<(), SnapshotError> {
        match self.stage {
            Stage::Sessions(header, _) => self.stage = Stage::Keys(header),
            Stage::Keys(_) => {}
            Stage::Header | Stage::Ended(_) => return self.check(false, "a key in the wrong place"),
        }
        let order = self.last_key.as_deref().map_or(Ordering::Less, |last| last.cmp(key));
        self.check(order == Ordering::Less, "keys out of order")?;
        let last = self.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
        Ok(())
    }

    fn key(&mut self, key: &[u8], record: RecordRef<'_>) -> Result<(), SnapshotError> {
        let apply_state = self.apply_state();
        let limits = self.limits.raised_to(apply_state.raised_value_bytes);
        let lengths = check_lengths(&limits, key, record.value);
        self.check(lengths.is_ok(), "a key or value longer than the limit")?;
        let highest = apply_state.restoring.map_or(apply_state.revision, |restoring| restoring.highest);
        let stamp = record.stamp;
        self.check(
            is_valid_metadata(stamp) && stamp.modified <= highest,
            "a record with impossible revisions",
        )?;
        self.storage.put(key, record.value, |_| record.stamp);
        Ok(())
    }

    fn end(&mut self, items: u64, digest: u64) -> Result<(), SnapshotError> {
        let (Stage::Sessions(header, _) | Stage::Keys(header)) = self.stage else {
            return self.check(false, "an end marker in the wrong place");
        };
        self.check(items == self.items, "an end marker with the wrong item count")?;
        self.check_digest(digest)?;
        self.check(
            self.skips_tables || self.sessions.len() == header.sessions,
            "the number of sessions doesn't match the header",
        )?;
        self.check(
            self.storage.len() == if self.is_keyless { 0 } else { header.keys },
            "the number of keys doesn't match the header",
        )?;
        self.stage = Stage::Ended(header);
        Ok(())
    }

    /// The scalar part of the state. It is complete once the first key has been loaded.
    pub(crate) fn apply_state(&self) -> ApplyState {
        match self.stage {
            Stage::Header => ApplyState::default(),
            Stage::Sessions(header, _) | Stage::Keys(header) | Stage::Ended(header) => header.apply_state,
        }
    }

    fn check_digest(&self, digest: u64) -> Result<(), SnapshotError> {
        if digest == self.digest { Ok(()) } else { Err(SnapshotError::Digest { items: self.items }) }
    }

    fn check(&self, holds: bool, what: &'static str) -> Result<(), SnapshotError> {
        if holds { Ok(()) } else { Err(SnapshotError::Impossible { item: self.items, what }) }
    }
}

#[cfg(test)]
mod tests;
