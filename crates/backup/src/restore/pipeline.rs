//! Sends the leases and records of a restore or an import to the cluster, with many requests in
//! flight.
//!
//! A request that gets no reply is retried, which is safe because the requests are idempotent. Once
//! the restore has ended, the state machine refuses late duplicates. If the cluster refuses a
//! request, the restore stops immediately, unless the refusal only concerns the client's session.
//!
//! The *window* is the number of bytes that may be in flight. It adapts to the latency of the
//! replies, as in TCP Vegas. It grows large enough to fill a low-bandwidth link, but stays small
//! enough that no queue builds up in front of that link.
//!
//! The client gets its replies from one learner. `Source` picks a nearby learner that has caught
//! up, at the start and again whenever the restore has to wait.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_admin::ScopedCluster;
use synod_admin::waiter::{STALL_TIMEOUT, Waiter};
use synod_client::{CallError, Client, Failure};
use synod_protocol::command::{Record, Refusal};
use synod_protocol::message::Consistency;
use synod_protocol::metamorphic::Cap;
use synod_protocol::{Freshness, LeaseId, Revision, Slot};
use tokio::time::{Instant, timeout};

use super::RestoreError;
use crate::report::{Level, Report};
use crate::source::Source;

/// The maximum number of requests in flight.
const MAX_IN_FLIGHT_CALLS: Cap<usize> = Cap::size(4_096, 2..=8);
/// The maximum size of the keys and values in flight, in bytes. Two requests may always be in
/// flight, whatever their size.
const MAX_IN_FLIGHT_BYTES: Cap<u64> = Cap::size(4 << 20, 1..=2_000);
/// The overhead of a request in bytes, in addition to its key and value.
const CALL_BYTES: u64 = 100;
/// The maximum number of leases in flight.
const LEASE_BATCH: usize = 512;
/// The smallest window, in bytes.
const MIN_WINDOW_BYTES: u64 = 16 << 10;
/// The window grows while replies take less than twice the shortest latency, plus this time.
const QUEUE_DELAY: Duration = Duration::from_millis(50);
/// A request's deadline is extended by this many microseconds per byte, which is the transfer time
/// at 0.5 Mbit/s.
const DEADLINE_US_PER_BYTE: u64 = 16;
/// After this long without a reply, the restore investigates and reports the cause.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a restore.
pub(super) struct Progress<R> {
    client: Client,
    source: Source,
    /// While the restore is waiting, this is the last slot that was chosen when the wait began. A
    /// learner that hasn't applied this slot counts as lagging.
    awaited: Option<Slot>,
    waiter: Waiter,
    window: Window,
    reported_at: Instant,
    keys: u64,
    bytes: u64,
    report: R,
}

/// The congestion window: how many bytes may be in flight.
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

/// Restores leases, each with its time to live.
pub(super) async fn grant(
    client: &Client,
    backup: u64,
    leases: &[(LeaseId, u64)],
    progress: &mut Progress<impl Report>,
) -> Result<(), RestoreError> {
    let grant = |&(lease, ttl_ms): &(LeaseId, u64)| client.restore_lease(lease, ttl_ms, backup);
    for batch in leases.chunks(MAX_IN_FLIGHT_CALLS.get().min(LEASE_BATCH)) {
        while let Err(error) = try_join_all(batch.iter().map(grant)).await {
            progress.wait_before_retry(error).await?;
        }
        progress.on_reply();
    }
    Ok(())
}

/// Restores the records of all chunks.
pub(super) async fn send(
    client: &Client,
    backup: u64,
    mut next_chunk: impl FnMut() -> Result<Option<Vec<(Bytes, Record)>>, RestoreError>,
    progress: &mut Progress<impl Report>,
) -> Result<(), RestoreError> {
    let mut waiting = VecDeque::new();
    let mut is_read = false;
    let mut failure = None;
    let mut calls = FuturesUnordered::new();
    let mut in_flight_bytes = 0;
    loop {
        // After a failure, wait for the requests in flight first, so that all their retries share
        // one pause.
        if let Some(error) = failure.take_if(|_| calls.is_empty()) {
            progress.wait_before_retry(error).await?;
        }

        // Refill only when the window is half empty, or fewer than two requests are in flight. So
        // requests are sent in bursts. The requests of a burst share one proposal, and their
        // replies share one message.
        let is_half_empty =
            calls.len() <= MAX_IN_FLIGHT_CALLS.get() / 2 && in_flight_bytes <= progress.window.bytes / 2;
        let may_send = failure.is_none() && (calls.len() < 2 || is_half_empty);
        while may_send
            && (calls.len() < 2
                || calls.len() < MAX_IN_FLIGHT_CALLS.get() && in_flight_bytes < progress.window.bytes)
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

        let Ok(ended) = timeout(SILENCE_TIMEOUT, calls.next()).await else {
            let reason = match client
                .with_deadline(SILENCE_TIMEOUT / 5)
                .record("", Consistency::Linearizable)
                .await
            {
                Ok(_) => {
                    format!("the cluster serves reads, but hasn't confirmed the last {} keys", calls.len())
                }
                Err(error) => error.to_string(),
            };
            let reason = progress.relocate(reason).await;
            progress.waiter.explain(&reason, |line| progress.report.line(Level::Info, line));
            continue;
        };

        let Some((key, record, result)) = ended else { return Ok(()) };
        let bytes = size(&key, &record);
        in_flight_bytes -= bytes + CALL_BYTES;
        match result {
            Ok(latency) => {
                progress.window.on_reply(bytes + CALL_BYTES, latency);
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

/// Restores one record. Returns the record, for a possible retry, and the latency of the reply.
async fn call(
    client: &Client,
    backup: u64,
    key: Bytes,
    record: Record,
) -> (Bytes, Record, Result<Duration, CallError>) {
    // Use a long deadline. The client's session resends a lost request by itself. So a retry from
    // here would only duplicate a request that is merely slow.
    let transfer_time = Duration::from_micros(size(&key, &record) * DEADLINE_US_PER_BYTE);
    let client = client.with_deadline(STALL_TIMEOUT + transfer_time);
    let began = Instant::now();

    let result = client.restore(key.clone(), record.clone(), backup).await.map(|_| began.elapsed());
    let result = match (result, record.lease) {
        (Ok(latency), Some(lease)) => {
            client.restore_attached(key.clone(), lease, backup).await.map(|()| latency)
        }
        (result, _) => result,
    };
    (key, record, result)
}

/// Ends the restore. An attempt may succeed although its reply is lost. The cluster then refuses
/// the retry as "not empty", which therefore counts as success.
pub(super) async fn end(
    client: &Client,
    backup: u64,
    revision: Revision,
    progress: &mut Progress<impl Report>,
) -> Result<(), RestoreError> {
    let mut perhaps_ended = false;
    loop {
        match client.restore_end(revision, backup).await {
            Ok(_) => return Ok(()),
            // The cluster was still loading this backup a moment ago. If it has reached the final
            // revision, an earlier attempt must have ended the restore.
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

impl<R: Report> Progress<R> {
    pub(super) async fn begin(client: &Client, report: R) -> Progress<R> {
        let mut source = Source::new(&ScopedCluster::of(client.cluster()), None).with_observers();
        source.attach(client, Slot::FIRST).await;

        let client = client.clone();
        let waiter = Waiter::default();
        let reported_at = Instant::now();
        let window =
            Window { bytes: MIN_WINDOW_BYTES.min(MAX_IN_FLIGHT_BYTES.get()), min_latency: STALL_TIMEOUT };
        Progress { client, source, awaited: None, waiter, window, reported_at, keys: 0, bytes: 0, report }
    }

    /// Repeats an idempotent request until it is answered.
    pub(super) async fn retry<T, F: Future<Output = Result<T, CallError>>>(
        &mut self,
        call: impl Fn() -> F,
    ) -> Result<T, RestoreError> {
        loop {
            match call().await {
                Ok(reply) => {
                    self.on_reply();
                    return Ok(reply);
                }
                Err(error) => self.wait_before_retry(error).await?,
            }
        }
    }

    /// Asks the learners whether the cluster is new, loading or serving, and for its lineage. Only
    /// a learner that has applied `slot` counts. Returns `None` if no such learner answers.
    pub(super) async fn freshness(&mut self, slot: Slot) -> Option<Freshness> {
        self.source.freshness(slot).await
    }

    /// The number of keys restored so far, and the total size of those keys and their values in
    /// bytes.
    pub(super) fn restored(&self) -> (u64, u64) {
        (self.keys, self.bytes)
    }

    pub(super) fn report(&mut self, line: &str) {
        self.report.line(Level::Info, line);
    }

    pub(super) fn warn(&mut self, line: &str) {
        self.report.line(Level::Warning, line);
    }

    /// Called when the restore has to wait for `reason`. Picks a learner again, and extends the
    /// timeout if a learner is catching up. Returns `reason`, followed by the learners' problems.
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
        self.waiter.on_progress(|line| self.report.line(Level::Info, line));
    }

    /// Counts a restored record of this size, and reports the progress periodically.
    fn on_restored(&mut self, bytes: u64) {
        self.on_reply();
        (self.keys, self.bytes) = (self.keys + 1, self.bytes + bytes);
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.reported_at = Instant::now();
            self.report.line(Level::Info, &format!("{} keys, {} bytes so far", self.keys, self.bytes));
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
        self.waiter.pause(&reason, |line| self.report.line(Level::Info, line)).await;
        Ok(())
    }

    /// Returns `Ok(error)` if a retry of the request may help, and otherwise the error that ends
    /// the restore.
    fn check_retryable(&mut self, error: CallError) -> Result<CallError, RestoreError> {
        match error {
            // These refusals concern the client's session, not the restored data: the session has
            // expired, or this copy of the request is outside the session's range of sequence
            // numbers. Try again.
            CallError::Failed(Failure::Refused(Refusal::NoSession | Refusal::OutsideWindow)) => {}
            CallError::Failed(Failure::Refused(Refusal::FULL)) => {
                self.report.line(Level::Info,
                    "the keys exceed this cluster's storage quota; raise it with `synod admin limit`, then run this command again",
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
