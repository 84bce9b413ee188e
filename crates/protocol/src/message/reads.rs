//! Batched point reads and their replies: first a small header for each, then all keys or values.
//!
//! A message of a thousand reads thus needs only two allocations, and keys aren't copied.
//! [`crate::wire`] refuses a message if the lengths in the headers don't match the keys or values.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::{KeyMetadata, Record, Refusal};
use crate::ids::{LeaseId, Revision, Slot};
use crate::value::Value;

/// A value of at least this length shares the memory of its frame, if it is a large part of that
/// frame. Other values are copied: a small one shouldn't keep a whole frame in memory.
const SHARED_BYTES: usize = 16 << 10;
/// A value counts as a large part of its frame from this fraction on: a fourth.
const SHARED_FRACTION: usize = 4;

/// Maximum bytes that a builder preallocates for values.
const MAX_PREALLOCATED_BYTES: usize = 256 << 10;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began (S10).
    Linearizable,
    /// Shows the learner's state as it is, which may be old.
    Stale,
}

/// One read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Read<'a> {
    /// The client's id for the read.
    pub id: u64,
    /// The key.
    pub key: &'a [u8],
    /// How fresh it must be.
    pub consistency: Consistency,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct ReadHeader {
    id: u64,
    key_bytes: u32,
    consistency: Consistency,
}

/// Reads of one client, in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Reads {
    headers: Vec<ReadHeader>,
    pub(crate) keys: Value,
}

impl Reads {
    /// How many reads.
    pub fn len(&self) -> usize {
        self.headers.len()
    }

    /// Whether there are no reads.
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty()
    }

    /// The reads.
    pub fn iter(&self) -> impl Iterator<Item = Read<'_>> {
        let mut keys: &[u8] = self.keys.bytes();
        self.headers.iter().map_while(move |ReadHeader { id, key_bytes, consistency }| {
            let (key, rest) = keys.split_at_checked(*key_bytes as usize)?;
            keys = rest;
            Some(Read { id: *id, key, consistency: *consistency })
        })
    }

    /// A copy that doesn't keep the frame in memory.
    #[must_use]
    pub fn detached(self) -> Reads {
        let keys = Value::new(Bytes::copy_from_slice(self.keys.bytes()));
        Reads { headers: self.headers, keys }
    }

    pub(crate) fn adds_up(&self) -> bool {
        sum(self.headers.iter().map(|headers| headers.key_bytes)) == self.keys.len() as u64
    }
}

impl<'a> FromIterator<Read<'a>> for Reads {
    fn from_iter<I: IntoIterator<Item = Read<'a>>>(reads: I) -> Reads {
        let mut builder = ReadsBuilder::default();
        reads.into_iter().for_each(|read| builder.push(read));
        builder.finish()
    }
}

/// Builds [`Reads`].
#[derive(Clone, Debug, Default)]
pub struct ReadsBuilder {
    headers: Vec<ReadHeader>,
    keys: Vec<u8>,
}

impl ReadsBuilder {
    /// A builder with space for so many reads of short keys.
    pub fn with_capacity(reads: usize) -> ReadsBuilder {
        ReadsBuilder { headers: Vec::with_capacity(reads), keys: Vec::with_capacity(16 * reads) }
    }

    /// Adds a read. Limits keep its key under 4 GiB.
    pub fn push(&mut self, Read { id, key, consistency }: Read<'_>) {
        self.headers.push(ReadHeader { id, key_bytes: length_of(key), consistency });
        self.keys.extend_from_slice(key);
    }

    /// How many reads were added.
    pub fn len(&self) -> usize {
        self.headers.len()
    }

    /// Whether no read was added.
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty()
    }

    /// Bytes of all keys.
    pub fn key_bytes(&self) -> usize {
        self.keys.len()
    }

    /// All reads that were added.
    pub fn finish(self) -> Reads {
        Reads { headers: self.headers, keys: Value::new(self.keys.into()) }
    }
}

/// The learner's applied position when it answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AsOf {
    /// The last slot.
    pub slot: Slot,
    /// The revision at that slot.
    pub revision: Revision,
}

/// The reply to one read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadReply {
    /// The client's id for the read.
    pub id: u64,
    /// What the learner had applied.
    pub as_of: AsOf,
    /// The outcome.
    pub outcome: ReadOutcome,
}

/// The outcome of a read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ReadOutcome {
    /// The key's value and revisions, if it has one.
    Value(Option<Record>),
    /// Backpressure: the learner is overloaded, or the caller has reached a memory limit.
    Busy {
        /// Milliseconds after which the client may ask again.
        retry_ms: u64,
    },
    /// The client may not read it.
    Refused(Refusal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct ReplyHeader {
    id: u64,
    as_of: AsOf,
    found: OutcomeHeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum OutcomeHeader {
    Nothing,
    Value { stamp: KeyMetadata, bytes: u32, lease: Option<LeaseId> },
    Busy { retry_ms: u64 },
    Refused(Refusal),
}

/// Replies to reads of one client, in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReadReplies {
    headers: Vec<ReplyHeader>,
    pub(crate) values: Value,
}

impl ReadReplies {
    /// How many replies.
    pub fn len(&self) -> usize {
        self.headers.len()
    }

    /// Whether there are no replies.
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty()
    }

    /// The replies.
    pub fn iter(&self) -> impl Iterator<Item = ReadReply> {
        let (values, mut at) = (self.values.bytes(), 0);
        self.headers.iter().map_while(move |ReplyHeader { id, as_of, found }| {
            let outcome = match *found {
                OutcomeHeader::Nothing => ReadOutcome::Value(None),
                OutcomeHeader::Busy { retry_ms } => ReadOutcome::Busy { retry_ms },
                OutcomeHeader::Refused(refusal) => ReadOutcome::Refused(refusal),
                OutcomeHeader::Value { stamp, bytes, lease } => {
                    let end = at + bytes as usize;
                    let borrowed = values.get(at..end)?;
                    let small = borrowed.len() < SHARED_BYTES.max(values.len() / SHARED_FRACTION);
                    let value = if small { Bytes::copy_from_slice(borrowed) } else { values.slice(at..end) };
                    at = end;
                    ReadOutcome::Value(Some(Record { stamp, value, lease }))
                }
            };
            Some(ReadReply { id: *id, as_of: *as_of, outcome })
        })
    }

    /// The id of each reply, and the length of its value.
    #[inline]
    pub fn sizes(&self) -> impl Iterator<Item = (u64, u32)> {
        self.headers.iter().map(|header| match header.found {
            OutcomeHeader::Value { bytes, .. } => (header.id, bytes),
            OutcomeHeader::Nothing | OutcomeHeader::Busy { .. } | OutcomeHeader::Refused(_) => (header.id, 0),
        })
    }

    pub(crate) fn adds_up(&self) -> bool {
        sum(self.sizes().map(|(_, bytes)| bytes)) == self.values.len() as u64
    }
}

impl FromIterator<ReadReply> for ReadReplies {
    fn from_iter<I: IntoIterator<Item = ReadReply>>(replies: I) -> ReadReplies {
        let mut builder = ReadRepliesBuilder::default();
        for ReadReply { id, as_of, outcome } in replies {
            match outcome {
                ReadOutcome::Busy { retry_ms } => builder.push_busy(id, as_of, retry_ms),
                ReadOutcome::Refused(refusal) => builder.push_refused(id, as_of, refusal),
                ReadOutcome::Value(None) => builder.push(id, as_of, None),
                ReadOutcome::Value(Some(Record { stamp, value, lease })) => {
                    builder.push(id, as_of, Some((stamp, &value, lease)));
                }
            }
        }
        builder.finish()
    }
}

/// Builds [`ReadReplies`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReadRepliesBuilder {
    headers: Vec<ReplyHeader>,
    values: Vec<u8>,
}

impl ReadRepliesBuilder {
    /// Maximum bytes of a reply, without its value.
    pub const REPLY_BYTES: usize = 64;

    /// Preallocates space for `replies` more replies.
    pub fn reserve(&mut self, replies: usize) {
        self.headers.reserve(replies);
    }

    /// Adds the reply to a read: the key's record with its lease, if it has one. Limits keep a
    /// value under 4 GiB.
    #[inline]
    pub fn push(&mut self, id: u64, as_of: AsOf, record: Option<(KeyMetadata, &[u8], Option<LeaseId>)>) {
        let found = match record {
            None => OutcomeHeader::Nothing,
            Some((stamp, value, lease)) => {
                if self.values.is_empty() {
                    let expected = (self.headers.capacity() - self.headers.len()).saturating_mul(value.len());
                    self.values.reserve(expected.min(MAX_PREALLOCATED_BYTES));
                }
                self.values.extend_from_slice(value);
                OutcomeHeader::Value { stamp, bytes: length_of(value), lease }
            }
        };
        self.push_header(id, as_of, found);
    }

    /// Adds a Busy reply.
    pub fn push_busy(&mut self, id: u64, as_of: AsOf, retry_ms: u64) {
        self.push_header(id, as_of, OutcomeHeader::Busy { retry_ms });
    }

    /// Adds the reply to a read that its client may not make.
    pub fn push_refused(&mut self, id: u64, as_of: AsOf, refusal: Refusal) {
        self.push_header(id, as_of, OutcomeHeader::Refused(refusal));
    }

    #[inline]
    fn push_header(&mut self, id: u64, as_of: AsOf, found: OutcomeHeader) {
        self.headers.push(ReplyHeader { id, as_of, found });
    }

    /// Whether no reply was added.
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty()
    }

    /// An upper bound on the size of the message, in bytes.
    pub fn bytes(&self) -> usize {
        self.headers.len() * Self::REPLY_BYTES + self.values.len()
    }

    /// All replies that were added.
    pub fn finish(self) -> ReadReplies {
        ReadReplies { headers: self.headers, values: Value::new(self.values.into()) }
    }
}

#[inline]
fn length_of(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("limits keep keys and values under 4 GiB")
}

fn sum(lengths: impl Iterator<Item = u32>) -> u64 {
    lengths.map(u64::from).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_read_back_unchanged() {
        let read = |id, key, consistency| Read { id, key, consistency };
        let all = [
            read(7, b"one".as_slice(), Consistency::Linearizable),
            read(3, b"", Consistency::Stale),
            read(u64::MAX, b"three", Consistency::Linearizable),
        ];
        let reads: Reads = all.into_iter().collect();
        assert!(reads.iter().eq(all) && reads.len() == 3 && reads.adds_up());
        let detached = reads.clone().detached();
        assert_eq!(detached, reads);
        assert_ne!(detached.keys.bytes().as_ptr(), reads.keys.bytes().as_ptr());
    }

    #[test]
    fn replies_are_read_back_unchanged_with_copied_and_shared_values() {
        let stamp = KeyMetadata { created: Revision(1), modified: Revision(2), version: 3 };
        let record = |bytes| Record { stamp, value: Bytes::from(vec![bytes as u8; bytes]), lease: None };
        let outcomes = [
            ReadOutcome::Value(Some(record(5))),
            ReadOutcome::Busy { retry_ms: 9 },
            ReadOutcome::Value(Some(record(SHARED_BYTES))),
            ReadOutcome::Value(None),
            ReadOutcome::Value(Some(record(0))),
        ];
        let reply =
            |(id, outcome)| ReadReply { id, as_of: AsOf { slot: Slot(id), revision: Revision(1) }, outcome };
        let all: Vec<ReadReply> = (1..).zip(outcomes).map(reply).collect();
        let replies: ReadReplies = all.iter().cloned().collect();
        assert!(replies.adds_up());
        assert_eq!(replies.iter().collect::<Vec<_>>(), all);
    }

    /// A small value must not keep its frame in memory.
    #[test]
    fn i14_a_small_value_does_not_keep_its_frame_in_memory() {
        let mut builder = ReadRepliesBuilder::default();
        let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
        for bytes in [1, SHARED_BYTES, SHARED_BYTES * SHARED_FRACTION] {
            builder.push(
                bytes as u64,
                AsOf { slot: Slot(1), revision: Revision(1) },
                Some((stamp, vec![1; bytes].as_slice(), None)),
            );
        }
        let replies = builder.finish();
        let frame = replies.values.bytes().as_ptr_range();
        let shared = replies.iter().map(|reply| match reply.outcome {
            ReadOutcome::Value(Some(record)) => frame.contains(&record.value.as_ptr()),
            ReadOutcome::Value(None) | ReadOutcome::Busy { .. } | ReadOutcome::Refused(_) => {
                unreachable!("both were found")
            }
        });
        assert_eq!(shared.collect::<Vec<_>>(), [false, false, true]);
    }
}
