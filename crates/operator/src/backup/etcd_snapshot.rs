//! Reads an etcd's snapshot, or a member's database, as if it were a backup.
//!
//! etcd files every change under its revision, and a backup has each key once, in order. So a pass
//! over all changes notes where the last one of each key lies, and then those are read. If the keys
//! don't fit the index, it keeps the lowest, and the next pass goes on behind them. No value is
//! held.
//!
//! etcd's revisions are one higher than Synod's, since its empty store has revision 1.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::metamorphic::Cap;
use synod_protocol::rights::{EtcdPassword, Rights};
use synod_protocol::{LeaseId, MAX_VALUE_BYTES, Revision, wire};

use super::bbolt::{Database, damaged};
use super::etcd_rights;
use super::gateway_facts::GatewayFacts;
use crate::report::Level;
use crate::text::escape;

/// The memory of the index, and what it counts for a key beside its bytes.
const INDEX_BYTES: Cap<usize> = Cap::size(96 << 20, 200..=20_000);
const INDEX_ENTRY_BYTES: usize = 96;
/// Bytes of the records that are returned together.
const CHUNK_BYTES: Cap<usize> = Cap::size(1 << 20, 1..=2_000);
/// A snapshot is a database, whose size is a multiple of this, and its SHA-256.
const SECTOR_BYTES: u64 = 512;
const CHECKSUM_BYTES: u64 = 32;
/// No store has reached this revision, and Synod can skip any number after it.
const MAX_REVISION: u64 = 1 << 61;
/// The kind of an [`Alarm`] that says that members differ.
const CORRUPT: i32 = 2;

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(uint64, tag = "2")]
    create_revision: u64,
    #[prost(uint64, tag = "3")]
    mod_revision: u64,
    #[prost(uint64, tag = "4")]
    version: u64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
    #[prost(uint64, tag = "6")]
    lease: u64,
}

#[derive(Message)]
struct Lease {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

#[derive(Message)]
struct Alarm {
    #[prost(int32, tag = "2")]
    kind: i32,
}

/// Where a [`KeyValue`] lies in the file.
#[derive(Clone, Copy, Debug)]
struct Place {
    offset: u64,
    bytes: usize,
}

/// What the file has beside the keys.
#[derive(Debug, Default)]
pub(super) struct EtcdState {
    pub(super) revision: Revision,
    /// Raft's term. It is 0 in files of etcd 3.4 and of gateways.
    pub(super) term: u64,
    /// Each lease with its time to live in milliseconds.
    pub(super) leases: BTreeMap<LeaseId, u64>,
    pub(super) rights: Rights,
    /// Identifies the content.
    pub(super) checksum: u64,
    pub(super) bytes: u64,
    /// What the operator should know about the file.
    pub(super) notes: Vec<(Level, String)>,
    /// Whether it is a member's database, which has no checksum.
    pub(super) is_database: bool,
    /// Whether `etcdutl` has bumped its revision.
    pub(super) is_bumped: bool,
    /// The revision of the last change of a key that it has.
    changed_at: Revision,
    /// Present if a gateway has written it, and no etcd has run on it. They lack their rights.
    pub(super) facts: Option<GatewayFacts>,
    pub(super) etcd_passwords: Vec<EtcdPassword>,
    /// The bytes to which a gateway's cluster had raised the limit of a value, or 0.
    pub(super) raised_value_bytes: u64,
}

impl EtcdState {
    /// About how many revisions `etcdutl` has added.
    pub(super) fn bump(&self) -> u64 {
        let before = self.facts.as_ref().map_or(self.changed_at, |facts| facts.revision);
        if self.is_bumped { self.revision.0.saturating_sub(before.0) } else { 0 }
    }

    /// Takes the same users and roles in Synod's own form, which has hashes that etcd may lack.
    fn take_own_users(&mut self, own: Rights) {
        self.rights.roles = own.roles;
        for (name, user) in std::mem::replace(&mut self.rights.users, own.users) {
            if let Some(first) = self.rights.users.get(&name).and_then(|it| it.password.as_ref())
                && let Some(hash) = user.password
                && *first != hash
            {
                self.etcd_passwords.push(EtcdPassword { id: EtcdPassword::id_of(first), hash });
            }
        }

        // They have only named the users without a bcrypt hash.
        self.notes.clear();
    }
}

#[derive(Debug)]
pub(super) struct EtcdSnapshot {
    database: Database,
    state: EtcdState,
    /// The next keys.
    index: BTreeMap<Box<[u8]>, Place>,
    /// The lowest key that the next pass has to index, if there must be one.
    next_pass: Option<Box<[u8]>>,
    has_dangling_lease: bool,
}

impl EtcdSnapshot {
    pub(super) fn open(file: File) -> io::Result<EtcdSnapshot> {
        let database = Database::open(file)?;
        let mut state = EtcdState::default();
        verify_checksum(&database, &mut state)?;
        state.rights = etcd_rights::read(&database, &mut state.notes)?;

        database.scan("lease", |entry| {
            let Lease { id, ttl } = Lease::decode(entry.value).map_err(damaged)?;
            let id = NonZeroU64::new(id).ok_or_else(|| damaged("a lease has no id"))?;
            state.leases.insert(LeaseId(id), ttl.max(1).unsigned_abs().saturating_mul(1_000));
            Ok(())
        })?;

        database.scan("meta", |entry| {
            match &entry.key[..] {
                b"term" => state.term = first_number(&entry.value)?,
                // A compaction removes the last change too, if that was a delete.
                b"finishedCompactRev" | b"scheduledCompactRev" => {
                    state.revision = state.revision.max(revision(first_number(&entry.value)?)?);
                }
                _ => {}
            }
            Ok(())
        })?;

        let mut snapshot = EtcdSnapshot {
            database,
            state,
            index: BTreeMap::new(),
            next_pass: None,
            has_dangling_lease: false,
        };
        snapshot.index_from(&[])?;
        snapshot.read_facts()?;
        snapshot.note_corruption()?;
        Ok(snapshot)
    }

    fn read_facts(&mut self) -> io::Result<()> {
        let mut found: Option<GatewayFacts> = None;
        self.database.scan(GatewayFacts::BUCKET, |entry| {
            if entry.key == GatewayFacts::KEY {
                found = Some(wire::decode_opaque(&entry.value).map_err(damaged)?);
            } else if entry.key == GatewayFacts::RAISED_LIMIT_KEY {
                self.state.raised_value_bytes = first_number(&entry.value)?.min(MAX_VALUE_BYTES);
            }
            Ok(())
        })?;
        let Some(mut facts) = found else { return Ok(()) };

        // etcd's auth revision counts each change of a user or role. It doesn't count `auth
        // enable`, so only etcd's bucket says whether logins are on.
        let own = std::mem::take(&mut facts.rights);
        let has_same_users = own.changes == self.state.rights.changes;
        let has_same_rights = has_same_users && own.login == self.state.rights.login;
        if has_same_users {
            self.state.take_own_users(own);
        }

        if !has_same_rights || self.has_etcd_run_since(facts.revision)? {
            if let Some(bytes) = facts.quota_bytes {
                self.state.notes.push((Level::Info, format!(
                    "etcd has run on this state, so Synod's earlier size limit of {bytes} bytes isn't restored"
                )));
            }
            return Ok(());
        }

        let state = &mut self.state;
        state
            .leases
            .iter_mut()
            .for_each(|(lease, ttl_ms)| *ttl_ms = *facts.odd_ttls.get(lease).unwrap_or(ttl_ms));
        if facts.is_stale {
            state.notes.push((Level::Warning, "this snapshot is stale: its member reached neither a leader nor a quorum, so it may lack acknowledged writes"
                    .into()));
        }
        state.facts = Some(facts);
        Ok(())
    }

    /// Whether an etcd has served from this file since a gateway saved it at this revision.
    fn has_etcd_run_since(&self, saved: Revision) -> io::Result<bool> {
        // Leases change without a revision. But etcd's first leader records the cluster's version,
        // which `etcdutl` neither writes nor removes.
        let mut has_cluster_version = false;
        self.database.scan("cluster", |entry| {
            has_cluster_version |= entry.key == "clusterVersion";
            Ok(())
        })?;

        // `etcdutl` writes the first term, and any leader has a later one.
        let state = &self.state;
        let has_other_keys = state.changed_at > saved || state.revision > saved && !state.is_bumped;
        Ok(has_cluster_version || state.term > 1 || has_other_keys)
    }

    /// Synod's alarms end with their causes, so none is restored. But this one concerns the keys.
    fn note_corruption(&mut self) -> io::Result<()> {
        let mut is_corrupt = false;
        self.database.scan("alarm", |entry| {
            is_corrupt |= Alarm::decode(entry.key).is_ok_and(|alarm| alarm.kind == CORRUPT);
            Ok(())
        })?;

        if is_corrupt {
            self.state.notes.push((Level::Warning, "etcd had raised the alarm CORRUPT, so its members may have had different keys; make sure that \
                 this file is of a sound one"
                    .into()));
        }
        Ok(())
    }

    pub(super) fn assume_empty_wal(&mut self) {
        self.state.is_database = false;
    }

    pub(super) fn state(&self) -> &EtcdState {
        &self.state
    }

    /// Fills the index with the lowest keys from `first` on.
    fn index_from(&mut self, first: &[u8]) -> io::Result<()> {
        let EtcdSnapshot { database, state, index, next_pass, .. } = self;
        let mut index_bytes = 0;
        let is_etcds = database.scan("key", |entry| {
            // The key is a revision, `_`, a number within it, and `t` for a tombstone.
            let is_delete = match entry.key.get(8..) {
                Some([b'_', _, _, _, _, _, _, _, _]) => false,
                Some([b'_', _, _, _, _, _, _, _, _, b't']) => true,
                _ => return Err(damaged("a change has no revision")),
            };

            state.revision = state.revision.max(revision(first_number(&entry.key)?)?);
            let place = Place { offset: entry.offset, bytes: entry.value.len() };
            let KeyValue { key, version, .. } = KeyValue::decode(entry.value).map_err(damaged)?;
            // An empty change is how `etcdutl` bumps the revision. Only Synod has the empty key.
            state.is_bumped = key.is_empty() && version == 0;
            if !state.is_bumped {
                state.changed_at = revision(first_number(&entry.key)?)?;
            }

            if state.is_bumped || key[..] < *first || next_pass.as_deref().is_some_and(|end| key[..] >= *end)
            {
                return Ok(());
            }

            let bytes = |key: &[u8]| key.len() + INDEX_ENTRY_BYTES;
            if is_delete {
                index_bytes -= index.remove(&key[..]).map_or(0, |_| bytes(&key));
            } else if index.insert(key[..].into(), place).is_none() {
                index_bytes += bytes(&key);
            }

            // The highest keys are left to the next pass.
            while index_bytes > INDEX_BYTES.get() && index.len() > 1 {
                *next_pass = index.pop_last().map(|(key, _)| key);
                index_bytes -= next_pass.as_deref().map_or(0, bytes);
            }
            Ok(())
        })?;

        if is_etcds { Ok(()) } else { Err(io::Error::other("this is a bbolt file, but not one of etcd's")) }
    }

    /// The next records, in the order of their keys. Returns `None` after the last.
    pub(super) fn records(&mut self) -> io::Result<Option<Vec<(Bytes, Record)>>> {
        if self.index.is_empty() {
            let Some(first) = self.next_pass.take() else { return Ok(None) };
            self.index_from(&first)?;
        }

        let mut records = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES.get()
            && let Some((_, place)) = self.index.pop_first()
        {
            let mut encoded = vec![0; place.bytes];
            self.database.file().read_exact_at(&mut encoded, place.offset)?;
            records.push(self.record(KeyValue::decode(Bytes::from(encoded)).map_err(damaged)?)?);
            bytes += place.bytes + INDEX_ENTRY_BYTES;
        }
        Ok(Some(records))
    }

    fn record(&mut self, found: KeyValue) -> io::Result<(Bytes, Record)> {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = found;
        let (created, modified) = (revision(create_revision)?, revision(mod_revision)?);
        let is_possible = Revision::ZERO < created
            && (created..=self.state.revision).contains(&modified)
            && (1..=modified.0 - created.0 + 1).contains(&version);
        if !is_possible {
            return Err(damaged(format_args!("the revisions of key \"{}\" are impossible", escape(&key))));
        }

        let named = NonZeroU64::new(lease).map(LeaseId);
        let lease = named.filter(|lease| self.state.leases.contains_key(lease));
        if lease != named && !std::mem::replace(&mut self.has_dangling_lease, true) {
            self.state.notes.push((
                Level::Info,
                format!(
                    "keys such as \"{}\" name a lease that has ended; as in etcd, they stay and never expire",
                    escape(&key)
                ),
            ));
        }

        Ok((key, Record { stamp: KeyMetadata { created, modified, version }, value, lease }))
    }
}

/// Hashes the database, and compares that with the end of the file if it is a snapshot.
fn verify_checksum(database: &Database, state: &mut EtcdState) -> io::Result<()> {
    let file = database.file();
    state.bytes = file.metadata()?.len();
    let is_snapshot = match state.bytes % SECTOR_BYTES {
        0 => false,
        CHECKSUM_BYTES => true,
        _ => return Err(damaged("it is cut, or has bytes after its end")),
    };

    let end = if is_snapshot { state.bytes - CHECKSUM_BYTES } else { database.used_bytes() };
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; 64 << 10];
    for offset in (0..end).step_by(buffer.len()) {
        let part = (end - offset).min(buffer.len() as u64) as usize;
        file.read_exact_at(&mut buffer[..part], offset)?;
        hasher.update(&buffer[..part]);
    }
    let checksum = hasher.finalize();
    state.checksum = first_number(&checksum)?;

    if !is_snapshot {
        state.is_database = true;
        return Ok(());
    }

    let mut recorded = [0; CHECKSUM_BYTES as usize];
    file.read_exact_at(&mut recorded, end)?;
    if recorded[..] == checksum[..] { Ok(()) } else { Err(damaged("its checksum is wrong")) }
}

fn first_number(bytes: &[u8]) -> io::Result<u64> {
    bytes.first_chunk().copied().map(u64::from_be_bytes).ok_or_else(|| damaged("a number is too short"))
}

fn revision(etcds: u64) -> io::Result<Revision> {
    if etcds > MAX_REVISION {
        return Err(damaged(format_args!("it has revision {etcds}")));
    }
    Ok(Revision(etcds.saturating_sub(1)))
}
