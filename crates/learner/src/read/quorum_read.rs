//! Schedules quorum reads, which make reads linearizable.
//!
//! In a *round*, the learner asks the acceptors for the highest slot in which they have voted. Once
//! a quorum has replied and the learner has applied that slot, it answers the waiting reads.
//! [`rounds`] implements that rule, and explains why it is correct. This file decides when a round
//! begins, which acceptors it asks, and when it retries.
//!
//! One round serves all reads that arrived before it began. If round trips are long, several rounds
//! may be in flight.
//!
//! While the cluster isn't writing, a round is usually *thrifty*: it asks only the quorum that
//! answered the previous round. That saves messages and is unlikely to be slower, because no
//! acceptor is busy with its disk. After `thrifty_ms`, all acceptors are asked again.
//!
//! A round that gets no quorum in time is also *relayed*: the other learners are asked to run a
//! round on this learner's behalf. The first peer to answer becomes the *relay*. Each new round
//! then goes to the relay as well as to the acceptors, until the acceptors complete a round first.
//! A learner never passes on another learner's request.

mod rounds;

use std::collections::BTreeSet;

use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{RangeQuery, Reads, ToAcceptor, ToProposer};
use synod_protocol::role::Delay;
use synod_protocol::{AcceptorId, ClientId, Control, LearnerId, Rosters, Slot, Voter};
use synod_store::Storage;
use tracing::debug;

use crate::replication::Demand;
use crate::state::State;
use crate::timer::{Out, Timer};
pub(crate) use rounds::QuorumReply;
use rounds::{PeerRequest, RoundResult, Rounds};

/// The linearizable reads of one message, while they wait.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingRead {
    /// The client that sent the reads.
    pub(crate) client: ClientId,
    /// The content of the request.
    pub(crate) kind: ReadKind,
}

/// The kinds of linearizable reads.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReadKind {
    /// Gets of single keys. A key is at most one byte longer than the limit on key sizes.
    Gets(Reads),
    /// A range query.
    Query(RangeQuery),
    /// A dummy read that the learner queues for itself after a crash. Once this read could be
    /// answered, the learner has caught up.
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

/// A learner's linearizable reads, from their arrival until they can be answered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct QuorumReads {
    rounds: Rounds<PendingRead>,
    /// The peer whose answer completed the latest round. `None` if the acceptors' replies completed
    /// it.
    relay: Option<LearnerId>,
    /// The number of waiting reads.
    count: u64,
    /// The maximum number of waiting reads.
    capacity: u64,
    /// The oldest round that was in flight when the retry timer (`Timer::Round`) was set. `None` if
    /// that timer isn't running.
    timer_round: Option<u64>,
    /// The highest slot that reads were waiting for when the settle timer was set (see
    /// `on_settle_timer`). `None` if that timer isn't running.
    timer_slot: Option<Slot>,
    /// `None` while all acceptors are asked in every round.
    thrifty: Option<Thrifty>,
    /// The connections of gateways. `Some` only from a crash until the learner has caught up.
    /// During that time, gateways' stale reads wait for a quorum read, because etcd's clients don't
    /// expect a member's state to go back after a restart.
    gateways: Option<BTreeSet<ClientId>>,
}

/// The state of thrifty rounds, which ask only one quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Thrifty {
    /// The slot that the latest round found.
    last_slot: Option<Slot>,
    /// The acceptors that a thrifty round asks: those that answered the latest round. Empty unless
    /// the last two rounds found the same slot.
    quorum: Vec<Voter>,
    /// Whether a thrifty round has left out acceptors since the retry timer last fired.
    has_skipped: bool,
}

impl QuorumReads {
    /// Creates an empty queue in which at most `capacity` reads may wait. Round numbers start at
    /// `incarnation`.
    pub(crate) fn new(incarnation: u64, capacity: u64) -> QuorumReads {
        QuorumReads {
            rounds: Rounds::new(incarnation),
            relay: None,
            count: 0,
            capacity,
            timer_round: None,
            timer_slot: None,
            thrifty: None,
            gateways: None,
        }
    }

    /// Queues a dummy read after a crash. When it is ready, the learner knows that it has caught
    /// up.
    pub(crate) fn await_catch_up(&mut self) {
        self.gateways = Some(BTreeSet::new());
        self.rounds.enqueue(PendingRead { client: ClientId(0), kind: ReadKind::CatchUp });
    }

    pub(crate) fn on_caught_up(&mut self) {
        self.gateways = None;
    }

    pub(crate) fn is_caught_up(&self) -> bool {
        self.gateways.is_none()
    }

    /// Records that this client is a gateway's connection.
    pub(crate) fn on_gateway(&mut self, client: ClientId) {
        self.gateways.iter_mut().for_each(|gateways| _ = gateways.insert(client));
    }

    /// Whether this client's stale reads must wait for a quorum read, as linearizable reads do.
    pub(crate) fn delays_stale_reads(&self, client: ClientId) -> bool {
        self.gateways.as_ref().is_some_and(|gateways| gateways.contains(&client))
    }

    /// The number of waiting reads.
    pub(crate) fn len(&self) -> u64 {
        self.count
    }

    /// How many more reads may wait.
    pub(crate) fn free_capacity(&self) -> u64 {
        self.capacity.saturating_sub(self.count)
    }

    /// Queues linearizable gets, for which the queue must have space. The gets are copied out of
    /// their network frame. Otherwise the whole frame, which may be large, would stay in memory
    /// while they wait.
    pub(super) fn enqueue_gets(&mut self, client: ClientId, gets: Reads, demand: &mut Demand) {
        if !gets.is_empty() {
            self.enqueue(PendingRead { client, kind: ReadKind::Gets(gets.detached()) }, demand);
        }
    }

    /// Queues a linearizable range query. Returns false if too many reads are already waiting.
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
        self.rounds.enqueue(reads);
    }

    /// Begins a round for all reads that have arrived, unless too many rounds are in flight.
    fn begin_round<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        if self.rounds.in_flight().len() as u64 >= state.config.tuning.times.window_factor() {
            return;
        }
        let has_own_reads = !self.rounds.arrived().is_empty();
        let Some(round) = self.rounds.begin() else { return };

        if let Some(peer) = self.relay
            && has_own_reads
        {
            effects.send_control(peer, Control::AskReadSlot(round, state.rosters.now.number));
        }
        if !self.ask_quorum_only(round, state, effects) {
            ask_all(round, &state.rosters, effects);
        }
    }

    /// Sends a new round to one quorum only, if that is likely to be as fast as asking all
    /// acceptors. Returns whether it did.
    fn ask_quorum_only<S: Storage>(&mut self, round: u64, state: &State<S>, effects: &mut Out) -> bool {
        let (tuning, quorums) = (&state.config.tuning, &state.rosters.now.quorums);
        if tuning.thrifty_ms == 0 || tuning.times.window_factor() > 1 || quorums.phase1() == quorums.count() {
            return false;
        }
        let thrifty = self.thrifty.get_or_insert_default();
        if !state.rosters.is_phase1(&thrifty.quorum) {
            return false;
        }

        let known = state.rosters.version();
        thrifty.quorum.iter().for_each(|(id, _)| effects.send(*id, ToAcceptor::QuorumRead { round, known }));
        if !std::mem::replace(&mut thrifty.has_skipped, true) {
            self.timer_round = Some(round);
            effects.set_timer(Timer::Round, Delay::exactly(tuning.thrifty_ms));
        }
        true
    }

    /// Restarts the rounds in flight, because a reconfiguration has begun or ended.
    pub(crate) fn restart_rounds<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.rounds.restart(|round| ask_all(round, &state.rosters, effects));
        if self.timer_round.is_some() {
            self.timer_round = self.oldest_round();
        }
    }

    /// Begins a round if one is due. Sets the retry timer if rounds are waiting for replies, and
    /// the settle timer if reads are waiting for a slot to be applied.
    pub(crate) fn end_of_batch<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.begin_round(state, effects);
        let config = &state.config;
        if self.timer_round.is_none() && self.oldest_round().is_some() {
            self.timer_round = self.oldest_round();
            effects.set_timer(Timer::Round, Delay::exactly(config.tuning.times.read_retry_ms()));
        }
        if self.timer_slot.is_none() && !self.rounds.awaiting_slot().is_empty() {
            self.timer_slot = self.highest_unsettled(Slot(u64::MAX));
            effects.set_timer(Timer::Settle, Delay::exactly(config.tuning.times.settle_ms));
        }
    }

    /// Handles the retry timer. In two cases, it resends the rounds in flight to all acceptors that
    /// haven't answered them:
    ///
    /// - A thrifty round has left out acceptors.
    /// - No acceptor was left out, but the oldest round has waited since the timer was set. If this
    ///   learner's own reads are waiting, it then also asks its peers to relay the newest round.
    pub(crate) fn on_round_timer<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        let has_skipped = self.thrifty.take().is_some_and(|thrifty| thrifty.has_skipped);
        let is_overdue = self.timer_round.take() == self.oldest_round();
        if !is_overdue && !has_skipped {
            return;
        }

        for acceptor in state.rosters.acceptors() {
            self.resend_to(acceptor, &state.rosters, effects);
        }

        let has_own_reads =
            !self.rounds.arrived().is_empty() || self.rounds.in_flight().any(|(_, reads)| !reads.is_empty());
        if let Some((newest, _)) = self.rounds.in_flight().last()
            && has_own_reads
            && !has_skipped
        {
            for peer in state.peers().filter(|peer| state.is_connected(*peer)) {
                effects.send_control(peer, Control::AskReadSlot(newest, state.rosters.now.number));
            }
        }
    }

    /// Handles another learner's request to run a round on its behalf.
    pub(crate) fn on_peer_request(&mut self, peer: LearnerId, round: u64, roster: u64) {
        self.rounds.enqueue_peer(PeerRequest { peer, round, roster });
    }

    /// Handles the reply of a peer that has relayed this learner's `round`. The peer has found
    /// `slot` to be the highest.
    pub(crate) fn on_peer_reply(&mut self, peer: LearnerId, round: u64, slot: Slot) {
        if self.rounds.on_peer_reply(round, slot) {
            self.relay = Some(peer);
            self.thrifty = None;
        }
    }

    /// Resends to `acceptor` the rounds in flight that it hasn't answered. That includes rounds in
    /// which its reply wasn't counted because its disk seemed rolled back. The disk may be fine:
    /// the acceptor may have replied at disk position 400, just before another acceptor learned and
    /// reported its position 500. A new reply then counts. The same holds if the acceptor has
    /// replied with a disk that isn't the roster's, and has since restarted with the right one.
    pub(crate) fn resend_to(&self, acceptor: AcceptorId, rosters: &Rosters, effects: &mut Out) {
        let known = rosters.version();
        for round in self.rounds.unanswered_by(acceptor, rosters) {
            effects.send(acceptor, ToAcceptor::QuorumRead { round, known });
        }
    }

    /// Handles reads that have waited a long time for their slot to be applied. `known` is the
    /// highest slot known to be chosen. A slot above it may contain only a vote for a failed
    /// leader's value, and so might never be chosen. The learner then asks the current leader to
    /// *settle* that slot, that is, to get some value chosen in it.
    pub(crate) fn on_settle_timer<S: Storage>(&mut self, known: Slot, state: &State<S>, effects: &mut Out) {
        let timer_slot = self.timer_slot.take();
        let slot = timer_slot.and_then(|timer_slot| self.highest_unsettled(timer_slot));
        if let Some(slot) = slot.filter(|slot| *slot > known) {
            debug!(%slot, %known, "reads are waiting for a slot that isn't known to be chosen");
            state
                .connected_proposers()
                .for_each(|proposer| effects.send(proposer, ToProposer::Settle { slot }));
        }
    }

    /// The round that has waited longest.
    fn oldest_round(&self) -> Option<u64> {
        self.rounds.in_flight().next().map(|(number, _)| number)
    }

    /// The highest disk position of each acceptor that the replies have reported.
    pub(crate) fn positions(&self) -> &DiskPositions {
        self.rounds.positions()
    }

    /// Counts an acceptor's reply. If that completes a round, sends the result to the peers on
    /// whose behalf the round ran.
    pub(crate) fn on_reply(&mut self, reply: QuorumReply, rosters: &Rosters, effects: &mut Out) {
        let Some(RoundResult { slot, voters, peers }) = self.rounds.on_reply(reply, rosters) else { return };

        // If two rounds in a row find the same slot, the cluster probably isn't writing.
        if let Some(thrifty) = &mut self.thrifty {
            thrifty.quorum = if thrifty.last_slot.replace(slot) == Some(slot) { voters } else { Vec::new() };
        }
        self.relay = None;

        for PeerRequest { peer, round, roster } in peers {
            let news = (roster < rosters.now.number).then(|| rosters.in_force().into());
            effects.send_control(peer, Control::ReadSlot(round, slot, news));
        }
    }

    /// Removes and returns the reads whose slot is applied.
    pub(crate) fn take_ready(&mut self, applied: Slot) -> Vec<PendingRead> {
        let ready = self.rounds.take_ready(applied);
        self.count -= count(&ready);
        ready
    }

    /// The highest slot for which reads were already waiting when the settle timer was set, and are
    /// still waiting. Zero if there is none.
    pub(crate) fn awaited_slot(&self) -> Slot {
        self.timer_slot.and_then(|slot| self.highest_unsettled(slot)).unwrap_or_default()
    }

    /// The highest slot, up to `upto`, for which reads are waiting.
    fn highest_unsettled(&self, upto: Slot) -> Option<Slot> {
        self.rounds.awaiting_slot().range(..=upto).next_back().map(|(slot, _)| *slot)
    }

    /// Drops the reads of a client that has disconnected.
    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.gateways.iter_mut().for_each(|gateways| _ = gateways.remove(&client));
        self.rounds.retain(|read| read.client != client || read.kind == ReadKind::CatchUp);
        self.count = self.recount();
    }

    fn recount(&self) -> u64 {
        let in_flight: u64 = self.rounds.in_flight().map(|(_, reads)| count(reads)).sum();
        let unsettled: u64 = self.rounds.awaiting_slot().values().map(|reads| count(reads)).sum();
        count(self.rounds.arrived()) + in_flight + unsettled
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
