//! The receiving side of a snapshot transfer into a backup: its cursor and its retry policy.
//!
//! If a learner fails, the next one is asked to resume at the same cursor. Only a learner with a
//! snapshot of the same slot can do so; chunks of other slots are ignored. If every learner has
//! failed twice, the transfer restarts with a new snapshot, but only a few times.

use bytes::Bytes;
use synod_protocol::Slot;
use synod_protocol::message::{Message, NoSnapshot, SnapshotChunk, SnapshotFetch, ToClient, ToLearner};

use crate::chunk_fetcher::ChunkRequest;
use crate::rpc::{self, Connection, RpcError};

/// How often each learner is asked for the same chunk before the transfer restarts or gives up.
const MAX_ROUNDS: usize = 2;
/// How many snapshots are tried before the transfer gives up.
const MAX_ATTEMPTS: u32 = 5;

/// A transfer of a snapshot to this client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnapshotTransfer {
    learner_count: usize,
    /// The minimum slot of an acceptable snapshot.
    least: Slot,
    /// The slot of the snapshot, once the first chunk has come.
    slot: Option<Slot>,
    /// The cursor of the next chunk.
    cursor: Bytes,
    /// Failed requests since the last chunk.
    failures: usize,
    restarts: u32,
}

/// How a received chunk relates to the transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkOutcome {
    /// The expected chunk; more follow.
    Part,
    /// The expected chunk, which completes the snapshot.
    Last,
    /// A duplicate, or a chunk of another slot or cursor.
    Stale,
    /// The checksum doesn't match the content.
    Damaged,
}

/// What to do after a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Ask the next learner at once.
    Retry,
    /// Ask the next learner after a pause, because every learner has just failed.
    RetryLater,
    /// Throw the chunks away, and ask for a new snapshot.
    Restart,
    /// No learner can provide a snapshot.
    GiveUp,
}

/// Why a learner didn't send the next chunk.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChunkError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("has no such snapshot, it has applied slot {0}")]
    NoSnapshot(Slot),
    #[error("sent a damaged chunk")]
    Damaged,
}

impl SnapshotTransfer {
    /// Begins the transfer of a snapshot at slot `least` or later, from one of at least one
    /// learner.
    pub(super) fn new(learner_count: usize, least: Slot) -> SnapshotTransfer {
        assert!(learner_count > 0, "a cluster file has learners");
        SnapshotTransfer { learner_count, least, slot: None, cursor: Bytes::new(), failures: 0, restarts: 0 }
    }

    /// The request to send.
    pub(super) fn request(&self) -> SnapshotFetch {
        SnapshotFetch { slot: self.slot, least: self.least, cursor: self.cursor.clone() }
    }

    /// Classifies a chunk, and advances the cursor if it is the expected one.
    pub(super) fn on_chunk(&mut self, chunk: &SnapshotChunk) -> ChunkOutcome {
        let wanted = self.slot.map_or(chunk.slot >= self.least, |slot| slot == chunk.slot);
        if !wanted || chunk.cursor != self.cursor {
            return ChunkOutcome::Stale;
        }
        if !chunk.is_intact() {
            return ChunkOutcome::Damaged;
        }
        (self.slot, self.failures) = (Some(chunk.slot), 0);
        match &chunk.next {
            Some(next) => {
                self.cursor = next.clone();
                ChunkOutcome::Part
            }
            None => ChunkOutcome::Last,
        }
    }

    /// Counts a failure: the learner didn't reply, has no such snapshot, or sent a damaged chunk.
    pub(super) fn on_failure(&mut self) -> NextStep {
        self.failures += 1;
        if self.failures < MAX_ROUNDS * self.learner_count {
            return if self.failures.is_multiple_of(self.learner_count) {
                NextStep::RetryLater
            } else {
                NextStep::Retry
            };
        }
        if self.slot.is_none() { NextStep::GiveUp } else { self.restart() }
    }

    /// Abandons the current snapshot.
    pub(super) fn restart(&mut self) -> NextStep {
        (self.slot, self.cursor, self.failures) = (None, Bytes::new(), 0);
        self.restarts += 1;
        if self.restarts < MAX_ATTEMPTS { NextStep::Restart } else { NextStep::GiveUp }
    }
}

impl ChunkRequest for SnapshotTransfer {
    type Chunk = (SnapshotChunk, ChunkOutcome);
    type Error = ChunkError;

    async fn send(&mut self, learner: &mut Connection) -> Result<Self::Chunk, ChunkError> {
        let request = self.request();
        let slot = request.slot;
        let message = Message::Learner(ToLearner::SnapshotFetch(request));
        let answer = learner.call(&message, |answer| match answer {
            ToClient::SnapshotChunk(chunk) => match self.on_chunk(&chunk) {
                ChunkOutcome::Stale => None,
                ChunkOutcome::Damaged => Some(Err(ChunkError::Damaged)),
                outcome @ (ChunkOutcome::Part | ChunkOutcome::Last) => Some(Ok((chunk, outcome))),
            },
            ToClient::NoSnapshot(NoSnapshot { slot: requested, applied }) if requested == slot => {
                Some(Err(ChunkError::NoSnapshot(applied)))
            }
            other => rpc::ignore_unrelated(&other),
        });
        answer.await?
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use synod_protocol::LearnerId;

    use super::*;
    use crate::chunk_fetcher::ChunkFetcher;

    fn chunk(slot: u64, cursor: &'static [u8], next: Option<&'static [u8]>) -> SnapshotChunk {
        let (slot, bytes) = (Slot(slot), Bytes::from_static(b"part"));
        let checksum = SnapshotChunk::checksum(slot, cursor, &bytes, next);
        let (cursor, next) = (Bytes::from_static(cursor), next.map(Bytes::from_static));
        SnapshotChunk { slot, cursor, bytes, next, checksum }
    }

    #[test]
    fn a_transfer_resumes_at_its_cursor_and_slot_after_failover() {
        let mut transfer = SnapshotTransfer::new(3, Slot(10));
        let mut fetcher = ChunkFetcher::new([1, 2, 3].map(LearnerId).into(), 4, Duration::ZERO);
        assert_eq!(fetcher.learner(), LearnerId(2));
        let start = SnapshotFetch { slot: None, least: Slot(10), cursor: Bytes::new() };
        assert_eq!(transfer.request(), start);
        assert_eq!(transfer.on_chunk(&chunk(9, b"", Some(b"x"))), ChunkOutcome::Stale, "too old");
        assert_eq!(transfer.on_chunk(&chunk(12, b"", Some(b"one"))), ChunkOutcome::Part);
        assert_eq!(transfer.on_chunk(&chunk(12, b"", Some(b"one"))), ChunkOutcome::Stale, "repeated");
        // The learner fails. The next one is asked for the same cursor, and chunks of other slots
        // are refused.
        fetcher.fail_over();
        assert_eq!((transfer.on_failure(), fetcher.learner()), (NextStep::Retry, LearnerId(3)));
        let request = SnapshotFetch { slot: Some(Slot(12)), least: Slot(10), cursor: "one".into() };
        assert_eq!(transfer.request(), request);
        assert_eq!(transfer.on_chunk(&chunk(13, b"one", None)), ChunkOutcome::Stale);
        let mut damaged = chunk(12, b"one", None);
        damaged.bytes = Bytes::from_static(b"past");
        assert_eq!(transfer.on_chunk(&damaged), ChunkOutcome::Damaged);
        assert_eq!(transfer.on_chunk(&chunk(12, b"one", None)), ChunkOutcome::Last);
    }

    #[test]
    fn a_transfer_restarts_if_no_learner_has_the_snapshot_and_finally_gives_up() {
        let mut transfer = SnapshotTransfer::new(3, Slot(1));
        for start in 1..=MAX_ATTEMPTS {
            assert_eq!(transfer.on_chunk(&chunk(5, b"", Some(b"one"))), ChunkOutcome::Part);
            let next: Vec<NextStep> = (0..6).map(|_| transfer.on_failure()).collect();
            let last = if start < MAX_ATTEMPTS { NextStep::Restart } else { NextStep::GiveUp };
            assert_eq!(
                next,
                [
                    NextStep::Retry,
                    NextStep::Retry,
                    NextStep::RetryLater,
                    NextStep::Retry,
                    NextStep::Retry,
                    last
                ]
            );
            assert_eq!(
                transfer.request(),
                SnapshotFetch { slot: None, least: Slot(1), cursor: Bytes::new() }
            );
        }
        let mut nobody = SnapshotTransfer::new(3, Slot(1));
        assert_eq!((0..6).map(|_| nobody.on_failure()).last(), Some(NextStep::GiveUp), "nothing ever came");
        // After each chunk, failed requests are counted from 0 again.
        let mut slow = SnapshotTransfer::new(3, Slot(1));
        for (at, next) in [(&b""[..], &b"1"[..]), (b"1", b"2"), (b"2", b"3")] {
            (0..5).for_each(|_| assert_ne!(slow.on_failure(), NextStep::GiveUp));
            assert_eq!(slow.on_chunk(&chunk(5, at, Some(next))), ChunkOutcome::Part);
        }
    }
}
