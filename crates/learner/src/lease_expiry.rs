//! Lease expiry: proposes to end the leases that weren't renewed in time.
//!
//! Expiry needs no common clock, because each learner counts the ticks of its own timer. A lease's
//! *age* is the number of ticks since the learner first saw its last renewal. When the age covers
//! the time to live, the learner proposes to end the lease. The command takes effect only if that
//! renewal is still the last. A paused process counts one tick, however long the pause was.
//!
//! A lease never expires early (rule D24). The learner starts to count only after the client has
//! sent the renewal, and it counts a sixteenth more than the time to live. That margin covers a
//! learner's clock that runs up to a sixteenth too fast.
//!
//! Clients can't renew leases while no leader accepts commands, so that time doesn't count. If it
//! lasts long, it is an [`Outage`], which resets the age of every lease to zero. A quick change of
//! leaders is not an outage, and neither is a delay that slow disks explain. Such events may be
//! frequent. If each of them reset the ages, the leases of dead clients would never expire.
//!
//! A learner that was restarted, paused or partitioned has missed ticks during which leases could
//! be renewed. It adopts the ages that its peers have counted, if they are higher than its own (see
//! [`Ages`]). So an outage has a lasting effect only if all learners have reset their ages.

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
/// This many consecutive ticks without a leader are an outage. With slow disks, it takes more.
const OUTAGE_TICKS: u8 = 3;
/// Maximum number of marks (see `Ages`) that are sent to a peer.
const MAX_SENT_MARKS: Cap<usize> = Cap::size(1_024, 1..=3);

/// The age, in ticks, at which a lease with this time to live expires. It includes the margin for
/// fast clocks.
fn ttl_ticks(ttl_ms: u64) -> u64 {
    ttl_ms.saturating_add(ttl_ms.div_ceil(16)).div_ceil(TICK_MS)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LeaseExpiry {
    ages: Ages,
    outage: Outage,
    /// The leader's ballot and chosen prefix when it reported that writes are stalled, because
    /// votes are overdue. `None` once it, or a later leader, has made progress.
    stalled_at: Option<(Ballot, Slot)>,
    /// The timer runs only while there are leases.
    is_timer_set: bool,
}

impl LeaseExpiry {
    /// A lease's age in milliseconds.
    pub(crate) fn idle_ms(&self, lease: &Lease) -> u64 {
        self.ages.ticks(lease).saturating_mul(TICK_MS)
    }

    /// Records a message from the leader. `progress` is its ballot and chosen prefix. `has_space`
    /// is false if full disks keep the leader from accepting renewals.
    #[inline]
    pub(crate) fn on_leader_heard(&mut self, progress: (Ballot, Slot), has_space: bool) {
        self.stalled_at.take_if(|stalled_at| progress > *stalled_at);
        self.outage.on_leader_heard(has_space);
    }

    /// Records the leader's report that writes are stalled. Clients can't renew leases then, so no
    /// tick counts until this leader or a later one makes progress.
    pub(crate) fn on_writes_stalled(&mut self, ballot: Ballot, chosen: Slot) {
        self.stalled_at = Some((ballot, chosen));
    }

    /// Called every `subscribe_ms`, when the learner repeats its subscription to the leader's log.
    /// These intervals measure how long the leader has been silent.
    pub(crate) fn on_subscribe_tick<S: Storage>(&mut self, state: &State<S>) {
        self.outage.on_subscribe_tick(!state.machine.leases().is_empty());
    }

    /// Counts one tick, and proposes to end the expired leases. Each tick repeats the proposal
    /// until they have ended. Ticks are skipped while clients can't renew leases.
    pub(crate) fn on_tick<S: Storage>(
        &mut self,
        forwarder: &mut Forwarder,
        state: &State<S>,
        effects: &mut Out,
    ) {
        self.is_timer_set = false;
        let disk_delay_ms = state.config.tuning.times.disk_delay_ms;
        if !self.outage.tick_counts(state.leader().is_some(), disk_delay_ms, &mut self.ages) {
            return;
        }

        // A stall of writes only pauses the count. If it reset the count, as an outage does,
        // frequent stalls would keep abandoned leases alive.
        if self.stalled_at.is_some() {
            return;
        }

        let expired = self.ages.count_tick(state.machine.applied(), state.machine.leases().iter_after(None));
        let commands = expired.into_iter().map(|(lease, renewed)| Command::Lapse { lease, renewed });
        forwarder.propose(&commands.collect::<Vec<_>>(), state, effects);
    }

    /// Sets the timer if it isn't running and there is anything to count. In that case, also asks
    /// the peers for the ages that they have counted.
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

    /// The id of a request for a peer's ages. It changes with each restart and each outage, so that
    /// replies to older requests are ignored.
    fn request_id<S: Storage>(&self, state: &State<S>) -> u64 {
        state.config.life.wrapping_add(self.outage.resets)
    }

    /// Asks a peer for the ages of leases, if this learner is counting any.
    pub(crate) fn request_ages<S: Storage>(&self, peer: LearnerId, state: &State<S>, effects: &mut Out) {
        if self.is_timer_set && state.rosters.now.contains(peer) {
            effects.send_control(peer, Control::AskLeaseAges(self.request_id(state)));
        }
    }

    /// Answers a peer's request for the ages of leases, or merges the ages in a peer's reply.
    pub(crate) fn on_peer_control<S: Storage>(
        &mut self,
        from: LearnerId,
        control: Control,
        state: &State<S>,
        effects: &mut Out,
    ) {
        let has_ages = !self.ages.is_empty();
        match control {
            // Reply only if a leader accepts renewals and no outage is about to be detected.
            // Otherwise this learner may soon reset its ages, while the peer would keep the old,
            // higher ones.
            Control::AskLeaseAges(request)
                if has_ages && self.outage.is_over(state.leader().is_some()) && !self.outage.is_pending() =>
            {
                effects.send_control(from, Control::LeaseAges(request, self.ages.to_send()));
            }
            Control::LeaseAges(request, marks)
                if request == self.request_id(state) && state.rosters.now.contains(from) =>
            {
                // If this learner has counted nothing yet, it can restart its timer without
                // delaying any expiry. The next tick is then a whole tick away, so `merge` needn't
                // deduct one from the peer's ages.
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

/// Detects the periods in which leases can't be renewed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Outage {
    /// The number of subscription intervals (`subscribe_ms`) since the last message from a leader
    /// that accepts renewals. A healthy leader sends several heartbeats in each interval.
    silent_subscriptions: u8,
    /// The number of consecutive ticks that didn't count, because no leader accepted renewals.
    missed_ticks: u8,
    /// How many times an outage has reset the ages. It is part of `request_id`.
    resets: u64,
}

impl Outage {
    fn on_leader_heard(&mut self, takes_renewals: bool) {
        if takes_renewals {
            self.silent_subscriptions = 0;
        }
    }

    /// Counts one subscription interval. The leader's silence is counted only while there are
    /// leases.
    fn on_subscribe_tick(&mut self, has_leases: bool) {
        self.silent_subscriptions = self.silent_subscriptions.saturating_add(has_leases.into());
    }

    /// Whether a leader currently accepts renewals.
    fn is_over(&self, has_leader: bool) -> bool {
        has_leader && self.silent_subscriptions < 2
    }

    /// Whether so many ticks were missed that the next tick may declare an outage.
    fn is_pending(&self) -> bool {
        self.missed_ticks >= OUTAGE_TICKS
    }

    /// Whether this tick counts towards the ages of leases. Resets the ages if there was an outage.
    fn tick_counts(&mut self, has_leader: bool, disk_delay_ms: u64, ages: &mut Ages) -> bool {
        let counts = self.is_over(has_leader);

        // Allow extra time for slow disks: twice their delay, because an election waits for the
        // acceptors' disks twice. Acceptors report a slow sync only after it has finished. So use
        // the reported delay once a leader is back, and the maximum delay until then.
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

/// Tracks how many ticks ago slots were applied. That gives the age of each lease, because a lease
/// records the slot of its last renewal.
///
/// A *mark* `(slot, ticks)` says that every slot up to `slot` was chosen at least `ticks` counted
/// ticks ago. For example, with the marks `(10, 8)` and `(20, 3)`, a lease that was renewed in slot
/// 15 has the age 3.
///
/// A mark is true whichever learner has counted it, so learners merge each other's marks. A peer's
/// mark never ends a lease sooner than that peer would have ended it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Ages {
    /// The marks, with ascending slots and descending ticks. Each tick drops the marks that no
    /// lease needs.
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

    /// Counts one tick. Returns the leases that weren't renewed in time, each with the slot of its
    /// last renewal.
    fn count_tick<Id>(
        &mut self,
        applied: Slot,
        leases: impl Iterator<Item = (Id, Lease)>,
    ) -> Vec<(Id, Slot)> {
        self.marks.iter_mut().for_each(|(_, ticks)| *ticks = ticks.saturating_add(1));
        if self.marks.last().is_none_or(|(last, _)| *last < applied) {
            self.marks.push((applied, 0));
        }

        // Keep a peer's marks above the applied slot. They are for renewals that this learner
        // hasn't applied yet.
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

    /// The marks to send to a peer. If there are too many, some are left out. That is safe, because
    /// it only makes leases look younger.
    fn to_send(&self) -> Vec<(Slot, u64)> {
        let step = self.marks.len().div_ceil(MAX_SENT_MARKS.get()).max(1);
        self.marks.iter().rev().step_by(step).copied().collect()
    }

    /// Merges a peer's marks. Unless the caller restarts the timer, one tick is deducted from each.
    /// This learner's next tick may come immediately, and would otherwise count time that hasn't
    /// passed (D24).
    fn merge(&mut self, marks: &[(Slot, u64)], restarts_timer: bool) {
        let discount = u64::from(!restarts_timer);
        self.marks
            .extend(marks.iter().filter_map(|(slot, ticks)| Some((*slot, ticks.checked_sub(discount)?))));

        // Keep a mark only if it has more ticks than every mark with a higher slot. For example,
        // `(20, 5)` already implies `(10, 4)`.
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
