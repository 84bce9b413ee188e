//! I8: every chosen value can be learned from any Phase-1 quorum, whatever happened to the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use synod_acceptor::Durable;
use synod_proposer::safe_value::{Report, inherit};
use synod_protocol::{Slot, Value, Voter};

use crate::acceptor::in_memory;
use crate::model::State;
use crate::step::{Cell, Failure, Rule};
use crate::tables::Synod;
use crate::world::{NODES, tell_value};

/// Slots with their values, and the first slot that still counts: the floor.
pub(crate) type Learnable = (BTreeMap<Slot, Value>, Slot);

impl Synod {
    /// Works out, for each Phase-1 quorum, what a new leader would learn from it, with the leader's
    /// own code. Returns a failure if a chosen value is missing.
    pub(crate) fn unlearnable(&self, state: &State) -> Option<Failure> {
        if !self.config.checks_learnable {
            return None;
        }
        let history = self.histories.get(state.history);
        for quorum in &self.quorums {
            let mut disks = [u32::MAX; NODES];
            for place in quorum {
                let cell = state.nodes[usize::from(*place)].cell;
                disks[usize::from(*place)] = self.disk_of.of(cell, |cell| {
                    let Cell::Acceptor(acceptor) = &*self.cells.get(*cell) else {
                        unreachable!("an acceptor")
                    };
                    self.disks.number(acceptor.durable.clone())
                });
            }
            let learnable = self.learnable.of(disks, |disks| {
                let disks = disks.iter().filter(|disk| **disk != u32::MAX);
                let disks: Vec<_> = disks.map(|disk| self.disks.get(*disk)).collect();
                self.is_counted(&disks).then(|| Arc::new(learnable(disks)))
            });
            let Some(learnable) = learnable else { continue };
            let (learnable, floor) = &*learnable;
            let lost =
                history.chosen().find(|(slot, value)| slot >= floor && learnable.get(slot) != Some(*value));
            if let Some((slot, value)) = lost {
                let (value, found) = (tell_value(value), learnable.get(&slot));
                let text =
                    format!("places {quorum:?} make {found:?} of slot {slot}, for which {value} is chosen");
                return Some(Failure { rule: Rule::I8, text });
            }
        }
        None
    }

    /// Whether these acceptors are a Phase-1 quorum of all members that they know of (M5).
    fn is_counted(&self, disks: &[Arc<Durable>]) -> bool {
        if self.config.heirs.is_empty() {
            return true;
        }
        let mut rosters = self.config.first();
        for disk in disks {
            rosters.learn(&disk.head().rosters);
        }
        let voter = |disk: &Arc<Durable>| Some((disk.head().acceptor, disk.head().formation.disk()?));
        let voters: Vec<Voter> = disks.iter().filter_map(voter).collect();
        rosters.is_phase1(&voters)
    }
}

/// What a new leader learns from these acceptors: values fetched from held prefixes, and values
/// that it must propose. Also the floor: learners have everything below it.
fn learnable(disks: Vec<Arc<Durable>>) -> Learnable {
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
