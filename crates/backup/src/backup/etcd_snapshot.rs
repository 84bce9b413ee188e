//! Reads an etcd snapshot, or the database of an etcd member, as if it were a Synod backup.
//!
//! etcd stores every change under its revision, whereas a backup has each key once, in key order.
//! So this reader first scans all changes, and builds an in-memory index from each key to the file
//! offset of its last change. Then it reads those changes in key order. If the index gets too
//! large, it keeps only the lowest keys, and a further scan handles the rest.
//!
//! A Synod gateway also writes snapshots in etcd's format, and adds a bucket with Synod's own data
//! (`GatewayFacts`). The operator may have processed a file with `etcdutl snapshot restore`, which
//! can *bump* (increase) its revision.
//!
//! etcd's revisions are one higher than Synod's, because an empty etcd store has revision 1.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use synod_admin::snapshot::GatewayFacts;
use synod_admin::text::escape;
use synod_protocol::command::{KeyMetadata, Record};
use synod_protocol::metamorphic::Cap;
use synod_protocol::rights::{EtcdPassword, Rights};
use synod_protocol::{LeaseId, MAX_VALUE_BYTES, Revision, wire};

use super::bbolt::{Database, damaged};
use super::etcd_rights;
use crate::report::Level;

/// The memory limit of the index, in bytes.
const INDEX_BYTES: Cap<usize> = Cap::size(96 << 20, 200..=20_000);
/// The memory that an index entry is assumed to take in addition to its key.
const INDEX_ENTRY_BYTES: usize = 96;
/// The approximate size in bytes of the records that are returned together.
const CHUNK_BYTES: Cap<usize> = Cap::size(1 << 20, 1..=2_000);
/// A snapshot file is a database followed by its SHA-256. The database's size is a multiple of this
/// number, so the file's size shows whether the hash is present.
const SECTOR_BYTES: u64 = 512;
const CHECKSUM_BYTES: u64 = 32;
/// The highest revision that is accepted. No real store reaches it, and the margin lets a restore
/// bump the revision without overflow.
const MAX_REVISION: u64 = 1 << 61;
/// The kind of [`Alarm`] with which etcd reports that its members have different data.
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

/// The location of an encoded [`KeyValue`] in the file.
#[derive(Clone, Copy, Debug)]
struct Location {
    offset: u64,
    bytes: usize,
}

/// A reason why a file in etcd's format is known to be incomplete, or possibly wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// The file has no checksum, so it is a member's database instead of a snapshot.
    #[error(
        "this is a member's database file, not a snapshot: it has no checksum, and the last acknowledged \
         writes may be only in etcd's WAL"
    )]
    Database,
    /// A gateway has saved the file without a quorum.
    #[error(
        "this snapshot is stale: its member reached neither a leader nor a quorum, so it may lack \
         acknowledged writes"
    )]
    Stale,
    /// The file has etcd's CORRUPT alarm. No alarm is restored, because Synod's alarms end when
    /// their causes end.
    #[error("etcd had raised the CORRUPT alarm, so its members may have had different keys")]
    Corrupt,
}

impl Flaw {
    /// How to get a better file.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Flaw::Database => "start that etcd and use `etcdctl snapshot save`",
            Flaw::Stale => "run `synod admin recover` with the surviving data directories",
            Flaw::Corrupt => "use a snapshot from before the alarm",
        }
    }
}

/// Everything in the file other than the keys.
#[derive(Debug, Default)]
pub(super) struct EtcdState {
    pub(super) revision: Revision,
    /// The Raft term. It is 0 in files that etcd 3.4 or a Synod gateway has written.
    pub(super) term: u64,
    /// Each lease with its time to live in milliseconds.
    pub(super) leases: BTreeMap<LeaseId, u64>,
    pub(super) rights: Rights,
    /// The first eight bytes of the database's SHA-256, which identify the content.
    pub(super) checksum: u64,
    pub(super) bytes: u64,
    /// Messages about the file for the operator.
    pub(super) notes: Vec<(Level, String)>,
    pub(super) flaws: Vec<Flaw>,
    /// Whether `etcdutl` has bumped the revision.
    pub(super) is_bumped: bool,
    /// The revision of the last change to a key in the file.
    changed_at: Revision,
    /// The data from the gateway's bucket. `None` if no gateway wrote the file, or if etcd has run
    /// on the file since. `facts.rights` is empty, because the users and roles were moved to
    /// `self.rights`.
    pub(super) facts: Option<GatewayFacts>,
    /// A password can have two hashes: Synod's own in `rights`, and a bcrypt hash in etcd's
    /// buckets. These are the bcrypt hashes of such passwords. A later snapshot in etcd's format
    /// needs them.
    pub(super) etcd_passwords: Vec<EtcdPassword>,
    /// The limit on the size of a value in bytes, if an operator had raised it above the Synod
    /// cluster's initial limit. Otherwise 0.
    pub(super) raised_value_bytes: u64,
}

impl EtcdState {
    /// Approximately how many revisions `etcdutl` has added by bumping the revision.
    pub(super) fn bump(&self) -> u64 {
        let before = self.facts.as_ref().map_or(self.changed_at, |facts| facts.revision);
        if self.is_bumped { self.revision.0.saturating_sub(before.0) } else { 0 }
    }

    /// Replaces the users and roles from etcd's buckets with `own`, the copy in the gateway's
    /// bucket. That copy has Synod's password hashes, which etcd's buckets may lack. The replaced
    /// bcrypt hashes are kept in `etcd_passwords`.
    fn use_gateway_users(&mut self, own: Rights) {
        self.rights.roles = own.roles;
        for (name, user) in std::mem::replace(&mut self.rights.users, own.users) {
            if let Some(first) = self.rights.users.get(&name).and_then(|it| it.password.as_ref())
                && let Some(hash) = user.password
                && *first != hash
            {
                self.etcd_passwords.push(EtcdPassword { id: EtcdPassword::id_of(first), hash });
            }
        }

        // Drop the warnings about users without a bcrypt hash, because those users can log in with
        // Synod's hash. There are no other notes yet.
        self.notes.clear();
    }
}

/// An open etcd snapshot or database, and the progress of reading its keys.
#[derive(Debug)]
pub(super) struct EtcdSnapshot {
    database: Database,
    state: EtcdState,
    /// The keys to return next, each with the location of its last change.
    index: BTreeMap<Box<[u8]>, Location>,
    /// The lowest key that the next scan has to index, or `None` if no further scan is needed.
    next_pass: Option<Box<[u8]>>,
    /// Whether a key was found whose lease doesn't exist. Only the first such key is reported.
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
                b"term" => state.term = leading_u64(&entry.value)?,
                // The `key` bucket alone may not show the current revision. If the newest change
                // was a delete, a compaction may have removed it. The revision of that compaction
                // then is the current revision.
                b"finishedCompactRev" | b"scheduledCompactRev" => {
                    state.revision = state.revision.max(revision(leading_u64(&entry.value)?)?);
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

    /// Reads the bucket that a Synod gateway adds to its snapshots, and uses the parts that are
    /// still valid.
    fn read_facts(&mut self) -> io::Result<()> {
        let mut found: Option<GatewayFacts> = None;
        self.database.scan(GatewayFacts::BUCKET, |entry| {
            if entry.key == GatewayFacts::KEY {
                found = Some(wire::decode_opaque(&entry.value).map_err(damaged)?);
            } else if entry.key == GatewayFacts::RAISED_LIMIT_KEY {
                self.state.raised_value_bytes = leading_u64(&entry.value)?.min(MAX_VALUE_BYTES);
            } else if entry.key == GatewayFacts::RETIRED_NAMES_KEY {
                let names: Vec<String> = wire::decode_opaque(&entry.value).map_err(damaged)?;
                self.state.rights.retired.extend(names);
            }
            Ok(())
        })?;
        let Some(mut facts) = found else { return Ok(()) };

        // `changes` is etcd's auth revision, which counts the changes to users and roles. If it is
        // the same as when the gateway wrote the file, the gateway's copy of the users is still
        // valid. But `auth enable` doesn't advance that revision. So `login` (whether
        // authentication is enabled) is compared separately, and is always taken from etcd's
        // bucket.
        let own = std::mem::take(&mut facts.rights);
        let has_same_users = own.changes == self.state.rights.changes;
        let has_same_rights = has_same_users && own.login == self.state.rights.login;
        if has_same_users {
            self.state.use_gateway_users(own);
        }

        if !has_same_rights || self.has_etcd_run_since(facts.revision)? {
            if let Some(bytes) = facts.quota_bytes {
                self.state.notes.push((Level::Info, format!(
                    "Synod's earlier storage quota of {bytes} bytes is not restored, because etcd has since run on this data"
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
            state.flaws.push(Flaw::Stale);
        }
        state.facts = Some(facts);
        Ok(())
    }

    /// Whether etcd has served from this file since a gateway saved the file at revision `saved`.
    fn has_etcd_run_since(&self, saved: Revision) -> io::Result<bool> {
        // Comparing revisions isn't enough, because leases can change without a new revision. So
        // also look for the `clusterVersion` entry, which etcd writes when it first elects a
        // leader. `etcdutl` neither writes nor removes that entry.
        let mut has_cluster_version = false;
        self.database.scan("cluster", |entry| {
            has_cluster_version |= entry.key == "clusterVersion";
            Ok(())
        })?;

        // A term above 1 also shows that etcd has elected a leader, because `etcdutl` writes term
        // 1.
        let state = &self.state;
        let has_other_keys = state.changed_at > saved || state.revision > saved && !state.is_bumped;
        Ok(has_cluster_version || state.term > 1 || has_other_keys)
    }

    fn note_corruption(&mut self) -> io::Result<()> {
        let mut is_corrupt = false;
        self.database.scan("alarm", |entry| {
            is_corrupt |= Alarm::decode(entry.key).is_ok_and(|alarm| alarm.kind == CORRUPT);
            Ok(())
        })?;

        if is_corrupt {
            self.state.flaws.push(Flaw::Corrupt);
        }
        Ok(())
    }

    pub(super) fn state(&self) -> &EtcdState {
        &self.state
    }

    /// Fills the index with the lowest keys from `first` on.
    fn index_from(&mut self, first: &[u8]) -> io::Result<()> {
        let EtcdSnapshot { database, state, index, next_pass, .. } = self;
        let mut index_bytes = 0;
        let has_key_bucket = database.scan("key", |entry| {
            // The entry's key consists of a revision, `_`, a sub-revision, and `t` if it is a
            // tombstone.
            let is_delete = match entry.key.get(8..) {
                Some([b'_', _, _, _, _, _, _, _, _]) => false,
                Some([b'_', _, _, _, _, _, _, _, _, b't']) => true,
                _ => return Err(damaged("a change has no revision")),
            };

            state.revision = state.revision.max(revision(leading_u64(&entry.key)?)?);
            let location = Location { offset: entry.offset, bytes: entry.value.len() };
            let KeyValue { key, version, .. } = KeyValue::decode(entry.value).map_err(damaged)?;
            // `etcdutl` bumps the revision by adding a change with an empty key and version 0.
            // Synod allows the empty key too, but a real put always has a version above 0.
            state.is_bumped = key.is_empty() && version == 0;
            if !state.is_bumped {
                state.changed_at = revision(leading_u64(&entry.key)?)?;
            }

            if state.is_bumped || key[..] < *first || next_pass.as_deref().is_some_and(|end| key[..] >= *end)
            {
                return Ok(());
            }

            let bytes = |key: &[u8]| key.len() + INDEX_ENTRY_BYTES;
            if is_delete {
                index_bytes -= index.remove(&key[..]).map_or(0, |_| bytes(&key));
            } else if index.insert(key[..].into(), location).is_none() {
                index_bytes += bytes(&key);
            }

            // If the index is too large, leave the highest keys to the next scan.
            while index_bytes > INDEX_BYTES.get() && index.len() > 1 {
                *next_pass = index.pop_last().map(|(key, _)| key);
                index_bytes -= next_pass.as_deref().map_or(0, bytes);
            }
            Ok(())
        })?;

        if has_key_bucket {
            Ok(())
        } else {
            Err(io::Error::other("this is a bbolt file, but not an etcd database"))
        }
    }

    /// Returns the next records in key order, or `None` after the last record.
    pub(super) fn records(&mut self) -> io::Result<Option<Vec<(Bytes, Record)>>> {
        if self.index.is_empty() {
            let Some(first) = self.next_pass.take() else { return Ok(None) };
            self.index_from(&first)?;
        }

        let mut records = Vec::new();
        let mut bytes = 0;
        while bytes < CHUNK_BYTES.get()
            && let Some((_, location)) = self.index.pop_first()
        {
            let mut encoded = vec![0; location.bytes];
            self.database.file().read_exact_at(&mut encoded, location.offset)?;
            records.push(self.record(KeyValue::decode(Bytes::from(encoded)).map_err(damaged)?)?);
            bytes += location.bytes + INDEX_ENTRY_BYTES;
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
            return Err(damaged(format_args!("key \"{}\" has inconsistent revisions", escape(&key))));
        }

        let named = NonZeroU64::new(lease).map(LeaseId);
        let lease = named.filter(|lease| self.state.leases.contains_key(lease));
        if lease != named && !std::mem::replace(&mut self.has_dangling_lease, true) {
            self.state.notes.push((
                Level::Info,
                format!(
                    "some keys, such as \"{}\", are attached to a lease that no longer exists; as in etcd, they are kept and never expire",
                    escape(&key)
                ),
            ));
        }

        Ok((key, Record { stamp: KeyMetadata { created, modified, version }, value, lease }))
    }
}

/// Hashes the database. If the file is a snapshot, compares the hash with the checksum at the
/// file's end.
fn verify_checksum(database: &Database, state: &mut EtcdState) -> io::Result<()> {
    let file = database.file();
    state.bytes = file.metadata()?.len();
    let is_snapshot = match state.bytes % SECTOR_BYTES {
        0 => false,
        CHECKSUM_BYTES => true,
        _ => return Err(damaged("it is truncated, or has trailing bytes")),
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
    state.checksum = leading_u64(&checksum)?;

    if !is_snapshot {
        state.flaws.push(Flaw::Database);
        return Ok(());
    }

    let mut recorded = [0; CHECKSUM_BYTES as usize];
    file.read_exact_at(&mut recorded, end)?;
    if recorded[..] == checksum[..] { Ok(()) } else { Err(damaged("its checksum is wrong")) }
}

fn leading_u64(bytes: &[u8]) -> io::Result<u64> {
    bytes
        .first_chunk()
        .copied()
        .map(u64::from_be_bytes)
        .ok_or_else(|| damaged("an integer field is too short"))
}

/// Converts an etcd revision to a Synod revision.
fn revision(etcds: u64) -> io::Result<Revision> {
    if etcds > MAX_REVISION {
        return Err(damaged(format_args!("revision {etcds} is out of range")));
    }
    Ok(Revision(etcds.saturating_sub(1)))
}
