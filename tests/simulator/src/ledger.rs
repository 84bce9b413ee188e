//! The invariants, checked after every event. The ledger sees everything: all durable votes, all
//! messages, all replies.
//!
//! The ledger trusts no role. It counts votes from the records that became durable, and so knows
//! what is chosen. It applies that to a state machine of its own, and compares the result with
//! whatever a process says or applies. Checks I1 to I8, I10, I11, I18 to I21, A7, and I13 for
//! chosen values. I9 and the rest of I13 are the history's ([`synod_checker::History`]), I15 the
//! trial's.

mod claims;
mod history;
mod leases;
mod members;
mod pins;
mod ranges;
mod recovery;
mod rights;
mod stores;
mod topology;
mod value_limit;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use synod_acceptor::{Durable, Record};
use synod_protocol::command::{self, Command, Outcome, Refusal, Reply, SessionId};
use synod_protocol::{AcceptorId, Ballot, Cluster, DiskId, Revision, Roster, Rosters, Slot, Value, Voter};
use synod_store::{ApplyResult, MemoryStorage, StateMachine};
use xxhash_rust::xxh3::xxh3_64;

use crate::coverage::{Coverage, Happening};
use crate::records::Records;
use crate::recovered;
use crate::violation::{Check, Violation, check};
use leases::Held;
pub(crate) use members::is_quorum;
use pins::Pins;
pub(crate) use recovery::{SurvivingState, Survivor};
use rights::Rights;
use stores::Stores;
pub(crate) use topology::{Link, Topology};

/// The votes of one ballot for one slot.
struct Ballotted {
    value: Value,
    voters: Vec<Voter>,
}

/// Everything that the ledger knows of a run.
pub(crate) struct Ledger {
    /// The rosters that came in force, oldest first.
    in_force: Vec<Rosters>,
    /// In which rosters the leader of each ballot counts.
    counted: BTreeMap<Ballot, Rosters>,
    votes: BTreeMap<Slot, BTreeMap<Ballot, Ballotted>>,
    /// Each acceptor's last batch whose write has failed. It may have reached the disk anyway.
    failed_batches: BTreeMap<AcceptorId, Vec<Record>>,
    /// Each slot's chosen value, and the lowest ballot at which a quorum is known to have voted.
    chosen: BTreeMap<Slot, (Ballot, Value)>,
    /// Each acceptor's durable state, as its successful syncs have made it.
    durable: BTreeMap<AcceptorId, Durable>,
    /// The state on the other disk of an acceptor that has both: the replaced disk and the new one.
    other: BTreeMap<AcceptorId, Durable>,
    /// Disks that were restored from an old copy.
    restored: BTreeSet<DiskId>,
    /// Hashes of the commands that clients and learners have proposed.
    proposed: HashSet<u64>,
    /// While set, newly proposed commands are noted in `fresh`, and `resumed` says whether one of
    /// them was chosen.
    watching: bool,
    fresh: HashSet<u64>,
    pub(crate) resumed: bool,
    /// A state machine that has applied the chosen prefix.
    reference: StateMachine<MemoryStorage>,
    /// The hash chain after each slot, from slot 0.
    chains: Vec<u64>,
    /// The first reply of every call that took effect.
    replies: HashMap<(SessionId, u64), Reply>,
    /// The slot of the last command of each session.
    renewed: HashMap<SessionId, Slot>,
    /// The first slot that has refused a session: at the cluster's limit, or at a user's share.
    first_refusal: Option<Slot>,
    /// Each key's records over time.
    records: Records,
    /// The highest revision in any reply to a client.
    highest_replied: Revision,
    /// The revisions at which clients have compacted.
    compactions: BTreeSet<Revision>,
    /// What learners have synced, and so what acceptors may drop.
    stores: Stores,
    pins: Pins,
    held: Held,
    rights: Rights,
    pub(crate) value_limit: value_limit::ValueLimit,
}

impl Ledger {
    pub(crate) fn new(cluster: &Cluster, first: Roster) -> Ledger {
        let reference = StateMachine::new(cluster.limits, MemoryStorage::default());
        Ledger {
            in_force: vec![Rosters::formed(first)],
            failed_batches: BTreeMap::new(),
            counted: BTreeMap::new(),
            stores: Stores::new(cluster, reference.clone()),
            // Half of it, since the fastest clock runs twice as fast.
            pins: Pins::new(cluster.tuning.snapshot_keep_ms * 500, cluster.tuning.pin_bytes),
            votes: BTreeMap::new(),
            chosen: BTreeMap::new(),
            durable: BTreeMap::new(),
            other: BTreeMap::new(),
            restored: BTreeSet::new(),
            proposed: HashSet::new(),
            watching: false,
            fresh: HashSet::new(),
            resumed: false,
            chains: vec![reference.state_hash()],
            reference,
            replies: HashMap::new(),
            renewed: HashMap::new(),
            first_refusal: None,
            records: Records::default(),
            value_limit: value_limit::ValueLimit::new(cluster.limits.value_bytes),
            highest_replied: Revision::ZERO,
            compactions: BTreeSet::new(),
            held: Held::default(),
            rights: Rights::default(),
        }
    }

    /// Every slot up to here is chosen.
    pub(crate) fn prefix(&self) -> Slot {
        self.reference.applied()
    }

    /// Bytes of the values chosen after `slot`, as learners count them that fetch them.
    pub(crate) fn log_bytes(&self, slot: Slot) -> u64 {
        self.chosen.range(slot.next()..).map(|(_, (_, value))| value.len() as u64 + 64).sum()
    }

    /// From here on, notes newly proposed commands: if one is chosen, the cluster goes on.
    pub(crate) fn watch(&mut self) {
        self.watching = true;
    }

    /// An acceptor's records are durable.
    pub(crate) fn on_persisted(&mut self, id: AcceptorId, records: &[Record], seen: &mut Coverage) -> Check {
        for record in records {
            match record {
                Record::Voted { ballot, entries, .. } => {
                    for entry in entries {
                        self.note_vote(id, *ballot, entry.slot, &entry.value, seen)?;
                    }
                }
                Record::Positions { .. } => seen.see(Happening::PositionKept),
                Record::Prepared { .. }
                | Record::Opened { .. }
                | Record::Promised { .. }
                | Record::Truncated { .. }
                | Record::Readmitted { .. }
                | Record::Reached { .. }
                | Record::Replaced { .. }
                | Record::Entered { .. }
                | Record::Joined { .. }
                | Record::Rosters { .. } => {}
            }
            let durable = self.durable.entry(id).or_insert_with(|| Durable::empty(id));
            let floor = durable.head().floor;
            durable.apply(record);
            let raised = durable.head().floor;
            if raised > floor {
                self.on_floor_durable(id, raised, seen)?;
            }
        }
        Ok(())
    }

    /// An acceptor has read its journal. Nothing durable may be missing (I3, I4, I8, I12). Records
    /// that were written but not synced may be there.
    pub(crate) fn on_recovered(&mut self, id: AcceptorId, found: &Durable, seen: &mut Coverage) -> Check {
        if let Some(known) = self.durable.get(&id) {
            recovered::covers(id, known, found)?;
        }
        self.durable.insert(id, found.clone());
        if found.head().floor > Slot::FIRST {
            self.on_floor_durable(id, found.head().floor, seen)?;
            seen.see(Happening::RestartAboveFloor);
        }
        for (slot, voted) in found.votes_above(Slot::ZERO) {
            let value = voted.value.in_memory();
            let value = value.expect("recovery for the ledger leaves no value to the disk");
            self.note_vote(id, voted.ballot, slot, value, seen)?;
        }
        Ok(())
    }

    /// An acceptor's disk was replaced by an empty one.
    pub(crate) fn on_disk_replaced(&mut self, id: AcceptorId) {
        let lost = self.durable.remove(&id);
        self.other.extend(lost.map(|lost| (id, lost)));
    }

    /// An acceptor's two disks are swapped.
    pub(crate) fn on_disk_swapped(&mut self, id: AcceptorId) {
        let (out, back) = (self.durable.remove(&id), self.other.remove(&id));
        self.durable.extend(back.map(|back| (id, back)));
        self.other.extend(out.map(|out| (id, out)));
    }

    /// An acceptor's disk is as it was earlier.
    pub(crate) fn on_disk_restored(&mut self, id: AcceptorId, earlier: Durable) {
        self.restored.extend(earlier.head().formation.disk());
        self.durable.insert(id, earlier);
    }

    /// What is on an acceptor's disk.
    pub(crate) fn durable(&self, id: AcceptorId) -> Option<&Durable> {
        self.durable.get(&id)
    }

    /// What recovery would find if the power went off now (I4, without a crash).
    pub(crate) fn on_audited(&self, id: AcceptorId, found: &Durable) -> Check {
        self.durable.get(&id).map_or(Ok(()), |known| recovered::covers(id, known, found))
    }

    /// The disk that an acceptor has in use.
    pub(crate) fn disk_of(&self, id: AcceptorId) -> Option<DiskId> {
        self.durable.get(&id)?.head().formation.disk()
    }

    fn note_vote(
        &mut self,
        id: AcceptorId,
        ballot: Ballot,
        slot: Slot,
        value: &Value,
        seen: &mut Coverage,
    ) -> Check {
        if let Some(voted) = self.durable.get(&id).and_then(|durable| durable.vote(slot))
            && voted.ballot < ballot
            && !voted.value.is(value)
        {
            seen.see(Happening::VoteOverwritten);
        }
        let ballots = self.votes.entry(slot).or_default();
        let votes =
            ballots.entry(ballot).or_insert_with(|| Ballotted { value: value.clone(), voters: Vec::new() });
        check(votes.value == *value, "I2", || {
            format!("slot {slot} has two values at ballot {ballot:?}: {:?} and {value:?}", votes.value)
        })?;
        let disk = self.durable.get(&id).and_then(|durable| durable.head().formation.disk());
        let Some(voter) = disk.map(|disk| (id, disk)) else { return Ok(()) };
        let rosters = self.counted.get(&ballot);
        let is_member = |roster: &Arc<Roster>| roster.disks.get(&id) == disk.as_ref();
        seen.add(Happening::StrangerVotes, u64::from(rosters.is_some_and(|all| !all.all().any(is_member))));
        if votes.voters.contains(&voter) {
            return Ok(());
        }
        votes.voters.push(voter);
        let reached = rosters.is_some_and(|rosters| is_quorum(rosters, &votes.voters));
        if let Some((chosen_at, chosen)) = self.chosen.get(&slot) {
            check(*chosen_at >= ballot || chosen == value, "I1", || {
                format!(
                    "slot {slot} was chosen at {chosen_at:?}, but {id} votes for another value at {ballot:?}"
                )
            })?;
            if *chosen_at < ballot {
                seen.see(Happening::ChosenAgain);
            }
        }
        if reached { self.note_chosen(slot, ballot, value, seen) } else { Ok(()) }
    }

    fn note_chosen(&mut self, slot: Slot, ballot: Ballot, value: &Value, seen: &mut Coverage) -> Check {
        let above = self.votes[&slot].range(ballot..).find(|(_, votes)| votes.value != *value);
        check(above.is_none(), "I1", || {
            format!("slot {slot} is chosen at {ballot:?}, though another value has a vote at a higher ballot")
        })?;
        match self.chosen.get_mut(&slot) {
            Some((lowest, chosen)) => {
                check(chosen == value, "I1", || format!("two values are chosen for slot {slot}"))?;
                *lowest = ballot.min(*lowest);
                return Ok(());
            }
            None => drop(self.chosen.insert(slot, (ballot, value.clone()))),
        }
        let headings = usize::from(command::BatchHeader::parse(value.bytes()).is_some());
        seen.see(if value.is_noop() { Happening::NoopChosen } else { Happening::ValueChosen });
        for (command, _) in command::split_batch(value, 1, usize::MAX).into_iter().flatten().skip(headings) {
            let hash = xxh3_64(command.bytes());
            check(self.proposed.contains(&hash), "I5", || {
                format!("slot {slot} holds a command that nobody has proposed")
            })?;
            self.resumed |= self.fresh.contains(&hash);
        }
        self.apply_chosen(seen)
    }

    fn apply_chosen(&mut self, seen: &mut Coverage) -> Check {
        while let Some((_, value)) = self.chosen.get(&self.prefix().next()) {
            let value = value.clone();
            let applied = self.reference.apply(self.reference.applied().next(), &value);
            self.chains.push(self.reference.state_hash());
            self.stores.note_state(self.reference.clone());
            self.check_expiry(&value, &applied)?;
            let mut replies = applied.replies.into_iter();
            for (actor, command) in rights::commands(&value) {
                let slot = self.reference.applied();
                let call = match command {
                    Command::Call(call) => call,
                    Command::Lapse { lease, renewed } => {
                        self.held.expired.extend(self.records.expire(slot, lease, renewed).then_some(lease));
                        continue;
                    }
                    Command::Open { nonce } => {
                        self.rights.nonces.extend(actor.map(|_| nonce));
                        continue;
                    }
                    Command::Expire { .. } | Command::Signed { .. } => continue,
                };
                let Some(reply) = replies.next() else { break };
                let took_effect = reply.outcome;
                if self.check_once(reply, seen)? {
                    if let command::Operation::Compact { revision } = call.operation {
                        self.compactions.insert(revision);
                    }
                    self.rights.note(slot, &call, took_effect)?;
                    self.records.note(slot, &call, took_effect)?;
                    self.records.check_caps(call.operation, took_effect, seen)?;
                    self.records.check_limit(call.operation, took_effect)?;
                    self.value_limit.note(slot, call.operation, took_effect, seen)?;
                }
            }
            for opened in &applied.opened {
                let refused = opened.session.is_none();
                self.first_refusal = self.first_refusal.or(refused.then(|| self.prefix()));
                seen.see(if refused { Happening::SessionsRefused } else { Happening::SessionOpened });
                if self.rights.nonces.contains(&opened.nonce) {
                    self.rights.sessions.extend(opened.session);
                }
            }
            seen.add(Happening::SessionExpired, applied.expired.len() as u64);
        }
        Ok(())
    }

    /// S9: a session expires only if its last command is the one that the expiry names.
    fn check_expiry(&mut self, value: &Value, applied: &ApplyResult) -> Check {
        let slot = self.reference.applied();
        let mut idle = BTreeSet::new();
        for (_, command) in rights::commands(value) {
            match command {
                Command::Call(call) => {
                    self.renewed.insert(call.session, slot);
                }
                Command::Expire { session, renewed } => {
                    if self.renewed.get(&session).is_none_or(|last| *last == renewed) {
                        idle.insert(session);
                    }
                }
                Command::Open { .. } | Command::Lapse { .. } | Command::Signed { .. } => {}
            }
        }
        let opened = applied.opened.iter().filter_map(|opened| opened.session);
        self.renewed.extend(opened.map(|session| (session, slot)));
        let used = applied.expired.iter().find(|session| !idle.contains(session));
        check(used.is_none(), "S9", || {
            format!("{used:?} expires at slot {slot} though it was used meanwhile")
        })
    }

    /// The record of a key after `slot`.
    pub(crate) fn record_at(&self, key: &Bytes, slot: Slot) -> Option<&command::Record> {
        self.records.at(key, slot)
    }

    /// The revision after `slot`.
    pub(crate) fn revision_at(&self, slot: Slot) -> Revision {
        self.records.revision_at(slot)
    }

    /// I7: a repeated command gets the identical reply, or is refused for good. Returns whether the
    /// call took effect here.
    fn check_once(&mut self, reply: Reply, seen: &mut Coverage) -> Result<bool, Violation> {
        if let Outcome::Refused(refusal) = reply.outcome
            && !refusal.is_cached()
        {
            seen.add(Happening::CallFenced, u64::from(refusal == Refusal::OutsideWindow));
            return Ok(false);
        }
        let key = (reply.session, reply.sequence);
        if let Some(first) = self.replies.get(&key) {
            check(*first == reply, "I7", || {
                format!("a call was answered with {first:?}, and when it came again with {reply:?}")
            })?;
            seen.see(Happening::RetryDeduplicated);
            return Ok(false);
        }
        self.replies.insert(key, reply);
        Ok(true)
    }

    /// A learner has applied up to this slot, with this hash chain (I6).
    pub(crate) fn on_applied(&self, id: impl fmt::Display, slot: Slot, chain: u64) -> Check {
        check(slot <= self.prefix(), "I6", || {
            format!("{id} has applied slot {slot}, but only {} slots are chosen without a gap", self.prefix())
        })?;
        check(self.chains[slot.0 as usize] == chain, "I6", || {
            format!("the hash chain of {id} at slot {slot} differs from that of the chosen values")
        })
    }
}
