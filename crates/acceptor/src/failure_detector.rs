//! The acceptor's failure detector: is the leader of the promised ballot silent?
//!
//! Proposers ask with probes, and campaign only if a quorum reports silence (the pre-vote). A wrong
//! answer can cause or delay an election, but can't affect safety.
//!
//! On a congested link, the leader's heartbeats wait behind its large messages. The leader
//! therefore also counts as alive during a *transfer*, in which the bytes of a message keep
//! arriving.

use synod_protocol::role::Delay;
use synod_protocol::{Ballot, ProposerId};

use crate::timer::{Out, Timer};

/// Whether a transfer from the proposer of the promised ballot shows that it still leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Leadership {
    /// The proposer has sent a leader's message since it was last silent.
    Confirmed,
    /// A transfer has since delivered a probe, so the proposer is holding a roll call or has
    /// stepped down. Further transfers don't restart the timer, because they may all be probes.
    Doubted,
    /// The proposer was silent, and only a transfer has ended that silence.
    Presumed,
    /// A presumed leader has sent a probe, so it has stepped down.
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FailureDetector {
    /// Whether the leader has sent nothing for an election timeout, or its connection has closed.
    is_silent: bool,
    /// The leader from which a transfer is in progress.
    transfer_from: Option<ProposerId>,
    leadership: Leadership,
    /// The current election timeout, in milliseconds. It follows the round-trip times.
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

    /// Restarts a timer that was set while the network seemed far slower.
    pub(crate) fn review_timer(&mut self, effects: &mut Out) {
        if !self.is_silent && self.timer_ms > 2 * self.timeout_ms {
            self.restart_timer(effects);
        }
    }

    pub(crate) fn on_timer(&mut self) {
        self.is_silent = true;
    }

    /// The acceptor has granted a Prepare, an Accept, or a request to vote for a roster.
    pub(crate) fn on_leader_message(&mut self, effects: &mut Out) {
        self.leadership = Leadership::Confirmed;
        self.is_silent = false;
        self.restart_timer(effects);
    }

    /// The proposer of the promised ballot has sent a probe. On a very slow link, a former leader's
    /// probes arrive as a transfer. If they counted as heartbeats, no rival could be elected.
    pub(crate) fn on_leader_probe(&mut self, leader: ProposerId) {
        if self.leadership == Leadership::Presumed {
            self.leadership = Leadership::Ended;
            self.is_silent = true;
            self.transfer_from = None;
        } else if self.leadership == Leadership::Confirmed && self.transfer_from == Some(leader) {
            self.leadership = Leadership::Doubted;
        }
    }

    /// The leader's process has exited or the network has failed, so the timeout needn't expire. If
    /// the leader reconnects, its next message arrives before a quorum reports it silent.
    pub(crate) fn on_leader_disconnect(&mut self, effects: &mut Out) {
        self.is_silent = true;
        effects.cancel_timer(Timer::LeaderSilent);
    }

    /// A transfer to or from `peer` has made progress, or has ended. The transfer may be a leader's
    /// Accept, or the promise for which a candidate is waiting.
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
