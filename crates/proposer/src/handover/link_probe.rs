//! Link probes: how a proposer that isn't the leader measures its bandwidth to a quorum of
//! acceptors. The leader uses the result to decide whether that proposer would be a faster leader.
//! In this file, "probe" always means a link probe, and not a pre-vote.
//!
//! The bandwidth of an idle link can't be observed. So the proposer sends each acceptor a message
//! of padding, and doubles the size after each reply, as in TCP's slow start. A probe ends after
//! half a megabyte or about half a second, so it puts little load on a slow link.
//!
//! A proposer probes only when the result is needed:
//!
//! - while acceptors report the leader as *delayed*, which means that its messages are arriving
//!   slowly, and
//! - after this proposer has stepped down because its links were the
//!   [bottleneck](super::bottleneck), until its bandwidth has recovered.
//!
//! Time is counted in *ticks*, which last about 100 ms by default.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use synod_protocol::{AcceptorId, Control};
use tracing::info;

use super::bottleneck::CALM_TICKS;
use crate::timer::Out;

/// The size of the padding in a probe's first message.
const FIRST_BYTES: u64 = 4 << 10;
/// The size of the padding in a probe's last message.
const LAST_BYTES: u64 = 256 << 10;
/// The total padding that a complete probe sends to one acceptor.
const ALL_BYTES: u64 = 2 * LAST_BYTES - FIRST_BYTES;
/// A probe times out after this many ticks, plus an allowance for its round trips.
const MAX_TICKS: u64 = 5;
/// The number of messages that a complete probe sends to one acceptor. Each takes a round trip.
pub(super) const ROUND_TRIPS: u64 = (LAST_BYTES / FIRST_BYTES).ilog2() as u64 + 1;
/// Probing begins only after the leader has been delayed for this many ticks, so that a single
/// large value doesn't cause a probe.
const DELAYED_TICKS: u64 = 12;
/// The ticks between two probes.
const PAUSE_TICKS: u64 = 50;
/// The maximum number of times that the pause between probes doubles. A probe that times out has
/// saturated the link. So the pause doubles when probes keep timing out.
const MAX_DOUBLINGS: u32 = 3;
/// After this proposer has stepped down as the bottleneck, its links count as recovered once their
/// bandwidth has grown by this factor. They also count as recovered if a probe completes before its
/// timeout.
const RECOVERY_FACTOR: u64 = 4;

/// A probe in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Running {
    /// The ticks since the probe began.
    ticks: u64,
    /// The bytes that each acceptor has confirmed.
    confirmed: BTreeMap<AcceptorId, u64>,
}

/// Schedules and runs one proposer's link probes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LinkProbe {
    /// The number of the latest probe.
    number: u64,
    running: Option<Running>,
    /// The acceptors that have reported the leader as delayed since the last tick.
    delayed: BTreeSet<AcceptorId>,
    /// The number of ticks in which the leader was delayed. It is reset after `CALM_TICKS`
    /// consecutive ticks without a delay.
    delayed_ticks: u64,
    /// The ticks since the leader was last delayed, up to `CALM_TICKS`.
    calm_ticks: u64,
    /// The ticks until the next probe may begin.
    pause_ticks: u64,
    /// The number of times that the pause between probes has doubled.
    doublings: u32,
    /// The bandwidth at which this proposer stepped down as the bottleneck, in bytes per second. It
    /// is cleared when the links have recovered.
    narrow_bytes_per_s: Option<u64>,
}

/// The acceptors to which a link probe is sent.
#[derive(Clone, Debug)]
pub(super) struct Targets {
    pub(super) all: Vec<AcceptorId>,
    /// The number of acceptors that report a live leader.
    pub(super) with_leader: usize,
    /// The size of a Phase-2 quorum.
    pub(super) quorum: usize,
}

fn send(to: AcceptorId, number: u64, bytes: u64, effects: &mut Out) {
    effects.send_control(to, Control::LinkProbe(number, Bytes::from(vec![0; bytes as usize])));
}

impl LinkProbe {
    /// Whether this proposer has stepped down as the bottleneck, and its bandwidth hasn't
    /// recovered.
    pub(super) fn is_narrow(&self) -> bool {
        self.narrow_bytes_per_s.is_some()
    }

    /// Records that this proposer steps down because its bandwidth is at most `bytes_per_s`.
    pub(super) fn on_bottleneck(&mut self, bytes_per_s: u64) {
        let narrow_bytes_per_s = Some(bytes_per_s);
        *self = LinkProbe {
            number: self.number,
            pause_ticks: PAUSE_TICKS,
            narrow_bytes_per_s,
            ..LinkProbe::default()
        };
    }

    /// Abandons the probe in progress, because this proposer leads or doesn't reach a quorum.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    pub(super) fn on_delayed(&mut self, from: AcceptorId) {
        self.delayed.insert(from);
    }

    /// Records an acceptor's confirmation of `bytes` of padding, and sends it the next message.
    pub(super) fn on_reply(&mut self, from: AcceptorId, number: u64, bytes: u64, effects: &mut Out) {
        let Some(running) = self.running.as_mut().filter(|_| number == self.number) else { return };
        let confirmed = running.confirmed.entry(from).or_default();

        // The sizes double, so each message is `FIRST_BYTES` larger than all earlier ones together.
        // A reply with any other size is a duplicate.
        if bytes == *confirmed + FIRST_BYTES {
            *confirmed += bytes;
            if bytes < LAST_BYTES {
                send(from, number, 2 * bytes, effects);
            }
        }
    }

    /// Runs one tick of `tick_ms`, which may start or end a probe. `distance_ticks` is the time
    /// allowed for the probe's round trips. If a probe has ended, returns the bandwidth to a
    /// quorum, in bytes per second.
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

        // Find the number of bytes that every acceptor of some quorum has confirmed.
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

        if self
            .narrow_bytes_per_s
            .take_if(|narrow| is_complete || bytes_per_s > RECOVERY_FACTOR * *narrow)
            .is_some()
        {
            info!(bytes_per_s, "this proposer has enough bandwidth to lead again");
        }
        Some(bytes_per_s)
    }

    /// Counts this tick's reports of delay. Returns whether the leader is delayed in this tick, and
    /// `delayed_ticks` has reached `DELAYED_TICKS`.
    fn count_delay(&mut self, targets: &Targets) -> bool {
        let delayed = std::mem::take(&mut self.delayed).len();

        // The leader counts as delayed if it has no quorum without the acceptors that report a
        // delay.
        let is_delayed = delayed > 0 && targets.with_leader < targets.quorum + delayed;

        self.calm_ticks = if is_delayed { 0 } else { CALM_TICKS.min(self.calm_ticks + 1) };
        self.delayed_ticks =
            if self.calm_ticks < CALM_TICKS { self.delayed_ticks + u64::from(is_delayed) } else { 0 };
        is_delayed && self.delayed_ticks >= DELAYED_TICKS
    }
}
