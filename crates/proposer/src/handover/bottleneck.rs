//! Detects that the leader's own network links are the bottleneck of its writes, so that it can
//! step down in favour of a proposer with more bandwidth.
//!
//! No timeout deposes a leader behind a low-bandwidth link, because a large message that is still
//! arriving (a [transfer](synod_protocol::transport#transfers)) counts as a sign of life. So the
//! leader estimates its own bandwidth, from the rate at which its values are chosen. Meanwhile, the
//! proposers that could take over (the *candidates*) measure theirs with [link
//! probes](super::link_probe). If a candidate has far more bandwidth, the leader steps down. If all
//! links are slow, the leader stays.
//!
//! Time is counted in *ticks*, which last about 100 ms by default.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::{ProposerId, Slot};

/// The leader steps down only if a candidate's bandwidth exceeds its own by this factor. The factor
/// is large because link probes overestimate what a candidate could do as leader. A leader sends
/// more copies of its data than a probe does, and a traffic shaper lets a short burst through at
/// full speed.
const ADVANTAGE_FACTOR: u64 = 8;
/// A period of congestion is over after this many consecutive ticks without congestion.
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
    /// Whether the leader has to wait for a transfer to get a quorum of votes. This is so if some
    /// responsive acceptors have a transfer in progress, and the other responsive acceptors are too
    /// few for a quorum.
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
    /// The recent history of `Backlog::last_opened`: one entry per tick, newest first.
    opened: VecDeque<Slot>,
    congestion: Option<Congestion>,
}

impl Bottleneck {
    pub(super) fn on_bandwidth(&mut self, from: ProposerId, bytes_per_s: u64) {
        if let Some(congestion) = &mut self.congestion {
            congestion.bandwidths.insert(from, bytes_per_s);
        }
    }

    /// Runs one tick, which lasts `tick_ms`. Returns an upper bound of the leader's bandwidth in
    /// bytes per second, if this tick is congested and the measurement has at least `min_ticks`
    /// congested ticks.
    ///
    /// A tick is *congested* if the leader is waiting for a transfer, and a slot that it proposed
    /// `overdue_ticks` ago still isn't chosen.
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
        // has become slow. But restart it only when a value has just been chosen. While one large
        // value is being sent, the estimate is its size divided by the time spent on it. A restart
        // would forget that time.
        let has_chosen = backlog.chosen_bytes > congestion.last_bytes;
        if congestion.ticks == 0 || (congestion.ticks >= 2 * min_ticks && has_chosen) {
            congestion.ticks = 0;
            congestion.first_bytes = backlog.chosen_bytes;
        }

        congestion.ticks += 1;
        congestion.calm_ticks = 0;
        congestion.last_bytes = backlog.chosen_bytes;

        // The result must be an upper bound. So count the first value in flight as sent, because
        // its last bytes may be about to arrive.
        let bytes = backlog.chosen_bytes - congestion.first_bytes + backlog.first_bytes;
        (congestion.ticks >= min_ticks).then(|| bytes * 1_000 / (congestion.ticks * tick_ms))
    }

    /// Whether `candidate` has reported a bandwidth far above `bytes_per_s`.
    pub(super) fn is_wider(&self, candidate: ProposerId, bytes_per_s: u64) -> bool {
        let bandwidth = self.congestion.as_ref().and_then(|congestion| congestion.bandwidths.get(&candidate));
        bandwidth.is_some_and(|bandwidth| bandwidth / ADVANTAGE_FACTOR > bytes_per_s)
    }
}
