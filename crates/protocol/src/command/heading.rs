//! The heading of a batch: when the leader gave it its slot, and by which rules it applies.
//!
//! It is the first entry of the batch. It is no command, so every release skips it alike (S7).
//!
//! The rules are the switch for updates. A release that changes what a command does adds new
//! [`Rules`]. Each learner tells the leader the newest rules that it knows, and the leader names
//! those that all learners know. So the log itself says how each slot applies, for ever.
//! Learners also tell which rules the log has used: so a new leader keeps them while one is away.

use bytes::{BufMut, BytesMut};
use serde::{Deserialize, Serialize};

use crate::value::Value;

/// The entry's length, and a kind that no command has.
const BEGINNING: [u8; 8] = [16, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
/// Bytes of the whole entry.
const BYTES: usize = 20;
/// Short batches share a buffer of so many bytes.
const BUFFER_BYTES: usize = 8 << 10;

/// What commands do, refuse and answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Rules(pub u32);

impl Rules {
    /// Those of the first release, and of every batch without a heading.
    pub const FIRST: Rules = Rules(0);
    /// * Users get a share of sessions and leases, and keep only their own leases.
    /// * The bytes of all keys and values can be limited.
    /// * Leases can be restored.
    /// * A transaction may have more conditions and steps, and remove any number of keys.
    /// * Of a large range or lease that goes, the hash chain has only the first keys.
    pub const SECOND: Rules = Rules(1);
    /// The newest that this release knows.
    pub const NEWEST: Rules = Rules::SECOND;
}

/// What a leader says of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Heading {
    /// Microseconds since 1970 on the leader's clock; 0 if unknown. No command depends on it.
    pub time_us: u64,
    /// The rules by which its commands apply.
    pub rules: Rules,
}

impl Heading {
    /// The heading of a batch, if it has one.
    #[inline]
    pub fn of(batch: &[u8]) -> Option<Heading> {
        let (time_us, rest) = batch.strip_prefix(&BEGINNING)?.split_first_chunk()?;
        let rules = Rules(u32::from_le_bytes(*rest.first_chunk()?));
        Some(Heading { time_us: u64::from_le_bytes(*time_us), rules })
    }

    /// Joins batches into one with this heading. Takes the memory from `buffer`.
    #[inline]
    pub fn before(self, batches: &[Value], buffer: &mut BytesMut) -> Value {
        let bytes = BYTES + batches.iter().map(Value::len).sum::<usize>();
        if buffer.capacity() < bytes {
            *buffer = BytesMut::with_capacity(if bytes < BUFFER_BYTES / 8 { BUFFER_BYTES } else { bytes });
        }
        buffer.put_slice(&BEGINNING);
        buffer.put_u64_le(self.time_us);
        buffer.put_u32_le(self.rules.0);
        batches.iter().for_each(|batch| buffer.put_slice(batch.bytes()));
        Value::new(buffer.split().freeze())
    }
}

/// Whether an entry of a batch has the kind of headings.
#[inline]
pub(super) fn is_heading(entry: &[u8]) -> bool {
    entry.starts_with(&BEGINNING[4..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{BatchBuilder, Command, commands};
    use crate::wire;

    #[test]
    fn s7_a_heading_is_an_entry_that_no_release_takes_for_a_command() {
        let (mut builder, open) = (BatchBuilder::default(), Command::Open { nonce: 1 });
        builder.push(&open);
        let (plain, heading) = (builder.finish().0, Heading { time_us: 7, rules: Rules::SECOND });
        assert_eq!(Heading::of(plain.bytes()), None);
        let batch = heading.before(&[plain], &mut BytesMut::new());
        assert_eq!(batch.bytes()[8..BYTES], [7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(Heading::of(batch.bytes()), Some(heading));
        assert_eq!(commands(batch.bytes()).collect::<Vec<_>>(), [None, Some(open)]);
        assert!(wire::decode_command::<Command<'_>>(&batch.bytes()[4..BYTES]).is_err());
    }
}
