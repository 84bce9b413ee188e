//! Keeps a write stall from expiring leases whose holders are trying to renew them (D24). In a
//! write stall, the leader still sends heartbeats, but gets no quorum of votes.
//!
//! Learners count time against leases while they receive heartbeats, and a leader without a quorum
//! steps down only after one or two election timeouts. The leader therefore reports a stall to the
//! learners, which stop counting.
//!
//! If the disks are known to be slow, a stall is reported later, because otherwise abandoned leases
//! would never expire. A lease may then run out of time, and the leader may step down and refuse
//! the queued renewal. On slow disks, expiries are therefore dropped for a short time whenever a
//! leadership begins or resumes, so that the holders can retry first. An election may also lose
//! renewals that were in flight, without a refusal. Expiries are then dropped until the holders
//! have had time to resend them.

use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{Ballot, Control, Slot};

use crate::leader::Leader;
use crate::subscribers::Subscribers;
use crate::timer::Out;

/// How much longer than usual a slot must wait for its votes to count as a stall.
const STALL_MS: u64 = 400;
/// The time that a lease holder is given to retry a refused renewal.
const RETRY_MS: u64 = 1_000;
/// The time that a holder has to repeat a lost renewal, without round trips and slow syncs. A
/// client times out after at most 1.25 s, and must then find the new leader.
const RESEND_MS: u64 = 2_000;
/// The round trips that are added to `RESEND_MS`: five in the client's timeout, and one to resend.
const RESEND_ROUND_TRIPS: u64 = 6;

/// The stall detection and expiry delays of a leader. Time is counted in the leader's periodic
/// quorum checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct WriteStall {
    /// The time since this leadership began or resumed.
    led_ms: u64,
    /// The first slot that was waiting for votes at the last check.
    waiting: Option<Slot>,
    /// The time for which `waiting` has been unchanged.
    waited_ms: u64,
    /// How much longer expiries wait for the renewals that the election may have lost.
    resend_wait_ms: u64,
    /// The ballot with which this proposer is taking over in a handover.
    handover: Option<Ballot>,
}

impl WriteStall {
    /// Records that this proposer campaigns with `ballot` at the request of the leader.
    pub(crate) fn on_handover(&mut self, ballot: Ballot) {
        self.handover = Some(ballot);
    }

    /// Starts the wait for lost renewals, if disks are slow (I27). Its length is fixed here, as the
    /// clients' timeouts were when they sent the renewals, so it holds even if the disks recover.
    pub(crate) fn on_elected(&mut self, ballot: Ballot, times: Timeouts) {
        // In a handover, the previous leader finishes its slots in flight. Waiting anyway would let
        // frequent handovers keep abandoned leases alive.
        let is_handover = self.handover.take() == Some(ballot);

        let disk_delay_ms = times.disk_delay_ms();
        let resend_ms = RESEND_MS + RESEND_ROUND_TRIPS * times.farthest_round_trip_ms() + disk_delay_ms;
        self.resend_wait_ms = if disk_delay_ms > 0 && !is_handover { resend_ms } else { 0 };
    }

    /// Resets the state when the leader stops accepting proposals. The wait for lost renewals
    /// continues if the leadership resumes.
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

        // The transfer of a large value over a slow link is no stall, although no slot is chosen.
        let chosen = leader.pipeline.chosen();
        let waiting = (leader.pipeline.in_flight() > 0 && !leader.awaits_transfer()).then(|| chosen.next());
        self.waited_ms = if waiting == self.waiting { self.waited_ms + leader.check_ms() } else { 0 };
        self.waiting = waiting;

        if waiting.is_some() && self.waited_ms >= STALL_MS + times.round_trip_ms + times.disk_delay_ms() {
            for learner in subscribers.all() {
                effects.send_control(learner, Control::WritesStalled(leader.ballot, chosen));
            }
        }
    }

    /// Whether holders may still be repeating renewals that were refused or lost during a stall.
    pub(crate) fn awaits_retries(&self, times: Timeouts) -> bool {
        self.resend_wait_ms > 0 || (self.led_ms < RETRY_MS && times.disk_delay_ms() > 0)
    }
}
