//! The bottleneck: whether the leader's own links hold up its writes, and how little they carry.
//!
//! A [transfer](synod_protocol::transport#transfers) counts as a sign of life, so no timeout ends a
//! leader behind a narrow link. Instead, it compares what it gets chosen with what the candidates'
//! [probes](super::link_probe) get through meanwhile. Where all links are narrow, theirs are no
//! better, and nothing moves.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::{ProposerId, Slot};

/// A candidate must carry this many times as much. A leader sends more copies than a probe does,
/// and a shaper lets a first burst through.
const ADVANTAGE: u64 = 8;
/// A congestion is over after this many ticks without one.
pub(super) const CALM_TICKS: u64 = 50;

/// What the leader has in flight.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) chosen: Slot,
    pub(crate) last_opened: Slot,
    /// Bytes of all values that this ballot has got chosen.
    pub(crate) chosen_bytes: u64,
    /// Bytes of the first value in flight, and of all.
    pub(crate) first_bytes: u64,
    pub(crate) bytes: u64,
    /// Whether every quorum includes an acceptor with a transfer under way.
    pub(crate) awaits_transfer: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Congestion {
    /// The congested ticks of the measurement, and the ticks since the last of them.
    ticks: u64,
    calm_ticks: u64,
    /// The chosen bytes when the measurement began, and at its last tick.
    first_bytes: u64,
    last_bytes: u64,
    /// The bytes a second that candidates have measured during this congestion.
    bandwidths: BTreeMap<ProposerId, u64>,
}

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

    /// One tick of `tick_ms`. It is congested if a slot has waited for a transfer for
    /// `overdue_ticks`. After `min_ticks` of those, returns the most bytes a second that the links
    /// can have carried.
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
        // Earlier speed mustn't hide a link that has become narrow. But while one large value is
        // under way, only the time that it has taken says anything.
        let has_chosen = backlog.chosen_bytes > congestion.last_bytes;
        if congestion.ticks == 0 || (congestion.ticks >= 2 * min_ticks && has_chosen) {
            congestion.ticks = 0;
            congestion.first_bytes = backlog.chosen_bytes;
        }
        congestion.ticks += 1;
        congestion.calm_ticks = 0;
        congestion.last_bytes = backlog.chosen_bytes;
        let bytes = backlog.chosen_bytes - congestion.first_bytes + backlog.first_bytes;
        (congestion.ticks >= min_ticks).then(|| bytes * 1_000 / (congestion.ticks * tick_ms))
    }

    /// Whether the links of `candidate` are clearly wider than `bytes_per_s`.
    pub(super) fn is_wider(&self, candidate: ProposerId, bytes_per_s: u64) -> bool {
        let bandwidth = self.congestion.as_ref().and_then(|congestion| congestion.bandwidths.get(&candidate));
        bandwidth.is_some_and(|bandwidth| bandwidth / ADVANTAGE > bytes_per_s)
    }
}
