//! Lease expiry: proposes to end the leases that weren't renewed in time, counted in ticks of a
//! timer.
//!
//! Expiry needs no common clock: each learner has its own timer. If enough ticks in a row after the
//! first have seen the same last renewal, the learner proposes to end the lease. The command takes
//! effect only if that renewal is still the last. A process that was paused counts one tick,
//! however long the pause was.
//!
//! So no lease ends early (D24). The learner sees a renewal only after it was sent, and then counts
//! a sixteenth more than the time to live. A lease lives for its whole time after its last
//! acknowledged renewal was sent, if the learner's clock is at most a sixteenth too fast.
//!
//! Nobody can renew a lease while no leader takes commands, so that time doesn't count. After an
//! [`Outage`], each lease has its whole time again. A quick change of leaders is no outage, nor is
//! a pause that slow disks explain: frequent ones would keep the leases of dead holders for ever.
//!
//! A learner that was restarted, paused or cut off has missed ticks although leases could be
//! renewed. It takes them over from its peers (see [`Ages`]), so only an outage that all learners
//! see extends a lease.

use synod_protocol::command::Command;
use synod_protocol::metamorphic::Cap;
use synod_protocol::role::Delay;
use synod_protocol::transport::timeouts::MAX_DISK_DELAY;
use synod_protocol::{Ballot, Control, LearnerId, Slot};
use synod_store::{Lease, Storage};

use crate::session::Forwarder;
use crate::state::State;
use crate::timer::{Out, Timer};

/// Milliseconds between two ticks.
const TICK_MS: u64 = 250;
/// Ticks in a row without a leader that make an outage.
const OUTAGE_TICKS: u8 = 3;
/// Maximum number of marks that are sent to a peer.
const MAX_SENT_MARKS: Cap<usize> = Cap::size(1_024, 1..=3);

/// Ticks for which a lease with this time to live must be idle before it expires (D24).
fn ttl_ticks(ttl_ms: u64) -> u64 {
    ttl_ms.saturating_add(ttl_ms.div_ceil(16)).div_ceil(TICK_MS)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LeaseExpiry {
    ages: Ages,
    outage: Outage,
    /// The leader's ballot and chosen prefix when it last reported that writes are stalled.
    stalled_at: Option<(Ballot, Slot)>,
    /// The timer runs only while there are leases.
    is_timer_set: bool,
}

impl LeaseExpiry {
    /// Milliseconds that were counted since a lease's last renewal.
    pub(crate) fn idle_ms(&self, lease: &Lease) -> u64 {
        self.ages.ticks(lease).saturating_mul(TICK_MS)
    }

    /// The leader was heard with this ballot and chosen prefix. While disks are full, it takes no
    /// renewals.
    #[inline]
    pub(crate) fn on_leader_heard(&mut self, progress: (Ballot, Slot), has_space: bool) {
        self.stalled_at.take_if(|stalled_at| progress > *stalled_at);
        self.outage.on_leader_heard(has_space);
    }

    /// The leader gets no votes. No tick counts until it, or a later leader, makes progress.
    pub(crate) fn on_writes_stalled(&mut self, ballot: Ballot, chosen: Slot) {
        self.stalled_at = Some((ballot, chosen));
    }

    /// The periodic subscription is due, by which the leader's silence is measured.
    pub(crate) fn on_subscribe_tick<S: Storage>(&mut self, state: &State<S>) {
        self.outage.on_subscribe_tick(!state.machine.leases().is_empty());
    }

    /// Proposes to end the expired leases. Each tick proposes them again until they are gone.
    pub(crate) fn on_tick<S: Storage>(
        &mut self,
        forwarder: &mut Forwarder,
        state: &State<S>,
        effects: &mut Out,
    ) {
        self.is_timer_set = false;
        let disk_delay_ms = state.config.tuning.times.disk_delay_ms();
        if !self.outage.tick_counts(state.leader().is_some(), disk_delay_ms, &mut self.ages) {
            return;
        }

        // A stall only pauses the count. If it restarted the count, as an outage does, frequent
        // stalls would keep abandoned leases alive.
        if self.stalled_at.is_some() {
            return;
        }

        let expired = self.ages.count_tick(state.machine.applied(), state.machine.leases().iter_after(None));
        let commands = expired.into_iter().map(|(lease, renewed)| Command::Lapse { lease, renewed });
        forwarder.propose(&commands.collect::<Vec<_>>(), state, effects);
    }

    /// Sets the timer if there are leases, and asks the peers what they have counted.
    #[inline]
    pub(crate) fn end_of_batch<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        if !(self.is_timer_set || state.machine.leases().is_empty() && self.ages.is_empty()) {
            self.set_timer(effects);
            let peers = state.peers().filter(|peer| state.is_connected(*peer));
            peers.for_each(|peer| self.request_ages(peer, state, effects));
        }
    }

    fn set_timer(&mut self, effects: &mut Out) {
        self.is_timer_set = true;
        effects.set_timer(Timer::Lapse, Delay::exactly(TICK_MS));
    }

    /// Distinguishes this learner's requests from those of an earlier incarnation, or from before
    /// an outage.
    fn request_id<S: Storage>(&self, state: &State<S>) -> u64 {
        state.config.life.wrapping_add(self.outage.resets)
    }

    /// Asks a peer for the ages of leases, if there are any.
    pub(crate) fn request_ages<S: Storage>(&self, peer: LearnerId, state: &State<S>, effects: &mut Out) {
        if self.is_timer_set && state.rosters.now.contains(peer) {
            effects.send_control(peer, Control::AskLeaseAges(self.request_id(state)));
        }
    }

    /// Sends a peer the ages of leases, or takes over what the peer has counted.
    pub(crate) fn on_peer_control<S: Storage>(
        &mut self,
        from: LearnerId,
        control: Control,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let has_ages = !self.ages.is_empty();
        match control {
            // Without a leader an outage may have begun, which makes the ages void.
            Control::AskLeaseAges(request)
                if has_ages && self.outage.is_over(state.leader().is_some()) && !self.outage.is_pending() =>
            {
                effects.send_control(from, Control::LeaseAges(request, self.ages.to_send()));
            }
            Control::LeaseAges(request, marks)
                if request == self.request_id(state) && state.rosters.now.contains(from) =>
            {
                // With nothing counted yet, restarting the timer costs nothing and saves a tick.
                self.ages.merge(&marks, !has_ages);
                if !has_ages {
                    self.set_timer(effects);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn assert_invariants(&self) {
        let marks = &self.ages.marks;
        let is_ordered = marks.is_sorted_by(|older, newer| older.0 < newer.0 && older.1 >= newer.1);
        assert!(is_ordered, "D24: a later renewal counts as older than an earlier one: {marks:?}");
    }
}

/// Detects the times in which leases can't be renewed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Outage {
    /// Subscription ticks since a leader that takes renewals was heard. It sends several heartbeats
    /// between two of them.
    silent_subscriptions: u8,
    /// Ticks in a row that didn't count.
    missed_ticks: u8,
    /// How often the ages were reset. A peer's reply to a request from before a reset is too old.
    resets: u64,
}

impl Outage {
    fn on_leader_heard(&mut self, takes_renewals: bool) {
        if takes_renewals {
            self.silent_subscriptions = 0;
        }
    }

    /// The leader's silence matters only if there are leases.
    fn on_subscribe_tick(&mut self, has_leases: bool) {
        self.silent_subscriptions = self.silent_subscriptions.saturating_add(has_leases.into());
    }

    /// Whether a leader takes renewals now.
    fn is_over(&self, has_leader: bool) -> bool {
        has_leader && self.silent_subscriptions < 2
    }

    /// Whether the next tick may find that the pause before it was an outage.
    fn is_pending(&self) -> bool {
        self.missed_ticks >= OUTAGE_TICKS
    }

    /// Whether this tick counts. After an outage, forgets what earlier ticks have counted.
    fn tick_counts(&mut self, has_leader: bool, disk_delay_ms: u64, ages: &mut Ages) -> bool {
        let counts = self.is_over(has_leader);

        // Acceptors tell of a slow sync only after it. An election waits for their disks twice.
        let explained_ms = 2 * if counts { disk_delay_ms } else { MAX_DISK_DELAY.as_millis() as u64 };
        let is_outage = u64::from(self.missed_ticks) >= u64::from(OUTAGE_TICKS) + explained_ms / TICK_MS;
        self.missed_ticks = if counts { 0 } else { self.missed_ticks.saturating_add(1) };

        if is_outage {
            ages.marks.clear();
            self.resets += 1;
        }
        counts
    }
}

/// How many ticks ago slots were applied, which is the age of the renewals in them.
///
/// A mark `(slot, ticks)` says that every slot up to `slot` was chosen at least `ticks` counted
/// ticks ago. That is true whichever learner counted them, so learners merge each other's marks. A
/// peer's mark makes no lease end sooner than that peer would have ended it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Ages {
    /// Slots rise and ticks fall. After a tick, only marks that a lease needs are left.
    marks: Vec<(Slot, u64)>,
}

impl Ages {
    fn is_empty(&self) -> bool {
        self.marks.is_empty()
    }

    /// The index of the mark that gives the age of a lease's last renewal.
    fn mark_of(&self, lease: &Lease) -> Option<usize> {
        let index = self.marks.partition_point(|(slot, _)| *slot < lease.renewed);
        // A lease that is being restored has had no renewal yet.
        (index < self.marks.len() && lease.renewed != Slot::ZERO).then_some(index)
    }

    /// The ticks that were counted since a lease's last renewal.
    fn ticks(&self, lease: &Lease) -> u64 {
        self.mark_of(lease).map_or(0, |index| self.marks[index].1)
    }

    /// Counts one tick. Returns the leases that weren't renewed in time, with their last renewals.
    fn count_tick<Id>(
        &mut self,
        applied: Slot,
        leases: impl Iterator<Item = (Id, Lease)>,
    ) -> Vec<(Id, Slot)> {
        self.marks.iter_mut().for_each(|(_, ticks)| *ticks = ticks.saturating_add(1));
        if self.marks.last().is_none_or(|(last, _)| *last < applied) {
            self.marks.push((applied, 0));
        }
        // A peer's mark above the applied slot is for leases that this learner has yet to see.
        let mut is_needed: Vec<bool> = self.marks.iter().map(|(slot, _)| *slot > applied).collect();
        let mut expired = Vec::new();
        for (id, lease) in leases {
            let Some(index) = self.mark_of(&lease) else { continue };
            is_needed[index] = true;
            if self.marks[index].1 >= ttl_ticks(lease.ttl_ms) {
                expired.push((id, lease.renewed));
            }
        }
        let mut is_needed = is_needed.into_iter();
        self.marks.retain(|_| is_needed.next() == Some(true));
        expired
    }

    /// The marks for a peer. Leaving some out only makes leases look younger.
    fn to_send(&self) -> Vec<(Slot, u64)> {
        let step = self.marks.len().div_ceil(MAX_SENT_MARKS.get()).max(1);
        self.marks.iter().rev().step_by(step).copied().collect()
    }

    /// Merges a peer's marks. Unless the tick timer starts anew, the next tick may come at once
    /// and must not add to them (D24).
    fn merge(&mut self, marks: &[(Slot, u64)], restarts_timer: bool) {
        let discount = u64::from(!restarts_timer);
        self.marks
            .extend(marks.iter().filter_map(|(slot, ticks)| Some((*slot, ticks.checked_sub(discount)?))));
        // From the newest slot down, a mark adds something only if it is older than all before it.
        self.marks.sort_unstable_by(|one, other| other.cmp(one));
        self.marks.dedup_by(|(_, ticks), (_, kept)| ticks <= kept);
        self.marks.reverse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn d24_a_lease_is_counted_for_a_sixteenth_longer_than_it_lives() {
        for ttl_ms in [1, 499, 500, 1_000, 10_000, 86_400_000] {
            let counted_ms = ttl_ticks(ttl_ms) * TICK_MS;
            assert!(counted_ms * 16 >= ttl_ms * 17, "D24: {ttl_ms} ms are counted as {counted_ms}");
            assert!(counted_ms <= ttl_ms + ttl_ms / 16 + TICK_MS + 1, "{ttl_ms} ms end late");
        }
        assert!(ttl_ticks(u64::MAX) > u64::MAX / 1_000);
    }
}
