//! Quorum reads, which make reads linearizable (S10).
//!
//! A read waits for a round that begins after it arrived. In that round, a Phase-1 quorum of
//! acceptors reports the highest slot that they voted on. Once that slot is applied, the read is
//! answered. Why it sees every write acknowledged before it: a Phase-2 quorum had voted for that
//! write. One of its acceptors is also in the round's quorum, and it answered after its vote. This
//! needs no clock and no lease. If a round hears of a reconfiguration, it restarts, and needs a
//! quorum of the next roster too (M8). A new round may begin while earlier reads wait for their
//! slot and, if round trips are long, while earlier rounds wait for answers. The technique is from
//! Charapko et al., "Linearizable Quorum Reads in Paxos", 2019.
//!
//! While nobody writes, no acceptor is busy with its disk. Then a round is thrifty: it asks only
//! the quorum that answered the last one. After `thrifty_ms`, all are asked again.
//!
//! A round that gets no quorum in time is also *relayed*: peers are asked to make a round of their
//! own. That begins later, so its slot is as good. The first peer that answers is asked for each
//! further round at once, until the acceptors are quicker again. Nothing is relayed twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::message::{RangeQuery, Reads, ToAcceptor, ToProposer};
use synod_protocol::role::Delay;
use synod_protocol::{AcceptorId, ClientId, Control, LearnerId, Rosters, Slot, Voter};
use synod_store::Storage;
use tracing::debug;

use crate::replication::Demand;
use crate::state::State;
use crate::timer::{Out, Timer};

/// The linearizable reads of one message, while they wait.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingRead {
    /// The client that asked.
    pub(crate) client: ClientId,
    /// What the client asked for.
    pub(crate) kind: ReadKind,
}

/// What a client waits to read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReadKind {
    /// Gets of single keys. No key is more than one byte over the limit.
    Gets(Reads),
    /// A range query.
    Query(RangeQuery),
    /// The learner's own read after a crash. Once it is ready, the learner has caught up.
    CatchUp,
}

impl PendingRead {
    fn count(&self) -> u64 {
        match &self.kind {
            ReadKind::Gets(reads) => reads.len() as u64,
            ReadKind::Query(_) => 1,
            ReadKind::CatchUp => 0,
        }
    }
}

fn count(all: &[PendingRead]) -> u64 {
    all.iter().map(PendingRead::count).sum()
}

/// The latest round for which each peer has asked, and the number of its roster.
type PeerRounds = Vec<(LearnerId, u64, u64)>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    number: u64,
    /// Reads that arrived before the round began.
    reads: Vec<PendingRead>,
    /// The rounds of peers that did.
    asked: PeerRounds,
    /// Each acceptor's reply: its disk, and the highest slot that it voted on.
    replies: BTreeMap<AcceptorId, (DiskPosition, Slot)>,
    /// The positions known when the round began, and those in each acceptor's first reply. Later
    /// ones don't count: while the cluster writes, they would overtake every reply that waits for a
    /// distant acceptor's, and the round would never end (I15).
    positions: Arc<DiskPositions>,
}

impl Round {
    /// Whether a reply from this disk counts: it wasn't rolled back (S12). A disk also seems rolled
    /// back if its reply is older than its position in another reply. It is then asked again.
    fn counts(&self, disk: DiskPosition) -> bool {
        self.positions.rolled_back_from(disk).is_none()
    }

    fn awaits(&self, acceptor: AcceptorId) -> bool {
        self.replies.get(&acceptor).is_none_or(|(disk, _)| !self.counts(*disk))
    }
}

/// Records the `reported` positions. Positions that rounds share are copied only if one is higher.
fn merge(known: &mut Arc<DiskPositions>, reported: &DiskPositions) {
    if !reported.is_empty() && !known.advances_in(reported).is_empty() {
        Arc::make_mut(known).merge(reported);
    }
}

/// An acceptor's reply to a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuorumReply {
    pub(crate) from: AcceptorId,
    pub(crate) round: u64,
    /// The highest slot that it voted on.
    pub(crate) highest: Slot,
    /// Its disk, and that disk's position.
    pub(crate) disk: DiskPosition,
    /// The positions of all disks, as far as the acceptor knows.
    pub(crate) positions: DiskPositions,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct QuorumReads {
    /// Reads that have arrived since the last round began.
    arrived: Vec<PendingRead>,
    /// The rounds of peers that have.
    asked: PeerRounds,
    /// The peer that has ended the last round, if the acceptors haven't.
    relay: Option<LearnerId>,
    /// Number of the last round.
    round: u64,
    /// Rounds that wait for replies, in the order in which they began.
    in_flight: VecDeque<Round>,
    /// The highest position of each disk that replies have reported (S12).
    positions: Arc<DiskPositions>,
    /// Reads whose round is over, by the slot that must be applied first.
    unsettled: BTreeMap<Slot, Vec<PendingRead>>,
    /// How many reads wait.
    count: u64,
    /// How many reads may wait.
    capacity: u64,
    /// The oldest round in flight when the round timer was set. Absent while that timer isn't set.
    timer_round: Option<u64>,
    /// The highest slot in `unsettled` when the settle timer was set. Absent while that timer isn't
    /// set.
    timer_slot: Option<Slot>,
    /// Absent if all acceptors are always asked.
    thrifty: Option<Thrifty>,
    /// Until the learner has caught up after a crash: the gateways' connections, whose stale reads
    /// wait like linearizable ones.
    gateways: Option<BTreeSet<ClientId>>,
}

/// What is needed to ask only a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Thrifty {
    /// The slot that the last round found.
    last_slot: Option<Slot>,
    /// The acceptors that answered the last round, if the round before found the same slot.
    quorum: Vec<Voter>,
    /// Whether an acceptor was skipped since the round timer last fired.
    has_skipped: bool,
}

impl QuorumReads {
    /// At most `capacity` reads may wait. Round numbers start from `incarnation` (S10).
    pub(crate) fn new(incarnation: u64, capacity: u64) -> QuorumReads {
        QuorumReads {
            arrived: Vec::new(),
            asked: Vec::new(),
            relay: None,
            round: incarnation,
            in_flight: VecDeque::new(),
            positions: Arc::default(),
            unsettled: BTreeMap::new(),
            count: 0,
            capacity,
            timer_round: None,
            timer_slot: None,
            thrifty: None,
            gateways: None,
        }
    }

    /// The learner has crashed, and may lack slots that it had applied.
    pub(crate) fn await_catch_up(&mut self) {
        self.gateways = Some(BTreeSet::new());
        self.arrived.push(PendingRead { client: ClientId(0), kind: ReadKind::CatchUp });
    }

    pub(crate) fn on_caught_up(&mut self) {
        self.gateways = None;
    }

    pub(crate) fn is_caught_up(&self) -> bool {
        self.gateways.is_none()
    }

    /// This client is a gateway's connection.
    pub(crate) fn on_gateway(&mut self, client: ClientId) {
        self.gateways.iter_mut().for_each(|gateways| _ = gateways.insert(client));
    }

    /// Whether the stale reads of keys by this client must wait for a quorum read.
    pub(crate) fn delays_stale_reads(&self, client: ClientId) -> bool {
        self.gateways.as_ref().is_some_and(|gateways| gateways.contains(&client))
    }

    /// How many reads wait.
    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    /// How many more reads may wait.
    pub(crate) fn free_capacity(&self) -> u64 {
        self.capacity.saturating_sub(self.count)
    }

    /// Queues linearizable gets. The caller has checked that they fit. They are copied, because
    /// they may lie in a large frame, which would stay in memory while they wait (I14).
    pub(super) fn enqueue_gets(&mut self, client: ClientId, gets: Reads, demand: &mut Demand) {
        if !gets.is_empty() {
            self.enqueue(PendingRead { client, kind: ReadKind::Gets(gets.detached()) }, demand);
        }
    }

    /// Queues a linearizable range query. Returns false if too many reads wait already (I14).
    pub(crate) fn try_enqueue_query(
        &mut self,
        client: ClientId,
        query: RangeQuery,
        demand: &mut Demand,
    ) -> bool {
        let fits = self.free_capacity() > 0;
        if fits {
            self.enqueue(PendingRead { client, kind: ReadKind::Query(query) }, demand);
        }
        fits
    }

    fn enqueue(&mut self, reads: PendingRead, demand: &mut Demand) {
        demand.on_read();
        self.count += reads.count();
        self.arrived.push(reads);
    }

    /// Begins a round for all reads that have arrived, unless too many rounds are in flight.
    fn begin_round<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        if self.in_flight.len() as u64 >= state.config.tuning.times.window_factor()
            || self.arrived.is_empty() && self.asked.is_empty()
        {
            return;
        }
        self.round = self.round.wrapping_add(1);
        let reads = std::mem::take(&mut self.arrived);
        let positions = self.positions.clone();
        if let Some(peer) = self.relay.filter(|_| !reads.is_empty()) {
            effects.send_control(peer, Control::AskReadSlot(self.round, state.rosters.now.number));
        }
        let asked = std::mem::take(&mut self.asked);
        self.in_flight.push_back(Round {
            number: self.round,
            reads,
            asked,
            replies: BTreeMap::new(),
            positions,
        });
        if !self.ask_quorum_only(state, effects) {
            ask_all(self.round, &state.rosters, effects);
        }
    }

    /// Sends the newest round to a quorum only, if that is likely to be as quick. Returns whether
    /// it did.
    fn ask_quorum_only<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) -> bool {
        let (tuning, quorums) = (&state.config.tuning, &state.rosters.now.quorums);
        if tuning.thrifty_ms == 0 || tuning.times.window_factor() > 1 || quorums.phase1() == quorums.count() {
            return false;
        }
        let thrifty = self.thrifty.get_or_insert_default();
        if !state.rosters.is_phase1(&thrifty.quorum) {
            return false;
        }
        let (round, known) = (self.round, state.rosters.version());
        thrifty.quorum.iter().for_each(|(id, _)| effects.send(*id, ToAcceptor::QuorumRead { round, known }));
        if !std::mem::replace(&mut thrifty.has_skipped, true) {
            self.timer_round = Some(round);
            effects.set_timer(Timer::Round, Delay::exactly(tuning.thrifty_ms));
        }
        true
    }

    /// A reconfiguration has happened or begun: rounds in flight restart under new numbers (M8).
    pub(crate) fn restart_rounds<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        for round in &mut self.in_flight {
            self.round = self.round.wrapping_add(1);
            (round.number, round.replies) = (self.round, BTreeMap::new());
            round.positions = self.positions.clone();
            ask_all(round.number, &state.rosters, effects);
        }
        if self.timer_round.is_some() {
            self.timer_round = self.oldest_round();
        }
    }

    /// Begins a round if it may. Sets the timers for rounds that wait for answers, and for reads
    /// that wait for a slot.
    pub(crate) fn end_of_batch<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.begin_round(state, effects);
        let config = &state.config;
        if self.timer_round.is_none() && !self.in_flight.is_empty() {
            self.timer_round = self.oldest_round();
            effects.set_timer(Timer::Round, Delay::exactly(config.tuning.times.read_retry_ms()));
        }
        if self.timer_slot.is_none() && !self.unsettled.is_empty() {
            self.timer_slot = self.highest_unsettled(Slot(u64::MAX));
            effects.set_timer(Timer::Settle, Delay::exactly(config.tuning.times.settle_ms));
        }
    }

    /// If the oldest round still waits since the timer was set, or not all were asked: asks the
    /// acceptors that didn't answer. If all were, it asks the peers too.
    pub(crate) fn on_round_timer<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        let has_skipped = self.thrifty.take().is_some_and(|thrifty| thrifty.has_skipped);
        if self.timer_round.take() == self.oldest_round() || has_skipped {
            for acceptor in state.rosters.acceptors() {
                self.resend_to(acceptor, &state.rosters, effects);
            }
            let has_reads =
                !self.arrived.is_empty() || self.in_flight.iter().any(|round| !round.reads.is_empty());
            if let Some(newest) = self.in_flight.back().filter(|_| has_reads && !has_skipped) {
                for peer in state.peers().filter(|peer| state.is_connected(*peer)) {
                    effects.send_control(peer, Control::AskReadSlot(newest.number, state.rosters.now.number));
                }
            }
        }
    }

    /// A peer asks for a round.
    pub(crate) fn on_peer_request(&mut self, peer: LearnerId, round: u64, roster: u64) {
        self.asked.retain(|(other, ..)| *other != peer);
        self.asked.push((peer, round, roster));
    }

    /// A peer has made a round that began after `round`, and so after all rounds before that.
    pub(crate) fn on_peer_reply(&mut self, peer: LearnerId, round: u64, slot: Slot) {
        let Some(last) = self.in_flight.iter().position(|own| own.number == round) else { return };
        (self.relay, self.thrifty) = (Some(peer), None);
        for ended in self.in_flight.drain(..=last).filter(|ended| !ended.reads.is_empty()) {
            self.unsettled.entry(slot).or_default().extend(ended.reads);
        }
    }

    /// Asks `acceptor` for the rounds in flight that it hasn't answered.
    pub(crate) fn resend_to(&self, acceptor: AcceptorId, rosters: &Rosters, effects: &mut Out) {
        let known = rosters.version();
        for round in self.in_flight.iter().filter(|round| round.awaits(acceptor)) {
            effects.send(acceptor, ToAcceptor::QuorumRead { round: round.number, known });
        }
    }

    /// Reads have waited for a long time. If their slot isn't known to be chosen, it may only have
    /// votes for a dead leader's value. Then the leader is asked to get a value chosen in that
    /// slot.
    pub(crate) fn on_settle_timer<S: Storage>(&mut self, known: Slot, state: &State<S>, effects: &mut Out) {
        let timer_slot = self.timer_slot.take();
        let slot = timer_slot.and_then(|timer_slot| self.highest_unsettled(timer_slot));
        if let Some(slot) = slot.filter(|slot| *slot > known) {
            debug!(%slot, %known, "reads wait for an unsettled slot");
            state
                .connected_proposers()
                .for_each(|proposer| effects.send(proposer, ToProposer::Settle { slot }));
        }
    }

    /// The round that has waited longest.
    fn oldest_round(&self) -> Option<u64> {
        self.in_flight.front().map(|round| round.number)
    }

    /// The highest position of each disk that replies have reported.
    pub(crate) fn positions(&self) -> &DiskPositions {
        &self.positions
    }

    pub(crate) fn on_reply(&mut self, reply: QuorumReply, rosters: &Rosters, effects: &mut Out) {
        let (from, round) = (reply.from, reply.round);
        if !self.count_reply(reply, rosters, effects) {
            ignore_stale_reply(from, round);
        }
    }

    /// Counts a reply. Returns false if its round isn't in flight, if the acceptor was counted
    /// before, or if its disk was rolled back (S12).
    fn count_reply(&mut self, reply: QuorumReply, rosters: &Rosters, effects: &mut Out) -> bool {
        let QuorumReply { from, round, highest, disk, positions } = reply;
        merge(&mut self.positions, &positions);
        let Some(index) = self.in_flight.iter().position(|in_flight| in_flight.number == round) else {
            return false;
        };
        let current = &mut self.in_flight[index];
        match current.replies.get(&from).filter(|(before, _)| before.id == disk.id) {
            Some((before, _)) if current.counts(*before) => return false,
            Some(_) => {}
            None if Arc::ptr_eq(&current.positions, &self.positions) => {}
            None => merge(&mut current.positions, &positions),
        }
        current.replies.insert(from, (disk, highest));
        let counted = current.replies.iter().filter(|(_, (disk, _))| current.counts(*disk));
        let voters: Vec<Voter> = counted.map(|(id, (disk, _))| (*id, disk.id)).collect();
        let is_counted = voters.contains(&(from, disk.id));
        if rosters.is_phase1(&voters) {
            let round = self.in_flight.remove(index).expect("it was found there");
            let slot = round.replies.values().map(|(_, highest)| *highest).max().unwrap_or_default();
            if let Some(thrifty) = &mut self.thrifty {
                thrifty.quorum =
                    if thrifty.last_slot.replace(slot) == Some(slot) { voters } else { Vec::new() };
            }
            self.relay = None;
            for (peer, theirs, known) in round.asked {
                let news = (known < rosters.now.number).then(|| rosters.in_force().into());
                effects.send_control(peer, Control::ReadSlot(theirs, slot, news));
            }
            if !round.reads.is_empty() {
                self.unsettled.entry(slot).or_default().extend(round.reads);
            }
        }
        is_counted
    }

    /// Takes out the reads whose slot is applied.
    pub(crate) fn take_ready(&mut self, applied: Slot) -> Vec<PendingRead> {
        let mut ready = Vec::new();
        while let Some(entry) = self.unsettled.first_entry().filter(|entry| *entry.key() <= applied) {
            ready.append(&mut entry.remove());
        }
        self.count -= count(&ready);
        ready
    }

    /// The highest slot that reads have waited for since the settle timer was set; zero if none.
    pub(crate) fn awaited_slot(&self) -> Slot {
        self.timer_slot.and_then(|slot| self.highest_unsettled(slot)).unwrap_or_default()
    }

    /// The highest slot up to `upto` that reads wait for.
    fn highest_unsettled(&self, upto: Slot) -> Option<Slot> {
        self.unsettled.range(..=upto).next_back().map(|(slot, _)| *slot)
    }

    /// Drops the reads of a client that has disconnected.
    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.gateways.iter_mut().for_each(|gateways| _ = gateways.remove(&client));
        let is_kept = |reads: &PendingRead| reads.client != client || reads.kind == ReadKind::CatchUp;
        self.arrived.retain(is_kept);
        self.in_flight.iter_mut().for_each(|round| round.reads.retain(is_kept));
        self.unsettled.retain(|_, reads| {
            reads.retain(is_kept);
            !reads.is_empty()
        });
        self.count = self.recount();
    }

    fn recount(&self) -> u64 {
        let in_flight: u64 = self.in_flight.iter().map(|round| count(&round.reads)).sum();
        let unsettled: u64 = self.unsettled.values().map(|reads| count(reads)).sum();
        count(&self.arrived) + in_flight + unsettled
    }

    pub(crate) fn assert_invariants(&self) {
        let (counted, actual, capacity) = (self.count, self.recount(), self.capacity);
        assert!(
            counted == actual && actual <= capacity,
            "I14: {actual} reads wait, {counted} are counted, and {capacity} may wait"
        );
    }
}

fn ask_all(round: u64, rosters: &Rosters, effects: &mut Out) {
    let known = rosters.version();
    for acceptor in rosters.acceptors() {
        effects.send(acceptor, ToAcceptor::QuorumRead { round, known });
    }
}

/// A reply to an earlier round may be older than these reads (S10).
fn ignore_stale_reply(from: AcceptorId, round: u64) {
    debug!(%from, round, "ignores a reply to another round, a repeated one, or one of a disk that went back");
}
