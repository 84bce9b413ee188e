//! Reads the records of a backup in key order, and verifies its checksums and totals. The backup
//! may also be a [snapshot of etcd](super::etcd_snapshot). Either kind of file may be compressed
//! with gzip.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use synod_admin::snapshot::GatewayFacts;
use synod_protocol::command::Record;
use synod_protocol::rights::{EtcdPassword, Rights};
use synod_protocol::{ClusterId, LeaseId, Lineage, Slot, wire};
use synod_store::history::Replay;
use synod_store::{
    BackupError, BackupReader, SnapshotError, SnapshotOrigin, SnapshotReader, SnapshotSummary,
};

use super::bbolt::{SIGNATURE_BYTES, is_bbolt};
use super::etcd_snapshot::{EtcdSnapshot, EtcdState, Flaw};
use crate::report::Level;

/// Why a backup can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file can't be opened.
    #[error("can't be opened: {0}")]
    Open(io::Error),
    /// The file is corrupt, or reading it has failed.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The checksums match, but the content is invalid.
    #[error("the chunk at byte {offset} is invalid: {error}; use another backup")]
    Content {
        /// The byte offset at which the chunk begins.
        offset: u64,
        /// The defect in the chunk.
        error: SnapshotError,
    },
    /// Another backup was being restored when this one was made.
    #[error(
        "this backup is incomplete, because it was taken while another backup was being restored; use that other backup"
    )]
    Restoring,
}

/// A description of a backup that has passed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verified {
    /// A summary of the backup's content.
    pub summary: SnapshotSummary,
    /// The size of the file in bytes.
    pub bytes: u64,
    /// The checksum at the end of the file, which identifies the backup.
    pub checksum: u64,
    /// The length of the longest key, in bytes.
    pub longest_key: u64,
    /// The length of the longest value, in bytes.
    pub longest_value: u64,
}

/// A reader that decompresses its input if the input is compressed with gzip.
#[derive(Debug)]
pub struct Unpacked<R>(Packing<R>);

#[derive(Debug)]
enum Packing<R> {
    Plain(BufReader<R>),
    Gzip(Box<MultiGzDecoder<BufReader<R>>>),
}

impl<R: Read> Unpacked<R> {
    /// Begins to read `input`.
    pub fn new(input: R) -> io::Result<Unpacked<R>> {
        const GZIP_FIRST_BYTE: u8 = 0x1f;
        let mut input = BufReader::new(input);
        if input.fill_buf()?.first() == Some(&GZIP_FIRST_BYTE) {
            return Ok(Unpacked(Packing::Gzip(MultiGzDecoder::new(input).into())));
        }
        Ok(Unpacked(Packing::Plain(input)))
    }
}

impl<R: Read> Read for Unpacked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Packing::Plain(input) => input.read(buffer),
            Packing::Gzip(input) => input.read(buffer).map_err(|error| {
                io::Error::new(error.kind(), format!("gzip: {error}; use another copy of it"))
            }),
        }
    }
}

/// The first bytes of a file, which were read to detect its format, followed by the rest.
type Peeked<R> = Chain<Cursor<Vec<u8>>, Unpacked<R>>;

#[derive(Debug)]
enum Input<R> {
    Backup(Box<BackupReader<Peeked<R>>>),
    Etcd(Box<EtcdSnapshot>),
}

/// Reads a backup from its beginning.
#[derive(Debug)]
pub struct Reader<R> {
    input: Input<R>,
    /// The parser of a Synod backup's chunks. It stays empty for an etcd snapshot.
    contents: SnapshotReader,
    /// The archived changes to apply on top of the backup.
    replay: Option<Replay>,
    keys: u64,
    longest_key: u64,
    longest_value: u64,
}

/// Copies a stream into an anonymous temporary file, so that the data can be read twice or out of
/// order.
pub fn spool(input: impl Read) -> io::Result<File> {
    let no_space = |error: io::Error| {
        let folder = std::env::temp_dir();
        let advice = "set TMPDIR to a directory with enough free space, or pass an uncompressed file";
        io::Error::new(
            error.kind(),
            format!("cannot copy the compressed or piped input to {}: {error}; {advice}", folder.display()),
        )
    };
    let mut file = tempfile::tempfile().map_err(no_space)?;
    match io::copy(&mut BufReader::with_capacity(1 << 20, input), &mut file) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(no_space(error)),
        copied => copied.map(|_| file),
    }
}

impl Reader<File> {
    /// Begins to read the file `path`: a backup, or a snapshot of etcd.
    pub fn open(path: &Path) -> Result<Reader<File>, ReadError> {
        Reader::of_file(File::open(path).map_err(ReadError::Open)?)
    }

    /// Like [`Reader::open`], but for an open file that is positioned at its start.
    pub fn of_file(file: File) -> Result<Reader<File>, ReadError> {
        let mut start = [0; SIGNATURE_BYTES];
        if file.read_exact_at(&mut start, 0).is_err() || !is_bbolt(&start) {
            return Reader::new(file);
        }
        Ok(Reader::of(Input::Etcd(EtcdSnapshot::open(file).map_err(BackupError::Io)?.into())))
    }
}

impl<R: Read> Reader<R> {
    /// Begins to read a backup from `input`.
    pub fn new(input: R) -> Result<Reader<R>, ReadError> {
        let mut input = Unpacked::new(input).map_err(BackupError::Io)?;
        let mut start = Vec::new();
        input.by_ref().take(SIGNATURE_BYTES as u64).read_to_end(&mut start).map_err(BackupError::Io)?;

        if is_bbolt(&start) {
            // bbolt's pages are read out of order, so copy the stream into a file first.
            let snapshot = spool(Cursor::new(start).chain(input)).and_then(EtcdSnapshot::open);
            return Ok(Reader::of(Input::Etcd(snapshot.map_err(BackupError::Io)?.into())));
        }
        Ok(Reader::of(Input::Backup(BackupReader::new(Cursor::new(start).chain(input))?.into())))
    }

    fn of(input: Input<R>) -> Reader<R> {
        Reader {
            input,
            contents: SnapshotReader::new(),
            replay: None,
            keys: 0,
            longest_key: 0,
            longest_value: 0,
        }
    }

    fn etcd(&self) -> Option<&EtcdState> {
        if let Input::Etcd(snapshot) = &self.input { Some(snapshot.state()) } else { None }
    }

    fn facts(&self) -> Option<&GatewayFacts> {
        self.etcd()?.facts.as_ref()
    }

    /// Approximately how many revisions `etcdutl snapshot restore --bump-revision` has added to an
    /// etcd file.
    pub(crate) fn bump(&self) -> u64 {
        self.etcd().map_or(0, EtcdState::bump)
    }

    /// The reasons why the file is known to be incomplete. They are known once it is open.
    pub fn flaws(&self) -> &[Flaw] {
        self.etcd().map_or(&[], |state| &state.flaws)
    }

    /// The additional bcrypt hashes of users' passwords, which snapshots in etcd's format need.
    /// They are known before the first record is returned.
    pub fn etcd_passwords(&self) -> Vec<EtcdPassword> {
        self.etcd().map_or_else(|| self.contents.etcd_passwords(), |state| state.etcd_passwords.clone())
    }

    /// The Raft term of an etcd snapshot, or 0 if the snapshot has none. Returns `None` for a Synod
    /// backup.
    pub fn etcd_term(&self) -> Option<u64> {
        self.etcd().map(|state| state.term)
    }

    /// Messages about the file for the operator. The list is complete after the last chunk.
    pub fn notes(&self) -> Vec<String> {
        let flaws = self.flaws().iter().map(|flaw| (Level::Warning, flaw.to_string()));
        self.leveled_notes().into_iter().chain(flaws).map(|(level, note)| level.worded(&note)).collect()
    }

    pub(crate) fn leveled_notes(&self) -> Vec<(Level, String)> {
        let Some(EtcdState { revision, leases, rights, notes, .. }) = self.etcd() else {
            return Vec::new();
        };

        let contents = format!(
            "etcd's state at its revision {}, with {} leases, {} users and {} roles; authentication is {}",
            revision.next(),
            leases.len(),
            rights.users.len(),
            rights.roles.len(),
            if rights.login { "on" } else { "off" }
        );
        std::iter::once((Level::Info, contents)).chain(notes.iter().cloned()).collect()
    }

    /// Applies the archived changes in `replay`, if any, on top of the backup.
    #[must_use]
    pub fn with_replay(self, replay: Option<Replay>) -> Reader<R> {
        Reader { replay, ..self }
    }

    /// Returns the records of the next chunk, which may be empty, or `None` after the last chunk.
    pub fn records(&mut self) -> Result<Option<Vec<(Bytes, Record)>>, ReadError> {
        let mut records = match &mut self.input {
            Input::Backup(reader) => {
                let offset = reader.offset();
                let records = reader.chunk()?.map(|chunk| self.contents.read_chunk(&chunk)).transpose();
                records.map_err(|error| ReadError::Content { offset, error })?
            }
            Input::Etcd(snapshot) => snapshot.records().map_err(BackupError::Io)?,
        };
        if let Some(replay) = &mut self.replay {
            records = replay.merge_records(records);
        }

        let Some(records) = records else { return Ok(None) };
        self.keys += records.len() as u64;
        for (key, record) in &records {
            self.longest_key = self.longest_key.max(key.len() as u64);
            self.longest_value = self.longest_value.max(record.value.len() as u64);
        }
        Ok(Some(records))
    }

    /// The storage quota in bytes. It is known before the first record is returned.
    pub fn total_bytes(&self) -> Option<u64> {
        self.facts().map_or(self.contents.quota_bytes(), |facts| facts.quota_bytes)
    }

    /// The limit on the size of a value in bytes, if an operator had raised it above the cluster's
    /// initial limit, and otherwise 0. It is known before the first record is returned.
    pub fn raised_value_bytes(&self) -> u64 {
        let own = self.etcd().map_or(self.contents.raised_value_bytes(), |state| state.raised_value_bytes);
        own.max(self.replay.as_ref().map_or(0, Replay::raised_value_bytes))
    }

    /// Where the backup comes from. It is known before the first record is returned.
    pub fn origin(&self) -> SnapshotOrigin {
        let mut origin = self.contents.origin();
        origin.lacks_sessions |= self.etcd().is_some();
        // If `etcdutl` has bumped the revision, the state is no longer one that the original
        // cluster had at any slot. So don't name that cluster as the origin.
        if let (Some(facts), 0) = (self.facts(), self.bump()) {
            origin.cluster_id = facts.cluster;
            origin.cluster = facts.cluster.map(|id| id.0 as u32);
        }
        origin
    }

    /// The source from which the backup's cluster was restored or recovered. It is known before the
    /// first record is returned.
    pub fn lineage(&self) -> Option<Lineage> {
        self.contents.lineage().or_else(|| Lineage::decode(self.facts()?.lineage.as_ref()?))
    }

    /// Up to two cluster IDs: the cluster that the backup was taken from, and then the cluster from
    /// which that one was restored or recovered. Unknown IDs are left out. Unlike `origin`, this
    /// names the cluster even if `etcdutl` has bumped the revision.
    pub fn sources(&self) -> Vec<ClusterId> {
        let own = self.facts().map_or(self.contents.origin().cluster_id, |facts| facts.cluster);
        own.into_iter().chain(self.lineage().and_then(|lineage| lineage.source)).collect()
    }

    /// Whether the backup's cluster began with a restore. Backups record this from cluster version
    /// 3 on. It is known before the first record is returned.
    pub fn is_restored(&self) -> bool {
        self.contents.is_restored() || self.facts().is_some_and(|facts| facts.lineage.is_some())
    }

    /// The backup's slot, and the time of that slot in microseconds since 1970. Backups record the
    /// time from cluster version 3 on. Both are known before the first record is returned.
    pub fn moment(&self) -> (Slot, Option<u64>) {
        (
            self.contents.applied().or(self.facts().map(|facts| facts.slot)).unwrap_or_default(),
            self.contents.time_us(),
        )
    }

    /// The users and roles. They are known before the first record is returned.
    pub fn rights(&self) -> &Rights {
        let own = self.etcd().map_or(self.contents.rights(), |state| &state.rights);
        self.replay.as_ref().map_or(own, |replay| &replay.rights)
    }

    /// Each lease with its time to live in milliseconds. The leases are known before the first
    /// record is returned.
    pub fn leases(&self) -> BTreeMap<LeaseId, u64> {
        let own = || self.etcd().map_or_else(|| self.contents.leases(), |state| state.leases.clone());
        self.replay.as_ref().map_or_else(own, |replay| replay.leases.clone())
    }

    /// Verifies the totals. Call it after the last chunk.
    pub fn finish(self) -> Result<Verified, ReadError> {
        let (applied, _) = self.moment();
        let Reader { input, contents, replay, keys, longest_key, longest_value } = self;
        let (mut summary, bytes, mut checksum) = match input {
            Input::Backup(reader) => {
                let summary = contents
                    .finish()
                    .map_err(|error| ReadError::Content { offset: reader.offset(), error })?;
                (summary, reader.offset(), reader.checksum())
            }
            Input::Etcd(snapshot) => {
                let EtcdState { revision, bytes, checksum, .. } = *snapshot.state();
                (SnapshotSummary { applied, chain: 0, revision, keys, restoring: false }, bytes, checksum)
            }
        };

        if summary.restoring {
            return Err(ReadError::Restoring);
        }

        if let Some(Replay { reached, leases, .. }) = replay {
            (summary.keys, summary.revision) = (keys, reached.revision);
            checksum = wire::hash_of(&(checksum, reached.revision, leases)) as u64;
        }
        Ok(Verified { summary, bytes, checksum, longest_key, longest_value })
    }
}

/// Reads and verifies a whole backup.
pub fn verify(input: impl Read) -> Result<Verified, ReadError> {
    let mut reader = Reader::new(input)?;
    while reader.records()?.is_some() {}
    reader.finish()
}
