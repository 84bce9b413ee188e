//! Linearizable reads by quorum rounds (S10).
//!
//! A read waits for a round that begins after it arrived. In that round, a Phase-1 quorum of
//! acceptors tells the highest slot that they voted on. Once that slot is applied, the read is
//! answered. Why it sees every write acknowledged before it: a Phase-2 quorum had voted for that
//! write. One of its acceptors is also in the round's quorum, and it answered after its vote. This
//! needs no clock and no lease. If a round hears of other members, it begins anew, and needs a
//! quorum of an heir too (M8). A new round may begin while earlier reads wait for their slot and,
//! if round trips are long, while earlier rounds wait for answers.
//!
//! While nobody writes, no acceptor is busy with its disk. Then a round asks only the quorum that
//! answered the last one. After `thrifty_ms`, all are asked again.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::message::{Query, Reads, ToAcceptor, ToProposer};
use synod_protocol::role::Delay;
use synod_protocol::{AcceptorId, ClientId, DiskAt, Positions, Rosters, Slot, Voter};
use synod_store::Storage;
use tracing::debug;

use crate::state::State;
use crate::{Out, Timer};

/// The linearizable reads of one message, which wait.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Waiting {
    /// The client that asked.
    pub(crate) client: ClientId,
    /// What they ask for.
    pub(crate) asked: Asked,
}

/// What a client waits to read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Asked {
    /// Single keys, as they came; none is much longer than one can be.
    Reads(Reads),
    /// A range.
    Look(Query),
}

impl Waiting {
    fn count(&self) -> u64 {
        match &self.asked {
            Asked::Reads(reads) => reads.len() as u64,
            Asked::Look(_) => 1,
        }
    }
}

fn count(all: &[Waiting]) -> u64 {
    all.iter().map(Waiting::count).sum()
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    number: u64,
    /// Reads that arrived before the round began.
    reads: Vec<Waiting>,
    /// Each acceptor's answer: its disk, and the highest slot that it voted on.
    answers: BTreeMap<AcceptorId, (DiskAt, Slot)>,
}

/// An acceptor's answer to a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) from: AcceptorId,
    pub(crate) round: u64,
    /// The highest slot that it voted on.
    pub(crate) highest: Slot,
    /// Its disk.
    pub(crate) disk: DiskAt,
    /// How far disks have come, as the acceptor knows.
    pub(crate) positions: Positions,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Rounds {
    /// Arrived since the last round began.
    arrived: Vec<Waiting>,
    /// Number of the last round.
    round: u64,
    /// Rounds that wait for answers, in the order in which they began.
    in_flight: VecDeque<Round>,
    /// How far disks have come (S12), as answers have told.
    positions: Positions,
    /// Reads whose round is over, by the slot that must be applied first.
    unsettled: BTreeMap<Slot, Vec<Waiting>>,
    /// How many reads wait.
    count: u64,
    /// How many reads may wait.
    most: u64,
    /// The oldest round in flight when the round timer was set. Absent while that timer isn't set.
    watched_round: Option<u64>,
    /// The highest slot in `unsettled` when the settle timer was set. Absent while that timer isn't
    /// set.
    watched_slot: Option<Slot>,
    /// Absent if all acceptors are always asked.
    thrift: Option<Thrift>,
}

/// What is known to spare some acceptors their questions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Thrift {
    /// The slot that the last round found.
    found: Option<Slot>,
    /// Who answered it, if the round before found the same slot.
    quorum: Vec<Voter>,
    /// Whether somebody wasn't asked since the round timer last rang.
    has_spared: bool,
}

impl Rounds {
    /// No reads; rounds count from `life` on.
    pub(crate) fn new(life: u64, most: u64) -> Rounds {
        Rounds {
            arrived: Vec::new(),
            round: life,
            in_flight: VecDeque::new(),
            positions: Positions::default(),
            unsettled: BTreeMap::new(),
            count: 0,
            most,
            watched_round: None,
            watched_slot: None,
            thrift: None,
        }
    }

    /// How many reads wait.
    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    /// How many more may wait.
    pub(crate) fn room(&self) -> u64 {
        self.most.saturating_sub(self.count)
    }

    /// Takes in reads. The caller has checked that there is room.
    pub(crate) fn arrive(&mut self, reads: Waiting) {
        self.count += reads.count();
        self.arrived.push(reads);
    }

    /// Begins a round for all reads that have arrived, unless too many rounds are in flight.
    fn begin<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        if self.in_flight.len() as u64 >= state.config.tuning.times.stretch() || self.arrived.is_empty() {
            return;
        }
        self.round = self.round.wrapping_add(1);
        let reads = std::mem::take(&mut self.arrived);
        self.in_flight.push_back(Round { number: self.round, reads, answers: BTreeMap::new() });
        if !self.ask_few(state, effects) {
            ask(self.round, &state.rosters, effects);
        }
    }

    /// Asks only a quorum for the last round, if that is likely to be as quick. Returns whether.
    fn ask_few<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) -> bool {
        let (tuning, quorums) = (&state.config.tuning, &state.rosters.now.quorums);
        if tuning.thrifty_ms == 0 || tuning.times.stretch() > 1 || quorums.phase1() == quorums.count() {
            return false;
        }
        let thrift = self.thrift.get_or_insert_default();
        if !state.rosters.is_phase1(&thrift.quorum) {
            return false;
        }
        let (round, known) = (self.round, state.rosters.known());
        thrift.quorum.iter().for_each(|(id, _)| effects.send(*id, ToAcceptor::QuorumRead { round, known }));
        if !std::mem::replace(&mut thrift.has_spared, true) {
            self.watched_round = Some(round);
            effects.set_timer(Timer::Round, Delay::exactly(tuning.thrifty_ms));
        }
        true
    }

    /// The members have changed, or may soon: rounds in flight begin again, under new numbers.
    pub(crate) fn begin_anew<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        for round in &mut self.in_flight {
            self.round = self.round.wrapping_add(1);
            (round.number, round.answers) = (self.round, BTreeMap::new());
            ask(round.number, &state.rosters, effects);
        }
        if self.watched_round.is_some() {
            self.watched_round = self.oldest_round();
        }
    }

    /// Begins a round if it may. Sets the timers for rounds that wait for answers, and for reads
    /// that wait for a slot.
    pub(crate) fn go_on<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.begin(state, effects);
        let config = &state.config;
        if self.watched_round.is_none() && !self.in_flight.is_empty() {
            self.watched_round = self.oldest_round();
            effects.set_timer(Timer::Round, Delay::exactly(config.tuning.times.resend_ms));
        }
        if self.watched_slot.is_none() && !self.unsettled.is_empty() {
            self.watched_slot = self.highest_unsettled(Slot(u64::MAX));
            effects.set_timer(Timer::Settle, Delay::exactly(config.tuning.times.settle_ms));
        }
    }

    /// If the oldest round still waits since the timer was set, or not all were asked: asks the
    /// acceptors that didn't answer.
    pub(crate) fn on_round_timer<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        let has_spared = self.thrift.take().is_some_and(|thrift| thrift.has_spared);
        if self.watched_round.take() == self.oldest_round() || has_spared {
            for acceptor in state.rosters.acceptors() {
                self.ask_again(acceptor, &state.rosters, effects);
            }
        }
    }

    /// Asks `acceptor` for the rounds in flight that it hasn't answered.
    pub(crate) fn ask_again(&self, acceptor: AcceptorId, rosters: &Rosters, effects: &mut Out) {
        let known = rosters.known();
        for round in self.in_flight.iter().filter(|round| !round.answers.contains_key(&acceptor)) {
            effects.send(acceptor, ToAcceptor::QuorumRead { round: round.number, known });
        }
    }

    /// Reads have waited for long. If their slot isn't known to be chosen, it may only have votes
    /// for a dead leader's value. Then asks the leader to decide the slot.
    pub(crate) fn on_settle_timer<S: Storage>(&mut self, known: Slot, state: &State<S>, effects: &mut Out) {
        let watched = self.watched_slot.take();
        let slot = watched.and_then(|watched| self.highest_unsettled(watched));
        if let Some(slot) = slot.filter(|slot| *slot > known) {
            debug!(%slot, %known, "reads wait for an unsettled slot");
            state.linked_proposers().for_each(|proposer| effects.send(proposer, ToProposer::Settle { slot }));
        }
    }

    /// The round that has waited longest.
    fn oldest_round(&self) -> Option<u64> {
        self.in_flight.front().map(|round| round.number)
    }

    /// How far disks have come, as answers have told.
    pub(crate) fn positions(&self) -> &Positions {
        &self.positions
    }

    pub(crate) fn on_answer(&mut self, answer: Answer, rosters: &Rosters) {
        let (from, round) = (answer.from, answer.round);
        if !self.count_answer(answer, rosters) {
            ignore_stale_answer(from, round);
        }
    }

    /// Counts an answer. False if its round isn't in flight, if the acceptor was counted before, or
    /// if its disk went back (S12). A disk also seems to have gone back if its answer is older than
    /// its position in another's answer; then the acceptor is asked again.
    fn count_answer(&mut self, answer: Answer, rosters: &Rosters) -> bool {
        let Answer { from, round, highest, disk, positions } = answer;
        self.positions.merge(&positions);
        let known = &self.positions;
        let Some(at) = self.in_flight.iter().position(|in_flight| in_flight.number == round) else {
            return false;
        };
        let current = &mut self.in_flight[at];
        current.answers.retain(|_, (disk, _)| known.went_back(*disk).is_none());
        let is_repeated = current.answers.get(&from).is_some_and(|(before, _)| before.id == disk.id);
        if known.went_back(disk).is_some() || is_repeated {
            return false;
        }
        current.answers.insert(from, (disk, highest));
        let voters: Vec<Voter> = current.answers.iter().map(|(id, (disk, _))| (*id, disk.id)).collect();
        if rosters.is_phase1(&voters) {
            let round = self.in_flight.remove(at).expect("it was found there");
            let slot = round.answers.values().map(|(_, highest)| *highest).max().unwrap_or_default();
            if let Some(thrift) = &mut self.thrift {
                thrift.quorum = if thrift.found.replace(slot) == Some(slot) { voters } else { Vec::new() };
            }
            if !round.reads.is_empty() {
                self.unsettled.entry(slot).or_default().extend(round.reads);
            }
        }
        true
    }

    /// Takes out the reads whose slot is applied.
    pub(crate) fn take_ready(&mut self, applied: Slot) -> Vec<Waiting> {
        let mut ready = Vec::new();
        while let Some(entry) = self.unsettled.first_entry().filter(|entry| *entry.key() <= applied) {
            ready.append(&mut entry.remove());
        }
        self.count -= count(&ready);
        ready
    }

    /// The highest slot up to `upto` that reads wait for.
    fn highest_unsettled(&self, upto: Slot) -> Option<Slot> {
        self.unsettled.range(..=upto).next_back().map(|(slot, _)| *slot)
    }

    /// Drops the reads of a client that is gone.
    pub(crate) fn forget(&mut self, client: ClientId) {
        let stays = |reads: &Waiting| reads.client != client;
        self.arrived.retain(stays);
        self.in_flight.iter_mut().for_each(|round| round.reads.retain(stays));
        self.unsettled.retain(|_, reads| {
            reads.retain(stays);
            !reads.is_empty()
        });
        let in_flight: u64 = self.in_flight.iter().map(|round| count(&round.reads)).sum();
        let unsettled: u64 = self.unsettled.values().map(|reads| count(reads)).sum();
        self.count = count(&self.arrived) + in_flight + unsettled;
    }
}

fn ask(round: u64, rosters: &Rosters, effects: &mut Out) {
    let known = rosters.known();
    for acceptor in rosters.acceptors() {
        effects.send(acceptor, ToAcceptor::QuorumRead { round, known });
    }
}

/// An answer to an earlier round may be older than these reads (S10).
fn ignore_stale_answer(from: AcceptorId, round: u64) {
    debug!(%from, round, "ignores an answer to another round, a repeated one, or one of a disk that went back");
}
