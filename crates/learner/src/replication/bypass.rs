//! The bypass: fetches chosen slots from an acceptor while their usual source delivers them too
//! slowly.
//!
//! A [transfer](synod_protocol::transport#transfers) is a large message that is still arriving.
//! Timeouts are suspended during a transfer. So if the link to the leader or to another source is
//! congested, no timeout makes the learner switch sources, and it would fall further and further
//! behind.
//!
//! To detect this, the learner *polls* the acceptors for the last slot that they have. If the usual
//! source is late with those slots, the learner also requests them from an acceptor. This *race* is
//! like a hedged request (Dean and Barroso, "The Tail at Scale", 2013). If the acceptor wins, it is
//! asked again. If it is slow too, the learner closes the connection to cancel the rest of the
//! reply. That limits the data that is sent twice if all links are slow. There are no races while
//! no client is waiting.
//!
//! Safety doesn't depend on the bypass, because chosen values are the same from any source.

use std::collections::{BTreeSet, VecDeque};

use synod_protocol::message::{Fetch, Fetched, ToAcceptor};
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{AcceptorId, NodeId, Slot};
use tracing::info;

use super::catch_up::POLL;
use crate::timer::Out;

/// The time between two polls, as a multiple of the learner's basic timeout, `patience_ms`. Slots
/// count as late if one poll has reported them, and they haven't been delivered by the next poll.
const PERIOD_TIMEOUTS: u64 = 4;
/// To win a race, an acceptor must be this many times faster than the usual source. For example, if
/// slots have been late for 8 seconds, it must reply within 2 seconds.
const REQUIRED_SPEEDUP: u64 = 4;
/// The longest duration of a race, as a multiple of `patience_ms`. The bypass also ends if no
/// transfer was seen for this long.
const MAX_TIMEOUTS: u64 = 16;
/// After the acceptor has lost a race, the next race waits this many times as long as that race
/// took.
const PAUSE_FACTOR: u64 = 8;

/// The state of the bypass, which exists only while slots arrive as a slow transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Bypass {
    /// `poll_ms` is the time since the last poll. `late_ms` is the time for which slots have been
    /// late.
    poll_ms: u64,
    late_ms: u64,
    /// Milliseconds since a slow transfer was last seen.
    since_transfer_ms: u64,
    /// The highest held prefix that an acceptor has reported.
    held: Slot,
    /// The acceptors in the order in which they are raced. Initially, this is the order of their
    /// replies to a poll.
    sources: VecDeque<AcceptorId>,
    /// The current race: the first slot that was requested, and the milliseconds since the request.
    /// The request went to the first acceptor in `sources`.
    race: Option<(Slot, u64)>,
    /// Milliseconds until the next race.
    pause_ms: u64,
    /// The acceptor that has won the last race.
    winner: Option<AcceptorId>,
}

/// The learner's state that the bypass reads.
pub(super) struct Context<'a> {
    /// `next` is the first slot that the learner lacks. `delivered` is the last slot known to have
    /// arrived by a route other than the bypass.
    pub(super) next: Slot,
    pub(super) delivered: Slot,
    /// Whether a transfer is in progress with any node. Transfers with clients, or with the winner
    /// of the last race, don't count.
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

    /// Advances the timers by `elapsed_ms`. Returns whether the bypass is still needed.
    pub(super) fn on_tick(&mut self, elapsed_ms: u64, now: &Context<'_>, effects: &mut Out) -> bool {
        self.since_transfer_ms = if now.is_trickling { 0 } else { self.since_transfer_ms + elapsed_ms };
        // Keep the bypass for a while if the transfer stops but slots are still missing. On a link
        // with heavy packet loss, TCP pauses for seconds.
        let is_paused =
            self.since_transfer_ms < MAX_TIMEOUTS * now.times.patience_ms() && now.delivered < self.held;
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
            // No race is running, so begin one. Skip an acceptor that is already in a transfer,
            // unless it won the last race. Such an acceptor is itself the slow usual source. If it
            // lost a race, its connection would be closed, which would abort that transfer.
            match self.sources.front() {
                Some(first) if self.winner != Some(*first) && now.transfers.contains(&(*first).into()) => {
                    self.sources.rotate_left(1);
                }
                _ => self.begin_race(now.next, effects),
            }
            return;
        };

        *race_ms += elapsed_ms;
        if *race_ms > (self.late_ms / REQUIRED_SPEEDUP).clamp(timeout_ms, MAX_TIMEOUTS * timeout_ms) {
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

    /// Handles an acceptor's reply to a Fetch. Call this before its values are added to the log.
    /// Returns whether that Fetch was the current race.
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
                info!(%from, "chosen slots are arriving late; fetching them from an acceptor instead");
            }
            if fetched.first <= next {
                self.begin_race(after, effects);
            }
        } else if self.held >= next {
            // This acceptor had nothing new, but another has more slots. Race the next one.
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
                let Ok(released) = std::mem::take(&mut effects).release(&mut NothingToPersist);
                lost += released.hang_ups.len();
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
