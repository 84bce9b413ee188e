//! Link probes: how a proposer that doesn't lead measures its bandwidth to a quorum.
//!
//! An idle link looks the same however narrow it is. So the proposer sends each acceptor padding,
//! and twice as much after each reply, as in TCP's slow start. That ends after half a megabyte or
//! about half a second, so a narrow link carries little of it. It is done only when somebody needs
//! the result: while acceptors say that the leader's messages trickle in, and after this proposer
//! has given way as the [bottleneck](super::bottleneck), until its links are wider again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use synod_protocol::{AcceptorId, Control};
use tracing::info;

use super::bottleneck::CALM_TICKS;
use crate::timer::Out;

/// The padding of the first message, and of the last.
const FIRST_BYTES: u64 = 4 << 10;
const LAST_BYTES: u64 = 256 << 10;
/// What an acceptor gets in all.
const ALL_BYTES: u64 = 2 * LAST_BYTES - FIRST_BYTES;
/// A probe ends after this many ticks, beside those that its round trips take.
const MAX_TICKS: u64 = 5;
/// The messages of a probe, each of which takes a round trip.
pub(super) const ROUND_TRIPS: u64 = (LAST_BYTES / FIRST_BYTES).ilog2() as u64 + 1;
/// The ticks with a delayed leader before the first probe, so that one large value causes none.
const DELAYED_TICKS: u64 = 12;
/// The ticks between two probes. They double up to so many times, while probes fill the link.
const PAUSE_TICKS: u64 = 50;
const MAX_DOUBLINGS: u32 = 3;
/// Links that were the bottleneck count as mended once they carry this many times as much.
const RECOVERY: u64 = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Running {
    ticks: u64,
    /// The bytes that each acceptor has confirmed.
    confirmed: BTreeMap<AcceptorId, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LinkProbe {
    /// The number of the latest probe.
    number: u64,
    running: Option<Running>,
    /// The acceptors that have called the leader delayed since the last tick.
    delayed: BTreeSet<AcceptorId>,
    /// The ticks in which every quorum had such an acceptor, and those since the last of them.
    delayed_ticks: u64,
    calm_ticks: u64,
    /// The ticks until the next probe may begin.
    pause_ticks: u64,
    doublings: u32,
    /// The bytes a second with which this proposer was the bottleneck, until its links are mended.
    narrow_bytes_per_s: Option<u64>,
}

/// The acceptors, as a link probe needs them.
#[derive(Clone, Debug)]
pub(super) struct Targets {
    pub(super) all: Vec<AcceptorId>,
    /// How many of them say that they hear the leader, and how many a write needs.
    pub(super) with_leader: usize,
    pub(super) quorum: usize,
}

fn send(to: AcceptorId, number: u64, bytes: u64, effects: &mut Out) {
    effects.send_control(to, Control::LinkProbe(number, Bytes::from(vec![0; bytes as usize])));
}

impl LinkProbe {
    /// Whether this proposer has given way as the bottleneck, and its links are no wider yet.
    pub(super) fn is_narrow(&self) -> bool {
        self.narrow_bytes_per_s.is_some()
    }

    /// This proposer gives way, since its links carry no more than `bytes_per_s`.
    pub(super) fn on_bottleneck(&mut self, bytes_per_s: u64) {
        let narrow_bytes_per_s = Some(bytes_per_s);
        *self = LinkProbe {
            number: self.number,
            pause_ticks: PAUSE_TICKS,
            narrow_bytes_per_s,
            ..LinkProbe::default()
        };
    }

    /// This proposer leads, and so measures nothing.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    pub(super) fn on_delayed(&mut self, from: AcceptorId) {
        self.delayed.insert(from);
    }

    pub(super) fn on_reply(&mut self, from: AcceptorId, number: u64, bytes: u64, effects: &mut Out) {
        let Some(running) = self.running.as_mut().filter(|_| number == self.number) else { return };
        let confirmed = running.confirmed.entry(from).or_default();
        // Any other length is that of a repeated reply.
        if bytes == *confirmed + FIRST_BYTES {
            *confirmed += bytes;
            if bytes < LAST_BYTES {
                send(from, number, 2 * bytes, effects);
            }
        }
    }

    /// One tick of `tick_ms`. The usual round trips of a probe take `distance_ticks`. Returns the
    /// bytes a second to a quorum, if a probe has ended.
    pub(super) fn on_tick(
        &mut self,
        targets: &Targets,
        tick_ms: u64,
        distance_ticks: u64,
        effects: &mut Out,
    ) -> Option<u64> {
        let is_wanted = self.count_delay(targets) || self.is_narrow();
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        let Some(running) = &mut self.running else {
            if is_wanted && self.pause_ticks == 0 {
                self.number += 1;
                self.running = Some(Running::default());
                targets.all.iter().for_each(|acceptor| send(*acceptor, self.number, FIRST_BYTES, effects));
            }
            return None;
        };
        running.ticks += 1;
        let mut confirmed = Vec::from_iter(running.confirmed.values().copied());
        confirmed.sort_unstable();
        let bytes = confirmed.iter().rev().nth(targets.quorum - 1).copied().unwrap_or(0);
        let is_complete = bytes == ALL_BYTES;
        if !is_complete && running.ticks < MAX_TICKS + distance_ticks {
            return None;
        }
        let bytes_per_s = bytes * 1_000 / (running.ticks * tick_ms);
        self.running = None;
        self.pause_ticks = PAUSE_TICKS << if is_complete { 0 } else { self.doublings };
        self.doublings = if is_complete { 0 } else { MAX_DOUBLINGS.min(self.doublings + 1) };
        if self.narrow_bytes_per_s.take_if(|narrow| is_complete || bytes_per_s > RECOVERY * *narrow).is_some()
        {
            info!(bytes_per_s, "its links are wide enough to lead again");
        }
        Some(bytes_per_s)
    }

    /// Returns whether the leader is delayed, and has been for a while.
    fn count_delay(&mut self, targets: &Targets) -> bool {
        let delayed = std::mem::take(&mut self.delayed).len();
        let is_delayed = delayed > 0 && targets.with_leader < targets.quorum + delayed;
        self.calm_ticks = if is_delayed { 0 } else { CALM_TICKS.min(self.calm_ticks + 1) };
        self.delayed_ticks =
            if self.calm_ticks < CALM_TICKS { self.delayed_ticks + u64::from(is_delayed) } else { 0 };
        is_delayed && self.delayed_ticks >= DELAYED_TICKS
    }
}
