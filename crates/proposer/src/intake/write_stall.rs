//! Keeps leases from expiring during a *write stall*, in which the leader still sends heartbeats,
//! but gets no quorum of votes. Lease holders can't renew during a stall.
//!
//! Learners count down the leases for as long as they receive heartbeats. A leader without a quorum
//! keeps sending heartbeats until it steps down, which takes one or two election timeouts. A lease
//! could expire in that time. So the leader reports a stall to the learners, which then stop
//! counting.
//!
//! That isn't enough if the disks are known to be slow. The leader then waits longer before it
//! reports a stall. Otherwise every slow sync would stop the countdown, and abandoned leases would
//! never expire. But a lease may run out during that wait. So on slow disks, the leader also drops
//! the commands that expire leases, in two periods:
//!
//! - For a second after this proposer begins to lead, or resumes leading after it had stepped down.
//!   A leader that steps down refuses its queued renewals, and their holders need time to retry.
//! - For at least two seconds after this proposer is elected, unless the previous leader handed
//!   over to it. Renewals that were in flight may have been lost without a refusal, and their
//!   holders resend them only after a timeout.

use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{Ballot, Control, Slot};

use crate::leader::Leader;
use crate::subscribers::Subscribers;
use crate::timer::Out;

/// Writes count as stalled once a slot has waited this much longer than usual for its votes.
const STALL_MS: u64 = 400;
/// The time that a lease holder is given to retry a refused renewal.
const RETRY_MS: u64 = 1_000;
/// The time that a lease holder is given to resend a lost renewal. A client times out after at most
/// 1.25 s, and must then find the new leader. The time for round trips and slow syncs is added to
/// this.
const RESEND_MS: u64 = 2_000;
/// The number of round trips that are added to `RESEND_MS`. A client's timeout grows by five round
/// trips, and the resent renewal takes one more.
const RESEND_ROUND_TRIPS: u64 = 6;

/// Detects write stalls, and tracks for how long the leader must drop lease expiries. Time advances
/// only at the leader's periodic quorum checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct WriteStall {
    /// The time since this leadership began or resumed.
    led_ms: u64,
    /// The first slot that was waiting for votes at the last check.
    waiting: Option<Slot>,
    /// The time for which `waiting` has been unchanged.
    waited_ms: u64,
    /// The remaining time for which lease expiries are dropped after an election.
    resend_wait_ms: u64,
    /// The ballot with which this proposer is taking over in a handover.
    handover: Option<Ballot>,
}

impl WriteStall {
    /// Records that this proposer campaigns with `ballot` at the request of the leader.
    pub(crate) fn on_handover(&mut self, ballot: Ballot) {
        self.handover = Some(ballot);
    }

    /// Handles this proposer's election. If the disks are slow, it starts the period in which
    /// holders can resend lost renewals. The period keeps its length even if the disks become fast
    /// again, because the clients' timeouts were set while the disks were slow.
    pub(crate) fn on_elected(&mut self, ballot: Ballot, times: Timeouts) {
        // A handover needs no such period, because the previous leader finishes its slots in
        // flight, and so loses no renewal. With the period, frequent handovers would keep abandoned
        // leases alive.
        let is_handover = self.handover.take() == Some(ballot);

        let disk_delay_ms = times.disk_delay_ms;
        let resend_ms = RESEND_MS + RESEND_ROUND_TRIPS * times.farthest_round_trip_ms + disk_delay_ms;
        self.resend_wait_ms = if disk_delay_ms > 0 && !is_handover { resend_ms } else { 0 };
    }

    /// Resets the state when the leader stops accepting proposals. Only `resend_wait_ms` is kept,
    /// so that the period after the election continues if this leadership resumes.
    pub(crate) fn on_interrupted(&mut self) {
        *self = WriteStall { resend_wait_ms: self.resend_wait_ms, ..WriteStall::default() };
    }

    /// Advances the time by one quorum check, and notifies the learners if writes are stalled.
    pub(crate) fn on_check(
        &mut self,
        leader: &Leader,
        subscribers: &Subscribers,
        times: Timeouts,
        effects: &mut Out,
    ) {
        self.led_ms += leader.check_ms();
        self.resend_wait_ms = self.resend_wait_ms.saturating_sub(leader.check_ms());

        // Waiting for a large value to cross a slow link doesn't count as a stall.
        let chosen = leader.pipeline.chosen();
        let waiting = (leader.pipeline.in_flight() > 0 && !leader.awaits_transfer()).then(|| chosen.next());
        self.waited_ms = if waiting == self.waiting { self.waited_ms + leader.check_ms() } else { 0 };
        self.waiting = waiting;

        if waiting.is_some() && self.waited_ms >= STALL_MS + times.round_trip_ms + times.disk_delay_ms {
            for learner in subscribers.all() {
                effects.send_control(learner, Control::WritesStalled(leader.ballot(), chosen));
            }
        }
    }

    /// Whether lease expiries must be dropped, because holders may still be repeating renewals that
    /// were refused or lost.
    pub(crate) fn awaits_retries(&self, times: Timeouts) -> bool {
        self.resend_wait_ms > 0 || (self.led_ms < RETRY_MS && times.disk_delay_ms > 0)
    }
}
