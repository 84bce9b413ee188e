//! Measures a transaction: its cost for fair scheduling, and the size of its read results.
//!
//! The results must fit into one message, so each record is measured before it is copied. If the
//! results exceed their size limit, they are dropped, but the transaction's writes still take
//! effect. The limit therefore never affects the state, and learners may use different limits (S7:
//! all learners have the same state).

use synod_protocol::fair_scheduling::KEY_BYTES;
use synod_protocol::metamorphic::Cap;
use synod_protocol::wire::CAP_CLIENT;

/// The fixed overhead in bytes of a message, of each step, and of each record.
const MESSAGE_BYTES: u64 = 128;
const STEP_BYTES: u64 = 12;
const RECORD_BYTES: u64 = 49;
/// The size limit in bytes for the results of a transaction whose client isn't attached to this
/// learner. See `retain_for_late_client`.
const RETAINED_BYTES: Cap<u64> = Cap::size(256 << 10, 200..=600);
/// The maximum size of a transaction's results, in bytes.
const MAX_BYTES: Cap<u64> = Cap::size(CAP_CLIENT as u64, 200..=600);
/// The maximum number of bytes that a transaction may scan to filter, sort or count its results.
const MAX_SCANNED_BYTES: u64 = CAP_CLIENT as u64;

/// The size of a transaction's results so far, and the work done for them.
pub(super) struct TxnMeter {
    bytes: u64,
    max_bytes: u64,
    /// The number of keys examined, plus the number of steps.
    keys: u64,
    /// The number of bytes that were scanned to filter, sort or count the results.
    scanned_bytes: u64,
}

impl TxnMeter {
    /// A meter that allows `max_bytes` of results. Pass 0 if no client waits for the results.
    pub(super) fn new(max_bytes: u64) -> TxnMeter {
        TxnMeter {
            bytes: MESSAGE_BYTES,
            max_bytes: max_bytes.min(MAX_BYTES.get()),
            keys: 0,
            scanned_bytes: 0,
        }
    }

    /// Allows small results to be computed although no client waits for them, because the client
    /// may attach to this learner later.
    pub(super) fn retain_for_late_client(&mut self) {
        self.max_bytes = RETAINED_BYTES.get();
    }

    /// Whether the results are still within their limit.
    pub(super) fn fits(&self) -> bool {
        self.bytes <= self.max_bytes && self.scanned_bytes <= MAX_SCANNED_BYTES
    }

    /// The size that the results so far would have in a message, in bytes.
    pub(super) fn result_bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn add_keys(&mut self, keys: u64) {
        self.keys += keys;
    }

    pub(super) fn add_steps(&mut self, steps: usize) {
        self.keys += steps as u64;
        self.bytes += steps as u64 * STEP_BYTES;
    }

    pub(super) fn add_scanned(&mut self, bytes: usize) {
        self.scanned_bytes += bytes as u64 + RECORD_BYTES;
    }

    pub(super) fn add_record(&mut self, key: &[u8], value: &[u8]) {
        self.bytes += (key.len() + value.len()) as u64 + RECORD_BYTES;
    }

    /// The transaction's cost for fair scheduling, in bytes.
    pub(super) fn work_bytes(&self) -> u64 {
        self.bytes + self.scanned_bytes + self.keys * KEY_BYTES
    }
}
