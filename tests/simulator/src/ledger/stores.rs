//! What learners have on disk, and what acceptors may drop because of that: I10, I11, S11.
//!
//! A slot may be dropped once all configured learners have synced it, or f_l + 1 of them if the
//! budget for the others is used up. Whichever disks a plan loses, one learner must still have it.
//! A learner's state is compared as a whole with the ledger's state at that slot, with sessions and
//! kept replies.

use std::collections::BTreeMap;
use std::fmt;

use synod_protocol::cluster::Cluster;
use synod_protocol::tuning::{SLOT_BYTES, Tuning, journal_bytes};
use synod_protocol::{AcceptorId, LearnerId, Slot};
use synod_store::{Cursor, MemoryStorage, StateMachine};

use super::Ledger;
use crate::coverage::{Coverage, Happening};
use crate::plan::spare_learners;
use crate::violation::{Check, check};

/// What learners have synced.
pub(super) struct Stores {
    /// How many learners must have synced a slot before it may be dropped.
    needed: usize,
    configured: Vec<LearnerId>,
    /// The learners that have been members all the time: every leader waits for them.
    founders: Vec<LearnerId>,
    /// The smallest budget that a leader may have had: `pin_bytes`, or a reported amount of free
    /// space.
    budget_bytes: u64,
    /// The last slot that each learner has synced.
    synced: BTreeMap<LearnerId, Slot>,
    /// The last slot that each learner had ever synced, even if its disk was lost since.
    highest: BTreeMap<LearnerId, Slot>,
    /// The highest floor on an acceptor's disk.
    floor: Slot,
    /// The state after each slot, from slot 0.
    states: Vec<StateMachine<MemoryStorage>>,
}

impl Stores {
    pub(super) fn new(cluster: &Cluster, first: StateMachine<MemoryStorage>) -> Stores {
        Stores {
            needed: spare_learners(cluster) + 1,
            configured: cluster.learners.keys().copied().collect(),
            founders: cluster.learners.keys().copied().collect(),
            budget_bytes: cluster.tuning.pin_bytes,
            synced: BTreeMap::new(),
            highest: BTreeMap::new(),
            floor: Slot::FIRST,
            states: vec![first],
        }
    }

    pub(super) fn note_state(&mut self, state: StateMachine<MemoryStorage>) {
        self.states.push(state);
    }

    /// The state after a slot.
    pub(super) fn state(&self, slot: Slot) -> &StateMachine<MemoryStorage> {
        &self.states[slot.0 as usize]
    }

    /// These learners count from here on.
    pub(super) fn regroup(&mut self, learners: impl Iterator<Item = LearnerId>) {
        self.configured = learners.collect();
        self.founders.retain(|id| self.configured.contains(id));
    }

    /// A process reports this much free space on acceptors' disks.
    pub(super) fn on_free_space(&mut self, free_bytes: u64) {
        self.budget_bytes = self.budget_bytes.min(free_bytes);
    }

    pub(super) fn is_configured(&self, id: LearnerId) -> bool {
        self.configured.contains(&id)
    }

    /// The highest floor on an acceptor's disk.
    pub(super) fn floor(&self) -> Slot {
        self.floor
    }

    /// The highest slot that enough learners have synced.
    pub(super) fn enough(&self) -> Slot {
        let highest = |id: &LearnerId| self.highest.get(id).copied().unwrap_or(Slot::ZERO);
        let mut synced: Vec<Slot> = self.configured.iter().map(highest).collect();
        synced.sort_unstable_by(|a, b| b.cmp(a));
        synced[self.needed - 1]
    }
}

impl Ledger {
    /// About how many steps a learner needs to write a checkpoint of everything.
    pub(crate) fn steps_of_checkpoint(&self, chunk_bytes: u64) -> u64 {
        let snapshot = self.reference.snapshot();
        let (mut steps, mut next) = (1, Some(Cursor::start()));
        while let Some(cursor) = next {
            next = snapshot.chunk(&cursor, chunk_bytes).next;
            steps += 1;
        }
        steps
    }

    /// The highest floor on an acceptor's disk.
    pub(crate) fn floor(&self) -> Slot {
        self.stores.floor()
    }

    /// The highest slot that enough of `alive` have synced for it to be dropped.
    pub(crate) fn droppable(&self, alive: &[LearnerId]) -> Slot {
        let synced = |id: &LearnerId| self.stores.synced.get(id).copied();
        let configured = self.stores.configured.iter().filter(|id| alive.contains(id));
        let mut synced: Vec<Slot> = configured.filter_map(synced).collect();
        synced.sort_unstable_by(|a, b| b.cmp(a));
        synced.get(self.stores.needed - 1).copied().unwrap_or(Slot::ZERO)
    }

    /// The highest slot that must be dropped: all learners have it, or the budget is surely used
    /// up.
    pub(crate) fn overdue(&self, alive: &[LearnerId], tuning: &Tuning) -> Slot {
        let synced = |id| self.stores.synced.get(id).copied().filter(|_| alive.contains(id));
        let by_all = self.stores.configured.iter().map(synced).min().flatten().unwrap_or_default();
        let slots = (tuning.pin_bytes + tuning.checkpoint_bytes).div_ceil(SLOT_BYTES);
        by_all.max(self.droppable(alive).min(Slot(self.prefix().0.saturating_sub(slots))))
    }

    /// S8: after a loss, some learner's disk has all that acceptors have dropped.
    pub(crate) fn has_holder(&self, seen: &mut Coverage) -> Check {
        let floor = self.stores.floor;
        if floor == Slot::FIRST {
            return Ok(());
        }
        let holders = self.stores.synced.values().filter(|synced| synced.next() >= floor).count();
        seen.add(Happening::LastStoreLeft, u64::from(holders == 1));
        check(holders > 0, "S8", || format!("no learner's disk has the slots below {floor} any more"))
    }

    /// I10: a learner's state must be the one that follows from the chosen values.
    pub(crate) fn is_state(&self, id: impl fmt::Display, machine: &StateMachine<MemoryStorage>) -> Check {
        let slot = machine.applied();
        self.on_applied(&id, slot, machine.state_hash())?;
        check(self.stores.states[slot.0 as usize] == *machine, "I10", || {
            format!("the state of {id} isn't that of slot {slot}, though the hash chain is")
        })
    }

    /// A learner has installed another learner's state.
    pub(crate) fn on_installed(&mut self, id: LearnerId) {
        self.pins.on_dropped(id);
    }

    /// A learner has made its state durable.
    pub(crate) fn on_synced(&mut self, id: LearnerId, slot: Slot) {
        self.stores.synced.insert(id, slot);
        let highest = self.stores.highest.entry(id).or_default();
        *highest = slot.max(*highest);
    }

    /// A learner has read its checkpoints. Damaged ones may be missing.
    pub(crate) fn on_store_recovered(
        &mut self,
        id: LearnerId,
        found: &StateMachine<MemoryStorage>,
        is_rotten: bool,
    ) -> Check {
        if !is_rotten {
            self.holds_synced(id, found)?;
        }
        self.is_state(id, found)?;
        self.pins.on_dropped(id);
        self.on_synced(id, found.applied());
        Ok(())
    }

    /// What a learner would recover if the power went off now.
    pub(crate) fn on_store_audited(&self, id: LearnerId, found: &StateMachine<MemoryStorage>) -> Check {
        self.holds_synced(id, found)?;
        self.is_state(id, found)
    }

    fn holds_synced(&self, id: LearnerId, found: &StateMachine<MemoryStorage>) -> Check {
        let synced = self.stores.synced.get(&id).copied().unwrap_or(Slot::ZERO);
        check(found.applied() >= synced, "S8", || {
            format!("{id} had synced slot {synced}, and its disk has slot {}", found.applied())
        })
    }

    /// A learner's disk is lost.
    pub(crate) fn on_store_lost(&mut self, id: LearnerId) {
        self.stores.synced.remove(&id);
    }

    /// S11: a learner reports the slot that it has synced.
    pub(super) fn on_subscribe(&self, id: LearnerId, reported: Slot) -> Check {
        let synced = self.stores.synced.get(&id).copied().unwrap_or(Slot::ZERO);
        check(reported <= synced, "S11", || {
            format!("{id} calls slot {reported} synced, but slot {synced} is")
        })
    }

    /// I11: a floor is announced or durable, so enough learners must have synced the slots below
    /// it.
    pub(super) fn on_floor(&self, who: impl fmt::Display, floor: Slot) -> Check {
        let enough = self.stores.enough();
        check(floor <= enough.next(), "I11", || {
            format!(
                "{who} drops the slots below {floor}, but enough learners have synced those up to {enough} only"
            )
        })?;
        let Stores { founders, highest, budget_bytes, .. } = &self.stores;
        let lacks = |id: &&LearnerId| highest.get(id).copied().unwrap_or_default().next() < floor;
        // Lower floors were checked when they became durable.
        let Some(left) = founders.iter().find(lacks).filter(|_| floor > self.stores.floor) else {
            return Ok(());
        };
        let bytes: u64 =
            self.chosen.range(floor..).map(|(_, (_, value))| journal_bytes(value.len() as u64)).sum();
        check(bytes >= *budget_bytes, "I11", || {
            format!("{who} drops the slots below {floor}, which {left} lacks, after only {bytes} more bytes")
        })
    }

    /// An acceptor's floor is durable.
    pub(super) fn on_floor_durable(&mut self, id: AcceptorId, floor: Slot, seen: &mut Coverage) -> Check {
        self.on_floor(id, floor)?;
        seen.see(Happening::FloorRaised);
        self.stores.floor = self.stores.floor.max(floor);
        Ok(())
    }
}
