//! Reads a `member` directory that etcd or `etcdutl` has written, to determine whether Synod can
//! load it.
//!
//! Synod loads only a directory that `etcdutl snapshot restore` has just created. Such a directory
//! has the snapshot's database and a write-ahead log (WAL). The WAL contains the member ID, the
//! cluster ID, and one entry of Raft term 1 for each member.
//!
//! Any leader adds an entry of a later term. Such an entry shows that etcd has served from the
//! directory. The last writes may then be only in the WAL, so Synod refuses the directory.

use std::fs::{self, File};
use std::io::{BufReader, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use prost::Message;
use serde::Deserialize;
use synod_backup::backup::etcd_members;
use synod_daemon::Failure;
use synod_gateway::member_list::Entry;

const FIRST_WAL: &str = "0000000000000000-0000000000000000.wal";
/// etcd's codes for the types of WAL records that this module reads.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
/// A limit far above the size of any record in a freshly restored WAL.
const MAX_RECORD_BYTES: u64 = 1 << 20;
const HAS_SERVED: &str = "etcd has served from this directory, so the latest writes may be only in the WAL";

#[derive(Message)]
struct WalRecord {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

#[derive(Message)]
struct RaftEntry {
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

#[derive(Message)]
struct ConfChange {
    #[prost(bytes = "vec", tag = "4")]
    context: Vec<u8>,
}

#[derive(Deserialize)]
struct AddedMember {
    id: u64,
    /// Absent in the JSON if the member has never started.
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// Parses the JSON in which etcd stores a member's ID, name and peer URLs.
fn parse_member(json: &[u8]) -> Result<Entry> {
    let AddedMember { id, name, peer_urls } = serde_json::from_slice(json)?;
    ensure!(!peer_urls.is_empty(), "a member in etcd's member list has no peer URL");
    Ok(Entry { id, name, peer_urls, ..Entry::default() })
}

fn has_files(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut files) => files.next().is_some(),
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

/// The directory with the WAL, which is normally `member/wal`. `flag` is the value of `--wal-dir`.
/// That directory is used instead if it exists and `member/wal` has no files.
fn wal_directory(member: &Path, flag: Option<&str>) -> PathBuf {
    let usual = member.join("wal");
    flag.map(PathBuf::from).filter(|wal| wal.exists() && !has_files(&usual)).unwrap_or(usual)
}

/// The contents of a `member` directory that `etcdutl snapshot restore` has created.
#[derive(Debug, Default)]
pub(crate) struct RestoredMember {
    pub(crate) database: PathBuf,
    /// The database file's size and modification time. They distinguish this restore from any
    /// other, even from one of the same snapshot.
    pub(crate) fingerprint: String,
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    /// The members of the restored cluster. Their `number` fields aren't assigned yet.
    pub(crate) members: Vec<Entry>,
}

impl RestoredMember {
    /// Reads the directory `member`. `wal` is the value of `--wal-dir`. Returns `None` if the
    /// directory has none of etcd's files. Fails if it has some, but they aren't a fresh restore.
    pub(crate) fn read(member: &Path, wal: Option<&str>) -> Result<Option<RestoredMember>> {
        if !["snap", "wal", "member"].into_iter().any(|name| has_files(&member.join(name))) {
            return Ok(None);
        }

        let restored = RestoredMember::read_files(member, &wal_directory(member, wal));
        restored.map(Some).map_err(|why| {
            let text = format!(
                "cannot load etcd's files in {}: {why:#}. Nothing was changed.\n\
                 hint: take a snapshot of the running etcd with `etcdctl snapshot save FILE`. Then, on each member, \
                 move the data directory away and recreate it with `etcdutl snapshot restore FILE --data-dir DIR \
                 --name ... --initial-cluster ... --initial-advertise-peer-urls ...`",
                member.display()
            );
            Failure::data(text).into()
        })
    }

    /// Reads the IDs and the members from a directory that etcd has served from, or still serves
    /// from. `--check-config` uses them to predict the result of a restore with the same members.
    /// The other fields of the result are empty.
    pub(super) fn predict(member: &Path, wal: Option<&str>) -> Result<RestoredMember> {
        let Metadata { member_id, cluster_id } =
            read_ids(&wal_directory(member, wal)).context("cannot read etcd's WAL")?;
        let listed = etcd_members(&member.join("snap/db")).context("snap/db")?;
        let members = listed.iter().map(|json| parse_member(json)).collect::<Result<Vec<_>>>()?;

        ensure!(members.iter().any(|it| it.id == member_id), "snap/db doesn't list this member");
        Ok(RestoredMember { cluster_id, member_id, members, ..RestoredMember::default() })
    }

    fn read_files(member: &Path, wal: &Path) -> Result<RestoredMember> {
        ensure!(
            !member.join("member").exists(),
            "found `member/member`; the restored `member` directory was probably moved into the old one instead of replacing it"
        );
        let database = member.join("snap/db");
        let file = fs::metadata(&database).context("snap/db")?;
        let fingerprint = format!("{} bytes at {}.{}", file.len(), file.mtime(), file.mtime_nsec());
        let mut restored = RestoredMember { database, fingerprint, ..RestoredMember::default() };

        for file in fs::read_dir(wal).with_context(|| wal.display().to_string())? {
            let path = file?.path();
            ensure!(path.extension() != Some("wal".as_ref()) || path.ends_with(FIRST_WAL), HAS_SERVED);
        }

        let mut input = BufReader::new(File::open(wal.join(FIRST_WAL)).context("cannot read etcd's WAL")?);
        while let Some(record) = next_record(&mut input)? {
            if record.kind == METADATA {
                Metadata { member_id: restored.member_id, cluster_id: restored.cluster_id } =
                    Metadata::decode(&*record.data)?;
            } else if record.kind == ENTRY {
                let entry = RaftEntry::decode(&*record.data)?;

                // A restore writes only entries of term 1. A later term proves that etcd has held
                // an election.
                ensure!(entry.term == 1, HAS_SERVED);
                restored.members.push(parse_member(&ConfChange::decode(&*entry.data)?.context)?);
            }
        }

        // A restore writes an entry for this member. If there is none, etcd itself has created the
        // WAL, when this member joined a running cluster.
        ensure!(restored.members.iter().any(|member| member.id == restored.member_id), HAS_SERVED);
        Ok(restored)
    }
}

/// Reads the member ID and the cluster ID, with which every file of a WAL begins. This uses the
/// newest file, because a running etcd may delete the older ones at any moment.
fn read_ids(wal: &Path) -> Result<Metadata> {
    let files = fs::read_dir(wal)?.flatten().map(|file| file.path());
    let newest = files.filter(|path| path.extension() == Some("wal".as_ref())).max();
    let mut input = BufReader::new(File::open(newest.context("the WAL directory has no .wal file")?)?);
    loop {
        let record = next_record(&mut input)?.context("the WAL has no member ID")?;
        if record.kind == METADATA {
            return Ok(Metadata::decode(&*record.data)?);
        }
    }
}

/// Reads the next record of a WAL file, or returns `None` at the end. Each record has an 8-byte
/// header, and is followed by padding. The header's first 7 bytes are the record's length. The low
/// 3 bits of its last byte are the padding's length.
fn next_record(input: &mut impl Read) -> Result<Option<WalRecord>> {
    let mut head = [0; 8];
    match input.read_exact(&mut head) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }

    let padding = usize::from(std::mem::take(&mut head[7]) & 7);
    let length = u64::from_le_bytes(head);
    if length == 0 {
        return Ok(None);
    }

    ensure!(length <= MAX_RECORD_BYTES, "etcd's WAL is corrupt, or {HAS_SERVED}");
    let mut frame = vec![0; length as usize + padding];
    input.read_exact(&mut frame).context("etcd's WAL is truncated")?;
    Ok(Some(WalRecord::decode(&frame[..length as usize]).context("etcd's WAL is corrupt")?))
}
