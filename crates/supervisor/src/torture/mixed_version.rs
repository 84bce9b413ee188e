//! The mixed-version torture test, in which processes switch between an earlier release and this
//! one. Like the usual torture test, it injects one fault per *round*. This module defines its
//! additional faults, and decides in which rounds they are used. The test has four stages:
//!
//! | stage | what happens in addition to the usual faults |
//! |---|---|
//! | formation | The earlier release's daemons start, and its `synod admin form` forms the cluster. |
//! | mixed | A process that a fault has killed restarts with either release. Further faults upgrade and downgrade processes (`switch`). |
//! | upgrade | In one round, every process moves to this release and `synod admin upgrade` runs (`upgrade`). |
//! | upgraded | Further faults start the earlier release again, which must not participate in the protocol (`outdated`). |
//!
//! The names in parentheses are submodules. If both releases support the same cluster version, the
//! earlier release remains usable, so the last stage uses the faults of `switch` instead. The
//! clients always use this release.

mod outdated;
mod switch;
mod upgrade;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use synod_protocol::NodeId;
use tokio::time::Instant;

use super::fault_catalog::FaultKind;
use super::targets::Targets;
use crate::local_cluster::RoleKind;
use outdated::Outdated;
use switch::{Rollback, RoundTrip, Switch};
use upgrade::Upgrade;

/// How many times each fault of [`MIXED`] and [`UPGRADED`] appears in the list from which faults
/// are drawn. A usual single fault appears once.
const WEIGHT: usize = 3;

/// The faults that are added until the cluster version is raised.
const MIXED: &[FaultKind] = &[
    ("stop a process, start the other release", |targets, random| {
        Box::new(Switch::stopped(targets.releases(), random_daemon(targets, random)))
    }),
    ("kill a process, start the other release", |targets, random| {
        Box::new(Switch::killed(targets.releases(), random_daemon(targets, random)))
    }),
    ("kill the leader, start the other release", |targets, _| {
        Box::new(Switch::killed(targets.releases(), targets.leader()))
    }),
    ("all start this release, then go back in turn", |targets, random| {
        Box::new(RoundTrip::new(targets.releases(), random_order(targets, random), Rollback::Rolling))
    }),
    ("all start this release, crash, and go back", |targets, random| {
        Box::new(RoundTrip::new(targets.releases(), random_order(targets, random), Rollback::AfterCrash))
    }),
];

/// The fault of the round that raises the cluster version.
const UPGRADE: FaultKind = ("all start this release, raise the cluster version", |targets, random| {
    Box::new(Upgrade::new(targets.releases(), &targets.network, random_order(targets, random)))
});

/// The faults that are added after the upgrade, if the earlier release doesn't support the new
/// cluster version. The round right after the upgrade uses the first entry.
const UPGRADED: &[FaultKind] = &[
    ("every process starts an outdated release", |targets, _| {
        Box::new(Outdated::new(targets, targets.daemons()))
    }),
    ("an acceptor starts an outdated release", |targets, random| {
        Box::new(Outdated::new(targets, targets.sample(RoleKind::Acceptor, 1, random)))
    }),
    ("a learner starts an outdated release", |targets, random| {
        Box::new(Outdated::new(targets, targets.sample(RoleKind::Learner, 1, random)))
    }),
    // Downgrade all proposers. A single outdated proposer wouldn't even try to lead while another
    // proposer is the leader, so the fault would test nothing.
    ("all proposers start an outdated release", |targets, _| {
        Box::new(Outdated::new(targets, targets.all(RoleKind::Proposer)))
    }),
];

fn random_daemon(targets: &Targets, random: &mut StdRng) -> NodeId {
    *targets.daemons().choose(random).expect("a cluster has processes")
}

fn random_order(targets: &Targets, random: &mut StdRng) -> Vec<NodeId> {
    let mut daemons = targets.daemons();
    daemons.shuffle(random);
    daemons
}

/// Decides which kinds of faults a round draws from.
#[derive(Debug)]
pub(super) struct UpgradeSchedule {
    /// The round of the upgrade, once it is known.
    upgrade_round: Option<u64>,
    /// Unless the user has chosen a round, the upgrade happens in the first round that begins after
    /// this moment.
    upgrade_at: Instant,
    /// The faults that are added after the upgrade.
    afterwards: &'static [FaultKind],
}

impl UpgradeSchedule {
    /// If `upgrade_round` is `None`, the upgrade happens after three quarters of `duration`.
    pub(super) fn new(upgrade_round: Option<u64>, duration: Duration) -> UpgradeSchedule {
        UpgradeSchedule { upgrade_round, upgrade_at: Instant::now() + duration * 3 / 4, afterwards: UPGRADED }
    }

    /// Makes the test keep switching processes between the releases after the upgrade. Use this if
    /// both releases support the same cluster version, because the earlier release then remains
    /// usable.
    pub(super) fn allow_downgrades(self) -> UpgradeSchedule {
        UpgradeSchedule { afterwards: MIXED, ..self }
    }

    /// The kinds of faults from which `round` draws. `usual` are the kinds of a torture test with a
    /// single release.
    pub(super) fn kinds(&mut self, round: u64, usual: &[FaultKind]) -> Vec<FaultKind> {
        if self.upgrade_at <= Instant::now() {
            self.upgrade_round.get_or_insert(round);
        }
        let with = |added: &[FaultKind]| [usual, &added.repeat(WEIGHT)].concat();
        match self.upgrade_round.and_then(|upgrade| round.checked_sub(upgrade)) {
            None => with(MIXED),
            Some(0) => vec![UPGRADE],
            Some(1) => vec![self.afterwards[0]],
            Some(_) => with(self.afterwards),
        }
    }

    /// The round of the upgrade, if that is `round` or an earlier one.
    pub(super) fn upgraded_by(&self, round: u64) -> Option<u64> {
        self.upgrade_round.filter(|upgrade| *upgrade <= round)
    }

    /// Whether the test may end before `round`. It must first have run the upgrade and the round
    /// after it.
    pub(super) fn may_end(&self, round: u64) -> bool {
        self.upgrade_round.is_some_and(|upgrade| round.saturating_sub(upgrade) > 1)
    }
}

/// Whether `word` occurs in the name of any fault that this module adds.
pub(super) fn has_kind(word: &str) -> bool {
    MIXED.iter().chain([&UPGRADE]).chain(UPGRADED).any(|(name, _)| name.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names_in(schedule: &mut UpgradeSchedule, round: u64) -> Vec<&'static str> {
        let usual = super::super::fault_catalog::kinds("pause the leader");
        schedule.kinds(round, &usual).into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn processes_go_back_only_before_the_upgrade_and_are_outdated_only_after_it() {
        let mut schedule = UpgradeSchedule::new(Some(5), Duration::ZERO);
        let before = names_in(&mut schedule, 4);
        assert!(before.contains(&"pause the leader") && before.contains(&MIXED[0].0), "{before:?}");
        assert!(!before.iter().any(|name| name.contains("outdated")), "{before:?}");
        assert_eq!(names_in(&mut schedule, 5), [UPGRADE.0]);
        assert_eq!(names_in(&mut schedule, 6), [UPGRADED[0].0]);
        let after = names_in(&mut schedule, 7);
        assert!(
            after.iter().all(|name| *name == "pause the leader" || name.contains("outdated")),
            "{after:?}"
        );
        assert_eq!([4, 5, 7].map(|round| schedule.upgraded_by(round)), [None, Some(5), Some(5)]);
    }

    #[test]
    fn however_short_a_torture_is_it_upgrades_and_then_tries_the_earlier_release() {
        let mut schedule = UpgradeSchedule::new(None, Duration::ZERO);
        assert!(!schedule.may_end(3));
        assert_eq!(names_in(&mut schedule, 3), [UPGRADE.0]);
        assert_eq!([4, 5].map(|round| schedule.may_end(round)), [false, true]);
    }
}
