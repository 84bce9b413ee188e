//! The `acceptors` and `learners` parts of the status: what is up, what a quorum needs, and the
//! text of both lines. This module does no I/O.
//!
//! The numbers of tolerated failures come from the assessment. With flexible quorums, a new leader
//! needs a Phase-1 quorum, which may be larger than the Phase-2 quorum that the present leader
//! needs. Only learners have the slots that acceptors have dropped. So a learner counts if it has
//! synced all of those (S8, S11).

use serde::Serialize;
use synod_protocol::advice::{Deployment, Remedy};
pub(crate) use synod_protocol::membership::redundancy::CAUGHT_UP_SLOTS;
use synod_protocol::membership::redundancy::SpareDisks;
use synod_protocol::{AcceptorId, LearnerId, QuorumSystem, Slot};

use super::ClusterStatus;

impl ClusterStatus {
    /// Describes how many disks may be lost at this moment.
    pub fn spare_disks(&self) -> String {
        let (acceptors, learners) = (self.acceptors.more_failures, self.learners.more_failures);
        SpareDisks { acceptors, learners }.describe(self.learners.count)
    }
}

/// An acceptor that is up and open in this cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenAcceptor {
    pub(super) id: AcceptorId,
    /// Chosen slots that it lacks.
    pub(super) lacks: u64,
    /// Whether its disk is full.
    pub(super) full: bool,
}

/// An acceptor that is up and not open.
#[derive(Clone, Debug)]
pub(super) struct Unopened {
    pub(super) id: AcceptorId,
    /// Whether `synod admin form` has prepared it and only has to open it. Otherwise its disk is
    /// empty, and it must join by reconfiguration.
    pub(super) prepared: bool,
    /// The command that admits its empty disk.
    pub(super) replacement: String,
}

/// The fault tolerance of the acceptors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AcceptorTolerance {
    /// How many acceptors the cluster has.
    pub count: usize,
    /// How many must be up to elect a leader and to choose commands.
    pub needed: usize,
    /// How many must be up, with free disk space, to choose commands.
    pub needed_to_choose: usize,
    /// How many are up and open in the same cluster.
    pub open: usize,
    /// How many are up but not open (see `synod admin form` and `change`).
    pub unformed: usize,
    /// Whether commands can be chosen.
    pub quorum: bool,
    /// Whether a new leader could be elected.
    pub electable: bool,
    /// How many more may fail before no leader can be elected or nothing can be chosen. Counts only
    /// acceptors that have nearly all chosen slots.
    pub more_failures: usize,
    /// Acceptors that are up but lack many chosen slots.
    pub behind: Vec<LaggingAcceptor>,
    /// Acceptors whose disks are full.
    pub full: Vec<String>,
    /// Acceptors that are up but don't vote, while others do: they aren't open, or the leader
    /// doesn't reach them. Each with the reason, or with the command that opens it.
    pub waiting: Vec<String>,
}

/// An acceptor that lacks chosen slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LaggingAcceptor {
    /// The acceptor.
    pub id: String,
    /// How many slots it lacks.
    pub slots: u64,
}

/// Describes the acceptors that answered: the open ones (`voters`), and the others. A further
/// `unreached` acceptors are presumed to vote.
pub(super) fn acceptors(
    quorums: &QuorumSystem,
    voters: &[OpenAcceptor],
    unopened: &[Unopened],
    unreached: usize,
    has_leader: bool,
    deployment: Deployment,
) -> AcceptorTolerance {
    let (phase1, phase2) = (quorums.phase1(), quorums.phase2());
    let is_caught_up = |voter: &&OpenAcceptor| voter.lacks <= CAUGHT_UP_SLOTS;
    let with_space = voters.iter().filter(|voter| !voter.full).count() + unreached;
    let electable = voters.len() + unreached >= phase1;
    let quorum = with_space >= phase2 && (electable || has_leader);
    AcceptorTolerance {
        count: quorums.count(),
        needed: phase1.max(phase2),
        needed_to_choose: phase2,
        open: voters.len(),
        unformed: unopened.len(),
        quorum,
        electable,
        more_failures: 0,
        behind: voters
            .iter()
            .filter(|voter| !is_caught_up(voter))
            .map(|voter| LaggingAcceptor { id: voter.id.to_string(), slots: voter.lacks })
            .collect(),
        full: voters.iter().filter(|voter| voter.full).map(|voter| voter.id.to_string()).collect(),
        waiting: unopened
            .iter()
            .filter(|_| !voters.is_empty())
            .map(|Unopened { id, prepared, replacement }| {
                let remedy = if *prepared {
                    Remedy::FinishFormation.worded(deployment)
                } else if quorum {
                    format!("check its --data-dir and mount, or if its disk is lost, run {replacement}")
                } else {
                    // No acceptor can be admitted without a quorum.
                    format!(
                        "check its --data-dir and mount, or if too many disks are lost, {}",
                        Remedy::Recover.worded(deployment)
                    )
                };
                format!("{id} hasn't joined the cluster, so it doesn't vote: {remedy}")
            })
            .collect(),
    }
}

impl AcceptorTolerance {
    /// What `synod status` prints about the acceptors.
    pub fn verdict(&self) -> String {
        self.worded(Deployment::Daemons, None)
    }

    /// `limit` is the reason why no acceptor may fail even if more are up than needed.
    pub(super) fn worded(&self, deployment: Deployment, limit: Option<&str>) -> String {
        let AcceptorTolerance { count, needed, needed_to_choose, open, unformed, more_failures, .. } = self;
        let but = self.problems();
        if !self.quorum {
            return if *open == 0 && *unformed > 0 {
                format!("not formed: {unformed} of {count} acceptors wait for {}", deployment.founder())
            } else if open >= needed && !self.full.is_empty() {
                format!(
                    "nothing new can be chosen: {} ({needed_to_choose} of {count} with free space needed, {open} up)",
                    but.join("; ")
                )
            } else if open >= needed {
                format!("no quorum, although {open} of {count} acceptors are up: {}", but.join("; "))
            } else {
                let but: String = but.iter().map(|problem| format!("; {problem}")).collect();
                format!("no quorum: {needed} of {count} acceptors needed, {open} up{but}")
            };
        }
        if !self.electable {
            return format!(
                "no leader could be elected after this one: {needed} of {count} acceptors needed, {open} up"
            );
        }
        if let Some(limit) = limit
            && open > needed
            && but.is_empty()
        {
            return format!("no more acceptor may fail: {open} are up, but {limit}");
        }
        match more_failures {
            // The quorum includes acceptors that this command doesn't reach.
            0 if open < needed => {
                format!(
                    "no more acceptor may fail, as far as is known: {needed} of {count} needed, {open} reached"
                )
            }
            0 => {
                let but: String = but.iter().map(|problem| format!("{problem}; ")).collect();
                format!("no more acceptor may fail: {but}{needed} of {count} acceptors needed, {open} up")
            }
            more => {
                let may = if *more == 1 {
                    "1 more acceptor may fail".into()
                } else {
                    format!("{more} more acceptors may fail")
                };
                let but = if but.is_empty() { String::new() } else { format!(": {}", but.join("; ")) };
                format!("{may}{but} ({needed} of {count} needed, {open} up)")
            }
        }
    }

    /// Why some acceptors that are up don't count.
    fn problems(&self) -> Vec<String> {
        let behind = self.behind.iter();
        let behind = behind.map(|LaggingAcceptor { id, slots }| {
            format!("{id} is still catching up, {} slots to go", format_thousands(*slots))
        });
        let full = self.full.iter().map(|id| format!("{id} has a full disk"));
        behind.chain(full).chain(self.waiting.iter().cloned()).collect()
    }
}

/// A configured learner that answers.
#[derive(Clone, Copy, Debug)]
pub(super) struct LearnerReport {
    pub(super) id: LearnerId,
    pub(super) synced: Slot,
    /// Whether it suspects divergence, and so serves no client.
    pub(super) suspects_divergence: bool,
}

/// The fault tolerance of the learners. Observers never count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LearnerTolerance {
    /// How many learners the cluster has.
    pub count: usize,
    /// How many are up and serve.
    pub up: usize,
    /// How many must have synced a slot before log truncation drops it, however long others are
    /// down.
    pub needed_to_drop: usize,
    /// The highest floor: some acceptor has truncated its log below this slot.
    pub floor: u64,
    /// Learners that are up and have synced all slots that acceptors have dropped.
    pub holders: Vec<String>,
    /// How many more may be lost, with their disks, before data is lost or nobody serves.
    pub more_failures: usize,
}

/// Describes the learners that answered. `floor` is the highest floor of the acceptors that
/// answered.
pub(super) fn learners(count: usize, answering: &[LearnerReport], floor: Slot) -> LearnerTolerance {
    let serving = answering.iter().filter(|learner| !learner.suspects_divergence);
    let up = serving.clone().count();
    let holders: Vec<_> = serving
        .filter(|learner| learner.synced.next() >= floor)
        .map(|learner| learner.id.to_string())
        .collect();
    LearnerTolerance {
        count,
        up,
        // One more than may be lost of `count`: f_l + 1.
        needed_to_drop: count.saturating_sub(1) / 2 + 1,
        floor: floor.0,
        more_failures: 0,
        holders,
    }
}

impl LearnerTolerance {
    /// What `synod status` prints about the learners.
    pub fn verdict(&self) -> String {
        let LearnerTolerance { count, up, needed_to_drop, floor, holders, more_failures } = self;
        let mut text = match (up, holders.as_slice(), more_failures) {
            (0, _, _) => format!("none serves: 1 of {count} needed"),
            (_, [], _) => format!(
                "none that answers has the slots below {floor}, which the acceptors have discarded; check each learner's --data-dir, or start the other learners with their data directories"
            ),
            (_, [only], _) if *up > 1 => {
                format!(
                    "{only} must not fail: no other learner has the slots below {floor}, which the acceptors have discarded"
                )
            }
            (_, _, 0) => "no more learner may fail".into(),
            (_, _, 1) => "1 more learner may fail".into(),
            (_, _, more) => format!("{more} more learners may fail"),
        };
        if *up > 0 {
            text += &format!(" (1 of {count} needed, {up} up)");
        }
        if up < needed_to_drop && *up > 0 {
            text +=
                &format!("; the acceptors can't truncate their logs until {needed_to_drop} learners are up");
        }
        text
    }
}

/// Formats a number with commas as thousands separators.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests;
