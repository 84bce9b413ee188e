//! Restoring a backup into a new cluster, through its log.
//!
//! The whole file is verified before anything is sent. Then leases and records are sent in a
//! pipeline, and users and roles at the end. A call without a reply is retried, because the calls
//! are idempotent. Once the restore has ended, the state machine refuses late duplicates. The
//! bytes in flight follow the replies' latency, as in TCP Vegas: enough to fill a narrow link, but
//! too few to queue up before it.
//!
//! The replies come from the learner that `source` picks, as for a backup: at the start, and
//! again whenever the restore waits.
//!
//! If a restore is interrupted, run it again with the same file. The calls name the backup by its
//! checksum, and the cluster refuses other backups, so that two are never mixed. Until the restore
//! has ended, the cluster takes no other writes, and no backup can be made. If the cluster refuses
//! a call, the restore stops at once.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Seek;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_client::{CallError, Client, Failure};
use synod_link::host;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{Record, Refusal};
use synod_protocol::message::Consistency;
use synod_protocol::metamorphic::Cap;
use synod_protocol::rights::{Rights, RightsChange, Secret};
use synod_protocol::{LeaseId, Revision, Slot};
use synod_store::history::Replay;
use tokio::time::{Instant, timeout};

use crate::backup::{ReadError, Reader, Verified};
pub use crate::compat::restore_aliases::*;
use crate::source::Source;
use crate::waiter::{STALL_TIMEOUT, Waiter};

/// The maximum number of calls in flight.
const MAX_IN_FLIGHT_CALLS: Cap<usize> = Cap::size(4_096, 2..=8);
/// The maximum size of the keys and values in flight, in bytes. Two calls may always be in flight.
const MAX_IN_FLIGHT_BYTES: Cap<u64> = Cap::size(4 << 20, 1..=2_000);
/// Bytes that a call takes beside its key and value.
const CALL_BYTES: u64 = 100;
/// The maximum number of leases in flight.
const LEASE_BATCH: usize = 512;
/// The smallest window, in bytes.
const MIN_WINDOW_BYTES: u64 = 16 << 10;
/// The window grows while replies take less than twice the shortest latency, plus this time.
const QUEUE_DELAY: Duration = Duration::from_millis(50);
/// A call's deadline is longer by this many microseconds for each byte: its time at 0.5 Mbit/s.
const DEADLINE_US_PER_BYTE: u64 = 16;
/// After this long without a reply, the restore looks for the reason.
const SILENCE: Duration = Duration::from_secs(5);
/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Why a backup wasn't restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file can't be used.
    #[error("{error}; nothing was sent to the cluster")]
    Unusable {
        /// The read error.
        error: ReadError,
    },
    /// The input can't be read twice.
    #[error(
        "a backup is checked before it is restored, so it is read twice, and a pipe can't be ({0}); nothing was sent to the \
         cluster; put it into a file first"
    )]
    Pipe(std::io::Error),
    /// The file has changed since it was checked.
    #[error(
        "the file changed while it was being restored ({0}); the cluster takes no writes: form a new cluster and restore a sound copy into that"
    )]
    Changed(String),
    /// A key or value is too long for this cluster.
    #[error(
        "the backup has a {what} of {found} bytes, and this cluster's limit is {limit}; nothing was sent to it; form a cluster with higher \
         [limits] and restore it into that"
    )]
    TooLong {
        /// `key` or `value`.
        what: &'static str,
        /// The size of the longest key or value, in bytes.
        found: u64,
        /// Bytes allowed.
        limit: u64,
    },
    /// The cluster refuses a call.
    #[error("the cluster refuses it: {0}")]
    Refused(Refusal),
    /// The cluster file belongs to another cluster.
    #[error("{0}")]
    Mismatch(#[source] CallError),
    /// The cluster skips the calls that restore leases.
    #[error(
        "leases can be restored only once all proposers and learners are of this release, and each learner has been up; \
         run this again then, or add --without-leases"
    )]
    EarlierRelease,
    /// The cluster doesn't answer.
    #[error(
        "no call was answered for {STALL_TIMEOUT:?}; until a restore has ended, the cluster takes no writes; see with `synod status` what is missing, \
         then run this again with the same file: it goes on"
    )]
    NoAnswer(#[source] CallError),
}

/// The options of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The archived changes to apply on top of the backup.
    pub replay: Option<Replay>,
    /// Whether to leave out the leases, and the keys that have one.
    pub without_leases: bool,
    /// The number of revisions that the new cluster skips after the restored revision.
    pub skipped_revisions: u64,
}

/// The progress of a restore.
struct Progress<R> {
    client: Client,
    source: Source,
    /// In a wait, the last slot that was chosen at its start. Learners below it lag.
    awaited: Option<Slot>,
    waiter: Waiter,
    reported_at: Instant,
    keys: u64,
    bytes: u64,
    report: R,
}

/// How many bytes may be in flight.
struct Window {
    bytes: u64,
    min_latency: Duration,
}

impl Window {
    fn on_reply(&mut self, bytes: u64, latency: Duration) {
        self.min_latency = self.min_latency.min(latency);
        let is_queueing = latency > self.min_latency * 2 + QUEUE_DELAY;
        let bytes = if is_queueing { self.bytes.saturating_sub(bytes / 2) } else { self.bytes + bytes };
        self.bytes = bytes.max(MIN_WINDOW_BYTES).min(MAX_IN_FLIGHT_BYTES.get());
    }
}

/// Restores the backup in `file` through `client`. `limits` are those of the client's cluster.
/// `report` gets lines about the progress.
pub async fn restore(
    client: &Client,
    limits: &Limits,
    file: File,
    report: impl FnMut(&str),
) -> Result<Verified, RestoreError> {
    restore_with(client, limits, file, RestoreOptions::default(), report).await
}

/// Like [`restore`], with options. The returned summary has the key count and the revision of the
/// restored cluster.
pub async fn restore_with(
    client: &Client,
    limits: &Limits,
    mut file: File,
    options: RestoreOptions,
    mut report: impl FnMut(&str),
) -> Result<Verified, RestoreError> {
    file.rewind().map_err(RestoreError::Pipe)?;
    let unusable = |error| RestoreError::Unusable { error };
    let mut reader = Reader::new(&file).map_err(unusable)?.with_replay(options.replay.clone());
    while reader.records().map_err(unusable)?.is_some() {}
    let (leases, total_bytes) = (Vec::from_iter(reader.leases()), reader.total_bytes());
    let verified = reader.finish().map_err(unusable)?;
    for (what, found, limit) in [
        ("key", verified.longest_key, limits.key_bytes),
        ("value", verified.longest_value, limits.value_bytes),
    ] {
        if found > limit {
            return Err(RestoreError::TooLong { what, found, limit });
        }
    }
    // The option is part of the restore's id: one that began with leases must not end without them.
    let checksum = verified.checksum ^ u64::from(options.without_leases && !leases.is_empty());
    let mut summary = verified.summary;
    report(&format!("the file is sound: {} keys, revision {}", summary.keys, summary.revision));
    let changed = |error: ReadError| RestoreError::Changed(error.to_string());
    file.rewind().map_err(RestoreError::Pipe)?;
    let mut reader = Reader::new(&file).map_err(changed)?.with_replay(options.replay);
    let mut progress = Progress::begin(client, report).await;
    prepare(client, total_bytes.is_some(), &mut progress).await?;
    if !options.without_leases {
        grant(client, checksum, &leases, &mut progress).await?;
    }
    // If the file was replaced after verification, that is noticed below, and the restore is left
    // unfinished.
    let next_chunk = || {
        let mut records = reader.records().map_err(changed)?;
        if let Some(records) = records.as_mut().filter(|_| options.without_leases) {
            records.retain(|(_, record)| record.lease.is_none());
        }
        Ok(records)
    };
    send(client, checksum, next_chunk, &mut progress).await?;
    let mut rights = reader.rights().clone();
    // Tokens are bound to the seal, so a new seal invalidates the tokens of the backed-up cluster.
    if let Some(seal) = &mut rights.seal {
        *seal = Secret(format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>()));
        // A gateway of release 0.1.0 may keep the old seal, so each `since` advances too. The step
        // is random, because tokens from after the backup have the next few numbers.
        rights.changes += 1 + u64::from(host::random::<u32>());
        rights.users.values_mut().for_each(|user| user.since = rights.changes);
    }
    if reader.finish().map_err(changed)? != verified {
        return Err(RestoreError::Changed("it isn't the file that was checked".into()));
    }
    while rights != Rights::default()
        && let Err(error) = client.change_rights(RightsChange::Restore(rights.clone())).await
    {
        progress.wait_before_retry(error).await?;
    }
    while let Some(bytes) = total_bytes
        && let Err(error) = client.limit_total_bytes(bytes).await
    {
        progress.wait_before_retry(error).await?;
    }
    let left_out = std::mem::replace(&mut summary.keys, progress.keys) - progress.keys;
    summary.revision.0 = summary.revision.0.saturating_add(options.skipped_revisions);
    let restored = Verified { summary, checksum, ..verified };
    end(client, &restored, &mut progress).await?;
    let Progress { bytes, mut report, .. } = progress;
    if let Some(limit) = total_bytes.filter(|limit| bytes > *limit) {
        report(&format!(
            "the keys take {bytes} bytes, and the restored size limit is {limit}: puts are refused until `synod admin limit` raises it"
        ));
    }
    if options.without_leases {
        report(&format!("left out {left_out} keys with a lease, and {} leases", leases.len()));
    } else if !leases.is_empty() {
        report(&format!("{} leases begin anew with their whole time", leases.len()));
    }
    Ok(restored)
}

/// Checks that the cluster is empty. If the backup `has_quota`, lifts the cluster's: the backup's
/// takes its place at the end, and may be too small for the keys if an earlier run has set it.
async fn prepare(
    client: &Client,
    has_quota: bool,
    progress: &mut Progress<impl FnMut(&str)>,
) -> Result<(), RestoreError> {
    loop {
        match client.record("", Consistency::Linearizable).await.map(|read| read.value.revision) {
            Ok(Revision::ZERO) => break,
            Ok(revision) => return Err(RestoreError::Refused(Refusal::NotEmpty { revision })),
            Err(error) => progress.wait_before_retry(error).await?,
        }
    }
    while has_quota && let Err(error) = client.limit_total_bytes(0).await {
        progress.wait_before_retry(error).await?;
    }
    progress.on_reply();
    Ok(())
}

/// Restores leases, each with its time to live.
async fn grant(
    client: &Client,
    backup: u64,
    leases: &[(LeaseId, u64)],
    progress: &mut Progress<impl FnMut(&str)>,
) -> Result<(), RestoreError> {
    let grant = |&(lease, ttl_ms): &(LeaseId, u64)| client.restore_lease(lease, ttl_ms, backup);
    for batch in leases.chunks(MAX_IN_FLIGHT_CALLS.get().min(LEASE_BATCH)) {
        let mut skipped = 0;
        while let Err(error) = try_join_all(batch.iter().map(grant)).await {
            // Every release answers this call, which changes nothing.
            skipped += u32::from(error == CallError::Unknown && client.compact(Revision::ZERO).await.is_ok());
            if skipped > 1 {
                return Err(RestoreError::EarlierRelease);
            }
            progress.wait_before_retry(error).await?;
        }
        progress.on_reply();
    }
    Ok(())
}

/// Restores the records of all chunks.
async fn send(
    client: &Client,
    backup: u64,
    mut next_chunk: impl FnMut() -> Result<Option<Vec<(Bytes, Record)>>, RestoreError>,
    progress: &mut Progress<impl FnMut(&str)>,
) -> Result<(), RestoreError> {
    let (mut waiting, mut is_read, mut failure) = (VecDeque::new(), false, None);
    let mut window =
        Window { bytes: MIN_WINDOW_BYTES.min(MAX_IN_FLIGHT_BYTES.get()), min_latency: STALL_TIMEOUT };
    let (mut calls, mut in_flight_bytes) = (FuturesUnordered::new(), 0);
    loop {
        // After a failure, the calls in flight end first. Then one pause serves all their retries.
        if let Some(error) = failure.take_if(|_| calls.is_empty()) {
            progress.wait_before_retry(error).await?;
        }
        // Calls that begin together share a proposal, and their replies a message.
        let is_half_empty =
            calls.len() <= MAX_IN_FLIGHT_CALLS.get() / 2 && in_flight_bytes <= window.bytes / 2;
        let may_send = failure.is_none() && (calls.len() < 2 || is_half_empty);
        while may_send
            && (calls.len() < 2 || calls.len() < MAX_IN_FLIGHT_CALLS.get() && in_flight_bytes < window.bytes)
        {
            match waiting.pop_front() {
                Some((key, record)) => {
                    in_flight_bytes += size(&key, &record) + CALL_BYTES;
                    calls.push(call(client, backup, key, record));
                }
                None if is_read => break,
                None => match next_chunk()? {
                    Some(records) => waiting.extend(records),
                    None => is_read = true,
                },
            }
        }
        let Ok(ended) = timeout(SILENCE, calls.next()).await else {
            let reason = match client.with_deadline(SILENCE / 5).record("", Consistency::Linearizable).await {
                Ok(_) => {
                    format!("the cluster serves reads, but hasn't confirmed the last {} keys", calls.len())
                }
                Err(error) => error.to_string(),
            };
            let reason = progress.relocate(reason).await;
            progress.waiter.explain(&reason, &mut progress.report);
            continue;
        };
        let Some((key, record, result)) = ended else { return Ok(()) };
        let bytes = size(&key, &record);
        in_flight_bytes -= bytes + CALL_BYTES;
        match result {
            Ok(latency) => {
                window.on_reply(bytes + CALL_BYTES, latency);
                progress.on_restored(bytes);
            }
            Err(error) => {
                failure = Some(progress.check_retryable(error)?);
                waiting.push_front((key, record));
            }
        }
    }
}

fn size(key: &Bytes, record: &Record) -> u64 {
    (key.len() + record.value.len()) as u64
}

/// Restores one record. Returns it, and the latency of its reply.
async fn call(
    client: &Client,
    backup: u64,
    key: Bytes,
    record: Record,
) -> (Bytes, Record, Result<Duration, CallError>) {
    // The session retries what is lost. A new call would repeat what is only slow.
    let transfer_time = Duration::from_micros(size(&key, &record) * DEADLINE_US_PER_BYTE);
    let (client, began) = (client.with_deadline(STALL_TIMEOUT + transfer_time), Instant::now());
    let result = client.restore(key.clone(), record.clone(), backup).await.map(|_| began.elapsed());
    let result = match (result, record.lease) {
        (Ok(latency), Some(lease)) => {
            client.restore_attached(key.clone(), lease, backup).await.map(|()| latency)
        }
        (result, _) => result,
    };
    (key, record, result)
}

/// Ends the restore. If a call without a reply has already ended it, the retry is refused in a way
/// that shows this.
async fn end(
    client: &Client,
    verified: &Verified,
    progress: &mut Progress<impl FnMut(&str)>,
) -> Result<(), RestoreError> {
    let revision = verified.summary.revision;
    let mut perhaps_ended = false;
    loop {
        match client.restore_end(revision, verified.checksum).await {
            Ok(_) => return Ok(()),
            // The cluster was taking this restore a moment ago. It can only have a revision because
            // the restore has ended.
            Err(CallError::Failed(Failure::Refused(Refusal::NotEmpty { revision: found })))
                if perhaps_ended && found >= revision =>
            {
                return Ok(());
            }
            Err(error) => {
                perhaps_ended |= error == CallError::Unknown;
                progress.wait_before_retry(error).await?;
            }
        }
    }
}

impl<R: FnMut(&str)> Progress<R> {
    async fn begin(client: &Client, report: R) -> Progress<R> {
        let mut source = Source::new(client.cluster(), None).with_observers();
        source.attach(client, Slot::FIRST).await;
        let (client, waiter, reported_at) = (client.clone(), Waiter::new(), Instant::now());
        Progress { client, source, awaited: None, waiter, reported_at, keys: 0, bytes: 0, report }
    }

    /// The restore waits for this reason: picks its learner anew, and waits longer if one is
    /// catching up. Returns the reason, with what is wrong with the learners.
    async fn relocate(&mut self, reason: String) -> String {
        self.source.attach(&self.client, self.awaited.unwrap_or(self.source.chosen_slot())).await;
        let awaited = *self.awaited.get_or_insert(self.source.chosen_slot());
        if self.source.is_catching_up(awaited) {
            self.waiter.extend();
        }
        Vec::from_iter(std::iter::once(reason).chain(self.source.troubles(awaited))).join("; ")
    }

    fn on_reply(&mut self) {
        self.awaited = None;
        self.waiter.on_progress(&mut self.report);
    }

    /// A record of this size was restored.
    fn on_restored(&mut self, bytes: u64) {
        self.on_reply();
        (self.keys, self.bytes) = (self.keys + 1, self.bytes + bytes);
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.reported_at = Instant::now();
            (self.report)(&format!("{} keys, {} bytes so far", self.keys, self.bytes));
        }
    }

    /// Pauses before a retry. Returns an error if a retry wouldn't help, or the restore has
    /// stalled.
    async fn wait_before_retry(&mut self, error: CallError) -> Result<(), RestoreError> {
        let error = self.check_retryable(error)?;
        let reason = self.relocate(error.to_string()).await;
        if self.waiter.has_expired() {
            return Err(RestoreError::NoAnswer(error));
        }
        self.waiter.pause(&reason, &mut self.report).await;
        Ok(())
    }

    /// Returns the error of a call if a retry may help.
    fn check_retryable(&mut self, error: CallError) -> Result<CallError, RestoreError> {
        match error {
            // Only one copy of the call was refused, or the session has expired. Try again.
            CallError::Failed(Failure::Refused(Refusal::NoSession | Refusal::OutsideWindow)) => {}
            CallError::Failed(Failure::Refused(Refusal::FULL)) => {
                (self.report)(
                    "the keys exceed this cluster's size limit: raise it with `synod admin limit`, then run this again",
                );
                return Err(RestoreError::Refused(Refusal::FULL));
            }
            CallError::Failed(Failure::Refused(refusal)) => return Err(RestoreError::Refused(refusal)),
            CallError::Failed(Failure::Mismatch { .. }) => return Err(RestoreError::Mismatch(error)),
            CallError::Failed(
                Failure::NoQuorum { .. }
                | Failure::Busy
                | Failure::TooManySessions
                | Failure::Compacted { .. }
                | Failure::Future
                | Failure::Closed,
            )
            | CallError::Unknown => {}
        }
        Ok(error)
    }
}
