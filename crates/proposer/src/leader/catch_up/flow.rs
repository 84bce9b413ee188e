//! Flow control for catching up an acceptor on a low-bandwidth link. It applies during a
//! [transfer](synod_protocol::transport#transfers), which means that a large message to or from
//! that acceptor is still arriving.
//!
//! On such a link, the acceptor may lag merely because its slots are still in transit. So the
//! leader resends only the slots that are known to be lost. A slot is known to be lost if the
//! acceptor has voted on a later slot, or if catch-up had already found it missing before the
//! transfer began.
//!
//! Batches are pipelined, and sized by the delivery rate as in BBR (Cardwell et al., 2016). This
//! fills the link, while new slots wait behind only a short queue. Time is counted in *ticks*, one
//! for each run of catch-up.

use std::collections::VecDeque;

use synod_protocol::{Slot, SlotRange};

/// The maximum number of batches in flight once the delivery rate is known. Until then, the maximum
/// is 1.
const WINDOW: usize = 3;
/// A batch has as many bytes as the link delivers in this many ticks. A tick is longer than a round
/// trip, so sending a batch takes longer than waiting for its reply.
const TICKS_PER_BATCH: u64 = 4;
/// The minimum size of a batch is `heal_bytes` divided by this number.
const MAX_DIVISOR: u64 = 32;

/// A batch of slots that was sent to an acceptor that is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Batch {
    /// The batch's last slot.
    pub(super) last: Slot,
    pub(super) bytes: u64,
    /// The tick at which the batch was sent.
    pub(super) tick: u64,
}

/// The flow control of one acceptor during one transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    /// If the acceptor lacks a slot up to this one, that slot is known to be lost. Later slots may
    /// still be in transit.
    lost_upto: Slot,
    /// The highest slot that the acceptor has voted on during this transfer.
    voted: Slot,
    /// The batches in flight, oldest first.
    batches: VecDeque<Batch>,
    /// The latest tick at which a batch was found to be delivered.
    delivered_at: u64,
    /// The bytes that the link delivers in `TICKS_PER_BATCH` ticks. `None` until the first batch is
    /// delivered.
    batch_bytes: Option<u64>,
}

impl Flow {
    /// The state at the start of a transfer. `expected` is the prefix that the acceptor should hold
    /// by now, and `batch` is the catch-up batch in flight, if any.
    ///
    /// A batch in flight means that the acceptor was catching up before the transfer began. The
    /// transfer then doesn't explain its lag, so the slots that it lacks up to `expected` count as
    /// lost.
    pub(super) fn new(batch: Option<Batch>, expected: Slot) -> Flow {
        let lost_upto = if batch.is_some() { expected } else { Slot::ZERO };
        Flow { lost_upto, batches: batch.into_iter().collect(), ..Flow::default() }
    }

    /// Records the acceptor's votes. A connection delivers messages in order, so any slots that the
    /// votes skip were lost.
    pub(super) fn record_votes(&mut self, held: Slot, votes: &[SlotRange]) {
        for range in votes {
            if range.first > self.voted.max(held).next() {
                self.lost_upto = range.first.previous().max(self.lost_upto);
            }
            self.voted = self.voted.max(range.last);
        }
    }

    /// Removes the batches that have been delivered, according to the acceptor's held prefix
    /// `held`, and measures the delivery rate from them. Abandons all batches if none has been
    /// delivered for `timeout_ticks`.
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

    /// If another batch may be sent, returns the range of lost slots from which to fill the batch,
    /// and its size limit in bytes.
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
