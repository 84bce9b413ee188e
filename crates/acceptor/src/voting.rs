//! The Paxos core, part 5: the acceptor's rules ("Paxos Made Simple", section 2.2).
//!
//! An acceptor has one promised ballot, which covers all slots, and keeps its latest vote for each
//! slot. It refuses every Prepare and Accept below the promised ballot. Its promise never
//! decreases, and it votes for only one value in a given slot and ballot (S1).
//!
//! Each change is a [`Record`]. Part 6 (`durable/votes.rs`) shows how records change the state,
//! which the handlers read through `self.durable`. Its `head()` has the promised ballot and the
//! held prefix. That is the slot up to which this acceptor knows that all slots are chosen, and has
//! their chosen values.
//!
//! The handlers set no timers, so they are generic over the timer type `T`. Failure detection,
//! disk space and the batching of replies are in `acceptor.rs`, which can only read the state.

mod disk;
mod reconfig;

use synod_protocol::membership::disk_positions::DiskPosition;
use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::message::{Accept, Accepted, Promise, ToLearner, ToProposer, Vote};
use synod_protocol::role::{Effects, ProtocolViolation};
use synod_protocol::value::Entry;
use synod_protocol::{Ballot, LearnerId, ProposerId, Slot, SlotRange};
use tracing::{debug, error, info};

use crate::chunks::{Fills, SLOT_OVERHEAD_BYTES};
use crate::disk_positions::OwnPosition;
use crate::durable::{Durable, Head};
use crate::record::Record;
pub(crate) use reconfig::RosterOutcome;

/// The owner of an acceptor's promise and votes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Voting {
    durable: Durable,
    /// The position that this acceptor reports for its disk.
    position: OwnPosition,
}

/// The disk's limits on an Accept. Skipping a vote that doesn't fit is safe: the reply doesn't list
/// that slot, so the leader counts no vote for it.
pub(crate) struct DiskLimits<F> {
    /// Called for each new vote. Returns whether the vote fits on the disk.
    pub(crate) reserve: F,
    /// Whether the disk is full. A record that would only extend the held prefix is then skipped.
    pub(crate) is_full: bool,
}

/// An `Accepted` message that hasn't been sent yet. Only this module can create or change it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingReply(Accepted);

impl Voting {
    /// Resumes with the state that was recovered from the disk.
    pub(crate) fn new(durable: Durable) -> Voting {
        Voting { durable, position: OwnPosition::default() }
    }

    #[inline]
    pub(crate) fn durable(&self) -> &Durable {
        &self.durable
    }

    /// Phase 1b: promises to vote in no ballot below `ballot`, and reports the votes above the slot
    /// `after`. Returns false if it refuses.
    pub(crate) fn on_prepare<T>(
        &mut self,
        ballot: Ballot,
        after: Slot,
        chunk_bytes: u64,
        effects: &mut Effects<Record, T>,
    ) -> bool {
        let promised = self.durable.head().promised;
        if ballot < promised {
            self.refuse(ballot, effects);
            return false;
        }

        // A Prepare for the promised ballot itself is a retry, or asks for the next chunk.
        if ballot > promised {
            info!(%ballot, %promised, "promised a new ballot, higher than the one previously promised");
            self.record(Record::Promised { ballot }, effects);
        }

        // The held prefix is reported as one number, in place of the votes within it.
        let held = self.durable.head().held;
        let (promise, fills) = self.report_votes(ballot, after.max(held), chunk_bytes);
        debug!(%ballot, after_slot = %promise.after, votes = promise.votes.len(), "promise: replying to a Prepare");
        effects.send_filled(ballot.proposer, ToProposer::Promise(promise), fills);
        true
    }

    /// Builds one chunk of a promise: the votes in the slots above `after`, until they fill
    /// `chunk_bytes`. The chunk's `upto` field is the last slot that it covers. If a vote lies
    /// above that slot, `complete` is false, and the proposer must ask for the next chunk.
    pub(crate) fn report_votes(&self, ballot: Ballot, after: Slot, chunk_bytes: u64) -> (Promise, Fills) {
        let head = self.durable.head();
        let (floor, held) = (head.floor, head.held);
        let after = after.min(Slot(u64::MAX - 1)); // The slot after it must exist.
        let mut promise = Promise {
            ballot,
            held,
            votes: Vec::new(),
            after,
            upto: after,
            complete: true,
            floor,
            disk: self.disk(),
            positions: head.positions.clone(),
            rosters: Box::new(head.rosters.clone()),
        };

        let mut bytes = 0;
        let mut fills = Fills::new();
        for (slot, voted) in self.durable.votes_above(after) {
            if bytes >= chunk_bytes {
                promise.complete = false;
                break;
            }
            bytes += voted.value.bytes() + SLOT_OVERHEAD_BYTES;

            // A value that is only on disk is a "hole". It is loaded before the message leaves.
            let value = voted.value.to_send();
            if value.is_hole() {
                fills.push((promise.votes.len(), slot));
            }
            promise.votes.push(Vote { slot, ballot: voted.ballot, value });
            promise.upto = slot;
        }
        (promise, fills)
    }

    /// Phase 2b: votes for the `entries`, each a slot and a value, unless a higher ballot was
    /// promised. Adds the slots to `reply`, which collects the votes of one ballot. Returns false
    /// if it refuses. An Accept without entries is the leader's heartbeat.
    pub(crate) fn on_accept<T>(
        &mut self,
        accept: Accept,
        mut limits: DiskLimits<impl FnMut(&Entry) -> bool>,
        reply: &mut Option<PendingReply>,
        effects: &mut Effects<Record, T>,
    ) -> bool {
        let Accept { ballot, chosen, floor, mut entries } = accept;
        let promised = self.durable.head().promised;
        if ballot < promised {
            self.refuse(ballot, effects);
            return false;
        }
        if self.contradicts_a_vote(ballot, &entries) {
            return false;
        }

        // Skip the slots that were truncated, and the new votes that don't fit on the disk.
        self.raise_floor(floor, effects);
        let durable = &self.durable;
        let has_voted = |slot| durable.vote(slot).is_some_and(|vote| vote.ballot >= ballot);
        entries.retain(|entry| {
            entry.slot >= durable.head().floor && (has_voted(entry.slot) || (limits.reserve)(entry))
        });

        // The reply names the exact slots. A repeated vote is reported again, but recorded once.
        let earlier = reply.take().filter(|earlier| earlier.0.ballot == ballot);
        let mut slots = earlier.map_or_else(Vec::new, |earlier| earlier.0.slots);
        entries.iter().for_each(|entry| SlotRange::push(&mut slots, entry.slot));
        entries.retain(|entry| !has_voted(entry.slot));
        entries.iter().for_each(|entry| debug!(%ballot, slot = %entry.slot, "accepted: voting for a value"));

        // The record casts the votes, and raises the promise to their ballot. It also extends the
        // held prefix, using the leader's statement that all slots up to `chosen` are chosen.
        let held = durable.held_after(ballot, chosen, &entries);
        let is_required = !entries.is_empty() || ballot > promised;
        if is_required || (held > durable.head().held && !limits.is_full) {
            self.record(Record::Voted { ballot, held, entries }, effects);
        }

        let Head { held, floor, ref rosters, .. } = *self.durable.head();
        let (disk, known) = (self.disk(), rosters.version());
        *reply = Some(PendingReply(Accepted { ballot, slots, held, floor, disk, known, room_bytes: 0 }));
        true
    }

    /// Whether an entry would replace a value that can't change: one that got a vote in the same
    /// ballot, or one that is known to be chosen. This is a safety net, because a leader sends such
    /// an entry only if it has a bug, or if other acceptors have lost synced votes.
    fn contradicts_a_vote(&self, ballot: Ballot, entries: &[Entry]) -> bool {
        let held = self.durable.head().held;
        let contradicts = |entry: &&Entry| {
            let Some(vote) = self.durable.vote(entry.slot) else { return false };
            (vote.ballot == ballot || entry.slot <= held) && !vote.value.is(&entry.value)
        };
        let Some(&Entry { slot, .. }) = entries.iter().find(contradicts) else { return false };

        let from = ballot.proposer;
        if slot <= held {
            error!(%ballot, %slot, %from, "S12: refused another value for a chosen slot: other acceptors' disks were rolled back");
        } else {
            error!(%ballot, %slot, %from, "S1: refused a second value for a slot voted on at this ballot");
        }
        true
    }

    /// Answers a quorum read with the highest slot that this acceptor has voted in, in any ballot.
    /// Part 12 (the learner's `quorum_read/rounds.rs`) explains how the answer is used.
    pub(crate) fn on_quorum_read<T>(
        &self,
        from: LearnerId,
        round: u64,
        known: RosterVersion,
        effects: &mut Effects<Record, T>,
    ) {
        let Head { highest, ref positions, ref rosters, .. } = *self.durable.head();
        let (disk, positions, news) = (self.disk(), positions.clone(), rosters.if_newer_than(known));
        effects.send(from, ToLearner::QuorumReadReply { round, highest, disk, positions, news });
    }

    /// Tells the owner of `ballot` about the higher promise, so that it gives up its ballot.
    fn refuse<T>(&self, ballot: Ballot, effects: &mut Effects<Record, T>) {
        let promised = self.durable.head().promised;
        debug!(%ballot, %promised, from = %ballot.proposer, "refused a ballot below the promised one");
        effects.send(ballot.proposer, ToProposer::Nack { ballot, promised });
    }

    /// Changes the state in memory, and has the change synced before any reply is sent.
    fn record<T>(&mut self, record: Record, effects: &mut Effects<Record, T>) {
        self.durable.apply(&record);
        self.position.on_applied(&record, self.durable.head());
        effects.persist(record);
    }

    /// This acceptor's disk and its position, which identify the voter in a promise, a vote or the
    /// answer to a quorum read.
    fn disk(&self) -> DiskPosition {
        self.position.of(self.durable.head())
    }
}

impl PendingReply {
    /// Sends the reply with the disk's free space, which limits how much the leader proposes.
    pub(crate) fn send<T>(self, free_bytes: u64, effects: &mut Effects<Record, T>) {
        let reply = Accepted { room_bytes: free_bytes, ..self.0 };
        effects.send(reply.ballot.proposer, ToProposer::Accepted(reply));
    }

    #[inline]
    pub(crate) fn message(&self) -> &Accepted {
        &self.0
    }
}

/// Checks that the sender of a ballot owns it (S5). Messages that fail never reach a handler.
pub(crate) fn check_ballot_owner(from: ProposerId, ballot: Ballot) -> Result<(), ProtocolViolation> {
    if ballot.proposer == from && !ballot.is_none() {
        Ok(())
    } else {
        Err(ProtocolViolation::new(from, format!("S5: ballot {ballot} doesn't belong to the sender")))
    }
}
