//! Phase 1 of one ballot ("Paxos Made Simple", section 2.2), run once for all slots. A promise may
//! report many votes, so it arrives in chunks.
//!
//! Upholds S4 (a promise counts only when its chunks cover all slots), M5 (promises name the
//! rosters that must be asked), M7 (no ballot counts in a roster that came in force at a higher
//! one) and S12 (a disk that was rolled back doesn't count).

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::message::{Promise, ToAcceptor};
use synod_protocol::role::Delay;
use synod_protocol::transport::LINGER;
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{AcceptorId, Ballot, Rosters, Slot, Voter};

use super::safe_value::{Inheritance, Report, inherit};
use crate::timer::{Out, Timer};

/// A quorum is far if its round trip lasts this many heartbeats.
const FAR_HEARTBEATS: u64 = 3;

/// Phase 1 of one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Phase1 {
    /// The ballot.
    pub ballot: Ballot,
    /// The rosters that must promise: the newest one known to be in force, and the next roster with
    /// the latest vote among the promises (M5).
    pub rosters: Rosters,
    /// The disks' positions, as known before and as promises report them (S12).
    positions: DiskPositions,
    /// The highest floor that was reported, in this ballot or before.
    floor: Slot,
    /// The highest prefix that any promise of this ballot calls chosen, or that lies below a floor.
    /// Because of it, acceptors aren't asked for votes up to there.
    known_chosen: Slot,
    promises: BTreeMap<AcceptorId, PartialPromise>,
    /// The acceptors to or from which a transfer is under way: probably a chunk of their promise.
    transfers: BTreeSet<AcceptorId>,
    /// The acceptors whose promises don't count: see [`Rerun::excluded`].
    excluded: BTreeSet<AcceptorId>,
}

/// What a leader that runs Phase 1 again has learned in its previous ballot.
#[derive(Debug)]
pub(crate) struct Rerun {
    /// The highest floor that an acceptor has reported.
    pub(crate) floor: Slot,
    /// Acceptors that hold a slot which they can't read. Their held prefixes would hide the other
    /// acceptors' votes for it. Ignoring a promise is as safe as losing it.
    pub(crate) excluded: BTreeSet<AcceptorId>,
}

impl Rerun {
    /// An ordinary campaign, which knows nothing from an earlier ballot.
    pub(crate) const NONE: Rerun = Rerun { floor: Slot::FIRST, excluded: BTreeSet::new() };
}

/// What Phase 1 found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Phase1Result {
    /// What must be proposed, and where new values start.
    pub inheritance: Inheritance,
    /// The rosters in which the ballot counts.
    pub rosters: Rosters,
    /// The disks' positions. Votes of a disk that is below its position don't count (S12).
    pub positions: DiskPositions,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PartialPromise {
    disk: DiskPosition,
    report: Report,
    /// Every vote above the report's held prefix and up to here has arrived, except for slots that
    /// other reports call chosen.
    covered: Slot,
    /// Whether the acceptor has no votes above `covered`.
    complete: bool,
}

/// What a chunk of a promise led to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase1Step {
    /// Ask this acceptor for votes above this slot.
    AskMore(Slot),
    /// This acceptor is complete, or its next chunk was asked for already; wait.
    Waiting,
    /// A quorum is complete.
    Done(Box<Phase1Result>),
    /// This acceptor's disk was rolled back, so its promise isn't counted (S12).
    Older,
    /// An earlier chunk was lost, so this one was dropped: ask again from this slot.
    Gap(Slot),
    /// The roster came in force at a higher ballot, so this ballot can't count in it (M7).
    Overtaken,
}

impl Phase1 {
    /// Phase 1 of `ballot`, before any promise. `floor` is the highest floor reported earlier, if
    /// that made Phase 1 run again: the acceptors that reply first may never have heard of it.
    pub fn new(ballot: Ballot, rosters: &Rosters, positions: DiskPositions, floor: Slot) -> Phase1 {
        let (rosters, known_chosen) = (rosters.in_force(), floor.previous());
        Phase1 {
            ballot,
            rosters,
            positions,
            floor,
            known_chosen,
            promises: BTreeMap::new(),
            transfers: BTreeSet::new(),
            excluded: BTreeSet::new(),
        }
    }

    /// Sends these acceptors only heartbeats. Their replies neither count nor postpone the timeout.
    pub(crate) fn without(self, excluded: BTreeSet<AcceptorId>) -> Phase1 {
        Phase1 { excluded, ..self }
    }

    /// The disks' positions, which are sent with each Prepare; `None` if none is known.
    pub fn positions(&self) -> Option<DiskPositions> {
        Some(self.positions.clone()).filter(|positions| !positions.is_empty())
    }

    /// The slot above which the next chunk of `acceptor` begins; `None` if no more is needed.
    pub fn next_chunk_after(&self, acceptor: AcceptorId) -> Option<Slot> {
        match self.promises.get(&acceptor) {
            None if self.excluded.contains(&acceptor) => None,
            Some(partial) if partial.complete => None,
            Some(partial) => Some(partial.covered.max(self.known_chosen)),
            None => Some(self.known_chosen),
        }
    }

    /// A transfer to or from an acceptor has made progress, or has ended. Phase 1 doesn't time out
    /// while a promise that it lacks may be arriving.
    pub(crate) fn on_transfer(
        &mut self,
        acceptor: AcceptorId,
        is_under_way: bool,
        times: Timeouts,
        effects: &mut Out,
    ) {
        match is_under_way {
            true => self.transfers.insert(acceptor),
            false => self.transfers.remove(&acceptor),
        };
        if is_under_way && self.next_chunk_after(acceptor).is_some() {
            let timeout_ms = times.election_timeout_ms + LINGER.as_millis() as u64;
            effects.set_timer(Timer::PrepareTimeout, Delay::exactly(timeout_ms));
        }
    }

    /// Asks every acceptor whose promise is incomplete for its next chunk, unless that is under
    /// way, and sets the timer that repeats the request.
    pub(crate) fn send_prepares(&self, times: Timeouts, effects: &mut Out) {
        for acceptor in self.rosters.acceptors().into_iter().filter(|id| !self.transfers.contains(id)) {
            if let Some(after) = self.next_chunk_after(acceptor) {
                // A disk that was rolled back must learn of that before it promises.
                self.send_positions(acceptor, effects);
                self.send_prepare(acceptor, after, effects);
            }
        }
        effects.set_timer(Timer::Resend, Delay::exactly(times.resend_ms));
    }

    /// If the quorum is far, repeats the Prepare to the acceptors that have promised, and sets the
    /// timer that does so again. A near one would otherwise call this candidate silent before a far
    /// one has replied, and let a rival in each time (I26). The same holds if acceptors are
    /// excluded, because a rival can use their promises and finish sooner.
    pub(crate) fn heartbeat(&self, times: Timeouts, effects: &mut Out) {
        let is_near = times.round_trip_ms + times.disk_delay_ms() < FAR_HEARTBEATS * times.heartbeat_ms;
        if is_near && self.excluded.is_empty() {
            return;
        }

        for acceptor in &self.excluded {
            // No vote lies above this slot, so the reply is small.
            self.send_prepare(*acceptor, Slot(u64::MAX - 1), effects);
        }
        for (acceptor, partial) in self.promises.iter().filter(|(_, partial)| partial.complete) {
            self.send_prepare(*acceptor, partial.covered.max(self.known_chosen), effects);
        }
        effects.set_timer(Timer::Heartbeat, Delay::exactly(times.heartbeat_ms));
    }

    pub(crate) fn send_prepare(&self, to: AcceptorId, after: Slot, effects: &mut Out) {
        effects.send(to, ToAcceptor::Prepare { ballot: self.ballot, after });
    }

    pub(crate) fn send_positions(&self, to: AcceptorId, effects: &mut Out) {
        if let Some(positions) = self.positions() {
            effects.send(to, ToAcceptor::Reached { ballot: self.ballot, positions });
        }
    }

    /// Takes in a chunk of a promise for this ballot. Repeated and reordered chunks are harmless:
    /// votes can't change at a promised ballot.
    pub fn on_promise(&mut self, from: AcceptorId, promise: Promise) -> Phase1Step {
        // M5: the promise may report a newer roster, or a vote for a next roster.
        self.rosters.merge(&promise.rosters);
        self.positions.merge(&promise.positions);
        if self.positions.rolled_back_from(promise.disk).is_some() {
            self.promises.remove(&from);
            return Phase1Step::Older;
        }
        if self.excluded.contains(&from) {
            return Phase1Step::Waiting;
        }
        // A held prefix is about lower ballots, so it is true whichever acceptor reports it.
        let report = Report { floor: promise.floor, held: promise.held, votes: BTreeMap::new() };
        self.known_chosen = self.known_chosen.max(report.known_chosen());
        self.floor = self.floor.max(promise.floor);
        // Another disk under the same name starts a new promise.
        self.promises.retain(|acceptor, partial| *acceptor != from || partial.disk.id == promise.disk.id);
        let partial = self.promises.entry(from).or_insert_with(|| PartialPromise {
            disk: promise.disk,
            report,
            covered: promise.held,
            complete: false,
        });
        // Slots up to `known_chosen` won't be proposed, so votes on them aren't needed.
        if promise.after > partial.covered.max(self.known_chosen) {
            return Phase1Step::Gap(partial.covered.max(self.known_chosen));
        }
        // The request or its reply was duplicated. Only the first reply leads to the next request:
        // otherwise the duplicates would multiply.
        if promise.after < partial.covered && !partial.complete {
            return Phase1Step::Waiting;
        }
        let votes = promise.votes.into_iter().map(|vote| (vote.slot, (vote.ballot, vote.value)));
        partial.report.votes.extend(votes);
        partial.covered = partial.covered.max(promise.upto);
        partial.complete |= promise.complete;
        if !partial.complete {
            return Phase1Step::AskMore(partial.covered.max(self.known_chosen));
        }
        self.finish()
    }

    fn finish(&self) -> Phase1Step {
        let counted = |partial: &PartialPromise| {
            partial.complete && self.positions.rolled_back_from(partial.disk).is_none()
        };
        let complete = self.promises.iter().filter(|(_, partial)| counted(partial));
        let voters: Vec<Voter> = complete.clone().map(|(id, partial)| (*id, partial.disk.id)).collect();
        let rosters = self.rosters.clone();
        if !rosters.is_phase1(&voters) {
            return Phase1Step::Waiting;
        }
        if rosters.since > self.ballot {
            return Phase1Step::Overtaken;
        }
        // Acceptors weren't asked for votes up to `known_chosen`.
        let mut inheritance = inherit(self.known_chosen, complete.map(|(_, partial)| &partial.report));
        inheritance.floor = inheritance.floor.max(self.floor);
        Phase1Step::Done(Box::new(Phase1Result { inheritance, rosters, positions: self.positions.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::roster;
    use std::sync::Arc;
    use synod_protocol::message::Vote;
    use synod_protocol::{DiskId, ProposerId, Roster, Value};

    fn phase1(floor: u64) -> Phase1 {
        let rosters = Rosters::formed(roster(3, 1));
        Phase1::new(ballot(2), &rosters, DiskPositions::default(), Slot(floor))
    }

    fn voter(id: u16) -> Voter {
        (AcceptorId(id), DiskId(10 * u64::from(id)))
    }

    fn on_promise(phase1: &mut Phase1, id: u16, promise: Promise) -> Phase1Step {
        phase1.on_promise(AcceptorId(id), Promise { disk: voter(id).1.into(), ..promise })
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
            positions: DiskPositions::default(),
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
        let mut phase1 = phase1(1);
        assert_eq!(on_promise(&mut phase1, 1, promise(0, 0, &[], true)), Phase1Step::Waiting);
        let step = on_promise(&mut phase1, 2, promise(0, 0, &[1, 2], false));
        assert_eq!(step, Phase1Step::AskMore(Slot(2)));
        let Phase1Step::Done(result) = on_promise(&mut phase1, 2, promise(0, 2, &[3], true)) else {
            panic!("no quorum is complete");
        };
        assert_eq!(
            result.inheritance.entries.iter().map(|entry| entry.slot.0).collect::<Vec<_>>(),
            vec![1, 2, 3]
        );
    }

    #[test]
    fn s11_an_earlier_floor_counts_though_no_promise_reports_it() {
        let mut phase1 = phase1(3);
        on_promise(&mut phase1, 1, promise(0, 0, &[1, 2, 3], true));
        let Phase1Step::Done(result) = on_promise(&mut phase1, 2, promise(1, 1, &[2], true)) else {
            panic!("no quorum is complete");
        };
        let entries: Vec<_> = result.inheritance.entries.iter().map(|entry| entry.slot).collect();
        assert_eq!(
            (result.inheritance.chosen, result.inheritance.floor, entries),
            (Slot(2), Slot(3), vec![Slot(3)])
        );
    }

    #[test]
    fn i14_a_duplicate_chunk_leads_to_one_request() {
        let mut phase1 = phase1(1);
        let first = promise(0, 0, &[1, 2], false);
        assert_eq!(on_promise(&mut phase1, 1, first.clone()), Phase1Step::AskMore(Slot(2)));
        assert_eq!(on_promise(&mut phase1, 1, first.clone()), Phase1Step::Waiting);
        assert_eq!(on_promise(&mut phase1, 1, promise(0, 2, &[3], false)), Phase1Step::AskMore(Slot(3)));
        assert_eq!(on_promise(&mut phase1, 1, first), Phase1Step::Waiting);
        assert_eq!(phase1.next_chunk_after(AcceptorId(1)), Some(Slot(3)));
    }

    #[test]
    fn s4_a_chunk_after_a_lost_one_does_not_count() {
        let mut phase1 = phase1(1);
        on_promise(&mut phase1, 1, promise(0, 0, &[], true));
        let step = on_promise(&mut phase1, 2, promise(0, 2, &[3], true));
        assert_eq!(step, Phase1Step::Gap(Slot(0)));
        assert_eq!(phase1.next_chunk_after(AcceptorId(2)), Some(Slot(0)));
    }

    #[test]
    fn s4_votes_within_another_held_prefix_need_not_be_reported() {
        let mut phase1 = phase1(1);
        assert_eq!(on_promise(&mut phase1, 1, promise(0, 0, &[1, 2], false)), Phase1Step::AskMore(Slot(2)));
        assert_eq!(on_promise(&mut phase1, 2, promise(50, 50, &[51], true)), Phase1Step::Waiting);
        assert_eq!(phase1.next_chunk_after(AcceptorId(1)), Some(Slot(50)));
        let Phase1Step::Done(result) = on_promise(&mut phase1, 1, promise(0, 50, &[], true)) else {
            panic!("no quorum is complete");
        };
        assert_eq!((result.inheritance.chosen, result.inheritance.next), (Slot(50), Slot(52)));
    }

    /// Found by a randomised test of the roles: a2's first chunk says that it holds 50 slots, so a1
    /// isn't asked for votes up to slot 50. Then a1 and a3 complete the quorum without a2. A leader
    /// that starts from what a1 and a3 hold would fill chosen slots with noops.
    #[test]
    fn s4_the_prefix_of_an_incomplete_promise_counts() {
        let mut phase1 = phase1(1);
        assert_eq!(on_promise(&mut phase1, 1, promise(0, 0, &[1], false)), Phase1Step::AskMore(Slot(1)));
        assert_eq!(on_promise(&mut phase1, 2, promise(50, 50, &[51], false)), Phase1Step::AskMore(Slot(51)));
        assert_eq!(on_promise(&mut phase1, 1, promise(0, 50, &[51], true)), Phase1Step::Waiting);
        let Phase1Step::Done(result) = on_promise(&mut phase1, 3, promise(2, 2, &[], true)) else {
            panic!("no quorum is complete");
        };
        assert_eq!((result.inheritance.chosen, result.inheritance.entries.len()), (Slot(50), 1));
    }

    #[test]
    fn a_repeated_promise_of_one_acceptor_is_one_promise() {
        let mut phase1 = phase1(1);
        for _ in 0..3 {
            assert_eq!(on_promise(&mut phase1, 1, promise(0, 0, &[1], true)), Phase1Step::Waiting);
        }
    }

    /// The rosters that an acceptor reports after it has voted for a next roster.
    fn next_roster(round: u64, acceptors: u16) -> Box<Rosters> {
        let next = Arc::new(Roster { number: 2, ..roster(acceptors, 1) });
        Box::new(Rosters { heir: Some((ballot(round), next)), ..Rosters::formed(roster(3, 1)) })
    }

    #[test]
    fn m5_a_reported_next_roster_must_promise_too_and_the_latest_vote_counts() {
        let mut phase1 = phase1(1);
        let with = |rosters| Promise { rosters, ..promise(0, 0, &[], true) };
        assert_eq!(on_promise(&mut phase1, 1, with(next_roster(1, 5))), Phase1Step::Waiting);
        assert_eq!(
            on_promise(&mut phase1, 2, with(Box::default())),
            Phase1Step::Waiting,
            "two of the next roster's five"
        );
        let Phase1Step::Done(result) = on_promise(&mut phase1, 5, with(Box::default())) else {
            panic!("both have a quorum");
        };
        assert_eq!(result.rosters, *next_roster(1, 5));
        // A later vote, for others: a1 and a2 are a quorum of both.
        let Phase1Step::Done(result) = on_promise(&mut phase1, 2, with(next_roster(2, 2))) else {
            panic!("it is done")
        };
        assert_eq!(result.rosters, *next_roster(2, 2));
    }

    #[test]
    fn m7_no_ballot_counts_in_members_that_came_in_force_at_a_higher_one() {
        let mut phase1 = phase1(1);
        let now = Arc::new(Roster { number: 2, ..roster(3, 1) });
        let rosters = Box::new(Rosters { now, since: ballot(3), heir: None });
        on_promise(&mut phase1, 1, promise(0, 0, &[], true));
        let step = on_promise(&mut phase1, 2, Promise { rosters, ..promise(0, 0, &[], true) });
        assert_eq!(step, Phase1Step::Overtaken);
    }

    #[test]
    fn m1_another_disk_under_the_same_name_begins_anew_and_counts_only_as_a_member() {
        let mut phase1 = phase1(1);
        on_promise(&mut phase1, 1, promise(0, 0, &[], true));
        let foreign = Promise { disk: DiskId(99).into(), ..promise(0, 0, &[], true) };
        assert_eq!(phase1.on_promise(AcceptorId(2), foreign), Phase1Step::Waiting);
        assert!(matches!(on_promise(&mut phase1, 2, promise(0, 0, &[], true)), Phase1Step::Done(_)));
    }
}
