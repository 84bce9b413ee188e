//! An acceptor with its disk. What it handled and hasn't synced yet is pending; a crash keeps any
//! prefix of the pending records.
//!
//! Checks that concern a single acceptor are made at every step. What it sends is durable when the
//! message leaves (I4). Nothing durable ever falls (I3), so what was sent stays true. Recovery
//! gives back what the role had.

use synod_acceptor::vote::StoredVote;
use synod_acceptor::{Acceptor, Durable, Record, Timer};
use synod_protocol::message::{Message, Promise, ToAcceptor, ToLearner, ToProposer};
use synod_protocol::role::{Effects, Persist, Released, Role};
use synod_protocol::{NodeId, Slot, SlotRange, Value};

use crate::control::leave_out;
use crate::step::{Cell, Fact, Goal, Outcome, Rule};
use crate::world::Config;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AcceptorCell {
    /// Its index in the state. Several processes with one id have an index each.
    index: u8,
    pub(crate) role: Acceptor,
    /// What the disk surely gives back.
    pub(crate) durable: Durable,
    /// What was handled since the last sync. The disk may or may not give its records back.
    pub(crate) pending: Effects<Record, Timer>,
    /// Messages handled since the last sync.
    pub(crate) absorbed: u8,
}

/// A disk that syncs everything.
struct Syncs<'a>(&'a mut Durable);

impl Persist<Record> for Syncs<'_> {
    type Error = Lost;
    fn persist(&mut self, records: Vec<Record>) -> Result<(), Lost> {
        records.iter().for_each(|record| self.0.apply(record));
        Ok(())
    }
}

/// A disk that loses power: it keeps the first `kept` records, and counts all of them.
struct Crashes<'a> {
    durable: &'a mut Durable,
    kept: usize,
    records: usize,
}

#[derive(Debug)]
struct Lost;

impl Persist<Record> for Crashes<'_> {
    type Error = Lost;
    fn persist(&mut self, records: Vec<Record>) -> Result<(), Lost> {
        self.records = records.len();
        records.iter().take(self.kept).for_each(|record| self.durable.apply(record));
        Err(Lost)
    }
}

impl AcceptorCell {
    pub(crate) fn new(config: &Config, index: u8) -> AcceptorCell {
        let durable = config.disk_at(index);
        let id = durable.head().acceptor;
        AcceptorCell {
            index,
            role: Acceptor::new(config.acceptor(id), durable.clone()),
            durable,
            pending: Effects::default(),
            absorbed: 0,
        }
    }

    fn id(&self) -> NodeId {
        self.durable.head().acceptor.into()
    }

    /// Handles a message. Nothing is sent before the sync.
    pub(crate) fn absorb(mut self, from: NodeId, message: ToAcceptor) -> Outcome {
        let catch_up = match &message {
            ToAcceptor::Accept(accept) => accept.entries.iter().any(|entry| entry.slot <= accept.chosen),
            ToAcceptor::Prepare { .. }
            | ToAcceptor::Probe { .. }
            | ToAcceptor::QuorumRead { .. }
            | ToAcceptor::Fetch(_)
            | ToAcceptor::Rosters(_)
            | ToAcceptor::Reached { .. }
            | ToAcceptor::Form { .. }
            | ToAcceptor::Status { .. } => false,
        };
        let held = self.role.durable().head().held;
        self.role.on_message(from, message, &mut self.pending).expect("roles send only what is theirs");
        self.absorbed += 1;
        let caught_up = catch_up && self.role.durable().head().held > held;
        let mut outcome = Outcome::new(Cell::Acceptor(Box::new(self)));
        if caught_up {
            outcome.reach(Goal::SlotResent);
        }
        outcome
    }

    /// The sync completes, and what waited for it is sent.
    pub(crate) fn sync(mut self) -> Outcome {
        let before = self.durable.clone();
        let grouped = self.absorbed > 1;
        self.role.end_of_batch(&mut self.pending);
        let released =
            std::mem::take(&mut self.pending).release(&mut Syncs(&mut self.durable)).map(leave_out);
        self.absorbed = 0;
        let (durable, memory, id) = (self.durable.clone(), self.role.durable().clone(), self.id());
        let index = self.index;
        let mut outcome = Outcome::new(Cell::Acceptor(Box::new(self)));
        if grouped {
            outcome.reach(Goal::TwoMessagesInOneSync);
        }
        check_released(index, &before, &durable, released.expect("this disk syncs everything"), &mut outcome);
        if durable != memory {
            outcome.fail(Rule::I4, || format!("{id} has {memory:?}, its disk {durable:?} after a sync"));
        }
        outcome
    }

    /// Number of pending records.
    pub(crate) fn records(&self) -> u8 {
        let mut disk = Crashes { durable: &mut self.durable.clone(), kept: 0, records: 0 };
        let mut pending = self.pending.clone();
        self.role.clone().end_of_batch(&mut pending);
        drop(pending.release(&mut disk));
        u8::try_from(disk.records).unwrap()
    }

    /// The process dies before the sync completes, with `kept` of its records on the disk, and
    /// starts again.
    pub(crate) fn crash(mut self, config: &Config, kept: u8) -> Outcome {
        let before = self.durable.clone();
        self.role.end_of_batch(&mut self.pending);
        let mut disk = Crashes { durable: &mut self.durable, kept: usize::from(kept), records: 0 };
        let released = std::mem::take(&mut self.pending).release(&mut disk).map(leave_out);
        let (lost, synced) = (disk.records > usize::from(kept), disk.records);
        let id = self.durable.head().acceptor;
        let durable = self.durable.clone();
        let index = self.index;
        let mut restarted = AcceptorCell {
            index,
            role: Acceptor::new(config.acceptor(id), durable.clone()),
            durable: durable.clone(),
            pending: Effects::default(),
            absorbed: 0,
        };
        // The timer set at the start only allows the timer to fire, and nobody needs that here.
        restarted.role.on_start(&mut Effects::default());
        let mut outcome = Outcome::new(Cell::Acceptor(Box::new(restarted)));
        if lost {
            outcome.reach(Goal::PendingRecordLost);
        }
        if kept > 0 && durable.head().highest > Slot::ZERO {
            outcome.reach(Goal::VoteKeptButNeverReported);
        }
        let released = match released {
            // Without records, there is nothing to wait for, and nothing that a crash could lose.
            Ok(released) if synced == 0 => drop_all(released),
            Ok(released) => released,
            Err(Lost) => Released {
                controls: Vec::new(),
                messages: Vec::new(),
                timers: Vec::new(),
                hang_ups: Vec::new(),
                halt: None,
            },
        };
        check_released(index, &before, &durable, released, &mut outcome);
        outcome
    }
}

/// A value from the model's disk, which leaves every value in memory.
pub(crate) fn in_memory(kept: &StoredVote) -> &Value {
    kept.in_memory().expect("the model leaves no value to a disk")
}

/// Drops all messages: it is as if they had never been sent.
fn drop_all(released: Released<Timer>) -> Released<Timer> {
    Released { messages: Vec::new(), halt: None, ..released }
}

/// Checks an acceptor's messages against its disk, and notes what they claim.
fn check_released(
    index: u8,
    before: &Durable,
    durable: &Durable,
    released: Released<Timer>,
    outcome: &mut Outcome,
) {
    let id = NodeId::from(durable.head().acceptor);
    never_falls(id, before, durable, outcome);
    for (slot, vote) in durable.votes_above(Slot::ZERO) {
        let known = before.vote(slot).is_some_and(|old| old == vote);
        if before.vote(slot).is_some_and(|old| old.value != vote.value) {
            outcome.reach(Goal::MinorityVoteOverwritten);
        }
        if !known {
            let (ballot, value) = (vote.ballot, in_memory(&vote.value).clone());
            outcome.facts.push(Fact::Voted { acceptor: index, slot, ballot, value });
        }
    }
    if durable.head().floor > before.head().floor {
        let floor = durable.head().floor;
        outcome.reach(Goal::FloorRaised);
        if before.head().held.next() < floor {
            outcome.reach(Goal::FloorPassedHeldPrefix);
        }
        outcome.facts.push(Fact::Dropped { who: id, floor });
        outcome.facts.push(Fact::CalledPrefix { who: id, slot: floor.previous() });
    }
    if durable.head().held > before.head().held {
        outcome.reach(Goal::HeldPrefixAdvanced);
        outcome.facts.push(Fact::CalledPrefix { who: id, slot: durable.head().held });
        for (slot, value) in durable.held_values(durable.head().floor, durable.head().held) {
            outcome.facts.push(Fact::CalledChosen { who: id, slot, value: in_memory(value).clone() });
        }
    }
    for (to, message) in released.messages {
        is_durable(id, durable, &message, outcome);
        outcome.sends.push((to, message));
    }
}

/// I3: durable state stays forever, or is overwritten at a higher ballot.
fn never_falls(id: NodeId, before: &Durable, durable: &Durable, outcome: &mut Outcome) {
    let (old, new) = (before.head(), durable.head());
    let head_falls = new.promised < old.promised || new.held < old.held || new.highest < old.highest;
    let forgets = new.rosters.version() < old.rosters.version();
    if head_falls || forgets || new.floor < old.floor {
        outcome.fail(Rule::I3, || format!("{id} had {old:?}, has {new:?}"));
    }
    for (slot, vote) in before.votes_above(new.floor.previous()) {
        let stays = durable.vote(slot).is_some_and(|new| new == vote || new.ballot > vote.ballot);
        if !stays {
            outcome.fail(Rule::I3, || {
                format!("{id} voted {vote:?} for slot {slot}, then {:?}", durable.vote(slot))
            });
        }
    }
}

/// I4: what the message reports is on the disk.
fn is_durable(id: NodeId, durable: &Durable, message: &Message, outcome: &mut Outcome) {
    let head = durable.head();
    let reported = match message {
        Message::Proposer(ToProposer::Promise(promise)) => {
            if !promise.complete {
                outcome.reach(Goal::PromiseInSeveralChunks);
            }
            if promise.floor > Slot::FIRST {
                outcome.reach(Goal::FloorPromised);
            }
            head.promised >= promise.ballot && head.held >= promise.held && promise_is_true(durable, promise)
        }
        Message::Proposer(ToProposer::Accepted(accepted)) => {
            let slots = accepted.slots.iter().copied().flat_map(SlotRange::slots);
            let voted = |slot| {
                slot < head.floor || durable.vote(slot).is_some_and(|vote| vote.ballot >= accepted.ballot)
            };
            let knows = head.rosters.version() >= accepted.known;
            knows
                && head.promised >= accepted.ballot
                && head.held >= accepted.held
                && slots.into_iter().all(voted)
        }
        Message::Proposer(ToProposer::Nack { promised, .. }) => head.promised >= *promised,
        Message::Proposer(ToProposer::Fetched(fetched)) | Message::Learner(ToLearner::Fetched(fetched)) => {
            outcome.facts.push(Fact::CalledPrefix { who: id, slot: fetched.held });
            for (offset, value) in (0..).zip(&fetched.values) {
                let slot = fetched.first.plus(offset);
                outcome.facts.push(Fact::CalledChosen { who: id, slot, value: value.clone() });
            }
            head.held >= fetched.held
        }
        Message::Learner(ToLearner::QuorumReadReply { highest, .. }) => head.highest >= *highest,
        Message::Proposer(_) | Message::Learner(_) | Message::Acceptor(_) | Message::Client(_) => true,
    };
    if !reported {
        outcome.fail(Rule::I4, || format!("{id} sent {message:?} with {durable:?} on its disk"));
    }
}

fn promise_is_true(durable: &Durable, promise: &Promise) -> bool {
    promise.votes.iter().all(|vote| {
        let known = durable.vote(vote.slot);
        known.is_some_and(|known| known.ballot > vote.ballot || known.value.is(&vote.value))
    })
}
