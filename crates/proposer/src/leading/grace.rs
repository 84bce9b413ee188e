//! How long acceptors keep slots for learners that are away or behind (S8, S11).
//!
//! Once enough learners have synced a slot, its grace begins. The slot is dropped when all learners
//! have synced it, or when the log has grown by the budget since: `pin_bytes`, or the room that
//! acceptors have left. Halfway, learners that lack the slot are asked for a checkpoint. A learner
//! is left behind only while enough others are connected: those that are gone may have burnt, and
//! then it is the last one. Pure state.

use std::collections::VecDeque;

use synod_protocol::spare::{ABOUT_NOW, SpareDisks};
use synod_protocol::tuning::{SLOT_BYTES, Tuning, journal_bytes};
use synod_protocol::{AcceptorId, LearnerId, Slot, Value};

use super::Leading;
use crate::floor::Reports;
use crate::subscribers::Subscribers;

/// The slots whose grace has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Grace {
    /// In order: the last of some slots, and `grown_bytes` when their grace began.
    begun: VecDeque<(Slot, u64)>,
    /// Bytes by which acceptors' journals have grown while some slot had its grace.
    grown_bytes: u64,
}

impl Grace {
    pub(super) fn note_chosen(&mut self, values: &[Value]) {
        if !self.begun.is_empty() {
            self.grown_bytes += values.iter().map(|value| journal_bytes(value.len() as u64)).sum::<u64>();
        }
    }

    /// Enough learners have synced up to `slot`.
    fn begin(&mut self, slot: Slot) {
        if self.begun.back().is_none_or(|(last, _)| *last < slot) {
            self.begun.push_back((slot, self.grown_bytes));
        }
    }

    /// The last slot whose grace has lasted for `bytes`.
    fn lasted(&self, bytes: u64, chosen: Slot, tuning: &Tuning) -> Slot {
        let over = self.begun.iter().take_while(|(_, began)| self.grown_bytes - began >= bytes);
        // What earlier leaders counted is forgotten, but the number of slots is known.
        let slots = bytes.saturating_add(tuning.checkpoint_bytes).div_ceil(SLOT_BYTES);
        over.map(|(slot, _)| *slot).fold(Slot(chosen.0.saturating_sub(slots)), Slot::max)
    }
}

impl Leading {
    /// Raises the floor as far as the learners' reports allow.
    pub fn raise_floor(&mut self, reports: &Reports, subscribers: &Subscribers, tuning: &Tuning) {
        let chosen = self.pipeline.chosen();
        let allowed = reports.floor(self.floor(), chosen, &self.rosters);
        let mut floor = allowed;
        if allowed > self.floor() {
            self.grace.begin(allowed.previous().min(self.streamed));
            let by_all = self.learners().map(|id| reports.synced_of(id)).min().unwrap_or_default();
            let connected =
                self.rosters.all().map(|roster| reports.synced_among(roster, |id| subscribers.has(id)));
            let over = self.grace.lasted(self.budget_bytes(subscribers, tuning), chosen, tuning);
            let given_up = connected.fold(over, Slot::min);
            floor = allowed.min(by_all.max(given_up).next());
        }
        self.floor.raise(floor, chosen);
        self.grace.begun.retain(|(slot, _)| *slot >= self.floor.slot());
    }

    /// Whether a learner should write a checkpoint at once: it has applied slots that its disk
    /// lacks, and that acceptors have dropped or will drop soon.
    pub(crate) fn urges(&self, synced: Slot, next: Slot, subscribers: &Subscribers, tuning: &Tuning) -> bool {
        let soon =
            self.grace.lasted(self.budget_bytes(subscribers, tuning) / 2, self.pipeline.chosen(), tuning);
        let needed = soon.max(self.floor().previous());
        synced < needed && needed < next
    }

    /// How many disks may be lost at this moment. A process that doesn't answer counts as lost.
    pub(crate) fn spare_disks(&self, reports: &Reports, subscribers: &Subscribers) -> SpareDisks {
        let now = &self.rosters.now;
        let is_whole = |id: &AcceptorId| {
            let is_member = self.disk_of(*id).is_some_and(|disk| now.is_member((*id, disk)));
            let lacks = self.pipeline.chosen().0.saturating_sub(self.healing.held_of(*id).0);
            is_member && self.heard.has(*id) && lacks <= ABOUT_NOW
        };
        let whole = || now.quorums.acceptors().filter(is_whole);
        let useful = whole().filter(|id| self.full().all(|full| full != *id));
        let holds = |id: &LearnerId| subscribers.has(*id) && reports.synced_of(*id).next() >= self.floor();
        SpareDisks::new(&now.quorums, whole().count(), useful.count(), now.learners().filter(holds).count())
    }

    /// Bytes by which the log may grow during a slot's grace. A learner that is away must not fill
    /// any acceptor's disk. One that is only behind must not stop the cluster.
    fn budget_bytes(&self, subscribers: &Subscribers, tuning: &Tuning) -> u64 {
        let is_away = self.learners().any(|id| !subscribers.has(id));
        let least_bytes = self.room.least_bytes(&self.heard);
        // A quorum has less only if acceptors are silent. Dropping slots wouldn't help then.
        tuning.pin_bytes.min(if is_away { least_bytes } else { least_bytes.max(self.room.bytes()) })
    }

    /// The learners that count, also those that are to join.
    fn learners(&self) -> impl Iterator<Item = LearnerId> {
        self.rosters.all().flat_map(|roster| roster.learners())
    }
}
