//! The bypass: fetches chosen slots from an acceptor while they only trickle in from elsewhere.
//!
//! A [transfer](synod_protocol::transport#transfers) counts as a sign of life, so a learner behind
//! a choked link to the leader, or to the source of its catch-up, would wait for ever longer. Once
//! polls show that slots are late, it races an acceptor against that link, like a hedged request
//! (Dean and Barroso, "The Tail at Scale", 2013). An acceptor that wins is asked again. One that is
//! slow too loses its connection, and with it the rest of its copy. So a narrow link to all peers
//! carries little twice, and nothing while no client waits.
//! Safety doesn't depend on this: chosen values are the same from any source (S7).

use std::collections::{BTreeSet, VecDeque};

use synod_protocol::message::{Fetch, Fetched, ToAcceptor};
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{AcceptorId, NodeId, Slot};
use tracing::info;

use super::catch_up::POLL;
use crate::timer::Out;

/// The timeouts of `patience_ms` between two polls. Slots that the last one has found are late.
const PERIOD_TIMEOUTS: u64 = 4;
/// An acceptor must reply in this fraction of the time for which slots have been late.
const ADVANTAGE: u64 = 4;
/// The most of those timeouts that it gets, and that a transfer may pause.
const MAX_TIMEOUTS: u64 = 16;
/// After a lost race, the next one waits this many times as long as that one took.
const PAUSE_FACTOR: u64 = 8;

/// The state while slots arrive as a transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Bypass {
    /// Milliseconds since the last poll, and for which slots have been late.
    poll_ms: u64,
    late_ms: u64,
    /// Milliseconds without a transfer.
    calm_ms: u64,
    /// The longest prefix that an acceptor has reported.
    held: Slot,
    /// The acceptors in the order in which they are raced: at first, that of their replies.
    sources: VecDeque<AcceptorId>,
    /// The first slot that the first of them was asked for, and the milliseconds since.
    race: Option<(Slot, u64)>,
    /// Milliseconds until the next race.
    pause_ms: u64,
    /// The acceptor that has won the last race.
    winner: Option<AcceptorId>,
}

/// What the bypass reads of the learner.
pub(super) struct Context<'a> {
    /// The first slot that the learner lacks, and the last that has come without the bypass, as far
    /// as that is known.
    pub(super) next: Slot,
    pub(super) delivered: Slot,
    /// Whether a transfer is under way with a server other than the winner.
    pub(super) is_trickling: bool,
    pub(super) connected: &'a BTreeSet<NodeId>,
    pub(super) transfers: &'a BTreeSet<NodeId>,
    pub(super) times: Timeouts,
}

impl Bypass {
    /// Whether `node` has won the last race.
    pub(super) fn is_winner(&self, node: NodeId) -> bool {
        self.winner.map(NodeId::from) == Some(node)
    }

    /// `elapsed_ms` have passed. Returns whether the bypass is still needed.
    pub(super) fn on_tick(&mut self, elapsed_ms: u64, now: &Context<'_>, effects: &mut Out) -> bool {
        self.calm_ms = if now.is_trickling { 0 } else { self.calm_ms + elapsed_ms };
        // TCP pauses for seconds on a link that drops much.
        let is_paused = self.calm_ms < MAX_TIMEOUTS * now.times.patience_ms() && now.delivered < self.held;
        let is_needed = now.is_trickling || is_paused;
        if is_needed {
            self.poll_and_race(elapsed_ms, now, effects);
        }
        is_needed
    }

    fn poll_and_race(&mut self, elapsed_ms: u64, now: &Context<'_>, effects: &mut Out) {
        let timeout_ms = now.times.patience_ms();
        self.poll_ms += elapsed_ms;
        if self.poll_ms >= PERIOD_TIMEOUTS * timeout_ms {
            let period_ms = std::mem::take(&mut self.poll_ms);
            self.late_ms = if now.delivered < self.held { self.late_ms + period_ms } else { 0 };
            for node in now.connected {
                if let NodeId::Acceptor(acceptor) = node {
                    effects.send(*acceptor, ToAcceptor::Fetch(Fetch { first: POLL, last: POLL }));
                }
            }
        }
        self.pause_ms = self.pause_ms.saturating_sub(elapsed_ms);
        let Some(((_, race_ms), source)) = self.race.as_mut().zip(self.sources.front().copied()) else {
            // An acceptor that is sending already is the trickle, and mustn't lose its connection.
            match self.sources.front() {
                Some(first) if self.winner != Some(*first) && now.transfers.contains(&(*first).into()) => {
                    self.sources.rotate_left(1);
                }
                _ => self.begin_race(now.next, effects),
            }
            return;
        };
        *race_ms += elapsed_ms;
        if *race_ms > (self.late_ms / ADVANTAGE).clamp(timeout_ms, MAX_TIMEOUTS * timeout_ms) {
            self.pause_ms = PAUSE_FACTOR * *race_ms;
            self.race = None;
            self.winner = None;
            self.sources.rotate_left(1);
            if now.transfers.contains(&source.into()) {
                effects.hang_up(source);
            }
        }
    }

    fn begin_race(&mut self, next: Slot, effects: &mut Out) {
        if let Some(source) = self.sources.front().filter(|_| self.late_ms > 0 && self.pause_ms == 0) {
            effects.send(*source, ToAcceptor::Fetch(Fetch { first: next, last: Slot(u64::MAX - 1) }));
            self.race = Some((next, 0));
        }
    }

    /// An acceptor has answered a Fetch. Call this before its values are learned. Returns whether
    /// that Fetch was a race.
    pub(super) fn on_fetched(
        &mut self,
        from: AcceptorId,
        fetched: &Fetched,
        next: Slot,
        effects: &mut Out,
    ) -> bool {
        self.held = self.held.max(fetched.held);
        if fetched.first == POLL && fetched.held >= next && !self.sources.contains(&from) {
            self.sources.push_back(from);
        }
        if self.sources.front() != Some(&from)
            || self.race.take_if(|(first, _)| *first == fetched.first).is_none()
        {
            return false;
        }
        let after = fetched.first.plus(fetched.values.len() as u64);
        if after > next {
            if self.winner.replace(from) != Some(from) {
                info!(%from, "chosen slots come late: fetches them from this acceptor");
            }
            if fetched.first <= next {
                self.begin_race(after, effects);
            }
        } else if self.held >= next {
            // Another one has more.
            self.sources.rotate_left(1);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::Value;
    use synod_protocol::message::Message;
    use synod_protocol::role::NothingToPersist;

    use super::*;

    /// Runs 40 s in which the stream brings nothing, and a slot is chosen in each tick. Only the
    /// acceptor `wide` delivers values. Returns the slots learned, and the races that were lost.
    fn run(wide: u16) -> (u64, usize) {
        let all = BTreeSet::from([1, 2].map(|id| NodeId::from(AcceptorId(id))));
        let (mut bypass, mut next, mut lost) = (Bypass::default(), Slot::FIRST, 0);
        for tick in 1..=400 {
            let mut effects = Out::default();
            let times = Timeouts::default();
            let busy =
                BTreeSet::from_iter(bypass.race.and(bypass.sources.front()).map(|id| NodeId::from(*id)));
            let now = Context {
                next,
                delivered: Slot::ZERO,
                is_trickling: true,
                connected: &all,
                transfers: &busy,
                times,
            };
            bypass.on_tick(100, &now, &mut effects);
            while !effects.is_empty() {
                let Ok((released, control)) = std::mem::take(&mut effects).release_all(&mut NothingToPersist);
                lost += control.map_or(0, |control| control.hang_ups.len());
                for message in released.messages {
                    let (NodeId::Acceptor(to), Message::Acceptor(ToAcceptor::Fetch(Fetch { first, .. }))) =
                        message
                    else {
                        panic!("{message:?}")
                    };
                    if first == POLL || to.0 == wide {
                        let count = if first == POLL { 0 } else { tick + 1 - first.0 };
                        let values = vec![Value::NOOP; count as usize];
                        let fetched = Fetched { first, values, held: Slot(tick), floor: Slot::FIRST };
                        bypass.on_fetched(to, &fetched, next, &mut effects);
                        next = next.plus(count);
                    }
                }
            }
        }
        (next.0 - 1, lost)
    }

    #[test]
    fn i26_a_late_stream_is_bypassed_and_slow_acceptors_are_seldom_raced() {
        assert_eq!([run(1), run(2)], [(400, 0), (400, 1)]);
        let (learned, lost) = run(0);
        assert!(learned == 0 && (2..=5).contains(&lost), "{lost} races");
    }
}
