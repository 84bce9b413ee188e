//! The pre-vote: before a proposer starts a ballot, it probes the acceptors to find out whether the
//! leader is silent. This has the same purpose as Raft's PreVote (Ongaro's dissertation, 2014): it
//! keeps the leadership stable (rule I15 of the specification).
//!
//! The acceptors serve as the failure detector. A proposer normally campaigns only when a Phase-1
//! quorum of them reports that the leader is silent. So a proposer that can't reach a quorum can't
//! depose a working leader. Acceptors report only whether the leader is silent, not for how long,
//! because they have a timer but no clock.
//!
//! The pre-vote is skipped by the successor in a handover, and by a leader that runs Phase 1 again.
//!
//! A *tick* in this file is a period of about 100 ms by default. `handover.rs` sets its timer.

use std::collections::BTreeMap;

use synod_protocol::message::ToAcceptor;
use synod_protocol::role::Delay;
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{AcceptorId, Ballot, DiskId, ProposerId, Roster, Rosters, Voter};

use crate::timer::{Out, Timer};

/// An acceptor counts as reachable for this many ticks after its reply. On slow disks, `disk_ticks`
/// is added.
const MAX_REPLY_AGE: u64 = 10;

/// The part of the backoff range from which a proposer draws its random delay. A proposer with a
/// higher priority gets an earlier part, so that it usually campaigns first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precedence {
    /// The first eighth of the range.
    First,
    /// The whole range.
    Equal,
    /// The second half of the range.
    Last,
}

/// The state of the pre-vote. A proposer is in the pre-vote whenever it neither runs Phase 1 nor
/// leads.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PreVote {
    /// The number of the current probe, which is unique within this run of the process. The probe
    /// is repeated under the same number, so that a slow reply still counts. Replies with any other
    /// number are stale.
    pub probe: u64,
    /// Each acceptor's latest reply: the acceptor's disk, the ballot that it has promised, and
    /// whether that ballot's leader is silent.
    replies: BTreeMap<AcceptorId, (DiskId, Ballot, bool)>,
    /// The age of each entry in `replies`, in ticks.
    ages: BTreeMap<AcceptorId, u64>,
    /// How many ticks longer a reply may take because the acceptors' disks are slow.
    disk_ticks: u64,
    /// The number of consecutive ticks at which `may_campaign` was true.
    silent_ticks: u64,
    /// The stage of the pre-vote.
    pub resolve: PreVoteStage,
}

/// The stages between detecting a silent leader and starting Phase 1. A random backoff comes first,
/// so that not all proposers campaign at once. One more probe follows, because another proposer may
/// have campaigned during the backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PreVoteStage {
    /// No quorum reports the leader as silent.
    Watching,
    /// The random backoff is running. The value is the upper limit of its range, in milliseconds.
    Waiting(u64),
    /// The backoff is over. If a quorum reports the leader as silent once more, Phase 1 begins.
    Confirming,
}

impl PreVote {
    /// A new pre-vote, whose first probe has the number after `probe`.
    pub(crate) fn after(probe: u64) -> PreVote {
        let (replies, ages) = Default::default();
        PreVote {
            probe: probe + 1,
            replies,
            ages,
            disk_ticks: 0,
            silent_ticks: 0,
            resolve: PreVoteStage::Watching,
        }
    }

    /// Begins a probe with a new number, and discards the replies to the previous probe.
    pub(crate) fn next_probe(&mut self) {
        self.probe += 1;
        self.replies.clear();
        self.ages.clear();
    }

    /// Records an acceptor's reply to the probe.
    pub(crate) fn record_reply(&mut self, (from, disk): Voter, promised: Ballot, silent: bool) {
        self.replies.insert(from, (disk, promised, silent));
        self.ages.insert(from, 0);
    }

    /// Handles the opening or closing of a connection to an acceptor. When the connection closes,
    /// the acceptor's last reply is discarded, because it may become outdated.
    pub(crate) fn on_link(&mut self, acceptor: AcceptorId, up: bool) {
        if !up {
            self.replies.remove(&acceptor);
            self.ages.remove(&acceptor);
        }
    }

    /// Whether the replies allow this proposer to campaign. A Phase-1 quorum must report the leader
    /// as silent, and a Phase-2 quorum must have replied, with either answer.
    ///
    /// The second condition matters if a Phase-2 quorum is the larger one. Without it, a proposer
    /// could depose the leader, and then be unable to get any value chosen.
    pub(crate) fn may_campaign(&self, rosters: &Rosters) -> bool {
        let voters = |all: bool| -> Vec<Voter> {
            let counted = self.replies.iter().filter(|(_, (_, _, silent))| all || *silent);
            counted.map(|(acceptor, (disk, ..))| (*acceptor, *disk)).collect()
        };
        rosters.is_phase1(&voters(false)) && rosters.is_phase2(&voters(true))
    }

    /// Ages the replies by one tick, and counts how long this proposer has been able to campaign.
    pub(crate) fn on_tick(&mut self, rosters: &Rosters, times: Timeouts) {
        self.disk_ticks = times.disk_delay_ms / times.succession_tick_ms().max(1);
        self.ages.values_mut().for_each(|age| *age += 1);
        self.silent_ticks = if self.may_campaign(rosters) { self.silent_ticks + 1 } else { 0 };
    }

    /// Whether this proposer has been able to campaign for at least `ticks` ticks. This wait lets
    /// proposers that are fitter to lead campaign first. Always true once the backoff has begun.
    pub(crate) fn has_waited(&self, ticks: u64) -> bool {
        self.resolve != PreVoteStage::Watching || self.silent_ticks >= ticks
    }

    /// The number of acceptors that have replied recently. `None` if they are too few to elect this
    /// proposer and to choose values.
    pub(crate) fn acceptors_in_reach(&self, rosters: &Rosters) -> Option<usize> {
        let recent = self
            .replies
            .iter()
            .filter(|(acceptor, _)| self.ages[*acceptor] <= MAX_REPLY_AGE + self.disk_ticks);
        let voters: Vec<Voter> = recent.map(|(acceptor, (disk, ..))| (*acceptor, *disk)).collect();
        let is_enough = rosters.now.is_known() && rosters.is_phase1(&voters) && rosters.is_phase2(&voters);
        is_enough.then_some(voters.len())
    }

    /// The number of acceptors that have recently reported a live leader.
    pub(crate) fn acceptors_with_leader(&self) -> usize {
        let hearing = self.replies.iter().filter(|(_, (.., silent))| !silent);
        hearing.filter(|(acceptor, _)| self.ages[*acceptor] <= MAX_REPLY_AGE + self.disk_ticks).count()
    }

    /// The highest ballot whose leader some acceptor reports as alive.
    pub(crate) fn live_leader(&self) -> Option<Ballot> {
        self.replies.values().filter(|(.., silent)| !silent).map(|(_, ballot, _)| *ballot).max()
    }

    /// The ballot of the live leader, if a Phase-2 quorum has replied, and too few acceptors report
    /// silence to allow a campaign. This proposer can then take over only by a handover.
    pub(crate) fn incumbent(&self, rosters: &Rosters) -> Option<Ballot> {
        let ballot = self.live_leader().filter(|ballot| !ballot.is_none())?;
        let voters: Vec<Voter> =
            self.replies.iter().map(|(acceptor, (disk, ..))| (*acceptor, *disk)).collect();
        (rosters.is_phase2(&voters) && !self.may_campaign(rosters)).then_some(ballot)
    }

    /// The leader, if every acceptor reports it as alive and this proposer isn't about to campaign.
    pub(crate) fn unanimous_leader(&self, roster: &Roster) -> Option<ProposerId> {
        let ballot = self.live_leader()?;
        let hears_it =
            |id| self.replies.get(&id).is_some_and(|(_, promised, silent)| *promised == ballot && !silent);
        let is_unanimous = roster.is_known() && roster.quorums.acceptors().all(hears_it);
        (is_unanimous && self.resolve == PreVoteStage::Watching).then_some(ballot.proposer)
    }

    /// Sends the probe to all acceptors, and sets the timer that repeats it.
    pub(crate) fn send_probe(&self, rosters: &Rosters, times: Timeouts, effects: &mut Out) {
        let (probe, known) = (self.probe, rosters.version());
        for acceptor in rosters.acceptors() {
            effects.send(acceptor, ToAcceptor::Probe { probe, known });
        }
        effects.set_timer(Timer::Probe, Delay::exactly(times.probe_ms));
    }

    /// Handles a quorum's report that the leader is silent, and starts the backoff if it hasn't
    /// begun. Returns true if the backoff is over and the report confirms the silence. The caller
    /// must then begin Phase 1.
    pub(crate) fn on_leader_silent(
        &mut self,
        times: Timeouts,
        precedence: Precedence,
        effects: &mut Out,
    ) -> bool {
        if self.resolve == PreVoteStage::Watching {
            self.start_backoff(times.election_jitter_ms, precedence, effects);
        }
        self.resolve == PreVoteStage::Confirming
    }

    fn start_backoff(&mut self, max_ms: u64, precedence: Precedence, effects: &mut Out) {
        self.resolve = PreVoteStage::Waiting(max_ms);
        let delay = match precedence {
            Precedence::First => Delay::between(1, max_ms / 8),
            Precedence::Equal => Delay::between(1, max_ms),
            Precedence::Last => Delay::between(max_ms.div_ceil(2), max_ms),
        };
        effects.set_timer(Timer::Stand, delay);
    }

    /// Cancels the backoff if this proposer may not campaign any more, for example because the
    /// leader is alive again. Restarts the backoff if the maximum delay has become shorter since
    /// the backoff began.
    pub(crate) fn review_backoff(&mut self, rosters: &Rosters, times: Timeouts, effects: &mut Out) {
        let PreVoteStage::Waiting(max_ms) = self.resolve else { return };
        if !self.may_campaign(rosters) {
            self.resolve = PreVoteStage::Watching;
            effects.cancel_timer(Timer::Stand);
        } else if times.election_jitter_ms < max_ms {
            // The maximum delay is derived from the measured round trips. An acceptor that was
            // paused for a while inflates them, so the running backoff may be far too long.
            self.start_backoff(times.election_jitter_ms, Precedence::Equal, effects);
        }
    }

    /// Handles the timer that ends the backoff, or that ends the wait for the confirming probe's
    /// replies. Returns true in the first case. The caller must then send the confirming probe.
    pub(crate) fn on_campaign_timer(&mut self, times: Timeouts, effects: &mut Out) -> bool {
        match self.resolve {
            PreVoteStage::Waiting(_) => {
                self.resolve = PreVoteStage::Confirming;
                self.next_probe();
                effects.set_timer(Timer::Stand, Delay::exactly(times.patience_ms()));
                true
            }
            PreVoteStage::Watching | PreVoteStage::Confirming => {
                self.resolve = PreVoteStage::Watching;
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::roster;
    use synod_protocol::QuorumSystem;

    fn ballot(round: u64) -> Ballot {
        Ballot { round, proposer: ProposerId(1), life: 1 }
    }

    fn voter(id: u16) -> Voter {
        (AcceptorId(id), DiskId(10 * u64::from(id)))
    }

    /// Found by the simulator, in a partial partition: proposers that reached a Phase-1 quorum but
    /// no Phase-2 quorum kept deposing the one proposer that reached all acceptors.
    #[test]
    fn a_proposer_that_reaches_no_phase2_quorum_does_not_campaign() {
        let quorums = QuorumSystem::flexible((1..=4).map(AcceptorId), 1, 4).unwrap();
        let rosters = Rosters::formed(Roster { quorums, ..roster(4, 1) });
        let mut pre_vote = PreVote::after(0);
        for id in 1..=3 {
            pre_vote.record_reply(voter(id), ballot(1), true);
            assert!(!pre_vote.may_campaign(&rosters), "{id} answers");
        }
        pre_vote.record_reply(voter(4), ballot(1), false);
        assert!(pre_vote.may_campaign(&rosters));
    }

    #[test]
    fn only_a_quorum_in_answer_to_one_probe_calls_the_leader_silent() {
        let (mut pre_vote, rosters) = (PreVote::after(0), Rosters::formed(roster(3, 1)));
        pre_vote.record_reply(voter(1), ballot(1), true);
        pre_vote.record_reply(voter(1), ballot(1), true);
        assert!(!pre_vote.may_campaign(&rosters));
        pre_vote.record_reply(voter(2), ballot(1), false);
        assert!(!pre_vote.may_campaign(&rosters));
        assert_eq!(pre_vote.live_leader(), Some(ballot(1)));
        pre_vote.record_reply(voter(3), ballot(1), true);
        assert!(pre_vote.may_campaign(&rosters));
        pre_vote.next_probe();
        assert!(!pre_vote.may_campaign(&rosters));
    }
}
