//! What a transaction costs, and how much of what it reads is told.
//!
//! An answer must fit one message. Each record is counted before it is copied; an answer that has
//! no room is dropped. The transaction is done all the same, so no state depends on this.

use synod_protocol::budget::KEY_BYTES;
use synod_protocol::cap::Cap;
use synod_protocol::wire::CAP_CLIENT;

/// Bytes of a message beside its steps, of a step beside its records, and of a record beside its
/// key and value.
const MESSAGE_BYTES: u64 = 128;
const STEP_BYTES: u64 = 12;
const RECORD_BYTES: u64 = 49;
/// Most bytes of an answer for which nobody waits yet.
const LATER_BYTES: Cap<u64> = Cap::part(256 << 10, 200..=600);
/// Bytes of an answer, at most.
const MOST_BYTES: Cap<u64> = Cap::part(CAP_CLIENT as u64, 200..=600);

/// The size of a transaction's answer so far.
pub(super) struct Answer {
    pub(super) bytes: u64,
    most_bytes: u64,
    /// Keys that were looked at, and steps.
    pub(super) keys: u64,
}

impl Answer {
    /// `room_bytes` is 0 if nobody waits for it.
    pub(super) fn new(room_bytes: u64) -> Answer {
        Answer { bytes: MESSAGE_BYTES, most_bytes: room_bytes.min(MOST_BYTES.get()), keys: 0 }
    }

    /// Nobody waits for it yet, but somebody may.
    pub(super) fn make_for_later(&mut self) {
        self.most_bytes = LATER_BYTES.get();
    }

    /// Whether it is still told.
    pub(super) fn fits(&self) -> bool {
        self.bytes <= self.most_bytes
    }

    pub(super) fn add_steps(&mut self, steps: usize) {
        self.keys += steps as u64;
        self.bytes += steps as u64 * STEP_BYTES;
    }

    pub(super) fn add_record(&mut self, key: &[u8], value: &[u8]) {
        self.bytes += (key.len() + value.len()) as u64 + RECORD_BYTES;
    }

    /// What all of it counts in a budget.
    pub(super) fn work_bytes(&self) -> u64 {
        self.bytes + self.keys * KEY_BYTES
    }
}
