//! Fetches *keyless snapshots*, and stores them in an archive. A keyless snapshot is a learner's
//! state without the keys.
//!
//! An archive's changes lack some parts of the state: sessions, lease renewals, lease owners, the
//! storage quota, the cluster version and the state hash. An ordinary restore doesn't need them.
//! But a disaster recovery goes on past the archive's end, by executing the commands in the
//! surviving acceptors' votes. It needs those parts to get exactly the same results as the learners
//! did.
//!
//! The archiver fetches a keyless snapshot about once a second, and holds it until the archived
//! changes have reached the snapshot's slot. Then it saves the snapshot as a `.state` file, beside
//! the file to which it appends the changes.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use synod_admin::ScopedCluster;
use synod_admin::rpc::{Connection, STATUS_TIMEOUT};
use synod_link::Received;
use synod_protocol::{ClusterId, Control, LearnerId, Slot};
use synod_store::{BackupReader, BackupWriter, SnapshotReader};
use tokio::time::Instant;

use super::files::UNFINISHED;

/// The shortest time between two snapshots.
const INTERVAL: Duration = Duration::from_secs(1);
/// Large snapshots are fetched less often, so that they use at most this many bytes per second.
const BYTES_PER_S: u32 = 64 << 10;
/// The time between the starts of two fetches is at least the duration of a fetch multiplied by
/// this factor. On a slow link, that leaves most of the bandwidth for archiving the changes.
const PAUSE_FACTOR: u32 = 10;

/// A verified snapshot of a learner's state without the keys.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeylessState {
    /// The last slot that the state includes.
    pub slot: Slot,
    /// The storage quota in bytes.
    pub quota_bytes: Option<u64>,
    /// The snapshot's encoded chunks.
    pub chunks: Vec<Bytes>,
}

impl KeylessState {
    fn verify(chunks: Vec<Bytes>) -> Option<KeylessState> {
        let mut reader = SnapshotReader::keyless();
        chunks.iter().try_for_each(|chunk| reader.read_chunk(chunk).map(drop)).ok()?;
        let quota_bytes = reader.quota_bytes();
        Some(KeylessState { slot: reader.finish().ok()?.applied, quota_bytes, chunks })
    }

    /// Reads a `.state` file. Returns `None` if the file is corrupt or can't be read.
    pub(super) fn read(path: &Path) -> Option<KeylessState> {
        let mut reader = BackupReader::new(BufReader::new(File::open(path).ok()?)).ok()?;
        let chunks: Result<_, _> = std::iter::from_fn(|| reader.chunk().transpose()).collect();
        KeylessState::verify(chunks.ok()?)
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let unfinished = path.with_file_name(format!("{UNFINISHED}state"));
        let mut options = File::options();
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut writer =
            BackupWriter::new(options.write(true).create(true).truncate(true).open(&unfinished)?)?;
        self.chunks.iter().try_for_each(|chunk| writer.chunk(chunk))?;
        writer.finish()?.0.sync_data()?;
        fs::rename(unfinished, path)
    }
}

/// Fetches keyless snapshots, and keeps the last one until it is saved.
#[derive(Debug)]
pub(super) struct KeylessFetcher {
    connection: Option<Connection>,
    due_at: Instant,
    unsaved: Option<KeylessState>,
    saved_slot: Slot,
}

impl KeylessFetcher {
    pub(super) fn new() -> KeylessFetcher {
        KeylessFetcher { connection: None, due_at: Instant::now(), unsaved: None, saved_slot: Slot::ZERO }
    }

    pub(super) fn is_due(&self) -> bool {
        Instant::now() >= self.due_at
    }

    /// Requests a snapshot from `learner`. Failures are ignored, because a disaster recovery also
    /// works without the snapshot. It may then be unable to guarantee that its result matches the
    /// old cluster's state. Cancel-safe.
    pub(super) async fn fetch(&mut self, cluster: &ScopedCluster, id: ClusterId, learner: LearnerId) {
        let began = Instant::now();
        let state = self.request(cluster, id, learner).await.and_then(KeylessState::verify);
        let bytes: usize = state.iter().flat_map(|state| &state.chunks).map(Bytes::len).sum();
        let pause = (INTERVAL * bytes as u32 / BYTES_PER_S).max(began.elapsed() * PAUSE_FACTOR);
        self.due_at = began + pause.max(INTERVAL);
        self.unsaved = state.filter(|state| state.slot > self.saved_slot).or(self.unsaved.take());
    }

    async fn request(
        &mut self,
        cluster: &ScopedCluster,
        id: ClusterId,
        learner: LearnerId,
    ) -> Option<Vec<Bytes>> {
        let mut connection = match self.connection.take().filter(|known| known.peer() == learner.into()) {
            Some(known) => known,
            None => {
                let new = cluster.connect(learner.into(), STATUS_TIMEOUT).await.ok()?;
                (new.cluster() == Some(id)).then_some(new)?
            }
        };

        connection.push_control(&Control::AskKeylessState);
        let mut chunks = Vec::new();
        let mut has_more = true;
        while has_more {
            let reply = connection.receive(STATUS_TIMEOUT, |received| {
                let Received::Control(control, _) = received else { return None };
                if let Control::KeylessState(chunk, has_more) = *control {
                    Some((chunk, has_more))
                } else {
                    None
                }
            });
            let chunk;
            (chunk, has_more) = reply.await.ok()?;
            chunks.push(chunk);
        }

        self.connection = Some(connection);
        Some(chunks)
    }

    /// Writes the last snapshot to `path`, but only if the archived changes have reached the
    /// snapshot's slot. `next` is the first slot that the archive doesn't have completely.
    pub(super) fn save(&mut self, next: Slot, path: &Path) -> io::Result<()> {
        let Some(state) = self.unsaved.take_if(|state| state.slot < next) else { return Ok(()) };
        state.write(path)?;
        self.saved_slot = state.slot;
        Ok(())
    }
}
