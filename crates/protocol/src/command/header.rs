//! The header of a batch of commands. It records the time at which the leader assigned the batch to
//! its slot, and the cluster version at that time.
//!
//! The header is the first entry of the batch. It doesn't decode as a command, so even a release
//! that doesn't know headers skips it, and all learners keep the same state.
//!
//! Up to cluster version 2, each slot is applied at the version in its own header. From version 3
//! on, learners store the highest version that any header has had, and apply every later slot at
//! that version. See [`ClusterVersion`](crate::ClusterVersion).

use bytes::{BufMut, BytesMut};

use crate::value::Value;
use crate::version::BatchVersion;

/// The start of every header: the entry's length, and a variant tag that no command has.
const PREFIX: [u8; 8] = [16, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
/// Bytes of the whole entry.
const HEADER_BYTES: usize = 20;
/// Small batches are carved out of a shared buffer of this size.
const BUFFER_BYTES: usize = 8 << 10;

/// The header that the leader puts before a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct BatchHeader {
    /// Microseconds since 1970 on the leader's clock; 0 if unknown. From cluster version 6 on, the
    /// ids of new sessions depend on it.
    pub time_us: u64,
    /// The cluster version, as the leader knew it.
    pub rules: BatchVersion,
}

impl BatchHeader {
    /// The header of a batch, if it has one.
    #[inline]
    pub fn parse(batch: &[u8]) -> Option<BatchHeader> {
        let (time_us, rest) = batch.strip_prefix(&PREFIX)?.split_first_chunk()?;
        let rules = BatchVersion(u32::from_le_bytes(*rest.first_chunk()?));
        Some(BatchHeader { time_us: u64::from_le_bytes(*time_us), rules })
    }

    /// Concatenates `batches` into one batch that begins with this header. The result is allocated
    /// from `buffer`.
    #[inline]
    pub fn prepend_to(self, batches: &[Value], buffer: &mut BytesMut) -> Value {
        let bytes = HEADER_BYTES + batches.iter().map(Value::len).sum::<usize>();
        if buffer.capacity() < bytes {
            *buffer = BytesMut::with_capacity(if bytes < BUFFER_BYTES / 8 { BUFFER_BYTES } else { bytes });
        }

        buffer.put_slice(&PREFIX);
        buffer.put_u64_le(self.time_us);
        buffer.put_u32_le(self.rules.0);
        batches.iter().for_each(|batch| buffer.put_slice(batch.bytes()));
        Value::new(buffer.split().freeze())
    }
}

/// Whether an entry of a batch has the header's variant tag.
#[inline]
pub(super) fn is_header(entry: &[u8]) -> bool {
    entry.starts_with(&PREFIX[4..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{BatchBuilder, Command, commands};
    use crate::wire;

    #[test]
    fn s7_a_header_is_an_entry_that_no_release_takes_for_a_command() {
        let (mut builder, open) = (BatchBuilder::default(), Command::Open { nonce: 1 });
        builder.push(&open);
        let (plain, header) = (builder.finish().0, BatchHeader { time_us: 7, rules: BatchVersion::V2 });
        assert_eq!(BatchHeader::parse(plain.bytes()), None);
        let batch = header.prepend_to(&[plain], &mut BytesMut::new());
        assert_eq!(batch.bytes()[8..HEADER_BYTES], [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(BatchHeader::parse(batch.bytes()), Some(header));
        assert_eq!(commands(batch.bytes()).collect::<Vec<_>>(), [None, Some(open)]);
        assert!(wire::decode_command::<Command<'_>>(&batch.bytes()[4..HEADER_BYTES]).is_err());
    }
}
