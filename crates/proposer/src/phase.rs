//! Phase 1 of one ballot: it collects promises in chunks.
//!
//! Pure state; [`crate::Proposer`] sends. Upholds S4 (coverage), S5 (replies of other ballots don't
//! count), M5 (promises tell who must be asked) and M7 (no ballot counts in a roster that came in
//! force at a higher one).

use std::collections::BTreeMap;

use synod_protocol::message::Promise;
use synod_protocol::{AcceptorId, Ballot, DiskAt, Positions, Rosters, Slot, Voter};

use crate::safe_value::{Inheritance, Report, inherit};

#[doc(hidden)]
pub use Phase1Result as Found;

/// Phase 1 of one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Preparing {
    /// The ballot.
    pub ballot: Ballot,
    /// In which rosters it counts: the newest in force that is known, and the heir for which
    /// promises tell the latest vote (M5).
    pub rosters: Rosters,
    /// How far disks have come, as known before and as promises tell (S12).
    positions: Positions,
    /// The highest floor that was told, in this ballot or before.
    floor: Slot,
    /// The highest prefix that any promise of this ballot calls chosen, or that lies below a floor.
    /// Because of it, acceptors aren't asked for votes up to there.
    known: Slot,
    reports: BTreeMap<AcceptorId, Progress>,
}

/// What Phase 1 found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Phase1Result {
    /// What must be proposed, and where new values start.
    pub inheritance: Inheritance,
    /// In which rosters the ballot counts.
    pub rosters: Rosters,
    /// How far disks had come. Votes of disks that are behind that don't count (S12).
    pub positions: Positions,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Progress {
    disk: DiskAt,
    report: Report,
    /// Every vote above the report's held prefix and up to here was told, except for slots that
    /// other reports call chosen.
    covered: Slot,
    /// Whether the acceptor has no votes above `covered`.
    complete: bool,
}

/// What a chunk of a promise led to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask this acceptor for votes above this slot.
    AskMore(Slot),
    /// This acceptor is complete, or its next chunk was asked for already; wait.
    Waiting,
    /// A quorum is complete.
    Done(Box<Phase1Result>),
    /// This acceptor's disk went back: it isn't counted (S12).
    Older,
    /// An earlier chunk was lost, so this one was dropped: ask again from this slot.
    Gap(Slot),
    /// The members in force came in force at a higher ballot: this one can't count in them (M7).
    Overtaken,
}

impl Preparing {
    /// Phase 1 of `ballot`, before any promise. `floor` is the highest one that was told before, if
    /// it made Phase 1 run again: those that answer first now may never have heard of it.
    pub fn new(ballot: Ballot, rosters: &Rosters, positions: Positions, floor: Slot) -> Preparing {
        let (rosters, known) = (rosters.in_force(), floor.previous());
        Preparing { ballot, rosters, positions, floor, known, reports: BTreeMap::new() }
    }

    /// How far disks have come, to be told with each Prepare; nothing if nothing is known.
    pub fn positions(&self) -> Option<Positions> {
        Some(self.positions.clone()).filter(|positions| !positions.is_empty())
    }

    /// The slot above which the next chunk of `acceptor` is wanted; nothing when it is complete.
    pub fn wanted(&self, acceptor: AcceptorId) -> Option<Slot> {
        match self.reports.get(&acceptor) {
            Some(progress) if progress.complete => None,
            Some(progress) => Some(progress.covered.max(self.known)),
            None => Some(self.known),
        }
    }

    /// Takes in a chunk of a promise for this ballot. Repeated and reordered chunks are harmless:
    /// votes can't change at a promised ballot.
    pub fn take(&mut self, from: AcceptorId, promise: Promise) -> Step {
        // M5: the promise may tell of newer members, or of an heir.
        self.rosters.learn(&promise.rosters);
        self.positions.merge(&promise.positions);
        if self.positions.went_back(promise.disk).is_some() {
            self.reports.remove(&from);
            return Step::Older;
        }
        // A held prefix is about lower ballots, so it is true whoever tells it.
        let report = Report { floor: promise.floor, held: promise.held, votes: BTreeMap::new() };
        self.known = self.known.max(report.known_chosen());
        self.floor = self.floor.max(promise.floor);
        // Another disk under the same name has told nothing yet.
        self.reports.retain(|acceptor, progress| *acceptor != from || progress.disk.id == promise.disk.id);
        let progress = self.reports.entry(from).or_insert_with(|| Progress {
            disk: promise.disk,
            report,
            covered: promise.held,
            complete: false,
        });
        // Slots up to `known` won't be proposed, so votes on them aren't needed.
        if promise.after > progress.covered.max(self.known) {
            return Step::Gap(progress.covered.max(self.known));
        }
        // This question was asked twice, or its answer came twice. Only the first answer leads to
        // the next question: otherwise there'd be ever more of both.
        if promise.after < progress.covered && !progress.complete {
            return Step::Waiting;
        }
        let votes = promise.votes.into_iter().map(|vote| (vote.slot, (vote.ballot, vote.value)));
        progress.report.votes.extend(votes);
        progress.covered = progress.covered.max(promise.upto);
        progress.complete |= promise.complete;
        if !progress.complete {
            return Step::AskMore(progress.covered.max(self.known));
        }
        self.finish()
    }

    fn finish(&self) -> Step {
        let counted =
            |progress: &Progress| progress.complete && self.positions.went_back(progress.disk).is_none();
        let complete = self.reports.iter().filter(|(_, progress)| counted(progress));
        let voters: Vec<Voter> = complete.clone().map(|(id, progress)| (*id, progress.disk.id)).collect();
        let rosters = self.rosters.clone();
        if !rosters.is_phase1(&voters) {
            return Step::Waiting;
        }
        if rosters.since > self.ballot {
            return Step::Overtaken;
        }
        // Others weren't asked for votes up to there.
        let mut inheritance = inherit(self.known, complete.map(|(_, progress)| &progress.report));
        inheritance.floor = inheritance.floor.max(self.floor);
        Step::Done(Box::new(Phase1Result { inheritance, rosters, positions: self.positions.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::roster;
    use std::sync::Arc;
    use synod_protocol::message::Vote;
    use synod_protocol::{DiskId, ProposerId, Roster, Value};

    fn preparing(floor: u64) -> Preparing {
        let rosters = Rosters::formed(roster(3, 1));
        Preparing::new(ballot(2), &rosters, Positions::default(), Slot(floor))
    }

    fn voter(id: u16) -> Voter {
        (AcceptorId(id), DiskId(10 * u64::from(id)))
    }

    fn take(preparing: &mut Preparing, id: u16, promise: Promise) -> Step {
        preparing.take(AcceptorId(id), Promise { disk: voter(id).1.into(), ..promise })
    }

    fn ballot(round: u64) -> Ballot {
        Ballot { round, proposer: ProposerId(1), life: 1 }
    }

    fn promise(held: u64, after: u64, slots: &[u64], complete: bool) -> Promise {
        let votes = slots
            .iter()
            .map(|slot| Vote {
                slot: Slot(*slot),
                ballot: ballot(1),
                value: Value::new(vec![*slot as u8].into()),
            })
            .collect();
        let upto = Slot(slots.last().copied().unwrap_or(after));
        Promise {
            ballot: ballot(2),
            disk: DiskId(1).into(),
            positions: Positions::default(),
            rosters: Box::default(),
            floor: Slot(1),
            held: Slot(held),
            after: Slot(after),
            upto,
            complete,
            votes,
        }
    }

    #[test]
    fn s4_a_capped_promise_is_asked_for_the_rest_before_it_counts() {
        let mut preparing = preparing(1);
        assert_eq!(take(&mut preparing, 1, promise(0, 0, &[], true)), Step::Waiting);
        let step = take(&mut preparing, 2, promise(0, 0, &[1, 2], false));
        assert_eq!(step, Step::AskMore(Slot(2)));
        let Step::Done(found) = take(&mut preparing, 2, promise(0, 2, &[3], true)) else {
            panic!("no quorum is complete");
        };
        assert_eq!(
            found.inheritance.entries.iter().map(|entry| entry.slot.0).collect::<Vec<_>>(),
            vec![1, 2, 3]
        );
    }

    #[test]
    fn s11_a_floor_that_was_told_before_is_known_though_nobody_tells_it_again() {
        let mut preparing = preparing(3);
        take(&mut preparing, 1, promise(0, 0, &[1, 2, 3], true));
        let Step::Done(found) = take(&mut preparing, 2, promise(1, 1, &[2], true)) else {
            panic!("no quorum is complete");
        };
        let entries: Vec<_> = found.inheritance.entries.iter().map(|entry| entry.slot).collect();
        assert_eq!(
            (found.inheritance.chosen, found.inheritance.floor, entries),
            (Slot(2), Slot(3), vec![Slot(3)])
        );
    }

    #[test]
    fn i14_a_chunk_that_came_twice_leads_to_one_question() {
        let mut preparing = preparing(1);
        let first = promise(0, 0, &[1, 2], false);
        assert_eq!(take(&mut preparing, 1, first.clone()), Step::AskMore(Slot(2)));
        assert_eq!(take(&mut preparing, 1, first.clone()), Step::Waiting);
        assert_eq!(take(&mut preparing, 1, promise(0, 2, &[3], false)), Step::AskMore(Slot(3)));
        assert_eq!(take(&mut preparing, 1, first), Step::Waiting);
        assert_eq!(preparing.wanted(AcceptorId(1)), Some(Slot(3)));
    }

    #[test]
    fn s4_a_chunk_after_a_lost_one_does_not_count() {
        let mut preparing = preparing(1);
        take(&mut preparing, 1, promise(0, 0, &[], true));
        let step = take(&mut preparing, 2, promise(0, 2, &[3], true));
        assert_eq!(step, Step::Gap(Slot(0)));
        assert_eq!(preparing.wanted(AcceptorId(2)), Some(Slot(0)));
    }

    #[test]
    fn s4_what_another_holds_need_not_be_told() {
        let mut preparing = preparing(1);
        assert_eq!(take(&mut preparing, 1, promise(0, 0, &[1, 2], false)), Step::AskMore(Slot(2)));
        assert_eq!(take(&mut preparing, 2, promise(50, 50, &[51], true)), Step::Waiting);
        assert_eq!(preparing.wanted(AcceptorId(1)), Some(Slot(50)));
        let Step::Done(found) = take(&mut preparing, 1, promise(0, 50, &[], true)) else {
            panic!("no quorum is complete");
        };
        assert_eq!((found.inheritance.chosen, found.inheritance.next), (Slot(50), Slot(52)));
    }

    /// Found by a randomised test of the roles: a2's first chunk says that it holds 50 slots, so a1
    /// isn't asked for votes up to slot 50. Then a1 and a3 complete the quorum without a2. A leader
    /// that starts from what a1 and a3 hold would fill chosen slots with noops.
    #[test]
    fn s4_the_prefix_of_an_incomplete_promise_counts() {
        let mut preparing = preparing(1);
        assert_eq!(take(&mut preparing, 1, promise(0, 0, &[1], false)), Step::AskMore(Slot(1)));
        assert_eq!(take(&mut preparing, 2, promise(50, 50, &[51], false)), Step::AskMore(Slot(51)));
        assert_eq!(take(&mut preparing, 1, promise(0, 50, &[51], true)), Step::Waiting);
        let Step::Done(found) = take(&mut preparing, 3, promise(2, 2, &[], true)) else {
            panic!("no quorum is complete");
        };
        assert_eq!((found.inheritance.chosen, found.inheritance.entries.len()), (Slot(50), 1));
    }

    #[test]
    fn a_repeated_promise_of_one_acceptor_is_one_promise() {
        let mut preparing = preparing(1);
        for _ in 0..3 {
            assert_eq!(take(&mut preparing, 1, promise(0, 0, &[1], true)), Step::Waiting);
        }
    }

    /// The members that succeed the first ones, and what an acceptor tells that has voted for them.
    fn heir(round: u64, acceptors: u16) -> Box<Rosters> {
        let heir = Arc::new(Roster { number: 2, ..roster(acceptors, 1) });
        Box::new(Rosters { heir: Some((ballot(round), heir)), ..Rosters::formed(roster(3, 1)) })
    }

    #[test]
    fn m5_an_heir_that_a_promise_tells_must_promise_too_and_the_latest_vote_counts() {
        let mut preparing = preparing(1);
        let with = |rosters| Promise { rosters, ..promise(0, 0, &[], true) };
        assert_eq!(take(&mut preparing, 1, with(heir(1, 5))), Step::Waiting);
        assert_eq!(take(&mut preparing, 2, with(Box::default())), Step::Waiting, "two of the heir's five");
        let Step::Done(found) = take(&mut preparing, 5, with(Box::default())) else {
            panic!("both have a quorum");
        };
        assert_eq!(found.rosters, *heir(1, 5));
        // A later vote, for others: a1 and a2 are a quorum of both.
        let Step::Done(found) = take(&mut preparing, 2, with(heir(2, 2))) else { panic!("it is done") };
        assert_eq!(found.rosters, *heir(2, 2));
    }

    #[test]
    fn m7_no_ballot_counts_in_members_that_came_in_force_at_a_higher_one() {
        let mut preparing = preparing(1);
        let now = Arc::new(Roster { number: 2, ..roster(3, 1) });
        let rosters = Box::new(Rosters { now, since: ballot(3), heir: None });
        take(&mut preparing, 1, promise(0, 0, &[], true));
        let step = take(&mut preparing, 2, Promise { rosters, ..promise(0, 0, &[], true) });
        assert_eq!(step, Step::Overtaken);
    }

    #[test]
    fn m1_another_disk_under_the_same_name_begins_anew_and_counts_only_as_a_member() {
        let mut preparing = preparing(1);
        take(&mut preparing, 1, promise(0, 0, &[], true));
        let strange = Promise { disk: DiskId(99).into(), ..promise(0, 0, &[], true) };
        assert_eq!(preparing.take(AcceptorId(2), strange), Step::Waiting);
        assert!(matches!(take(&mut preparing, 2, promise(0, 0, &[], true)), Step::Done(_)));
    }
}
