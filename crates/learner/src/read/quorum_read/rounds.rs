//! The Paxos core, part 12: a read sees every write that was acknowledged before it began (S10).
//!
//! A learner may lag, so it can't answer from its state at once. It first runs a *round* of a
//! quorum read (Charapko et al., "Linearizable Quorum Reads in Paxos", 2019):
//!
//! 1. The read waits for a round that begins after the read has arrived.
//! 2. In that round, a Phase-1 quorum of acceptors reports the highest slot that each has voted in.
//! 3. The learner waits until it has applied the highest of those slots, and then answers the read
//!    from its state.
//!
//! A write that was acknowledged before the read began is chosen, so a Phase-2 quorum had voted for
//! it by then. One of those acceptors is in the round's quorum. It replied after its vote, so it
//! reported the write's slot or a higher one. Slots are applied in order, so the answer includes
//! the write. The same holds for any write that an earlier read has seen. No clock or leader lease
//! is involved.
//!
//! For example, a1 and a2 have voted for `put x 5` in slot 42, and the write was acknowledged. The
//! learner l2 has only applied slot 40 when it receives `get x`. In its round, a2 reports slot 42
//! and a3 reports slot 41. l2 waits until it has applied slot 42, and answers 5. In a round that
//! began before the get arrived, a2 might have replied before it voted. Both would then have
//! reported 41, and l2 would have missed the write.
//!
//! The highest slot may have only a vote for a failed leader's value, which was never chosen. The
//! learner then asks the current leader to fill the log up to that slot. That request, the timers
//! and the choice of the acceptors to ask are in `quorum_read.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::{AcceptorId, LearnerId, Rosters, Slot, Voter};
use tracing::debug;

/// A learner's waiting reads, of type `R`. Each moves from `arrived` through `in_flight` to
/// `awaiting_slot`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Rounds<R> {
    /// The reads that have arrived since the last round began.
    arrived: Vec<R>,
    /// The requests of other learners that have arrived since then.
    arrived_peers: Vec<PeerRequest>,
    /// The rounds that wait for replies, oldest first.
    in_flight: VecDeque<Round<R>>,
    /// The reads whose round has ended, by the slot that must be applied first.
    awaiting_slot: BTreeMap<Slot, Vec<R>>,
    /// The number of the latest round. Replies repeat it, so a late reply can't count in a newer
    /// round.
    last_number: u64,
    /// The highest position that was reported for each acceptor's disk.
    positions: Arc<DiskPositions>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round<R> {
    number: u64,
    /// The reads and requests that arrived before this round began. None is added later.
    reads: Vec<R>,
    peers: Vec<PeerRequest>,
    /// Each acceptor's reply: its disk, and the highest slot that it has voted in.
    replies: BTreeMap<AcceptorId, (DiskPosition, Slot)>,
    /// The highest position of each disk that this round knows. A reply with a lower position seems
    /// to come from a rolled-back disk, and doesn't count.
    ///
    /// The round knows the positions from when it began, and those in each disk's first reply. It
    /// ignores positions that are learned later, because they keep rising while the cluster writes.
    /// Every reply would soon be below them, and the round would never end.
    positions: Arc<DiskPositions>,
}

/// A learner that can't reach a quorum asks this learner for the result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PeerRequest {
    pub(super) peer: LearnerId,
    /// The number of the peer's own round, and of the roster that the peer knows.
    pub(super) round: u64,
    pub(super) roster: u64,
}

/// An acceptor's reply to a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuorumReply {
    pub(crate) from: AcceptorId,
    pub(crate) round: u64,
    /// The highest slot that the acceptor has voted in.
    pub(crate) highest: Slot,
    pub(crate) disk: DiskPosition,
    /// The positions of the other disks, as far as the acceptor knows them.
    pub(crate) positions: DiskPositions,
}

/// The result of a round that has reached its quorum.
pub(super) struct RoundResult {
    /// The slot that must be applied before the round's reads are answered.
    pub(super) slot: Slot,
    pub(super) voters: Vec<Voter>,
    /// The learners that wait for this result.
    pub(super) peers: Vec<PeerRequest>,
}

impl<R> Round<R> {
    /// Whether a reply from this disk counts. A rolled-back disk has forgotten votes (S12).
    fn counts(&self, disk: DiskPosition) -> bool {
        self.positions.rolled_back_from(disk).is_none()
    }
}

impl<R> Rounds<R> {
    /// Round numbers start at the random 64-bit `incarnation`, so that a reply to an earlier
    /// incarnation of this learner matches no round.
    pub(super) fn new(incarnation: u64) -> Self {
        Rounds {
            arrived: Vec::new(),
            arrived_peers: Vec::new(),
            in_flight: VecDeque::new(),
            awaiting_slot: BTreeMap::new(),
            last_number: incarnation,
            positions: Arc::default(),
        }
    }

    /// Step 1: a read waits for the next round. It never joins a round that is in flight.
    pub(super) fn enqueue(&mut self, read: R) {
        self.arrived.push(read);
    }

    /// A peer's request waits for the next round too. It replaces that peer's earlier request.
    pub(super) fn enqueue_peer(&mut self, request: PeerRequest) {
        self.arrived_peers.retain(|earlier| earlier.peer != request.peer);
        self.arrived_peers.push(request);
    }

    /// Begins one round for everything that has arrived, and returns its number. The caller sends
    /// that number to the acceptors in a `QuorumRead`.
    pub(super) fn begin(&mut self) -> Option<u64> {
        if self.arrived.is_empty() && self.arrived_peers.is_empty() {
            return None;
        }

        self.last_number = self.last_number.wrapping_add(1);
        self.in_flight.push_back(Round {
            number: self.last_number,
            reads: std::mem::take(&mut self.arrived),
            peers: std::mem::take(&mut self.arrived_peers),
            replies: BTreeMap::new(),
            positions: self.positions.clone(),
        });
        Some(self.last_number)
    }

    /// Step 2: counts a reply, and ends its round if a Phase-1 quorum has replied.
    pub(super) fn on_reply(&mut self, reply: QuorumReply, rosters: &Rosters) -> Option<RoundResult> {
        let QuorumReply { from, round: number, highest, disk, positions } = reply;
        merge(&mut self.positions, &positions);
        let Some(index) = self.in_flight.iter().position(|round| round.number == number) else {
            debug!(%from, round = number, "ignored a reply to a quorum read that isn't in progress");
            return None;
        };

        // The round keeps one reply per acceptor. If it has a reply from the same disk that counts,
        // the new reply is ignored. Otherwise the new reply is stored. Only a disk's first reply
        // adds its reported positions to the round. If the round still shares `self.positions`, it
        // has them already.
        let round = &mut self.in_flight[index];
        match round.replies.get(&from).filter(|(earlier, _)| earlier.id == disk.id) {
            Some((earlier, _)) if round.counts(*earlier) => return None,
            Some(_) => {}
            None if Arc::ptr_eq(&round.positions, &self.positions) => {}
            None => merge(&mut round.positions, &positions),
        }
        round.replies.insert(from, (disk, highest));

        let counted = round.replies.iter().filter(|(_, (disk, _))| round.counts(*disk));
        let voters: Vec<Voter> = counted.map(|(id, (disk, _))| (*id, disk.id)).collect();
        if !rosters.is_phase1(&voters) {
            return None;
        }

        let round = self.in_flight.remove(index).expect("the round was found at this index");
        let slot = round.replies.values().map(|(_, highest)| *highest).max().unwrap_or_default();
        if !round.reads.is_empty() {
            self.awaiting_slot.entry(slot).or_default().extend(round.reads);
        }
        Some(RoundResult { slot, voters, peers: round.peers })
    }

    /// Step 2, by proxy: a peer has run a round on request. The peer's round began after the round
    /// `number`, so its `slot` is valid for that round and all older ones. Returns false if that
    /// round isn't in flight.
    pub(super) fn on_peer_reply(&mut self, number: u64, slot: Slot) -> bool {
        let Some(last) = self.in_flight.iter().position(|own| own.number == number) else { return false };
        for ended in self.in_flight.drain(..=last).filter(|ended| !ended.reads.is_empty()) {
            self.awaiting_slot.entry(slot).or_default().extend(ended.reads);
        }
        true
    }

    /// Step 3: returns the reads that may be answered from the state after the slot `applied`.
    pub(super) fn take_ready(&mut self, applied: Slot) -> Vec<R> {
        let mut ready = Vec::new();
        while let Some(entry) = self.awaiting_slot.first_entry().filter(|entry| *entry.key() <= applied) {
            ready.append(&mut entry.remove());
        }
        ready
    }

    /// Restarts the rounds in flight when the learner hears of another roster, because a write may
    /// have been chosen by that roster's acceptors (M8). `ask` gets the new number of each round.
    pub(super) fn restart(&mut self, mut ask: impl FnMut(u64)) {
        for round in &mut self.in_flight {
            self.last_number = self.last_number.wrapping_add(1);
            round.number = self.last_number;
            round.replies.clear();
            round.positions = self.positions.clone();
            ask(round.number);
        }
    }

    /// Drops the reads for which `is_kept` returns false, without answering them.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&R) -> bool) {
        self.arrived.retain(&is_kept);
        self.in_flight.iter_mut().for_each(|round| round.reads.retain(&is_kept));
        self.awaiting_slot.retain(|_, reads| {
            reads.retain(&is_kept);
            !reads.is_empty()
        });
    }

    // The remaining methods only give `quorum_read.rs` read access to the state.

    pub(super) fn arrived(&self) -> &[R] {
        &self.arrived
    }

    /// The number and the reads of each round in flight, oldest first.
    pub(super) fn in_flight(&self) -> impl ExactSizeIterator<Item = (u64, &[R])> {
        self.in_flight.iter().map(|round| (round.number, &round.reads[..]))
    }

    /// The rounds in flight that have no reply from `acceptor` that counts in all of its rosters.
    pub(super) fn unanswered_by(&self, acceptor: AcceptorId, rosters: &Rosters) -> impl Iterator<Item = u64> {
        let lacks_reply = move |round: &&Round<R>| {
            let Some((disk, _)) = round.replies.get(&acceptor) else { return true };
            let mut expected = rosters.all().filter_map(|roster| roster.disks.get(&acceptor));
            !round.counts(*disk) || expected.any(|id| *id != disk.id)
        };
        self.in_flight.iter().filter(lacks_reply).map(|round| round.number)
    }

    pub(super) fn awaiting_slot(&self) -> &BTreeMap<Slot, Vec<R>> {
        &self.awaiting_slot
    }

    pub(super) fn positions(&self) -> &DiskPositions {
        &self.positions
    }
}

/// Merges the `reported` positions into `known`. Rounds may share `known`, so a change may have to
/// copy it. That is avoided if no reported position is higher.
fn merge(known: &mut Arc<DiskPositions>, reported: &DiskPositions) {
    if !reported.is_empty() && !known.advances_in(reported).is_empty() {
        Arc::make_mut(known).merge(reported);
    }
}
