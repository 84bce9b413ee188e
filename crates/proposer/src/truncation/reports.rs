//! The slots that learners report as synced, and the highest floor of log truncation that these
//! reports allow.
//!
//! The data must survive if a minority of the learners lose their disks. So no slot is dropped
//! before at least half of the learners have synced it (rule S11 of the specification). For
//! example, that is 2 of 3 learners, 2 of 4, or 3 of 5. During a reconfiguration, this must be true
//! in both rosters (rule M9).
//!
//! A learner that sends a snapshot to a peer also *pins* the slots that follow the snapshot,
//! because the peer will need them to catch up. Pinned slots are kept until the learner releases
//! them or disconnects. The reports and pins of observers don't count.

use std::collections::BTreeMap;

use synod_protocol::{LearnerId, Roster, Rosters, Slot};

/// The synced and pinned slots that learners have reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LearnerReports {
    /// The last slot that each learner has synced, according to its latest report. An entry is kept
    /// when its learner disconnects, because the slots stay synced. The slot decreases if the
    /// learner has lost its disk.
    synced: BTreeMap<LearnerId, Slot>,
    /// For each learner that pins slots, the slot above which all slots must be kept.
    pinned: BTreeMap<LearnerId, Slot>,
}

impl LearnerReports {
    /// Records a learner's report.
    pub fn record(&mut self, from: LearnerId, synced: Slot, pinned: Option<Slot>) {
        self.synced.insert(from, synced);
        match pinned {
            Some(slot) => drop(self.pinned.insert(from, slot)),
            None => drop(self.pinned.remove(&from)),
        }
    }

    /// Removes a learner's pin. Call this when its connection has closed, which ends its transfer.
    pub fn unpin(&mut self, learner: LearnerId) {
        self.pinned.remove(&learner);
    }

    /// The learners of `roster` that haven't synced everything up to `slot`.
    pub(crate) fn behind(&self, roster: &Roster, slot: Slot) -> Vec<LearnerId> {
        let lacks = |id: &LearnerId| self.synced.get(id).is_none_or(|synced| *synced < slot);
        roster.learners().filter(lacks).collect()
    }

    /// The highest slot that at least half of the learners of `roster` have synced.
    pub(crate) fn synced_by(&self, roster: &Roster) -> Slot {
        self.synced_among(roster, |_| true)
    }

    /// The slot up to which `learner` has synced. Zero if it hasn't reported.
    pub(crate) fn synced_of(&self, learner: LearnerId) -> Slot {
        self.synced.get(&learner).copied().unwrap_or_default()
    }

    /// Like [`LearnerReports::synced_by`], but only for the learners for which `counts` is true.
    pub(crate) fn synced_among(&self, roster: &Roster, counts: impl Fn(LearnerId) -> bool) -> Slot {
        let members = self.synced.iter().filter(|(id, _)| roster.contains(**id) && counts(**id));
        let mut synced: Vec<Slot> = members.map(|(_, synced)| *synced).collect();
        synced.sort_unstable_by(|a, b| b.cmp(a));
        let needed = roster.learners().count().saturating_sub(1) / 2 + 1;
        synced.get(needed - 1).copied().unwrap_or_default()
    }

    /// The highest floor that the synced and pinned slots allow. The result is at least the
    /// `current` floor. It doesn't rise beyond the end of the `chosen` prefix.
    pub fn max_floor(&self, current: Slot, chosen: Slot, rosters: &Rosters) -> Slot {
        let enough = rosters.all().map(|roster| self.synced_by(roster)).min().unwrap_or_default();
        let counts = |id: &LearnerId| rosters.all().any(|roster| roster.contains(*id));
        let pinned = self.pinned.iter().filter(|(id, _)| counts(id)).map(|(_, slot)| *slot).min();
        let pinned = pinned.unwrap_or(enough);
        current.max(enough.min(pinned).min(chosen).next())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::tests::roster;
    use synod_protocol::Ballot;

    const ALL: Slot = Slot(1_000);

    struct Fixture {
        reports: LearnerReports,
        rosters: Rosters,
    }

    impl Fixture {
        fn max_floor(&self, current: Slot, chosen: Slot) -> Slot {
            self.reports.max_floor(current, chosen, &self.rosters)
        }
    }

    fn reports(count: u16, synced: &[(u16, u64)]) -> Fixture {
        let mut reports = LearnerReports::default();
        synced.iter().for_each(|(id, slot)| reports.record(LearnerId(*id), Slot(*slot), None));
        Fixture { reports, rosters: Rosters::formed(roster(1, count)) }
    }

    #[test]
    fn s11_the_floor_follows_a_majority_of_the_configured_learners() {
        assert_eq!(reports(3, &[]).max_floor(Slot::FIRST, ALL), Slot::FIRST);
        assert_eq!(
            reports(3, &[(1, 90)]).max_floor(Slot::FIRST, ALL),
            Slot::FIRST,
            "one of three isn't enough"
        );
        assert_eq!(
            reports(3, &[(1, 90), (2, 40)]).max_floor(Slot::FIRST, ALL),
            Slot(41),
            "a third may be dead"
        );
        assert_eq!(reports(3, &[(1, 90), (2, 40), (3, 60)]).max_floor(Slot::FIRST, ALL), Slot(61));
        assert_eq!(reports(1, &[(1, 7)]).max_floor(Slot::FIRST, ALL), Slot(8));
        assert_eq!(reports(2, &[(1, 7), (2, 3)]).max_floor(Slot::FIRST, ALL), Slot(8));
        assert_eq!(
            reports(5, &[(1, 9), (2, 8), (3, 7), (4, 6), (5, 5)]).max_floor(Slot::FIRST, ALL),
            Slot(8)
        );
    }

    #[test]
    fn s11_observers_count_for_nothing() {
        let mut fixture = reports(3, &[(1, 90), (7, 90), (8, 90)]);
        assert_eq!(fixture.max_floor(Slot::FIRST, ALL), Slot::FIRST);
        fixture.reports.record(LearnerId(2), Slot(50), None);
        fixture.reports.record(LearnerId(8), Slot(50), Some(Slot(3)));
        assert_eq!(fixture.max_floor(Slot::FIRST, ALL), Slot(51));
    }

    #[test]
    fn s11_a_pin_holds_the_floor_while_its_learner_is_connected() {
        let mut fixture = reports(3, &[(1, 90), (2, 40)]);
        fixture.reports.record(LearnerId(1), Slot(90), Some(Slot(20)));
        assert_eq!(fixture.max_floor(Slot::FIRST, ALL), Slot(21));
        fixture.reports.unpin(LearnerId(1));
        assert_eq!(fixture.max_floor(Slot::FIRST, ALL), Slot(41), "the report stays, the pin doesn't");
        fixture.reports.record(LearnerId(2), Slot(40), Some(Slot(30)));
        fixture.reports.record(LearnerId(2), Slot(40), None);
        assert_eq!(fixture.max_floor(Slot::FIRST, ALL), Slot(41));
    }

    #[test]
    fn s11_the_floor_never_falls_and_stays_within_the_chosen_prefix() {
        let mut fixture = reports(3, &[(1, 90), (2, 40)]);
        assert_eq!(fixture.max_floor(Slot::FIRST, Slot(30)), Slot(31));
        assert_eq!(fixture.max_floor(Slot(60), ALL), Slot(60));
        // A learner lost its disk. Its earlier report still holds for the floor of that time, but
        // no longer raises it.
        fixture.reports.record(LearnerId(1), Slot(0), None);
        assert_eq!(fixture.max_floor(Slot(41), ALL), Slot(41));
        fixture.reports.record(LearnerId(3), Slot(70), None);
        assert_eq!(fixture.max_floor(Slot(41), ALL), Slot(41));
    }

    #[test]
    fn m9_during_a_reconfiguration_the_floor_obeys_both_rosters() {
        let mut fixture = reports(1, &[(1, 90), (3, 40)]);
        fixture.rosters.next = Some((Ballot::NONE, Arc::new(Roster { number: 2, ..roster(1, 3) })));
        assert_eq!(fixture.max_floor(Slot::FIRST, ALL), Slot(41), "l1 alone would do for the old ones");
        assert_eq!(fixture.reports.behind(&roster(1, 3), Slot(50)), [LearnerId(2), LearnerId(3)]);
        fixture.reports.record(LearnerId(3), Slot(40), Some(Slot(20)));
        assert_eq!(fixture.max_floor(Slot::FIRST, ALL), Slot(21), "one that is to join pins slots too");
    }
}
