//! Detects a write stall: the leader still sends heartbeats, but no quorum votes (D24).
//!
//! Learners count time against leases while they hear a leader, and a leader without a quorum
//! steps down only after one or two election timeouts. So the leader reports a stall to them.
//!
//! Disks that are known to be slow get more time before a stall is reported, because otherwise
//! abandoned leases would never expire on them. The leader may step down first, and refuse the
//! renewals in its queue. So on slow disks, expiries wait briefly whenever a leadership begins or
//! resumes, and the holders' retries come first.

use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{Control, Slot};

use crate::leader::Leader;
use crate::subscribers::Subscribers;
use crate::timer::Out;

/// How much longer than usual a slot must wait for its votes to count as a stall.
const STALL_MS: u64 = 400;
/// The time that a holder has to repeat a refused renewal.
const RETRY_MS: u64 = 1_000;

/// The state of one leadership since it began or resumed. The leader's quorum checks are its clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct WriteStall {
    /// For how long this proposer has led.
    led_ms: u64,
    /// The first slot that waited for votes at the last check.
    waiting: Option<Slot>,
    /// For how long that has been unchanged.
    waited_ms: u64,
}

impl WriteStall {
    /// Tells the learners if writes are stalled.
    pub(crate) fn on_check(
        &mut self,
        leader: &Leader,
        subscribers: &Subscribers,
        times: Timeouts,
        effects: &mut Out,
    ) {
        self.led_ms += leader.check_ms();

        // A large value on a narrow link makes progress, although no slot is chosen.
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

    /// Whether holders may still be repeating renewals that were refused during a stall.
    pub(crate) fn awaits_retries(&self, times: Timeouts) -> bool {
        self.led_ms < RETRY_MS && times.disk_delay_ms() > 0
    }
}
