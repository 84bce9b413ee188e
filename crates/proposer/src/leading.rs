//! Past Phase 1: one ballot's leadership, from what Phase 1 found to its end.
//!
//! It sends new slots to acceptors and chosen ones to learners, and heals acceptors. It should step
//! down when no Phase-2 quorum answers, or no learner is subscribed. Upholds S6: only votes of this
//! ballot count.

mod backers;
mod floor;
mod grace;
mod room;

use std::collections::BTreeMap;

use synod_protocol::message::{Accept, Accepted, Chosen, Fetch, ToAcceptor, ToLearner};
use synod_protocol::role::Delay;
use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, Ballot, DiskAt, DiskId, Positions, Roster, Rosters, Slot, Voter};
use tracing::{debug, info};

use crate::change::Members;
use crate::healing::{Healing, Remedy, Supply};
use crate::phase::Phase1Result;
use crate::pipeline::Pipeline;
use crate::subscribers::Subscribers;
use crate::thrifty::{Deferred, Thrifty};
use crate::{Out, Timer, ignore_stale};
use backers::Backers;
pub use backers::Unfit;
use floor::Floor;
use grace::Grace;
use room::Room;

/// A ballot that is past Phase 1.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Leading {
    /// The ballot.
    pub ballot: Ballot,
    /// The members: those in force, and the heir if votes count in both.
    pub(crate) rosters: Rosters,
    /// Members that are about to change.
    pub(crate) members: Members,
    /// The disk with which each acceptor answers in this ballot.
    disks: BTreeMap<AcceptorId, DiskId>,
    /// The chosen prefix with which this lead began.
    pub(crate) began: Slot,
    /// Slots and values.
    pub pipeline: Pipeline,
    /// Acceptors that are behind.
    pub healing: Healing,
    /// Which acceptors are sent new slots at once, and what is still to be sent to the others.
    thrifty: Thrifty,
    /// Whether `Timer::Thrifty` is set.
    is_timer_set: bool,
    /// How far disks had come when Phase 1 ended. Votes of disks that are behind that don't count
    /// (S12).
    positions: Positions,
    /// Their latest positions, as told to others.
    latest_positions: Positions,
    /// Acceptors and learners that answer.
    heard: Backers,
    /// The chosen prefix that all acceptors have been told.
    stated: Slot,
    /// The last slot streamed to learners that want each value at once.
    streamed: Slot,
    /// The last slot streamed to learners that can wait, and the bytes chosen since.
    streamed_late: Slot,
    late_bytes: u64,
    /// Nobody needs slots below it (S11).
    floor: Floor,
    /// Slots that stay only for learners that are behind.
    grace: Grace,
    /// Room for votes on the acceptors' disks.
    room: Room,
}

impl Leading {
    /// The leadership of `ballot`, with what its Phase 1 found.
    pub fn new(ballot: Ballot, found: Phase1Result, tuning: &Tuning) -> Leading {
        let (chosen, floor) = (found.inheritance.chosen, found.inheritance.floor);
        let members = Members::found(&found.rosters, found.inheritance.next.previous());
        // It has the heir voted for again, at its own ballot (M6).
        let heir = found.rosters.heir.map(|(_, heir)| (ballot, heir));
        let rosters = Rosters { heir, ..found.rosters };
        Leading {
            ballot,
            members,
            disks: BTreeMap::new(),
            began: chosen,
            pipeline: Pipeline::new(found.inheritance),
            healing: Healing::default(),
            thrifty: Thrifty::new(&rosters, [], tuning),
            is_timer_set: false,
            latest_positions: found.positions.clone(),
            positions: found.positions,
            heard: Backers::default(),
            stated: Slot::ZERO,
            streamed: chosen,
            streamed_late: chosen,
            late_bytes: 0,
            floor: Floor::new(floor, chosen),
            grace: Grace::default(),
            room: Room::default(),
            rosters,
        }
    }

    /// The disk with which an acceptor answers in this ballot.
    pub(crate) fn disk_of(&self, acceptor: AcceptorId) -> Option<DiskId> {
        self.disks.get(&acceptor).copied()
    }

    /// Every slot up to here is held by `count` acceptors of `roster`.
    pub(crate) fn held_by(&self, roster: &Roster, count: usize) -> Slot {
        let held = |(acceptor, disk): (&AcceptorId, &DiskId)| {
            let is_member = self.disk_of(*acceptor) == Some(*disk);
            if is_member { self.healing.held_of(*acceptor) } else { Slot::ZERO }
        };
        let mut held: Vec<Slot> = roster.disks.iter().map(held).collect();
        held.sort_unstable();
        held[held.len() - count]
    }

    /// The members have changed, or may soon: new slots go to others than before.
    pub(crate) fn regroup(&mut self, tuning: &Tuning, effects: &mut Out) {
        self.send_deferred(effects);
        self.thrifty = Thrifty::new(&self.rosters, self.everyone(), tuning);
    }

    /// Sends all slots in flight to the acceptors that haven't voted on them.
    pub(crate) fn send_unanswered(&mut self, effects: &mut Out) {
        for (acceptor, entries) in self.pipeline.send_all(&self.rosters) {
            self.send_accept(acceptor, entries, effects);
        }
    }

    /// Notes how far an acceptor's disk has come. Returns all positions if that was news.
    pub fn reached(&mut self, disk: DiskAt) -> Option<&Positions> {
        let is_sound = self.positions.went_back(disk).is_none();
        (is_sound && self.latest_positions.reached(disk)).then_some(&self.latest_positions)
    }

    /// An acceptor voted in this ballot, or answered a heartbeat.
    pub fn on_accepted(&mut self, from: AcceptorId, accepted: &Accepted, tuning: &Tuning) {
        let disk = accepted.disk.id;
        if self.positions.went_back(accepted.disk).is_some() {
            return ignore_stale(from, "votes on a disk that went back (S12: they don't count)");
        }
        if self.disks.insert(from, disk).is_some_and(|before| before != disk) {
            self.healing.forget(from);
            self.members.forget_link(from);
        }
        self.heard.note(from);
        self.members.note(from, accepted.known);
        self.healing.note_held(from, accepted.held);
        self.room.note(from, accepted.room_bytes);
        self.room.count(&self.rosters.now.quorums, &self.heard);
        self.pipeline.count_votes((from, disk), accepted, &self.rosters);
        if let Some(range) = accepted.slots.last()
            && self.rosters.now.is_member((from, disk))
        {
            self.thrifty.note_vote(from, range.last);
        }
        self.floor.note(accepted.floor, self.pipeline.chosen());
        let by_all = self.rosters.all().map(|roster| self.held_by(roster, roster.quorums.count())).min();
        let answering = self.healing.held().filter(|(acceptor, _)| self.heard.has(*acceptor));
        let by_any = answering.map(|(_, held)| held).max().unwrap_or_default();
        // No acceptor needs slots below the floor, even if it doesn't know the floor yet.
        let unneeded = self.floor().previous().max(by_all.unwrap_or_default()).min(self.streamed_late);
        self.pipeline.forget(unneeded, by_any, tuning);
    }

    /// First slot that acceptors need to keep.
    pub fn floor(&self) -> Slot {
        self.floor.slot()
    }

    /// The highest floor that an acceptor has told. Those slots are chosen, but perhaps not yet as
    /// far as this ballot knows.
    pub fn highest_floor(&self) -> Slot {
        self.floor.highest()
    }

    /// Acceptors whose disks are full.
    pub fn full(&self) -> impl Iterator<Item = AcceptorId> {
        self.room.full()
    }

    /// Whether a Phase-2 quorum may have room for new votes.
    pub fn has_room(&self) -> bool {
        self.room.bytes() > 0
    }

    /// Sends new slots to the acceptors, and chosen ones to the learners.
    pub fn send_ready(&mut self, subscribers: &mut Subscribers, tuning: &Tuning, effects: &mut Out) {
        let fresh = self.pipeline.fill(tuning, self.room.bytes());
        if !fresh.is_empty() {
            self.send_new(&fresh, tuning, effects);
        }
        self.stream(subscribers, tuning, effects);
    }

    fn send_new(&mut self, fresh: &[Entry], tuning: &Tuning, effects: &mut Out) {
        let chosen = self.pipeline.chosen();
        for acceptor in self.thrifty.ask(fresh, chosen) {
            self.send_accept(acceptor, fresh.to_vec(), effects);
        }
        if !self.thrifty.is_behind() {
            self.stated = chosen;
        } else if self.thrifty.is_full(tuning) {
            self.send_deferred(effects);
        } else {
            self.set_timer(tuning, effects);
        }
    }

    fn set_timer(&mut self, tuning: &Tuning, effects: &mut Out) {
        if !self.is_timer_set {
            effects.set_timer(Timer::Thrifty, Delay::exactly(tuning.thrifty_ms));
            self.is_timer_set = true;
        }
    }

    /// Sends the spares the new slots that were kept back from them.
    fn send_deferred(&mut self, effects: &mut Out) {
        let Deferred { spares, entries, told } = self.thrifty.take();
        if entries.is_empty() {
            return;
        }
        self.stated = self.stated.max(told);
        for spare in spares {
            self.send_accept(spare, entries.clone(), effects);
        }
    }

    /// `thrifty_ms` are over: sends what was kept back from spares and from learners that can wait.
    pub fn on_thrifty(&mut self, subscribers: &Subscribers, tuning: &Tuning, effects: &mut Out) {
        self.is_timer_set = false;
        self.thrifty.next_round(tuning);
        self.send_deferred(effects);
        self.stream_late(subscribers, effects);
    }

    /// The connection to an acceptor is up, or closed. Messages may be lost: a spare steps in.
    pub fn on_link(&mut self, acceptor: AcceptorId, up: bool, effects: &mut Out) {
        self.thrifty.note_link(acceptor, up);
        if !up {
            self.healing.forget_link(acceptor);
            self.members.forget_link(acceptor);
            self.send_deferred(effects);
        }
    }

    /// Tells acceptors and learners that the leader is alive, and the chosen prefix.
    pub fn heartbeat(&mut self, subscribers: &Subscribers, tuning: &Tuning, effects: &mut Out) {
        self.heard.keep_pace(tuning.times, effects);
        self.stream_late(subscribers, effects);
        self.stated = self.pipeline.chosen();
        let positions = &self.latest_positions;
        for acceptor in self.everyone() {
            self.send_accept(acceptor, Vec::new(), effects);
            if !positions.is_empty() {
                let positions = positions.clone();
                effects.send(acceptor, ToAcceptor::Reached { ballot: self.ballot, positions });
            }
        }
        for learner in subscribers.all() {
            let withheld_bytes = subscribers.withheld_bytes(learner);
            let chosen = self.chosen_from(self.pipeline.chosen().next(), 0);
            effects.send(learner, ToLearner::Chosen(Chosen { withheld_bytes, ..chosen }));
        }
    }

    pub(crate) fn send_accept(&self, to: AcceptorId, entries: Vec<Entry>, effects: &mut Out) {
        let (ballot, chosen, floor) = (self.ballot, self.pipeline.chosen(), self.floor());
        let accept = Accept { ballot, chosen, floor, entries };
        effects.send(to, ToAcceptor::Accept(accept));
    }

    fn stream(&mut self, subscribers: &mut Subscribers, tuning: &Tuning, effects: &mut Out) {
        let first = self.streamed.next();
        self.streamed = self.pipeline.chosen();
        if first > self.streamed {
            return;
        }
        let chosen = self.chosen_from(first, u64::MAX);
        let bytes: u64 = chosen.values.iter().map(|value| value.len() as u64).sum();
        subscribers.withhold(bytes);
        self.grace.note_chosen(&chosen.values);
        for learner in subscribers.at_once() {
            effects.send(learner, ToLearner::Chosen(chosen.clone()));
        }
        self.late_bytes += bytes;
        let is_due = tuning.thrifty_ms == 0 || self.late_bytes >= tuning.late_bytes();
        if is_due || subscribers.late().next().is_none() {
            self.stream_late(subscribers, effects);
        } else {
            self.set_timer(tuning, effects);
        }
    }

    /// Sends chosen values to the learners that no client waits for.
    pub fn stream_late(&mut self, subscribers: &Subscribers, effects: &mut Out) {
        let first = self.streamed_late.next();
        (self.streamed_late, self.late_bytes) = (self.streamed, 0);
        if first > self.streamed_late {
            return;
        }
        for learner in subscribers.late() {
            effects.send(learner, ToLearner::Chosen(self.chosen_from(first, u64::MAX)));
        }
    }

    /// The chosen values from `first` on that are still in memory, for a learner.
    pub fn chosen_from(&self, first: Slot, most_bytes: u64) -> Chosen {
        Chosen {
            ballot: self.ballot,
            prefix: self.pipeline.chosen(),
            first,
            values: self.pipeline.retained_run(first, most_bytes),
            withheld_bytes: 0,
            // Learners write a checkpoint before acceptors have no more room. If there is none,
            // they also stop pinning slots.
            room_bytes: self.room.bytes().min(if self.wants_checkpoints() { 1 } else { u64::MAX }),
        }
    }

    /// Sends unanswered Accepts again, in the same ballot.
    pub fn resend(&mut self, effects: &mut Out) {
        for (acceptor, entries) in self.pipeline.resend(&self.rosters) {
            debug!(ballot = %self.ballot, %acceptor, slots = entries.len(), "sends again");
            self.send_accept(acceptor, entries, effects);
        }
        self.ask_for_votes(effects);
    }

    /// One round of healing. True if Phase 1 must run again: no acceptor that answers holds a
    /// needed value, or an acceptor has dropped slots that this ballot still has to get chosen.
    pub fn heal(&mut self, tuning: &Tuning, effects: &mut Out) -> bool {
        let reachable: Vec<AcceptorId> =
            self.everyone().into_iter().filter(|acceptor| self.heard.has(*acceptor)).collect();
        let full: Vec<AcceptorId> = self.full().collect();
        let stuck_rounds = self.floor.stuck_rounds(self.pipeline.chosen());
        let pipeline = &self.pipeline;
        let supply = Supply {
            retained: &|slot| pipeline.retained(slot).cloned(),
            stated: self.stated,
            floor: self.floor(),
            full: &full,
            bytes: tuning.heal_bytes,
            patience_ticks: tuning.times.resend_ms.div_ceil(tuning.times.heal_ms),
        };
        for remedy in self.healing.tick(&reachable, supply) {
            match remedy {
                Remedy::Send(acceptor, run) => {
                    debug!(ballot = %self.ballot, %acceptor, slots = run.len(), "heals");
                    let entries = run.into_iter().map(|(slot, value)| Entry { slot, value }).collect();
                    self.send_accept(acceptor, entries, effects);
                }
                Remedy::Fetch(acceptor, first, last) => {
                    effects.send(acceptor, ToAcceptor::Fetch(Fetch { first, last }));
                }
            }
        }
        let rounds = stuck_rounds.max(self.healing.missing_for());
        rounds * tuning.times.heal_ms > tuning.times.election_timeout_ms
    }

    /// A period is over: may it lead on? `heard`: a configured learner is subscribed.
    pub fn check(&mut self, heard: bool, tuning: &Tuning, effects: &mut Out) -> Result<(), Unfit> {
        let disks = &self.disks;
        let voter = |acceptor: &AcceptorId| -> Option<Voter> { Some((*acceptor, *disks.get(acceptor)?)) };
        self.heard.check(heard, &self.rosters, voter)?;
        self.heard.begin(tuning.times, effects);
        self.room.count(&self.rosters.now.quorums, &self.heard);
        Ok(())
    }

    /// The held prefixes that acceptors have told in this ballot.
    pub fn held(&self) -> BTreeMap<AcceptorId, Slot> {
        self.healing.held().collect()
    }

    /// Logs that this proposer leads.
    pub fn announce(&self) {
        info!(ballot = %self.ballot, chosen = %self.pipeline.chosen(), "leads");
    }
}
