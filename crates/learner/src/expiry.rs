//! Which sessions and leases weren't renewed in time, counted in sweeps of a timer.
//!
//! Expiry needs no common clock: each learner has its own timer. If enough sweeps in a row after
//! the first have seen the same last renewal, the learner proposes to end the session or the lease.
//! The command takes effect only if that renewal is still the last. A process that was paused
//! counts one sweep, however long the pause was. A learner that was restarted begins anew.
//!
//! So no lease ends early (D24). The learner sees a renewal only after it was sent, and then counts
//! a sixteenth more than the time to live. A lease lives for its whole time after its last
//! acknowledged renewal was sent, if the learner's clock is at most a sixteenth too fast.
//!
//! Nobody can renew a lease while no leader takes commands, so that time doesn't count. After an
//! [`Outage`], each lease has its whole time again. A quick change of leaders is no outage:
//! otherwise frequent elections would keep the leases of dead holders for ever.

use synod_protocol::Slot;

/// Sweeps in a session's time to live.
pub(crate) const SWEEPS: u64 = 4;
/// Milliseconds between two sweeps over the leases.
pub(crate) const LEASE_SWEEP_MS: u64 = 250;

/// Sweeps over leases that one with this time to live must be idle for (D24).
pub(crate) fn lease_sweeps(ttl_ms: u64) -> u64 {
    ttl_ms.saturating_add(ttl_ms.div_ceil(16)).div_ceil(LEASE_SWEEP_MS)
}

/// Sweeps in a row without a leader that make an outage.
const OUTAGE_SWEEPS: u8 = 3;

/// Whether leases can be renewed, as far as this learner can tell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Outage {
    /// Rounds of subscriptions that began since a leader with room was heard. It sends several
    /// heartbeats in each round.
    silent_rounds: u8,
    /// Sweeps in a row that didn't count.
    missed_sweeps: u8,
}

impl Outage {
    /// The leader was heard. Without room on the disks, it takes no renewals.
    pub(crate) fn note_leader(&mut self, has_room: bool) {
        if has_room {
            self.silent_rounds = 0;
        }
    }

    /// A round of subscriptions begins. Silence matters only if there are leases.
    pub(crate) fn next_round(&mut self, has_leases: bool) {
        self.silent_rounds = self.silent_rounds.saturating_add(has_leases.into());
    }

    /// Whether this sweep counts. In an outage, forgets what earlier sweeps have counted.
    pub(crate) fn counts<Id>(&mut self, is_led: bool, idle: &mut Idle<Id>) -> bool {
        let counts = is_led && self.silent_rounds < 2;
        self.missed_sweeps = if counts { 0 } else { self.missed_sweeps.saturating_add(1) };
        if self.missed_sweeps >= OUTAGE_SWEEPS {
            idle.seen.clear();
        }
        counts
    }
}

/// What the last sweep has seen, of sessions or of leases.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Idle<Id> {
    /// In order: the last renewal of each, and how many sweeps ago it was first seen.
    seen: Vec<(Id, Slot, u64)>,
}

impl<Id: Copy + Ord> Idle<Id> {
    pub(crate) fn new() -> Idle<Id> {
        Idle { seen: Vec::new() }
    }

    /// How many sweeps ago the last renewal was first seen.
    pub(crate) fn sweeps(&self, id: Id) -> u64 {
        let found = self.seen.binary_search_by_key(&id, |(other, ..)| *other);
        found.map_or(0, |at| self.seen[at].2)
    }

    /// One sweep: over all that are open, in order, each with its last renewal and the sweeps that
    /// it may be idle. Returns those that were idle for so long.
    pub(crate) fn sweep(&mut self, all: impl Iterator<Item = (Id, Slot, u64)>) -> Vec<(Id, Slot)> {
        let mut before = std::mem::take(&mut self.seen).into_iter().peekable();
        let mut idle = Vec::new();
        self.seen = all
            .map(|(id, renewed, most)| {
                while before.next_if(|(other, ..)| *other < id).is_some() {}
                let same = before.next_if(|(other, slot, _)| (*other, *slot) == (id, renewed));
                let sweeps = same.map_or(0, |(.., sweeps)| sweeps + 1);
                if sweeps >= most {
                    idle.push((id, renewed));
                }
                (id, renewed, sweeps)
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
        let mut idle = Idle::new();
        for sweep in 0..SWEEPS {
            let renewals = [(1, Slot(1), SWEEPS), (2, Slot(10 + sweep / 2), SWEEPS)];
            assert_eq!(idle.sweep(renewals.into_iter()), [], "sweep {sweep}");
        }
        let renewals = [(1, Slot(1), SWEEPS), (2, Slot(11), SWEEPS), (3, Slot(3), SWEEPS)];
        assert_eq!(idle.sweep(renewals.into_iter()), [(1, Slot(1))]);
        assert_eq!(idle.sweep(renewals.into_iter()), [(1, Slot(1))], "proposed again until it is gone");
        assert_eq!(idle.sweep(renewals[1..].iter().copied()), [(2, Slot(11))]);
        assert_eq!(idle.seen.len(), 2);
    }

    #[test]
    fn d24_a_lease_is_counted_for_a_sixteenth_longer_than_it_lives() {
        for ttl_ms in [1, 499, 500, 1_000, 10_000, 86_400_000] {
            let counted_ms = lease_sweeps(ttl_ms) * LEASE_SWEEP_MS;
            assert!(counted_ms * 16 >= ttl_ms * 17, "D24: {ttl_ms} ms are counted as {counted_ms}");
            assert!(counted_ms <= ttl_ms + ttl_ms / 16 + LEASE_SWEEP_MS + 1, "{ttl_ms} ms end late");
        }
        assert!(lease_sweeps(u64::MAX) > u64::MAX / 1_000);
    }
}
