//! Backups: the whole state of a running cluster at one slot, in one file with checksums.
//!
//! The cluster goes on with writes, since a learner keeps an image of its state while that is
//! fetched. The content is checked as it comes, down to its digest and totals. A file gets its name
//! only once it is whole and synced. So there is a whole backup or none, whatever goes wrong. An
//! unfinished backup in a stream has no end mark. A backup has all keys, leases and users. It
//! also has the sessions with their kept replies, which aren't restored: sessions belong to one
//! log.

mod fetching;
mod reading;
mod target;

use std::path::PathBuf;
use std::time::Duration;

use synod_protocol::message::{Message, NoSnapshot, SnapshotChunk, ToClient, ToLearner};
use synod_protocol::{Cluster, LearnerId, Slot};
use synod_store::{Contents, ImageError, Summary};
use tokio::time::{Instant, sleep};

use crate::ask::{self, AskError, Conversation};
use fetching::{Fetching, Next, Took};
pub use reading::{ReadError, Reading, Verified, verify};
pub use target::Target;
pub(crate) use target::sync_directory;

/// Longest time for one chunk. Shorter than the time after which a learner drops an image that
/// nobody fetches.
const ANSWER: Duration = Duration::from_secs(4);
/// Pause before all learners are asked again.
const PAUSE: Duration = Duration::from_millis(500);
/// Time between two lines about the progress.
const TELL: Duration = Duration::from_secs(1);

/// A backup that was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Made {
    /// A summary of its content.
    pub summary: Summary,
    /// Its bytes.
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
    /// There is something else than a file under this name.
    #[error("{path} is a {kind}: nothing was done; name a file, or `-` for standard output")]
    NoFile {
        /// The name.
        path: PathBuf,
        /// What it is.
        kind: &'static str,
    },
    /// The file can't be written.
    #[error("{path} can't be written: {error}; no backup was made")]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        error: std::io::Error,
    },
    /// Writing to the stream failed.
    #[error(
        "the backup can't be written: {0}; the part that was written has no end mark, and `synod restore` refuses it"
    )]
    Stream(std::io::Error),
    /// The transfer must start over, but a stream can't be written anew.
    #[error(
        "no learner has the rest of this snapshot: the part that was written has no end mark, and `synod restore` refuses it; run this again, or name a \
         file: a file can be written anew"
    )]
    Cut,
    /// The cluster file is another cluster's.
    #[error("{0}")]
    Mismatch(#[source] AskError),
    /// No learner gave a whole snapshot.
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

/// Why a learner didn't give the next chunk.
#[derive(Debug, thiserror::Error)]
enum Trouble {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error("has no such snapshot, it has applied slot {0}")]
    NoSnapshot(Slot),
    #[error("sent a damaged chunk")]
    Damaged,
}

/// Writes the state of `cluster` at slot `least` or later to `target`. `report` gets lines about
/// the progress.
pub async fn back_up(
    cluster: &Cluster,
    mut target: Target,
    least: Slot,
    mut report: impl FnMut(&str),
) -> Result<Made, BackUpError> {
    let learners: Vec<LearnerId> = cluster.learners.keys().chain(cluster.observers.keys()).copied().collect();
    let mut fetching = Fetching::new(learners, usize::from(rand::random::<u16>()), least);
    let (mut contents, mut keys, mut bytes) = (Contents::new(), 0_u64, 0_u64);
    let (mut conversation, mut told) = (None, Instant::now());
    loop {
        let whom = fetching.whom();
        let next = match chunk(cluster, &mut fetching, &mut conversation).await {
            Ok((chunk, took)) => match contents.take(&chunk.bytes) {
                Ok(records) => {
                    target.chunk(&chunk.bytes)?;
                    keys += records.len() as u64;
                    bytes += chunk.bytes.len() as u64;
                    if told.elapsed() >= TELL {
                        told = Instant::now();
                        let slot = chunk.slot;
                        report(&format!("slot {slot} from {whom}: {keys} keys, {bytes} bytes so far"));
                    }
                    if took != Took::Last {
                        continue;
                    }
                    match std::mem::take(&mut contents).finish() {
                        Ok(summary) if summary.restoring => return Err(BackUpError::Restoring),
                        Ok(summary) => {
                            let (bytes, checksum) = target.finish()?;
                            return Ok(Made { summary, bytes, checksum });
                        }
                        Err(error) => unusable(&mut fetching, whom, &error, &mut report),
                    }
                }
                Err(error) => unusable(&mut fetching, whom, &error, &mut report),
            },
            Err(trouble) => {
                conversation = None;
                let next = fetching.on_trouble();
                report(&format!("{whom}: {trouble}"));
                if next == Next::GiveUp {
                    return Err(match trouble {
                        Trouble::Ask(error) if error.is_mismatch() => BackUpError::Mismatch(error),
                        trouble => BackUpError::NoLearner(format!("{whom}: {trouble}")),
                    });
                }
                next
            }
        };
        match next {
            Next::Ask => {}
            Next::AskLater => sleep(PAUSE).await,
            Next::StartOver => {
                report("starts over with a new snapshot");
                target.start_over()?;
                (contents, keys, bytes) = (Contents::new(), 0, 0);
            }
            Next::GiveUp => {
                return Err(BackUpError::NoLearner("their snapshots can't be used".into()));
            }
        }
    }
}

/// The snapshot can't be used: throws it away.
fn unusable(
    fetching: &mut Fetching,
    whom: LearnerId,
    error: &ImageError,
    report: &mut impl FnMut(&str),
) -> Next {
    report(&format!("the snapshot of {whom} can't be used: {error}"));
    fetching.start_over()
}

/// Asks the present learner for the next chunk.
async fn chunk(
    cluster: &Cluster,
    fetching: &mut Fetching,
    conversation: &mut Option<Conversation>,
) -> Result<(SnapshotChunk, Took), Trouble> {
    let whom = fetching.whom();
    let conversation = match conversation {
        Some(conversation) => conversation,
        None => conversation.insert(ask::begin(cluster, whom.into(), ANSWER).await?),
    };
    let request = fetching.request();
    let slot = request.slot;
    let message = Message::Learner(ToLearner::SnapshotFetch(request));
    let taken = conversation.ask(&message, |answer| match answer {
        ToClient::SnapshotChunk(chunk) => match fetching.on_chunk(&chunk) {
            Took::Stale => None,
            Took::Damaged => Some(Err(Trouble::Damaged)),
            took @ (Took::Part | Took::Last) => Some(Ok((chunk, took))),
        },
        ToClient::NoSnapshot(NoSnapshot { slot: asked, applied }) if asked == slot => {
            Some(Err(Trouble::NoSnapshot(applied)))
        }
        other => ask::ignore_unasked(&other),
    });
    taken.await?
}
