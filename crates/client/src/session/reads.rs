//! Reads of single keys. A read goes to the attached learner, and is retried there or at another
//! learner until it has a reply. Reads change nothing, so they never end as unknown. The learner,
//! not the client, makes a linearizable read a quorum read (S10).
//!
//! Nearly all reads get their reply soon, and cost only an entry in a queue. They have no timers of
//! their own: the queue is scanned only when the earliest deadline or retry may have come.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use synod_protocol::message::{
    AsOf, Consistency, Read as WireRead, ReadOutcome, ReadReply, Reads as WireReads, ReadsBuilder, ToLearner,
};
use synod_protocol::metamorphic::Cap;
use synod_protocol::random::Random;
use synod_protocol::{Backoff, LearnerId, NodeId};

use super::effect::Effects;
use super::latency::LatencyEstimator;
use super::starvation::Starvation;
use crate::outcome::{At, Failure, ReadResult, Response};

/// A read without a reply is retried after about this time, or later while replies are slow.
const MIN_TIMEOUT: Duration = Duration::from_millis(300);
/// That timeout doubles with each attempt, until it is this many times as long.
const MAX_TIMEOUT_FACTOR: u32 = 8;
/// The most reads in one message. Keys are short, so the message always fits a frame.
const MAX_BATCH_READS: Cap<usize> = Cap::size(1_024, 1..=4);
/// A message is full once its keys have this many bytes.
const MAX_BATCH_KEY_BYTES: Cap<usize> = Cap::size(1 << 20, 1..=40);
/// How many entries of ended reads the queue may always keep. It may keep more while more reads
/// are pending.
const MAX_HOLES: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Read<T> {
    reply_to: T,
    key: Bytes,
    consistency: Consistency,
    deadline: Duration,
    /// When to retry it. `None` while it waits to be sent.
    retry_at: Option<Duration>,
    /// How often it was sent.
    attempts: u32,
    /// The last attempt that a learner has refused with Busy; 0 if none.
    busy_attempt: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reads<T> {
    /// The reads `first_id`, `first_id + 1`, ... An ended read is `None`, but never at the front.
    queue: VecDeque<Option<Read<T>>>,
    first_id: u64,
    /// The reads below `first_id`, which have waited so long that they were moved out of the queue.
    stragglers: BTreeMap<u64, Read<T>>,
    /// How many reads are pending, in the queue and among the stragglers.
    count: usize,
    /// The reads to send, in order. Some may have ended, or may wait for a busy learner.
    unsent: VecDeque<u64>,
    /// A lower bound of all deadlines.
    earliest_deadline: Option<Duration>,
    /// A lower bound of all retry times.
    earliest_retry: Option<Duration>,
    latency: LatencyEstimator,
    /// The one read whose latency is being sampled, and when the sample began.
    sample: Option<(u64, Duration)>,
    starvation: Starvation,
}

impl<T> Reads<T> {
    pub(super) fn new() -> Reads<T> {
        Reads {
            queue: VecDeque::new(),
            first_id: 1,
            stragglers: BTreeMap::new(),
            count: 0,
            unsent: VecDeque::new(),
            earliest_deadline: None,
            earliest_retry: None,
            latency: LatencyEstimator::default(),
            sample: None,
            starvation: Starvation::default(),
        }
    }

    pub(super) fn begin(&mut self, reply_to: T, key: Bytes, consistency: Consistency, deadline: Duration) {
        let id = self.first_id + self.queue.len() as u64;
        let read =
            Read { reply_to, key, consistency, deadline, retry_at: None, attempts: 0, busy_attempt: 0 };
        self.queue.push_back(Some(read));
        self.count += 1;
        self.unsent.push_back(id);
        lower_to(&mut self.earliest_deadline, deadline);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// How long the reply to a read may take, judging by the earlier ones.
    pub(super) fn reply_timeout(&self) -> Duration {
        self.latency.timeout()
    }

    /// When a deadline or a retry may come next.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        [self.earliest_deadline, self.earliest_retry].into_iter().flatten().min()
    }

    fn offset(&self, id: u64) -> Option<usize> {
        usize::try_from(id.checked_sub(self.first_id)?).ok()
    }

    fn get_mut(&mut self, id: u64) -> Option<&mut Read<T>> {
        match self.offset(id) {
            Some(offset) => self.queue.get_mut(offset)?.as_mut(),
            None => self.stragglers.get_mut(&id),
        }
    }

    fn iter(&self) -> impl Iterator<Item = (u64, &Read<T>)> {
        let queued = (self.first_id..).zip(&self.queue).filter_map(|(id, read)| Some((id, read.as_ref()?)));
        self.stragglers.iter().map(|(id, read)| (*id, read)).chain(queued)
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut Read<T>)> {
        let queued =
            (self.first_id..).zip(&mut self.queue).filter_map(|(id, read)| Some((id, read.as_mut()?)));
        self.stragglers.iter_mut().map(|(id, read)| (*id, read)).chain(queued)
    }

    fn remove(&mut self, id: u64) -> Option<Read<T>> {
        let read = match self.offset(id) {
            Some(offset) => self.queue.get_mut(offset)?.take()?,
            None => self.stragglers.remove(&id)?,
        };
        self.count -= 1;
        self.compact();
        Some(read)
    }

    /// Drops the entries of ended reads from the front of the queue. A slow read moves to the
    /// stragglers, so that it doesn't pin thousands of entries behind it (I14).
    fn compact(&mut self) {
        while let (length, Some(front)) = (self.queue.len(), self.queue.front_mut()) {
            if front.is_some() && length <= MAX_HOLES + 2 * self.count {
                break;
            }
            if front.is_some() {
                self.stragglers.extend(front.take().map(|read| (self.first_id, read)));
            }
            self.queue.pop_front();
            self.first_id += 1;
        }
        if self.count == 0 {
            self.unsent.clear();
            (self.earliest_deadline, self.earliest_retry) = (None, None);
        }
    }

    /// Sends all unsent reads, in batches. `reply_timeout` is how long a reply may take.
    pub(super) fn send(
        &mut self,
        to: LearnerId,
        reply_timeout: Duration,
        now: Duration,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) {
        while let Some(batch) = self.next_batch(reply_timeout, now, random) {
            effects.send_to_learner(to, ToLearner::Read(batch));
        }
    }

    /// Takes as many unsent reads as fit one message, and schedules their retries.
    fn next_batch(
        &mut self,
        reply_timeout: Duration,
        now: Duration,
        random: &mut Random,
    ) -> Option<WireReads> {
        if self.unsent.is_empty() {
            return None;
        }
        let mut batch = ReadsBuilder::with_capacity(self.unsent.len().min(MAX_BATCH_READS.get()));
        // One jittered timeout serves the whole message: it only has to differ between clients.
        let timeout = random.jitter(MIN_TIMEOUT.max(reply_timeout));
        let mut unsent = std::mem::take(&mut self.unsent);
        let (mut earliest_retry, mut first_id) = (None, None);
        let (max_reads, max_key_bytes) = (MAX_BATCH_READS.get(), MAX_BATCH_KEY_BYTES.get());
        while batch.len() < max_reads && batch.key_bytes() < max_key_bytes {
            let Some(id) = unsent.pop_front() else { break };
            // Skip reads that have ended, or that wait for a busy learner.
            let Some(read) = self.get_mut(id).filter(|read| read.retry_at.is_none()) else { continue };
            let retry_at = now + backoff(timeout, read.attempts);
            read.attempts += 1;
            read.retry_at = Some(retry_at);
            first_id.get_or_insert(id);
            lower_to(&mut earliest_retry, retry_at);
            batch.push(WireRead { id, key: &read.key, consistency: read.consistency });
        }
        self.unsent = unsent;
        // Sample another read once the previous one has ended, with or without a reply.
        if self.sample.is_none_or(|(id, _)| self.get_mut(id).is_none()) {
            self.sample = first_id.map(|id| (id, now));
        }
        if let Some(earliest_retry) = earliest_retry {
            lower_to(&mut self.earliest_retry, earliest_retry);
        }
        (!batch.is_empty()).then(|| batch.finish())
    }

    /// Handles a learner's reply. Returns whether it has ended a read. Busy ends none, so a learner
    /// that stays busy times out as if it were silent.
    #[inline]
    pub(super) fn on_reply(
        &mut self,
        from: NodeId,
        ReadReply { id, as_of: AsOf { slot, revision }, outcome }: ReadReply,
        now: Duration,
        random: &mut Random,
        effects: &mut Effects<T>,
    ) -> bool {
        let result = match outcome {
            ReadOutcome::Value(record) => {
                Ok(At { value: Response::Known(ReadResult { record, revision }), slot })
            }
            ReadOutcome::Refused(refusal) => Err(Failure::Refused(refusal).into()),
            ReadOutcome::Busy { retry_ms } => {
                self.on_busy(id, Duration::from_millis(retry_ms), now, random);
                return false;
            }
        };
        if let Some((_, sent_at)) = self.sample.take_if(|(sampled, _)| *sampled == id) {
            self.latency.record(now.saturating_sub(sent_at));
        }
        let Some(read) = self.remove(id) else {
            ignore_stale_reply(from);
            return false;
        };
        self.starvation.on_served(read.consistency);
        effects.complete(read.reply_to, result);
        true
    }

    /// The learner is busy, so the read is retried after `retry_after`, or up to twice as long.
    fn on_busy(&mut self, id: u64, retry_after: Duration, now: Duration, random: &mut Random) {
        let Some(read) = self.get_mut(id) else { return };
        read.busy_attempt = read.attempts.max(1);
        let retry_at = now + random.between(retry_after, retry_after * 2);
        read.retry_at = Some(retry_at);
        lower_to(&mut self.earliest_retry, retry_at);
    }

    /// Retries no read that waits for its reply before `until`.
    pub(super) fn postpone_retries(&mut self, until: Duration) {
        for (_, read) in self.iter_mut().filter(|(_, read)| read.busy_attempt < read.attempts) {
            read.retry_at = read.retry_at.map(|at| at.max(until));
        }
    }

    /// Queues the reads whose retry time has come. Returns whether they starve at this learner.
    #[inline]
    pub(super) fn resend_timed_out(&mut self, now: Duration) -> bool {
        self.earliest_retry.is_some_and(|earliest| earliest <= now) && self.queue_retries(now)
    }

    #[cold]
    fn queue_retries(&mut self, now: Duration) -> bool {
        let mut starvation = self.starvation;
        let mut is_starved = false;
        let (mut unsent, mut earliest) = (std::mem::take(&mut self.unsent), None);
        for (id, read) in self.iter_mut() {
            match read.retry_at {
                Some(retry_at) if retry_at <= now => {
                    read.retry_at = None;
                    unsent.push_back(id);
                    is_starved |= starvation.on_retry(read.consistency, now);
                }
                Some(retry_at) => lower_to(&mut earliest, retry_at),
                None => {}
            }
        }
        (self.unsent, self.earliest_retry) = (unsent, earliest);
        self.starvation = starvation;
        is_starved
    }

    /// Queues all reads again after a failover.
    pub(super) fn resend_all(&mut self) {
        let mut unsent = std::mem::take(&mut self.unsent);
        unsent.clear();
        unsent.extend(self.iter_mut().map(|(id, read)| {
            read.retry_at = None;
            id
        }));
        self.unsent = unsent;
        self.earliest_retry = None;
        self.starvation = Starvation::default();
        self.check_invariants();
    }

    /// Fails the reads whose deadline is `until` or earlier. `cause` says why, unless a learner was
    /// busy.
    pub(super) fn expire(&mut self, until: Duration, cause: impl Fn() -> Failure, effects: &mut Effects<T>) {
        for read in self.take_expired(until) {
            effects.fail(read.reply_to, if read.busy_attempt > 0 { Failure::Busy } else { cause() });
        }
    }

    /// Removes and returns the reads whose deadline has come, earliest first.
    fn take_expired(&mut self, now: Duration) -> Vec<Read<T>> {
        if self.earliest_deadline.is_none_or(|earliest| earliest > now) {
            return Vec::new();
        }
        let deadlines = self.iter().map(|(id, read)| (read.deadline, id));
        let mut expired: Vec<(Duration, u64)> = deadlines.filter(|(deadline, _)| *deadline <= now).collect();
        expired.sort_unstable();
        let reads = expired.into_iter().filter_map(|(_, id)| self.remove(id)).collect();
        self.earliest_deadline = self.iter().map(|(_, read)| read.deadline).min();
        reads
    }

    /// Panics if the bookkeeping is inconsistent. It visits every read, so it runs only at a
    /// failover.
    fn check_invariants(&self) {
        let (count, first_id, length) = (self.count, self.first_id, self.queue.len());
        assert_eq!(
            self.iter().count(),
            count,
            "I14: reads are miscounted; {length} are queued from {first_id} on"
        );
        for (id, read) in self.iter() {
            assert!(
                self.earliest_deadline.is_some_and(|earliest| earliest <= read.deadline),
                "I14: read {id} ends at {:?}, but no deadline is expected before {:?}",
                read.deadline,
                self.earliest_deadline
            );
        }
    }
}

/// The timeout of a read after `attempts` earlier ones: exponential backoff.
fn backoff(timeout: Duration, attempts: u32) -> Duration {
    Backoff::new(timeout, timeout * MAX_TIMEOUT_FACTOR).delay(attempts)
}

/// Lowers a bound to `time`, or sets it if there is none.
fn lower_to(earliest: &mut Option<Duration>, time: Duration) {
    *earliest = Some(earliest.map_or(time, |earliest| earliest.min(time)));
}

/// The read has had its reply, or has expired.
fn ignore_stale_reply(from: NodeId) {
    tracing::trace!(%from, "ignored a stale reply to a read");
}
