//! I8: every chosen value can be learned from any Phase-1 quorum, whatever happened to the others.

use std::collections::BTreeMap;
use std::rc::Rc;

use synod_acceptor::Durable;
use synod_proposer::safe_value::{Report, inherit};
use synod_protocol::{Slot, Value, Voter};

use crate::acceptor::in_memory;
use crate::model::State;
use crate::step::{Cell, Failure, Rule};
use crate::tables::Synod;
use crate::world::{NODES, describe_value};

/// Slots with their values, and the first slot that still counts: the floor.
pub(crate) type Learnable = (BTreeMap<Slot, Value>, Slot);

impl Synod {
    /// The number of a failure, from 1, if a chosen value can't be learned; otherwise 0.
    pub(crate) fn loss(&self, state: &State) -> u32 {
        if !self.config.checks_learnable {
            return 0;
        }
        let mut disks = [u32::MAX; NODES];
        for (disk, node) in disks.iter_mut().zip(&state.nodes[..self.config.nodes()]) {
            *disk = self.disk_of.of(node.cell, |cell| match &*self.cells.get(*cell) {
                Cell::Acceptor(acceptor) => self.disks.number(acceptor.durable.clone()),
                Cell::Proposer(_) | Cell::Learner(_) => u32::MAX,
            });
        }
        self.losses.of((disks, state.history), |_| {
            self.unlearnable(&disks, state.history).map_or(0, |lost| self.failures.number(lost) + 1)
        })
    }

    /// Works out, for each Phase-1 quorum, what a new leader would learn from it, with the leader's
    /// own code. Returns a failure if a chosen value is missing.
    fn unlearnable(&self, all: &[u32; NODES], history: u32) -> Option<Failure> {
        let history = self.histories.get(history);
        for quorum in &self.quorums {
            let mut disks = [u32::MAX; NODES];
            for index in quorum.iter().copied().map(usize::from) {
                disks[index] = all[index];
            }
            let learnable = self.learnable.of(disks, |disks| {
                let disks = disks.iter().filter(|disk| **disk != u32::MAX);
                let disks: Vec<_> = disks.map(|disk| self.disks.get(*disk)).collect();
                self.is_counted(&disks).then(|| Rc::new(learnable(disks)))
            });
            let Some(learnable) = learnable else { continue };
            let (learnable, floor) = &*learnable;
            let lost =
                history.chosen().find(|(slot, value)| slot >= floor && learnable.get(slot) != Some(*value));
            if let Some((slot, value)) = lost {
                let (value, found) = (describe_value(value), learnable.get(&slot));
                let text =
                    format!("nodes {quorum:?} make {found:?} of slot {slot}, for which {value} is chosen");
                return Some(Failure { rule: Rule::I8, text });
            }
        }
        None
    }

    /// Whether these acceptors are a Phase-1 quorum of all members that they know of (M5).
    fn is_counted(&self, disks: &[Rc<Durable>]) -> bool {
        if self.config.next_rosters.is_empty() {
            return true;
        }
        let mut rosters = self.config.first();
        for disk in disks {
            rosters.merge(&disk.head().rosters);
        }
        let voter = |disk: &Rc<Durable>| Some((disk.head().acceptor, disk.head().formation.disk()?));
        let voters: Vec<Voter> = disks.iter().filter_map(voter).collect();
        rosters.is_phase1(&voters)
    }
}

/// What a new leader learns from these acceptors: values fetched from held prefixes, and values
/// that it must propose. Also the floor: learners have everything below it.
fn learnable(disks: Vec<Rc<Durable>>) -> Learnable {
    let reports: Vec<_> = disks
        .iter()
        .map(|disk| Report {
            floor: disk.head().floor,
            held: disk.head().held,
            votes: disk
                .votes_above(Slot::ZERO)
                .map(|(slot, vote)| (slot, (vote.ballot, in_memory(&vote.value).clone())))
                .collect(),
        })
        .collect();
    let inheritance = inherit(Slot::ZERO, reports.iter());
    let floor = inheritance.floor;
    let mut learnable: BTreeMap<Slot, Value> =
        inheritance.entries.into_iter().map(|entry| (entry.slot, entry.value)).collect();
    for disk in disks {
        let held = disk.held_values(disk.head().floor, inheritance.chosen);
        learnable.extend(held.map(|(slot, value)| (slot, in_memory(value).clone())));
    }
    (learnable, floor)
}
