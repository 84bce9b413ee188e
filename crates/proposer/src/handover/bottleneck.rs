//! Detects that the leader's own network links are the bottleneck of its writes, and estimates
//! their bandwidth.
//!
//! A [transfer](synod_protocol::transport#transfers) (a large message that is still arriving)
//! counts as a sign of life, so no timeout deposes a leader behind a low-bandwidth link. Instead,
//! the leader compares the rate at which its values are chosen with the bandwidth that the other
//! proposers' [probes](super::link_probe) measure at the same time. If all links are slow, no other
//! proposer measures a better rate, and the leader stays.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::{ProposerId, Slot};

/// A candidate must measure more than this many times the leader's bandwidth. The margin is wide
/// because probes overestimate: a leader sends more copies of its data than a probe does, and a
/// traffic shaper lets an initial burst through.
const ADVANTAGE_FACTOR: u64 = 8;
/// A congestion is over after this many consecutive ticks that aren't congested.
pub(super) const CALM_TICKS: u64 = 50;

/// The leader's progress, and the values that it has in flight.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    /// The chosen prefix.
    pub(crate) chosen: Slot,
    /// The last slot that was proposed, or is known to be chosen.
    pub(crate) last_opened: Slot,
    /// The total size of the values that were chosen in this ballot.
    pub(crate) chosen_bytes: u64,
    /// The size of the first value in flight.
    pub(crate) first_bytes: u64,
    /// The total size of the values in flight.
    pub(crate) bytes: u64,
    /// Whether every quorum of the replying acceptors includes an acceptor with a transfer in
    /// progress.
    pub(crate) awaits_transfer: bool,
}

/// The measurements of one period of congestion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Congestion {
    /// The congested ticks in the current measurement.
    ticks: u64,
    /// The ticks since the last congested tick.
    calm_ticks: u64,
    /// `Backlog::chosen_bytes` when the measurement began.
    first_bytes: u64,
    /// `Backlog::chosen_bytes` at the last congested tick.
    last_bytes: u64,
    /// The bandwidth that each candidate has reported during this congestion, in bytes per second.
    bandwidths: BTreeMap<ProposerId, u64>,
}

/// The leader's detector of congestion on its own links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Bottleneck {
    /// The last opened slot at each of the latest ticks, newest first.
    opened: VecDeque<Slot>,
    congestion: Option<Congestion>,
}

impl Bottleneck {
    pub(super) fn on_bandwidth(&mut self, from: ProposerId, bytes_per_s: u64) {
        if let Some(congestion) = &mut self.congestion {
            congestion.bandwidths.insert(from, bytes_per_s);
        }
    }

    /// Runs one tick of `tick_ms`. The tick is *congested* if a slot that was opened
    /// `overdue_ticks` ago still isn't chosen, and the leader is waiting for a transfer. Once the
    /// measurement has `min_ticks` congested ticks, each congested tick returns an upper bound of
    /// the leader's bandwidth, in bytes per second.
    pub(super) fn measure(
        &mut self,
        backlog: Backlog,
        tick_ms: u64,
        overdue_ticks: usize,
        min_ticks: u64,
    ) -> Option<u64> {
        self.opened.push_front(backlog.last_opened);
        self.opened.truncate(overdue_ticks + 1);
        let is_overdue = self.opened.get(overdue_ticks).is_some_and(|opened| *opened > backlog.chosen);
        if !(is_overdue && backlog.awaits_transfer) {
            self.congestion.take_if(|congestion| {
                congestion.calm_ticks += 1;
                congestion.calm_ticks > CALM_TICKS
            });
            return None;
        }

        let congestion = self.congestion.get_or_insert_default();
        // Restart the measurement regularly, so that earlier throughput doesn't hide a link that
        // has become slow. But don't restart it while a single large value is being sent, because
        // the time spent on that value is then the only evidence.
        let has_chosen = backlog.chosen_bytes > congestion.last_bytes;
        if congestion.ticks == 0 || (congestion.ticks >= 2 * min_ticks && has_chosen) {
            congestion.ticks = 0;
            congestion.first_bytes = backlog.chosen_bytes;
        }

        congestion.ticks += 1;
        congestion.calm_ticks = 0;
        congestion.last_bytes = backlog.chosen_bytes;

        // The first value in flight may have been sent almost completely, so the upper bound
        // includes it.
        let bytes = backlog.chosen_bytes - congestion.first_bytes + backlog.first_bytes;
        (congestion.ticks >= min_ticks).then(|| bytes * 1_000 / (congestion.ticks * tick_ms))
    }

    /// Whether `candidate` has reported a bandwidth far above `bytes_per_s`.
    pub(super) fn is_wider(&self, candidate: ProposerId, bytes_per_s: u64) -> bool {
        let bandwidth = self.congestion.as_ref().and_then(|congestion| congestion.bandwidths.get(&candidate));
        bandwidth.is_some_and(|bandwidth| bandwidth / ADVANTAGE_FACTOR > bytes_per_s)
    }
}
