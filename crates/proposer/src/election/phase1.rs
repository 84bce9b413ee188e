//! The Paxos core, part 8: a proposer collects promises ("Paxos Made Simple", section 2.2).
//!
//! The proposer has sent a Prepare to every acceptor. It becomes the leader once it has complete
//! promises from a Phase-1 quorum. In each slot that isn't known to be chosen, it must then propose
//! the value of the reported vote with the highest ballot (S4). `safe_value.rs` computes those
//! values. All parts of the core are listed in `crates/protocol/src/paxos.rs`.
//!
//! In this example, a2 and a3 promise the ballot `6.p3`, and a1 doesn't answer:
//!
//! | | held prefix | slot 7 | slot 8 | slot 9 | slot 10 |
//! |---|---|---|---|---|---|
//! | a2 reports | 7 | (held) | w in `5.p2` | no vote | no vote |
//! | a3 reports | 6 | u in `4.p1` | y in `4.p1` | no vote | z in `5.p2` |
//! | p3 proposes | | nothing | w | a no-op | z |
//!
//! - Slot 7 is in a2's held prefix, so it is chosen. a3's vote there is irrelevant.
//! - In slot 8, a1 and a2 may have chosen w. y can't have been chosen, or p2 would have proposed y.
//! - Slot 9 is free. At most a1 has voted there, and a2 and a3 now refuse all lower ballots. The
//!   no-op lets learners get past that slot.
//! - In slot 10, a1 and a3 may have chosen z. p3 can't tell, so it must propose z.
//!
//! New commands start at slot 11. Timeouts and retransmissions are in `campaign.rs`.

use std::collections::BTreeMap;

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::message::{Promise, ToAcceptor};
use synod_protocol::{AcceptorId, Ballot, Rosters, Slot, Voter};

use super::safe_value::{Inheritance, Report, inherit};

/// The promises for one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Promises {
    ballot: Ballot,
    by_acceptor: BTreeMap<AcceptorId, PartialPromise>,
    /// All slots up to here are chosen, according to the held prefixes and floors that acceptors
    /// have reported. The votes in those slots aren't needed.
    known_chosen: Slot,
    /// The highest floor of log truncation that an acceptor has reported.
    floor: Slot,
    /// The highest known position of each acceptor's disk.
    positions: DiskPositions,
}

/// The chunks of one acceptor's promise that have arrived so far.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PartialPromise {
    disk: DiskPosition,
    report: Report,
    /// The report has all votes up to this slot, except in slots that are known to be chosen.
    covered: Slot,
    /// Whether the acceptor has no votes above `covered`.
    complete: bool,
}

/// The effect of one chunk of a promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase1Step {
    /// The promise continues. Ask the acceptor for its votes above this slot.
    AskMore(Slot),
    /// No quorum is complete yet, and this acceptor needs no further request.
    Waiting,
    /// A quorum has promised, so the proposer leads. It handles no further promise of this ballot.
    Done(Box<Phase1Result>),
    /// The acceptor's disk was rolled back and has forgotten votes, so it isn't counted (S12).
    Older,
    /// An earlier chunk was lost, so this one was dropped. Ask again for the votes above this slot.
    Gap(Slot),
    /// The roster took effect at a higher ballot, so this ballot can't be used with it (M7).
    Overtaken,
}

/// The result of Phase 1, with which the new leader starts Phase 2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Phase1Result {
    /// The values that the leader must propose, and the first slot for new values.
    pub inheritance: Inheritance,
    /// The rosters in which the leader counts votes.
    pub rosters: Rosters,
    /// The highest known position of each acceptor's disk. A disk that reports a lower position was
    /// rolled back, and isn't counted (S12).
    pub positions: DiskPositions,
}

impl Promises {
    /// Starts without any promise. `floor` and `positions` are known from earlier ballots.
    pub(super) fn new(ballot: Ballot, positions: DiskPositions, floor: Slot) -> Promises {
        Promises { ballot, by_acceptor: BTreeMap::new(), known_chosen: floor.previous(), floor, positions }
    }

    /// Phase 1a: the request for a promise, and for the votes in the slots above `after`.
    pub(super) fn prepare(&self, after: Slot) -> ToAcceptor {
        ToAcceptor::Prepare { ballot: self.ballot, after }
    }

    /// The slot above which `acceptor` hasn't reported its votes yet.
    pub(super) fn reported_up_to(&self, acceptor: AcceptorId) -> Slot {
        let covered = self.by_acceptor.get(&acceptor).map_or(Slot::ZERO, |partial| partial.covered);
        covered.max(self.known_chosen)
    }

    /// The acceptors whose promises have arrived completely.
    pub(super) fn complete(&self) -> impl Iterator<Item = AcceptorId> {
        self.by_acceptor.iter().filter(|(_, partial)| partial.complete).map(|(acceptor, _)| *acceptor)
    }

    /// Handles one chunk of a promise. Chunks may be repeated or reordered. They still fit
    /// together, because an acceptor's votes can't change while it keeps this promise.
    pub(super) fn on_promise(
        &mut self,
        from: AcceptorId,
        promise: Promise,
        rosters: &mut Rosters,
    ) -> Phase1Step {
        if promise.ballot != self.ballot {
            return Phase1Step::Waiting;
        }
        if !self.learn_membership(from, &promise, rosters) {
            return Phase1Step::Older;
        }

        // A slot that is chosen stays chosen, so one acceptor's held prefix needs no quorum.
        let report = Report { floor: promise.floor, held: promise.held, votes: BTreeMap::new() };
        self.known_chosen = self.known_chosen.max(report.known_chosen());
        self.floor = self.floor.max(promise.floor);

        // If the acceptor's disk was replaced, the chunks from the old disk are discarded.
        self.by_acceptor.retain(|acceptor, partial| *acceptor != from || partial.disk.id == promise.disk.id);
        let partial = self.by_acceptor.entry(from).or_insert_with(|| PartialPromise {
            disk: promise.disk,
            report,
            covered: promise.held,
            complete: false,
        });

        // A gap between chunks could hide the vote for a chosen value.
        if promise.after > partial.covered.max(self.known_chosen) {
            return Phase1Step::Gap(partial.covered.max(self.known_chosen));
        }
        // A duplicate chunk must not cause another request, or the duplicates would multiply.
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
        self.finish(rosters)
    }

    /// Ends Phase 1 if the complete promises form a quorum.
    fn finish(&self, known: &Rosters) -> Phase1Step {
        let counts = |partial: &PartialPromise| {
            partial.complete && self.positions.rolled_back_from(partial.disk).is_none()
        };
        let counted = self.by_acceptor.iter().filter(|(_, partial)| counts(partial));
        let voters: Vec<Voter> = counted.clone().map(|(id, partial)| (*id, partial.disk.id)).collect();

        let rosters = known.clone();
        if !rosters.is_phase1(&voters) {
            return Phase1Step::Waiting;
        }
        if rosters.since > self.ballot {
            return Phase1Step::Overtaken;
        }

        // `known_chosen` may come from an acceptor outside the quorum. It must be used anyway,
        // because the others weren't asked for their votes up to that slot.
        let mut inheritance = inherit(self.known_chosen, counted.map(|(_, partial)| &partial.report));
        inheritance.floor = inheritance.floor.max(self.floor);
        Phase1Step::Done(Box::new(Phase1Result { inheritance, rosters, positions: self.positions.clone() }))
    }

    /// Adopts the newer rosters and disk positions in a promise. If it reveals a reconfiguration,
    /// a quorum of the next roster must promise too (M5). Returns false, and discards the sender's
    /// promise, if the sender's disk was rolled back.
    pub(super) fn learn_membership(
        &mut self,
        from: AcceptorId,
        promise: &Promise,
        rosters: &mut Rosters,
    ) -> bool {
        rosters.merge(&promise.rosters);
        self.positions.merge(&promise.positions);

        let is_intact = self.positions.rolled_back_from(promise.disk).is_none();
        if !is_intact {
            self.by_acceptor.remove(&from);
        }
        is_intact
    }

    pub(super) fn positions(&self) -> &DiskPositions {
        &self.positions
    }
}
