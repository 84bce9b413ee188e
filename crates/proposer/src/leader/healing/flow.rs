//! Flow control for the healing of an acceptor to which a
//! [transfer](synod_protocol::transport#transfers) is under way.
//!
//! On a narrow link, an acceptor that lags may simply not have read its slots yet. So only slots
//! that are known to be lost are healed: those that it lacked while the link was quiet, and those
//! that its votes have skipped. Batches are pipelined, and sized by the delivery rate as in BBR
//! (Cardwell et al., 2016). That fills the link, and keeps the queue ahead of new slots short.

use std::collections::VecDeque;

use synod_protocol::{Slot, SlotRange};

/// Batches in flight once the delivery rate is known.
const WINDOW: usize = 3;
/// A batch has the bytes that the link delivers in this many ticks. A tick outlasts a round trip.
const TICKS_PER_BATCH: u64 = 4;
/// A batch has at least `heal_bytes` divided by this.
const MAX_DIVISOR: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Batch {
    pub(super) last: Slot,
    pub(super) bytes: u64,
    /// The tick at which it was sent.
    pub(super) tick: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    /// A slot up to here that the acceptor lacks is lost. A later one may be under way.
    lost_upto: Slot,
    /// The highest slot that it has voted on during this transfer.
    voted: Slot,
    /// The batches in flight, oldest first.
    batches: VecDeque<Batch>,
    /// The tick at which a batch was last found delivered.
    delivered_at: u64,
    /// The bytes of `TICKS_PER_BATCH`, once a batch was delivered.
    batch_bytes: Option<u64>,
}

impl Flow {
    /// A transfer has begun while `batch` was in flight, of the lost slots up to `expected`.
    pub(super) fn new(batch: Option<Batch>, expected: Slot) -> Flow {
        let lost_upto = if batch.is_some() { expected } else { Slot::ZERO };
        Flow { lost_upto, batches: batch.into_iter().collect(), ..Flow::default() }
    }

    /// A connection keeps its order, so slots that the acceptor's votes skip were lost.
    pub(super) fn record_votes(&mut self, held: Slot, votes: &[SlotRange]) {
        for range in votes {
            if range.first > self.voted.max(held).next() {
                self.lost_upto = range.first.previous().max(self.lost_upto);
            }
            self.voted = self.voted.max(range.last);
        }
    }

    /// Takes note of the batches that `held` covers, and gives up those older than `timeout_ticks`.
    pub(super) fn on_tick(&mut self, held: Slot, tick: u64, timeout_ticks: u64) {
        let Some(oldest) = self.batches.front().copied() else { return };
        let ticks = (tick - oldest.tick.max(self.delivered_at)).max(1);
        let delivered = self.batches.partition_point(|batch| batch.last <= held);
        if delivered > 0 {
            let bytes: u64 = self.batches.drain(..delivered).map(|batch| batch.bytes).sum();
            (self.delivered_at, self.batch_bytes) = (tick, Some(bytes * TICKS_PER_BATCH / ticks));
        } else if ticks >= timeout_ticks {
            self.batches.clear();
        }
    }

    /// The slots from which the next batch is taken, and its size, if the window has space.
    pub(super) fn next_batch(&self, held: Slot, expected: Slot, max_bytes: u64) -> Option<(SlotRange, u64)> {
        let window = if self.batch_bytes.is_some() { WINDOW } else { 1 };
        let first = self.batches.back().map_or(held, |batch| batch.last).next();
        let slots =
            SlotRange::new(first, expected.min(self.lost_upto)).filter(|_| self.batches.len() < window)?;
        Some((slots, self.batch_bytes.unwrap_or(max_bytes).clamp(max_bytes.div_ceil(MAX_DIVISOR), max_bytes)))
    }

    pub(super) fn on_sent(&mut self, batch: Batch) {
        self.batches.push_back(batch);
    }
}
