//! Backups: the whole state of a running cluster at one slot, in one file with checksums.
//!
//! The cluster keeps taking writes, because the learner retains a snapshot of its state during the
//! transfer. The content is verified as it arrives, including its digest and totals. A file gets
//! its name only once it is complete and synced, so a backup is atomic whatever goes wrong. An
//! unfinished backup in a stream has no end mark. A backup contains all keys, leases and users. It
//! also contains the sessions with their cached replies, which aren't restored, because sessions
//! belong to one log.

mod reader;
mod snapshot_transfer;
mod target;

use std::path::PathBuf;
use std::time::Duration;

use synod_protocol::{Cluster, LearnerId, Slot};
use synod_store::{SnapshotError, SnapshotReader, SnapshotSummary};
use tokio::time::{Instant, sleep};

use crate::chunk_fetcher::ChunkFetcher;
pub use crate::compat::backup_aliases::*;
use crate::rpc::RpcError;
pub use reader::{ReadError, Reader, Verified, verify};
use snapshot_transfer::{ChunkError, ChunkOutcome, NextStep, SnapshotTransfer};
pub use target::Target;
pub(crate) use target::sync_directory;

/// Timeout for one chunk. It is shorter than the time after which a learner drops an idle snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause before all learners are asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A description of a finished backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    /// A summary of its content.
    pub summary: SnapshotSummary,
    /// Its size in bytes.
    pub bytes: u64,
    /// The checksum at its end, which identifies it.
    pub checksum: u64,
}

/// Why no backup was made.
#[derive(Debug, thiserror::Error)]
pub enum BackUpError {
    /// The file exists.
    #[error("{0} exists: nothing was done; name another file, or replace it with --force")]
    Exists(PathBuf),
    /// The path exists, but isn't a regular file.
    #[error("{path} is a {kind}: nothing was done; name a file, or `-` for standard output")]
    NoFile {
        /// The path.
        path: PathBuf,
        /// The type of what is there, such as `directory`.
        kind: &'static str,
    },
    /// The file can't be written.
    #[error("{path} can't be written: {error}; no backup was made")]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// Writing to the stream failed.
    #[error(
        "the backup can't be written: {0}; the part that was written has no end mark, and `synod restore` refuses it"
    )]
    Stream(std::io::Error),
    /// The transfer must restart, but a stream can't be rewound.
    #[error(
        "no learner has the rest of this snapshot: the part that was written has no end mark, and `synod restore` refuses it; run this again, or name a \
         file: a file can be written anew"
    )]
    Cut,
    /// The cluster file belongs to another cluster.
    #[error("{0}")]
    Mismatch(#[source] RpcError),
    /// No learner sent a whole snapshot.
    #[error(
        "no learner gives a whole snapshot ({0}); no backup was made, and the cluster is as it was; see with `synod status` which learners are \
         up, then run this again"
    )]
    NoLearner(String),
    /// A backup is being restored into the cluster.
    #[error(
        "a backup is being restored into this cluster, so its state isn't complete; no backup was made; finish the restore first"
    )]
    Restoring,
}

/// Writes the state of `cluster` at `min_slot` or later to `target`. `report` gets progress lines.
pub async fn back_up(
    cluster: &Cluster,
    mut target: Target,
    min_slot: Slot,
    mut report: impl FnMut(&str),
) -> Result<BackupInfo, BackUpError> {
    let learners: Vec<LearnerId> = cluster.learners.keys().chain(cluster.observers.keys()).copied().collect();
    let mut transfer = SnapshotTransfer::new(learners.len(), min_slot);
    let mut fetcher = ChunkFetcher::new(learners, usize::from(rand::random::<u16>()), CHUNK_TIMEOUT);
    let (mut contents, mut keys, mut bytes) = (SnapshotReader::new(), 0_u64, 0_u64);
    let mut reported_at = Instant::now();
    loop {
        let learner = fetcher.learner();
        let next = match fetcher.fetch(cluster, &mut transfer).await {
            Ok((chunk, outcome)) => match contents.read_chunk(&chunk.bytes) {
                Ok(records) => {
                    target.chunk(&chunk.bytes)?;
                    keys += records.len() as u64;
                    bytes += chunk.bytes.len() as u64;
                    if reported_at.elapsed() >= PROGRESS_INTERVAL {
                        reported_at = Instant::now();
                        let slot = chunk.slot;
                        report(&format!("slot {slot} from {learner}: {keys} keys, {bytes} bytes so far"));
                    }
                    if outcome != ChunkOutcome::Last {
                        continue;
                    }
                    match std::mem::take(&mut contents).finish() {
                        Ok(summary) if summary.restoring => return Err(BackUpError::Restoring),
                        Ok(summary) => {
                            let (bytes, checksum) = target.finish()?;
                            return Ok(BackupInfo { summary, bytes, checksum });
                        }
                        Err(error) => discard_snapshot(&mut transfer, learner, &error, &mut report),
                    }
                }
                Err(error) => discard_snapshot(&mut transfer, learner, &error, &mut report),
            },
            Err(failure) => {
                fetcher.fail_over();
                let next = transfer.on_failure();
                report(&format!("{learner}: {failure}"));
                if next == NextStep::GiveUp {
                    return Err(match failure {
                        ChunkError::Rpc(error) if error.is_mismatch() => BackUpError::Mismatch(error),
                        failure => BackUpError::NoLearner(format!("{learner}: {failure}")),
                    });
                }
                next
            }
        };
        match next {
            NextStep::Retry => {}
            NextStep::RetryLater => sleep(RETRY_INTERVAL).await,
            NextStep::Restart => {
                report("restarts the transfer with a new snapshot");
                target.restart()?;
                (contents, keys, bytes) = (SnapshotReader::new(), 0, 0);
            }
            NextStep::GiveUp => {
                return Err(BackUpError::NoLearner("their snapshots can't be used".into()));
            }
        }
    }
}

/// Reports an invalid snapshot, and restarts the transfer.
fn discard_snapshot(
    transfer: &mut SnapshotTransfer,
    learner: LearnerId,
    error: &SnapshotError,
    report: &mut impl FnMut(&str),
) -> NextStep {
    report(&format!("the snapshot of {learner} can't be used: {error}"));
    transfer.restart()
}
