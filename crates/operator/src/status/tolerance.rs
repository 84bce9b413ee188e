//! Fault tolerance: how many more processes the cluster can lose. This module does no I/O.
//!
//! This assumes the worst: the processes with the most data fail next. An acceptor counts if it is
//! up, open in this cluster, in reach of the leader, and has nearly all chosen slots. If its disk
//! is full, it can still help to elect a leader, but it can't vote on new slots.
//! With flexible quorums, a new leader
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
#[derive(Clone, Copy, Debug)]
pub(super) struct Unopened {
    pub(super) id: AcceptorId,
    /// Whether `synod admin form` has prepared it and only has to open it. Otherwise its disk is
    /// empty, and it must join by reconfiguration.
    pub(super) prepared: bool,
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

/// Computes the fault tolerance from the acceptors that answered: the open ones (`voters`), and the
/// others.
pub(super) fn acceptors(
    quorums: &QuorumSystem,
    voters: &[OpenAcceptor],
    unopened: &[Unopened],
    has_leader: bool,
    deployment: Deployment,
) -> AcceptorTolerance {
    let (phase1, phase2) = (quorums.phase1(), quorums.phase2());
    let is_caught_up = |voter: &&OpenAcceptor| voter.lacks <= CAUGHT_UP_SLOTS;
    let has_space = |voter: &&OpenAcceptor| !voter.full;
    let caught_up = voters.iter().filter(is_caught_up).count();
    let useful = voters.iter().filter(is_caught_up).filter(has_space).count();
    let with_space = voters.iter().filter(has_space).count();
    let electable = voters.len() >= phase1;
    AcceptorTolerance {
        count: quorums.count(),
        needed: phase1.max(phase2),
        needed_to_choose: phase2,
        open: voters.len(),
        unformed: unopened.len(),
        quorum: with_space >= phase2 && (electable || has_leader),
        electable,
        more_failures: SpareDisks::new(quorums, caught_up, useful, 0).acceptors,
        behind: voters
            .iter()
            .filter(|voter| !is_caught_up(voter))
            .map(|voter| LaggingAcceptor { id: voter.id.to_string(), slots: voter.lacks })
            .collect(),
        full: voters.iter().filter(|voter| voter.full).map(|voter| voter.id.to_string()).collect(),
        waiting: unopened
            .iter()
            .filter(|_| !voters.is_empty())
            .map(|Unopened { id, prepared }| match prepared {
                true => format!("{id} isn't open, {}", Remedy::FinishFormation.worded(deployment)),
                // No acceptor can be admitted without a quorum.
                false if voters.len() < phase2 || !(electable || has_leader) => {
                    format!("{id} isn't open: mount its disk; if the quorum's disks are lost, see `synod admin recover`")
                }
                false => format!("{id} isn't open, see {}", deployment.replacement(*id)),
            })
            .collect(),
    }
}

impl AcceptorTolerance {
    /// Stops counting on those of the `voters` that the `leader` doesn't reach.
    pub(super) fn discount(
        &mut self,
        quorums: &QuorumSystem,
        voters: &[OpenAcceptor],
        unreached: &[AcceptorId],
        leader: &str,
    ) {
        let (lost, reached): (Vec<OpenAcceptor>, Vec<_>) =
            voters.iter().partition(|it| unreached.contains(&it.id));
        self.more_failures = acceptors(quorums, &reached, &[], true, Deployment::default()).more_failures;
        self.waiting.extend(lost.iter().map(|it| format!("the leader {leader} doesn't reach {}", it.id)));
    }

    /// What `synod status` prints about the acceptors.
    pub fn verdict(&self) -> String {
        self.worded(Deployment::Daemons)
    }

    pub(super) fn worded(&self, deployment: Deployment) -> String {
        let AcceptorTolerance { count, needed, needed_to_choose, open, unformed, more_failures, .. } = self;
        let but = self.problems();
        if !self.quorum {
            return if *open == 0 && *unformed > 0 {
                format!("not formed: {unformed} of {count} acceptors wait for {}", deployment.founder())
            } else if open >= needed && !self.full.is_empty() {
                format!(
                    "nothing new can be chosen: {} ({needed_to_choose} of {count} with room needed, {open} up)",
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
        match more_failures {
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

/// Computes the fault tolerance from the learners that answered. `floor` is the highest floor of
/// the acceptors that answered.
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
        more_failures: holders.len().min(up).saturating_sub(1),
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
                "none that answers has synced what acceptors dropped below slot {floor}; start the others with their data directories"
            ),
            (_, [only], _) if *up > 1 => {
                format!("{only} may not fail: no other has synced what acceptors dropped below slot {floor}")
            }
            (_, _, 0) => "no more learner may fail".into(),
            (_, _, 1) => "1 more learner may fail".into(),
            (_, _, more) => format!("{more} more learners may fail"),
        };
        if *up > 0 {
            text += &format!(" (1 of {count} needed, {up} up)");
        }
        if up < needed_to_drop && *up > 0 {
            text += &format!("; acceptors keep everything until {needed_to_drop} are up");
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
