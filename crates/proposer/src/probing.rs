//! Not leading: probing the acceptors for a silent leader.
//!
//! The quorum that a leader needs is also the failure detector: a proposer stands only when a
//! Phase-1 quorum of acceptors says that the leader is silent. So a proposer that can't reach a
//! quorum disturbs nobody. Acceptors say whether the leader is silent, not for how long: they have
//! a timer and no clock. Pure state; [`crate::Proposer`] sends.

use std::collections::BTreeMap;

use synod_protocol::{AcceptorId, Ballot, DiskId, Rosters, Voter};

/// Watching the leader through the acceptors.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Probing {
    /// Number of the probe, unique in this life. It is sent repeatedly under this number, so that a
    /// slow answer still counts. Answers to other probes are stale.
    pub probe: u64,
    /// Each acceptor's latest answer: its disk, the ballot promised, and whether its leader is
    /// silent.
    replies: BTreeMap<AcceptorId, (DiskId, Ballot, bool)>,
    /// How far it has come towards Phase 1.
    pub resolve: Resolve,
}

/// The steps from a silent leader to Phase 1. A random wait comes first, so that not all proposers
/// stand at once; then one more probe, since another proposer may have stood meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Resolve {
    /// No quorum calls the leader silent.
    Watching,
    /// The random wait is running, of at most so many milliseconds.
    Waiting(u64),
    /// The wait is over. If a quorum calls the leader silent once more, Phase 1 begins.
    Confirming,
}

impl Probing {
    /// Watching; its first probe has the number after `probe`.
    pub fn after(probe: u64) -> Probing {
        Probing { probe: probe + 1, replies: BTreeMap::new(), resolve: Resolve::Watching }
    }

    /// Begins another probe: earlier answers don't count.
    pub fn next_probe(&mut self) {
        self.probe += 1;
        self.replies.clear();
    }

    /// Counts an acceptor's answer to the probe.
    pub fn count(&mut self, (from, disk): Voter, promised: Ballot, silent: bool) {
        self.replies.insert(from, (disk, promised, silent));
    }

    /// A connection to an acceptor has come up or closed: its last answer may be outdated.
    pub fn on_link(&mut self, acceptor: AcceptorId, up: bool) {
        if !up {
            self.replies.remove(&acceptor);
        }
    }

    /// Whether enough acceptors answered the probe: a Phase-1 quorum that calls the leader silent,
    /// and a Phase-2 quorum in all. A proposer that reaches only the smaller of the two quorums
    /// would depose leaders and then choose nothing.
    pub fn may_stand(&self, rosters: &Rosters) -> bool {
        let voters = |all: bool| -> Vec<Voter> {
            let counted = self.replies.iter().filter(|(_, (_, _, silent))| all || *silent);
            counted.map(|(acceptor, (disk, ..))| (*acceptor, *disk)).collect()
        };
        rosters.is_phase1(&voters(false)) && rosters.is_phase2(&voters(true))
    }

    /// The highest ballot whose leader some acceptor hears.
    pub fn heard_leader(&self) -> Option<Ballot> {
        self.replies.values().filter(|(.., silent)| !silent).map(|(_, ballot, _)| *ballot).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::roster;
    use synod_protocol::{ProposerId, QuorumSystem, Roster};

    fn ballot(round: u64) -> Ballot {
        Ballot { round, proposer: ProposerId(1), life: 1 }
    }

    fn voter(id: u16) -> Voter {
        (AcceptorId(id), DiskId(10 * u64::from(id)))
    }

    /// Found by the simulator, in a partial partition: proposers that reached a Phase-1 quorum but
    /// no Phase-2 quorum kept deposing the one proposer that reached all acceptors.
    #[test]
    fn one_who_reaches_no_phase2_quorum_does_not_stand() {
        let quorums = QuorumSystem::flexible((1..=4).map(AcceptorId), 1, 4).unwrap();
        let rosters = Rosters::formed(Roster { quorums, ..roster(4, 1) });
        let mut probing = Probing::after(0);
        for id in 1..=3 {
            probing.count(voter(id), ballot(1), true);
            assert!(!probing.may_stand(&rosters), "{id} answers");
        }
        probing.count(voter(4), ballot(1), false);
        assert!(probing.may_stand(&rosters));
    }

    #[test]
    fn only_a_quorum_in_answer_to_one_probe_calls_the_leader_silent() {
        let (mut probing, rosters) = (Probing::after(0), Rosters::formed(roster(3, 1)));
        probing.count(voter(1), ballot(1), true);
        probing.count(voter(1), ballot(1), true);
        assert!(!probing.may_stand(&rosters));
        probing.count(voter(2), ballot(1), false);
        assert!(!probing.may_stand(&rosters));
        assert_eq!(probing.heard_leader(), Some(ballot(1)));
        probing.count(voter(3), ballot(1), true);
        assert!(probing.may_stand(&rosters));
        probing.next_probe();
        assert!(!probing.may_stand(&rosters));
    }
}
