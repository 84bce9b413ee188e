//! The acceptor's failure detector, which determines whether the leader is silent. "The leader"
//! here is the proposer of the ballot that this acceptor has promised.
//!
//! Proposers ask for this with pre-vote probes, and normally campaign only if a quorum reports
//! silence. A wrong answer can cause or delay an election, but can't affect safety.
//!
//! On a congested link, the leader's heartbeats wait behind its large messages. So the leader also
//! counts as alive during a *transfer*: a message to or from the leader that is still incomplete,
//! but whose bytes keep moving.
//!
//! The acceptor can't tell what an incomplete message is. A leader that has stepped down sends
//! probes like any other proposer, and on a very slow link even a probe is a transfer. If these
//! probes counted as heartbeats, the acceptor would never report silence, and no election could
//! begin. The `Leadership` enum prevents this.

use synod_protocol::role::Delay;
use synod_protocol::{Ballot, ProposerId};

use crate::timer::{Out, Timer};

/// The evidence that the leader still leads. It determines whether a transfer counts as a
/// heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Leadership {
    /// The leader has sent a Prepare, an Accept or a request for a roster vote since it was last
    /// silent. Transfers count as heartbeats.
    Confirmed,
    /// A confirmed leader has sent a probe during a transfer. Either it has stepped down and begun
    /// a pre-vote, or it still leads and is checking its quorum before a reconfiguration. Further
    /// transfers don't restart the timer, because they may all be probes.
    Doubted,
    /// The leader was silent, and only a transfer has ended that silence. Transfers count as
    /// heartbeats.
    Presumed,
    /// A presumed leader has sent a probe, which is taken as the pre-vote of a proposer that has
    /// stepped down. Transfers are ignored.
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FailureDetector {
    /// Whether the leader has sent nothing for an election timeout, or its connection has closed.
    is_silent: bool,
    /// The leader, if a transfer to or from it is in progress.
    transfer_from: Option<ProposerId>,
    leadership: Leadership,
    /// The current election timeout, in milliseconds. It grows and shrinks with the measured
    /// round-trip times.
    timeout_ms: u64,
    /// The duration to which the timer was last set, in milliseconds.
    timer_ms: u64,
}

impl FailureDetector {
    pub(crate) fn new(timeout_ms: u64) -> FailureDetector {
        FailureDetector {
            is_silent: false,
            transfer_from: None,
            leadership: Leadership::Confirmed,
            timeout_ms,
            timer_ms: timeout_ms,
        }
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent
    }

    /// Whether a transfer is delaying the messages of the leader of `promised`.
    pub(crate) fn is_delayed(&self, promised: Ballot) -> bool {
        self.transfer_from == Some(promised.proposer)
    }

    pub(crate) fn set_timeout(&mut self, timeout_ms: u64) {
        self.timeout_ms = timeout_ms;
    }

    pub(crate) fn restart_timer(&mut self, effects: &mut Out) {
        self.timer_ms = self.timeout_ms;
        effects.set_timer(Timer::LeaderSilent, Delay::exactly(self.timer_ms));
    }

    /// Restarts the timer if it was set to more than twice the current timeout. That happens if the
    /// network seemed far slower at the time.
    pub(crate) fn review_timer(&mut self, effects: &mut Out) {
        if !self.is_silent && self.timer_ms > 2 * self.timeout_ms {
            self.restart_timer(effects);
        }
    }

    pub(crate) fn on_timer(&mut self) {
        self.is_silent = true;
    }

    /// Records that the leader is alive, because the acceptor has granted its Prepare, its Accept,
    /// or its request to vote for a roster.
    pub(crate) fn on_leader_message(&mut self, effects: &mut Out) {
        self.leadership = Leadership::Confirmed;
        self.is_silent = false;
        self.restart_timer(effects);
    }

    /// Handles a probe from the leader, which suggests that it has stepped down. The transfer that
    /// carried the probe may have counted as a heartbeat, so this lowers the trust in transfers.
    pub(crate) fn on_leader_probe(&mut self, leader: ProposerId) {
        if self.leadership == Leadership::Presumed {
            self.leadership = Leadership::Ended;
            self.is_silent = true;
            self.transfer_from = None;
        } else if self.leadership == Leadership::Confirmed && self.transfer_from == Some(leader) {
            self.leadership = Leadership::Doubted;
        }
    }

    /// Marks the leader as silent at once when its connection closes, because its process has
    /// exited or the network has failed. If the leader reconnects promptly, its next message
    /// usually clears the mark before an election can begin.
    pub(crate) fn on_leader_disconnect(&mut self, effects: &mut Out) {
        self.is_silent = true;
        effects.cancel_timer(Timer::LeaderSilent);
    }

    /// Records that a transfer to or from `peer` has made progress, or has ended. Both directions
    /// can show that the leader is alive: it may be sending a large Accept, or receiving this
    /// acceptor's large promise.
    pub(crate) fn on_transfer(
        &mut self,
        peer: ProposerId,
        is_under_way: bool,
        promised: Ballot,
        effects: &mut Out,
    ) {
        self.transfer_from.take_if(|leader| *leader == peer);
        if !is_under_way || peer != promised.proposer || self.leadership == Leadership::Ended {
            return;
        }

        if self.is_silent {
            self.leadership = Leadership::Presumed;
        }
        self.transfer_from = Some(peer);
        self.is_silent = false;
        if self.leadership != Leadership::Doubted {
            self.restart_timer(effects);
        }
    }
}
