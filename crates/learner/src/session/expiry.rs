//! Session expiry: proposes to end the sessions that were idle for their whole time to live.
//!
//! Expiry needs no common clock, because each learner counts the ticks of its own timer. Every
//! command of a session renews that session, and the slot of its last renewal is recorded. If that
//! slot stays the same for `TTL_TICKS` ticks, the learner proposes an `Expire` command that names
//! the slot. The command has no effect if the session has been renewed in a later slot.
//!
//! A pause or a restart can only delay an expiry. A paused process counts one tick, however long
//! the pause was, and a restarted process counts from zero.
//!
//! Ticks without a leader don't count, because clients can't renew then, and an expiry would leave
//! the outcome of their pending writes unknown.

use synod_protocol::Slot;
use synod_protocol::command::{Command, SessionId};
use synod_protocol::role::Delay;
use synod_store::Storage;

use super::forward::Forwarder;
use crate::config::Config;
use crate::state::State;
use crate::timer::{Out, Timer};

/// The number of ticks that make up a session's time to live.
const TTL_TICKS: u64 = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct SessionExpiry {
    /// The open sessions at the last tick, sorted by session ID. Each has the slot of its last
    /// renewal, and the number of ticks since that renewal was first seen.
    seen: Vec<(SessionId, Slot, u64)>,
}

impl SessionExpiry {
    pub(crate) fn set_timer(config: &Config, effects: &mut Out) {
        effects.set_timer(Timer::Sweep, Delay::exactly(config.tuning.session_ttl_ms.div_ceil(TTL_TICKS)));
    }

    /// Proposes to expire the idle sessions. Each tick repeats the proposal until they have ended.
    /// Ticks are skipped while the leader is silent.
    pub(crate) fn on_tick<S: Storage>(
        &mut self,
        is_leader_silent: bool,
        forwarder: &mut Forwarder,
        state: &State<S>,
        effects: &mut Out,
    ) {
        SessionExpiry::set_timer(&state.config, effects);
        if is_leader_silent {
            return;
        }
        let idle = self.count_tick(state.machine.renewals()).into_iter();
        let commands = idle.map(|(session, renewed)| Command::Expire { session, renewed });
        forwarder.propose(&commands.collect::<Vec<_>>(), state, effects);
    }

    /// Counts one tick for the open sessions. `renewals` must yield them sorted by ID, each with
    /// the slot of its last renewal. Returns the sessions that were idle for [`TTL_TICKS`].
    fn count_tick(&mut self, renewals: impl Iterator<Item = (SessionId, Slot)>) -> Vec<(SessionId, Slot)> {
        let mut before = std::mem::take(&mut self.seen).into_iter().peekable();
        let mut idle = Vec::new();
        self.seen = renewals
            .map(|(session, renewed)| {
                while before.next_if(|(other, ..)| *other < session).is_some() {}
                let same = before.next_if(|(other, slot, _)| (*other, *slot) == (session, renewed));
                let ticks = same.map_or(0, |(.., ticks)| ticks + 1);
                if ticks >= TTL_TICKS {
                    idle.push((session, renewed));
                }
                (session, renewed, ticks)
            })
            .collect();
        idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_that_was_seen_for_the_whole_time_is_idle() {
        let mut expiry = SessionExpiry::default();
        let [s1, s2, s3] = [1, 2, 3].map(|position| SessionId { slot: Slot(1), position });
        for tick in 0..TTL_TICKS {
            let renewals = [(s1, Slot(1)), (s2, Slot(10 + tick / 2))];
            assert_eq!(expiry.count_tick(renewals.into_iter()), [], "tick {tick}");
        }
        let renewals = [(s1, Slot(1)), (s2, Slot(11)), (s3, Slot(3))];
        assert_eq!(expiry.count_tick(renewals.into_iter()), [(s1, Slot(1))]);
        assert_eq!(
            expiry.count_tick(renewals.into_iter()),
            [(s1, Slot(1))],
            "proposed again until it is gone"
        );
        assert_eq!(expiry.count_tick(renewals[1..].iter().copied()), [(s2, Slot(11))]);
        assert_eq!(expiry.seen.len(), 2);
    }
}
