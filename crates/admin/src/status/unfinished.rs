//! Adjusts the cluster's status for an unfinished reconfiguration: some acceptor has voted for the
//! next roster, but that roster isn't known to be in effect.
//!
//! Such a vote can't be withdrawn, and a new leader that finds it in Phase 1 needs a quorum of both
//! rosters. So the cluster may be unavailable even though a quorum of the current members is up.
//! This module does no I/O.

use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::{AcceptorId, DiskId, Roster, Rosters, Voter};

use super::ClusterStatus;

/// The two rosters of an unfinished reconfiguration, and the disks that answer.
pub(super) struct UnfinishedChange<'a> {
    old: &'a Roster,
    next: &'a Roster,
    voters: &'a [Voter],
}

impl<'a> UnfinishedChange<'a> {
    pub(super) fn of(rosters: &'a Rosters, voters: &'a [Voter]) -> Option<UnfinishedChange<'a>> {
        let (_, next) = rosters.next.as_ref()?;
        Some(UnfinishedChange { old: &rosters.now, next, voters })
    }

    /// Corrects a status that has counted only the current roster.
    pub(super) fn amend(&self, status: &mut ClusterStatus) {
        // If there is a leader and it knows of no next roster, it was elected without finding the
        // vote. The vote is then obsolete.
        if status.leader.is_some() && status.next_roster.is_none() {
            return;
        }

        status.next_roster = Some(self.next.number);
        let acceptors = &mut status.acceptors;

        let needs = Vec::from_iter(
            [self.need(self.old, self.next, "old"), self.need(self.next, self.old, "new")]
                .into_iter()
                .flatten(),
        );
        if needs.is_empty() {
            return;
        }

        let rosters = [self.old, self.next];
        acceptors.electable &= rosters.iter().all(|roster| roster.is_phase1(self.voters));
        acceptors.quorum &=
            status.leader.is_some() && rosters.iter().all(|roster| roster.is_phase2(self.voters));
        acceptors.waiting.push(format!(
            "the unfinished reconfiguration to membership version {} needs a quorum of both the old and the new \
             acceptors: start {}, and it finishes by itself; if lost disks keep those acceptors from starting, {}",
            self.next.number,
            needs.join(", and "),
            Remedy::Recover.worded(Deployment::of(&status.name)),
        ));
    }

    /// How many acceptors may fail without leaving the next roster short of a quorum.
    pub(super) fn spare_acceptors(&self) -> usize {
        self.spare(self.next)
    }

    /// If too few acceptors of `roster` answer for a quorum, names the acceptors that the operator
    /// should start. `age` is "old" or "new". It tells the operator which data directory is meant
    /// if an acceptor has a different disk in the `other` roster.
    fn need(&self, roster: &Roster, other: &Roster, age: &str) -> Option<String> {
        let lacking = quorum(roster).saturating_sub(self.present(roster));
        if lacking == 0 {
            return None;
        }
        let disks = roster.disks.iter().map(|(id, disk)| (*id, *disk));
        let mut absent: Vec<Voter> = disks.filter(|voter| !self.voters.contains(voter)).collect();

        // An absent disk may belong to an acceptor that is running with its disk of the `other`
        // roster. An acceptor runs with only one disk at a time, so switching disks could cost the
        // `other` roster its quorum. Name such an acceptor only if that roster can spare one, or if
        // the remaining absent acceptors are too few.
        let is_free = |(id, _): &Voter| {
            self.spare(other) > 0
                || other.disks.get(id).is_none_or(|disk| !self.voters.contains(&(*id, *disk)))
        };
        if absent.iter().filter(|voter| is_free(voter)).count() >= lacking {
            absent.retain(is_free);
        }

        let name = |&(id, disk): &(AcceptorId, DiskId)| match other.disks.get(&id) {
            Some(own) if *own != disk => format!("{id} with its {age} data directory"),
            Some(_) | None => id.to_string(),
        };
        let names = Vec::from_iter(absent.iter().map(name));
        Some(if names.len() == lacking {
            names.join(" and ")
        } else {
            format!("{lacking} of {}", names.join(", "))
        })
    }

    fn present(&self, roster: &Roster) -> usize {
        self.voters.iter().filter(|voter| roster.is_member(**voter)).count()
    }

    fn spare(&self, roster: &Roster) -> usize {
        self.present(roster).saturating_sub(quorum(roster))
    }
}

/// The number of acceptors that is enough both to elect a leader and to choose a value.
fn quorum(roster: &Roster) -> usize {
    roster.quorums.phase1().max(roster.quorums.phase2())
}
