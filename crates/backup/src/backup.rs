//! Backups: the whole state of a running cluster at one slot, in one file with checksums.
//!
//! The cluster keeps taking writes, because the learner retains a snapshot of its state during the
//! transfer. The content is verified as it arrives, including its digest and totals. A file gets
//! its name only once it is complete and synced, so a backup is atomic whatever goes wrong. An
//! unfinished backup in a stream has no end mark. A backup contains all keys, leases and users. It
//! also contains the sessions with their cached replies, which aren't restored, because sessions
//! belong to one log.

mod bbolt;
mod etcd_members;
mod etcd_rights;
mod etcd_snapshot;
mod reader;
mod target;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use synod_admin::ScopedCluster;
use synod_admin::chunk_fetcher::Rejected;
use synod_admin::rpc::RpcError;
use synod_admin::snapshot::{ChunkReply, SnapshotTransfer};
use synod_admin::waiter::Waiter;
use synod_client::{CallError, Client};
use synod_link::LinkError;
use synod_link::host;
use synod_protocol::message::Consistency;
use synod_protocol::{Cluster, LearnerId, Revision, Slot, Stage};
use synod_store::{SnapshotReader, SnapshotSummary};
use tokio::time::Instant;

use crate::source::{Source, describe_lag};
pub use etcd_members::etcd_members;
pub use etcd_snapshot::Flaw;
pub use reader::{ReadError, Reader, Unpacked, Verified, spool, verify};
pub use target::{Target, sync_directory};

/// How many snapshots are tried before a backup gives up.
const MAX_ATTEMPTS: u32 = 5;
/// A backup gives up after this time if no learner has ever answered it.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a file waits for the learner that has its snapshot, if another could start it anew.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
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
    #[error(
        "{0} already exists; no backup was made\nhint: choose another file, or pass --force to overwrite it"
    )]
    Exists(PathBuf),
    /// The path exists, but isn't a regular file.
    #[error(
        "{path} is a {kind}; no backup was made\nhint: give the path of a regular file, or `-` for standard output"
    )]
    NoFile {
        /// The path.
        path: PathBuf,
        /// The type of what is there, such as `directory`.
        kind: &'static str,
    },
    /// The file can't be written.
    #[error("cannot write {path}: {error}; no backup was made")]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// Writing to the stream failed.
    #[error("cannot write the backup: {0}. The output is incomplete, and `synod restore` will reject it")]
    Stream(io::Error),
    /// The transfer must restart, but a stream can't be rewound.
    #[error(
        "the backup was interrupted, and no learner has the rest of this snapshot. The output is incomplete, \
         and `synod restore` will reject it\n\
         hint: run the command again, preferably with a file as output, which lets it restart the transfer"
    )]
    Cut,
    /// The cluster file belongs to another cluster.
    #[error("{0}")]
    Mismatch(#[source] RpcError),
    /// No learner sent a whole snapshot. The text says why, and what to do.
    #[error("{0}")]
    NoLearner(String),
    /// A backup is being restored into the cluster.
    #[error(
        "no backup was made, because a backup is being restored into this cluster\nhint: finish the restore first"
    )]
    Restoring,
}

/// The advice if the learners are down, lag, or refuse this client.
const RETRY_ADVICE: &str = "run `synod status` to see which learners are up, then try again. Learners accept this request only \
 from operators, so in etcd mode, pass --cluster DATA_DIR/member/cluster.toml";
/// The advice if every learner that answers has a record that it can't read.
const UNREADABLE_ADVICE: &str = "if another learner is down, start it and try again. Otherwise, keep all data directories, and run \
 `synod admin recover` with an earlier backup or an archive";

fn no_learner(reason: &str, advice: &str) -> BackUpError {
    BackUpError::NoLearner(format!(
        "no backup was made, because no learner sent a complete snapshot ({reason})\nhint: {advice}"
    ))
}

/// Finds the current members of the client's cluster, and moves the client to the learner from
/// which a backup would come. A client alone finds them only through a proposer or a learner.
pub async fn attach(client: &Client) -> Located {
    let mut source = Source::new(&ScopedCluster::of(client.cluster()), None).for_backup();
    source.attach(client, Slot::FIRST).await;
    Located(source)
}

/// The learners that [`attach`] has found.
#[derive(Debug)]
pub struct Located(Source);

impl Located {
    /// Like [`back_up`], without the six round trips that it takes to find the learners.
    pub async fn back_up(
        self,
        target: Target,
        min_slot: Slot,
        report: impl FnMut(&str),
    ) -> Result<BackupInfo, BackUpError> {
        Download::new(self.0, min_slot, report).run(target, PROGRESS_INTERVAL).await
    }
}

/// Returns a slot at or after every write acknowledged so far, for [`back_up`].
pub async fn linearizable_slot(client: &Client) -> Result<Slot, CallError> {
    let slot = client.record("", Consistency::Linearizable).await?.slot;
    if slot > Slot::ZERO {
        return Ok(slot);
    }
    // This changes no key, but uses a slot: a cluster without any slot has no snapshot to send.
    client.compact(Revision::ZERO).await?;
    Ok(Slot::FIRST)
}

/// Writes the state of `cluster` at `min_slot` or later to `target`. With [`Slot::ZERO`], that is
/// the newest state of all learners that answer. `report` gets progress lines.
pub async fn back_up(
    cluster: &Cluster,
    target: Target,
    min_slot: Slot,
    report: impl FnMut(&str),
) -> Result<BackupInfo, BackUpError> {
    let source = Source::new(&ScopedCluster::of(cluster), None);
    Download::new(source, min_slot, report).run(target, PROGRESS_INTERVAL).await
}

/// The download of a snapshot into a backup.
pub(crate) struct Download<R> {
    source: Source,
    waiter: Waiter,
    min_slot: Slot,
    /// Whether any learner has answered a request for a chunk, or may still do so.
    has_contact: bool,
    report: R,
}

/// How the transfer of one snapshot has ended.
enum Attempt {
    Complete(SnapshotSummary),
    /// The snapshot of this learner is gone or invalid, for this reason.
    Lost(LearnerId, String),
}

impl<R: FnMut(&str)> Download<R> {
    pub(crate) fn new(source: Source, min_slot: Slot, report: R) -> Download<R> {
        let source = source.for_backup();
        let waiter = Waiter::default();
        Download { source, waiter, min_slot, has_contact: false, report }
    }

    /// Makes the backup, and reports its progress at this interval.
    pub(crate) async fn run(
        mut self,
        mut target: Target,
        interval: Duration,
    ) -> Result<BackupInfo, BackUpError> {
        if self.min_slot == Slot::ZERO {
            self.find_newest().await?;
        }

        let mut last_reason = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let attempt;
            (target, attempt) = self.transfer(target, interval).await?;
            match attempt {
                Attempt::Complete(summary) if summary.restoring => return Err(BackUpError::Restoring),
                Attempt::Complete(summary) => {
                    let (bytes, checksum) = target.finish()?;
                    return Ok(BackupInfo { summary, bytes, checksum });
                }
                Attempt::Lost(learner, reason) => {
                    (self.report)(&format!("the snapshot of {learner} can't be used: {reason}"));
                    target.restart()?;
                    (self.report)("restarting the transfer with a new snapshot");
                    self.source.avoid(learner);
                    last_reason = reason;
                }
            }
        }
        Err(no_learner(&format!("their snapshots can't be used: {last_reason}"), RETRY_ADVICE))
    }

    /// Demands the newest state that any learner has.
    async fn find_newest(&mut self) -> Result<(), BackUpError> {
        loop {
            self.source.locate(Slot::FIRST).await;
            // A learner without any slot may have lost its disk, so its empty state doesn't count.
            if let Some(newest) = self.source.newest_slot().filter(|slot| *slot > Slot::ZERO) {
                self.min_slot = newest;
                break;
            }

            // No learner has this slot, but the replies say what is wrong with each.
            let mut probe = SnapshotTransfer::new(Slot(u64::MAX));
            if let Err(replies) = self.source.fetch(&mut probe, Slot::FIRST, |_| None::<()>).await {
                self.wait(replies).await?;
            }
        }

        for learner in self.source.unusable() {
            let why = self.source.obstacle(learner).unwrap_or("it doesn't answer");
            (self.report)(&format!("{learner} may have a newer state, but {why}"));
        }
        Ok(())
    }

    /// Writes one snapshot to `target`.
    async fn transfer(
        &mut self,
        mut target: Target,
        interval: Duration,
    ) -> Result<(Target, Attempt), BackUpError> {
        let mut transfer = SnapshotTransfer::new(self.min_slot);
        let mut contents = SnapshotReader::new();
        let mut sender = None;
        let mut keys = 0;
        let mut bytes = 0;
        let mut reported_at = Instant::now();
        loop {
            let accept = |reply: &ChunkReply| {
                if let ChunkReply::Chunk(chunk) = reply { Some(chunk.clone()) } else { None }
            };
            let chunk = match self.source.fetch(&mut transfer, self.min_slot, accept).await {
                Ok(chunk) => chunk,
                Err(replies) if self.is_unreadable(&replies) => {
                    return Err(no_learner(&self.describe(&replies), UNREADABLE_ADVICE));
                }
                Err(replies) => match sender.filter(|sender| self.is_lost(*sender, &replies, &target)) {
                    Some(sender) => return Ok((target, Attempt::Lost(sender, self.describe(&replies)))),
                    None => {
                        self.wait(replies).await?;
                        continue;
                    }
                },
            };

            let learner = *sender.insert(self.source.learner());
            match contents.read_chunk(&chunk.bytes) {
                Ok(records) => (keys, bytes) = (keys + records.len(), bytes + chunk.bytes.len()),
                Err(error) => return Ok((target, Attempt::Lost(learner, error.to_string()))),
            }

            target = self.write(target, chunk.bytes).await?;
            self.has_contact = true;
            self.waiter.on_progress(&mut self.report);
            if chunk.next.is_none() {
                let lost = |error| Attempt::Lost(learner, format!("{error}"));
                return Ok((target, contents.finish().map_or_else(lost, Attempt::Complete)));
            }

            if reported_at.elapsed() >= interval {
                reported_at = Instant::now();
                (self.report)(&format!(
                    "slot {} from {learner}: {keys} keys, {bytes} bytes so far",
                    chunk.slot
                ));
            }
        }
    }

    /// Appends a chunk. A stream may block for any time, so it is written on another thread.
    async fn write(&mut self, mut target: Target, chunk: Bytes) -> Result<Target, BackUpError> {
        if !target.is_stream() {
            return target.chunk(&chunk).map(|()| target);
        }
        let mut writing = host::spawn_blocking(move || target.chunk(&chunk).map(|()| target));
        let written = tokio::select! {
            biased;
            written = &mut writing => written,
            () = self.source.read_ahead() => writing.await,
        };
        written.map_err(|error| BackUpError::Stream(io::Error::other(error)))?
    }

    /// Whether a record can't be read, and no other learner has answered. Waiting won't help then.
    fn is_unreadable(&self, replies: &Rejected<SnapshotTransfer>) -> bool {
        let may_serve = |(learner, reply): (&LearnerId, &Result<_, _>)| {
            reply.is_ok() || self.source.has_deferred(*learner)
        };
        replies.keys().any(|learner| self.source.is_unreadable(*learner)) && !replies.iter().any(may_serve)
    }

    /// Whether to stop waiting for the rest of the snapshot that `sender` has begun. A stream can't
    /// start anew, so it waits for as long as there is hope.
    fn is_lost(&self, sender: LearnerId, replies: &Rejected<SnapshotTransfer>, target: &Target) -> bool {
        let could_restart =
            |reply: &ChunkReply| matches!(reply, ChunkReply::NoSnapshot(slot) if *slot >= self.min_slot);
        match replies.get(&sender) {
            None | Some(Ok(_)) => true,
            Some(Err(_)) if self.source.is_unreadable(sender) => true,
            Some(Err(RpcError::Link(LinkError::Io(error))))
                if error.kind() == io::ErrorKind::ConnectionRefused =>
            {
                true
            }
            Some(Err(_)) => {
                !target.is_stream()
                    && self.waiter.elapsed() >= RESTART_TIMEOUT
                    && replies.values().flatten().any(could_restart)
            }
        }
    }

    /// No learner has sent the next chunk: pauses before the next attempt, or gives up.
    async fn wait(&mut self, replies: Rejected<SnapshotTransfer>) -> Result<(), BackUpError> {
        let reason = self.describe(&replies);
        let is_deferred = replies.keys().any(|learner| self.source.has_deferred(*learner));
        if is_deferred
            && self
                .source
                .freshness(self.min_slot)
                .await
                .and_then(|it| it.stage)
                .is_some_and(Stage::is_loading)
        {
            return Err(BackUpError::Restoring);
        }

        if self.source.is_catching_up(self.min_slot) || is_deferred {
            self.waiter.extend();
        }

        self.has_contact |=
            is_deferred || replies.values().any(|reply| matches!(reply, Ok(_) | Err(RpcError::Silent(_))));
        let is_hopeless = !self.has_contact && self.waiter.elapsed() >= CONTACT_TIMEOUT;
        match replies.into_values().filter_map(Result::err).find(RpcError::is_mismatch) {
            Some(mismatch) if !self.has_contact => return Err(BackUpError::Mismatch(mismatch)),
            _ if is_hopeless || self.waiter.has_expired() => return Err(no_learner(&reason, RETRY_ADVICE)),
            _ => self.waiter.pause(&reason, &mut self.report).await,
        }
        Ok(())
    }

    fn describe(&self, replies: &Rejected<SnapshotTransfer>) -> String {
        let each = replies.iter().map(|(learner, reply)| match (reply, self.source.obstacle(*learner)) {
            (_, Some(obstacle)) => format!("{learner}: {obstacle}"),
            (Ok(ChunkReply::NoSnapshot(Slot::ZERO)), None) => {
                format!("{learner} has not applied any log entries yet")
            }
            (Ok(ChunkReply::NoSnapshot(applied)), None) if *applied < self.min_slot => {
                describe_lag(*learner, *applied, self.min_slot)
            }
            (Ok(ChunkReply::NoSnapshot(_)), None) => format!("{learner} doesn't have this snapshot"),
            (Ok(ChunkReply::Chunk(_) | ChunkReply::Damaged), None) => {
                format!("{learner} sent a corrupt chunk")
            }
            (Err(error), None) => format!("{learner}: {error}"),
        });
        each.collect::<Vec<_>>().join("; ")
    }
}
