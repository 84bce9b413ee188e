//! A campaign: the timeouts, retransmissions and heartbeats of one ballot's Phase 1.
//!
//! [`Phase1`] decides when each acceptor is sent a Prepare. A large promise arrives in several
//! *chunks*, each of which is requested with another Prepare. The promises are counted in
//! `phase1.rs`.

use std::collections::BTreeSet;

use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{Promise, ToAcceptor};
use synod_protocol::role::Delay;
use synod_protocol::transport::LINGER;
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{AcceptorId, Ballot, Rosters, Slot};
use tracing::debug;

use super::phase1::{Phase1Step, Promises};
use crate::timer::{Out, Timer};

/// A quorum counts as distant if its round trip, including the delay of slow disks, lasts at least
/// this many heartbeat intervals.
const FAR_HEARTBEATS: u64 = 3;

/// Phase 1 of one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Phase1 {
    /// The ballot of this campaign. Treat it as read-only: the Prepares use a private copy, which
    /// doesn't follow changes to this field.
    pub ballot: Ballot,
    /// The newest roster that is known to be in effect, and the next roster if a promise has
    /// reported one. A quorum of each must promise (rule M5 of the specification). If promises
    /// report different next rosters, the one with the highest ballot counts.
    pub rosters: Rosters,
    promises: Promises,
    /// The acceptors with a *transfer* in progress: a large message that is still arriving over a
    /// slow link. That message is probably a chunk of the acceptor's promise.
    transfers: BTreeSet<AcceptorId>,
    /// The acceptors whose promises are ignored. See [`Rerun::excluded`].
    excluded: BTreeSet<AcceptorId>,
}

/// The knowledge that a leader carries over from its previous ballot when it runs Phase 1 again.
#[derive(Debug)]
pub(crate) struct Rerun {
    /// The highest floor that an acceptor has reported.
    pub(crate) floor: Slot,
    /// The acceptors whose promises the new Phase 1 ignores, because their copy of a needed slot is
    /// corrupt. The leader must recover that slot's value from the other acceptors' votes. But a
    /// promise from an excluded acceptor would report the slot as chosen, and Phase 1 collects no
    /// votes for chosen slots. Ignoring a promise is safe, because the network could have lost it
    /// too.
    pub(crate) excluded: BTreeSet<AcceptorId>,
}

impl Rerun {
    /// An ordinary campaign, which carries nothing over.
    pub(crate) const NONE: Rerun = Rerun { floor: Slot::FIRST, excluded: BTreeSet::new() };
}

impl Phase1 {
    /// Starts Phase 1 of `ballot`. `floor` is the highest floor that was reported in an earlier
    /// ballot. It is passed in because the acceptors that reply first may not know it.
    pub fn new(ballot: Ballot, rosters: &Rosters, positions: DiskPositions, floor: Slot) -> Phase1 {
        Phase1 {
            ballot,
            rosters: rosters.in_force(),
            promises: Promises::new(ballot, positions, floor),
            transfers: BTreeSet::new(),
            excluded: BTreeSet::new(),
        }
    }

    /// Excludes these acceptors from the campaign: they are sent only heartbeats. Their replies
    /// don't count as promises, and don't postpone the timeout.
    pub(crate) fn without(self, excluded: BTreeSet<AcceptorId>) -> Phase1 {
        Phase1 { excluded, ..self }
    }

    /// The highest known position of each acceptor's disk, or `None` if no position is known. These
    /// are sent to the acceptors ahead of the Prepares, to detect disks that were rolled back.
    pub fn positions(&self) -> Option<DiskPositions> {
        Some(self.promises.positions().clone()).filter(|positions| !positions.is_empty())
    }

    /// Where the next chunk of `acceptor`'s promise begins: it must report the votes above the
    /// returned slot. `None` if the promise is complete, or the acceptor is excluded.
    pub(crate) fn next_chunk_after(&self, acceptor: AcceptorId) -> Option<Slot> {
        if self.excluded.contains(&acceptor) || self.promises.complete().any(|id| id == acceptor) {
            return None;
        }
        Some(self.promises.reported_up_to(acceptor))
    }

    /// Records that a transfer to or from an acceptor has made progress, or has ended. If that
    /// acceptor's promise is incomplete, progress postpones the timeout of Phase 1, because the
    /// transfer may be the promise.
    pub(crate) fn on_transfer(
        &mut self,
        acceptor: AcceptorId,
        is_under_way: bool,
        times: Timeouts,
        effects: &mut Out,
    ) {
        if is_under_way {
            self.transfers.insert(acceptor);
        } else {
            self.transfers.remove(&acceptor);
        }

        if is_under_way && self.next_chunk_after(acceptor).is_some() {
            let timeout_ms = times.election_timeout_ms + LINGER.as_millis() as u64;
            effects.set_timer(Timer::PrepareTimeout, Delay::exactly(timeout_ms));
        }
    }

    /// Requests the next chunk of every incomplete promise, unless that chunk is already arriving.
    /// Also sets the timer that repeats the requests.
    pub(crate) fn send_prepares(&self, times: Timeouts, effects: &mut Out) {
        for acceptor in self.rosters.acceptors().into_iter().filter(|id| !self.transfers.contains(id)) {
            if let Some(after) = self.next_chunk_after(acceptor) {
                // Send the disk positions first, so that an acceptor whose disk was rolled back
                // finds out before it promises.
                self.send_positions(acceptor, effects);
                self.send_prepare(acceptor, after, effects);
            }
        }
        effects.set_timer(Timer::Resend, Delay::exactly(times.resend_ms));
    }

    /// Keeps the acceptors from reporting this candidate as silent during a long campaign. The
    /// heartbeat is a repeated Prepare, sent to the acceptors that have promised or are excluded.
    /// It is sent periodically, but only in two cases:
    ///
    /// - The quorum is distant. A nearby acceptor would time out before a distant one has replied,
    ///   so a rival would interrupt every campaign.
    /// - Some acceptors are excluded. A rival could use their promises, and finish sooner.
    pub(crate) fn heartbeat(&self, times: Timeouts, effects: &mut Out) {
        let is_near = times.round_trip_ms + times.disk_delay_ms < FAR_HEARTBEATS * times.heartbeat_ms;
        if is_near && self.excluded.is_empty() {
            return;
        }

        for acceptor in &self.excluded {
            // No vote lies above this slot, so the reply is small.
            self.send_prepare(*acceptor, Slot(u64::MAX - 1), effects);
        }
        for acceptor in self.promises.complete() {
            self.send_prepare(acceptor, self.promises.reported_up_to(acceptor), effects);
        }
        effects.set_timer(Timer::Heartbeat, Delay::exactly(times.heartbeat_ms));
    }

    pub(crate) fn send_prepare(&self, to: AcceptorId, after: Slot, effects: &mut Out) {
        debug!(ballot = %self.ballot, after_slot = %after, %to, "prepare: asking an acceptor for a promise");
        effects.send(to, self.promises.prepare(after));
    }

    pub(crate) fn send_positions(&self, to: AcceptorId, effects: &mut Out) {
        if let Some(positions) = self.positions() {
            effects.send(to, ToAcceptor::Reached { ballot: self.ballot, positions });
        }
    }

    /// Handles a chunk of a promise for this ballot. Repeated and reordered chunks are harmless.
    pub fn on_promise(&mut self, from: AcceptorId, promise: Promise) -> Phase1Step {
        debug!(ballot = %promise.ballot, %from, votes = promise.votes.len(), "promise: received an acceptor's promise");
        if !self.excluded.contains(&from) {
            return self.promises.on_promise(from, promise, &mut self.rosters);
        }

        let is_intact = self.promises.learn_membership(from, &promise, &mut self.rosters);
        if is_intact { Phase1Step::Waiting } else { Phase1Step::Older }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::roster;
    use std::sync::Arc;
    use synod_protocol::message::Vote;
    use synod_protocol::{DiskId, ProposerId, Roster, Value, Voter};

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
    fn s4_a_promise_of_another_ballot_is_not_counted() {
        let mut phase1 = phase1(1);
        on_promise(&mut phase1, 1, promise(0, 0, &[], true));
        let stale = Promise { ballot: ballot(1), ..promise(0, 0, &[], true) };
        assert_eq!(on_promise(&mut phase1, 2, stale), Phase1Step::Waiting);
        assert!(matches!(on_promise(&mut phase1, 2, promise(0, 0, &[], true)), Phase1Step::Done(_)));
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
        Box::new(Rosters { next: Some((ballot(round), next)), ..Rosters::formed(roster(3, 1)) })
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
        let rosters = Box::new(Rosters { now, since: ballot(3), next: None });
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
