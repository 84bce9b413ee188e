//! Demand: tracks whether clients are waiting for this learner to apply slots. They count as
//! waiting if a session is attached, if a linearizable read has arrived recently, or if this
//! learner relays the stream to a peer. The learner then asks the leader to stream each chosen
//! value immediately. Otherwise it lets the leader delay values briefly, and send many in one
//! message. The learner states its choice in its *subscription*, which it periodically repeats to
//! the proposers.
//!
//! Each message takes processor time, however small it is. Fewer messages leave that time to the
//! processes that do have waiting clients. Safety doesn't depend on this, because any message may
//! be delayed.

use synod_protocol::message::StreamMode;
use synod_protocol::tuning::Tuning;

/// A linearizable read counts as demand for this many ticks, because its client will probably read
/// again.
const READER_TICKS: u32 = 10;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Demand {
    /// Whether the configuration allows leaders to delay values. If not, there is always demand.
    is_thrifty: bool,
    /// Whether the last subscription said that clients are waiting.
    is_announced: bool,
    /// Ticks until the last linearizable read stops counting as demand.
    reader_ticks: u32,
}

impl Demand {
    pub(crate) fn new(tuning: &Tuning) -> Demand {
        let is_thrifty = tuning.thrifty_ms > 0;
        Demand { is_thrifty, is_announced: !is_thrifty, reader_ticks: 0 }
    }

    /// How leaders should stream values.
    pub(crate) fn stream_mode(&self) -> StreamMode {
        if self.is_announced { StreamMode::AtOnce } else { StreamMode::Late }
    }

    /// Records that a linearizable read has arrived. A peer's request to relay the stream counts as
    /// such a read too.
    pub(crate) fn on_read(&mut self) {
        if self.is_thrifty {
            self.reader_ticks = READER_TICKS;
        }
    }

    /// Returns true, once, when clients have begun to wait. The learner must then renew its
    /// subscription immediately.
    pub(crate) fn take_new_demand(&mut self, has_sessions: bool) -> bool {
        let is_new = !self.is_announced && self.exists(has_sessions);
        self.is_announced |= is_new;
        is_new
    }

    /// Re-evaluates the demand before the periodic subscription is sent.
    pub(crate) fn on_subscribe_tick(&mut self, has_sessions: bool) {
        self.is_announced = self.exists(has_sessions);
        self.reader_ticks = self.reader_ticks.saturating_sub(1);
    }

    fn exists(&self, has_sessions: bool) -> bool {
        !self.is_thrifty || self.reader_ticks > 0 || has_sessions
    }
}
