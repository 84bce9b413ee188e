//! The operator: reconfigures the cluster while everything goes wrong, in the same steps as the
//! admin command.
//!
//! One member joins, one leaves, or both: a lost disk is an acceptor that leaves and joins under
//! one name. The operator's messages may be lost or late like any others, so it asks until the
//! members are as it wants them. Now and then it starts an acceptor with its old disk again. Only
//! as many disks are lost at a time as the cluster can bear.

use std::fmt;

use synod_journal::memory::MemoryDisk;
use synod_protocol::message::{
    FormStep, Formation, Message, ReconfigReply, ReconfigRequest, ToAcceptor, ToClient, ToProposer,
};
use synod_protocol::{AcceptorId, DiskId, LearnerId, NodeId, QuorumSystem, Roster};

use crate::coverage::Happening;
use crate::node::{Input, Running};
use crate::node_indexes::OPERATOR;
use crate::plan::Us;
use crate::process::FORMATION;
use crate::story::Tracer;
use crate::surroundings::address_of;
use crate::world::{Event, World};

/// Microseconds between two requests of the operator.
const ASKS_US: Us = 100_000;
/// How many of the operator's requests, and of the replies, are lost: per thousand.
const LOST: u64 = 100;

/// The reconfiguration that the operator wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edit {
    joins: Option<NodeId>,
    leaves: Option<NodeId>,
}

impl Edit {
    /// Nobody joins or leaves: a member moves ([`World::moving`]).
    const MOVE: Edit = Edit { joins: None, leaves: None };
}

impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.joins, self.leaves) {
            (Some(joins), Some(leaves)) if joins == leaves => write!(f, "{joins} gets a new disk"),
            (Some(joins), Some(leaves)) => write!(f, "{joins} replaces {leaves}"),
            (Some(joins), None) => write!(f, "{joins} joins"),
            (None, Some(leaves)) => write!(f, "{leaves} leaves"),
            (None, None) => write!(f, "a member moves"),
        }
    }
}

impl<T: Tracer> World<T> {
    /// Whether an acceptor is a member, or has been one until a moment ago.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.ledger.newest().now.contains(node)
    }

    /// Member acceptors whose disk is lost.
    pub(crate) fn lost_disks(&self) -> usize {
        let members = self.nodes.iter().filter(|node| is_acceptor(node.id) && self.is_member(node.id));
        members.filter(|node| node.is_disk_lost()).count()
    }

    /// Acceptor disks that may be lost for good, with the present quorums.
    pub(crate) fn spare_disks(&self) -> usize {
        let quorums = &self.ledger.newest().now.quorums;
        quorums.failures_survived().min(quorums.phase2() - 1).min(self.plan.spare_disks())
    }

    /// Whether the acceptor's disk in use is left out of the members in force.
    pub(crate) fn is_left_out(&self, index: usize) -> bool {
        let NodeId::Acceptor(id) = self.nodes[index].id else { return false };
        let disk = self.ledger.disk_of(id);
        disk.is_some_and(|disk| self.ledger.newest().now.disks.get(&id) != Some(&disk))
    }

    /// An acceptor has ended itself, since it is no member any more.
    pub(crate) fn is_removed(&mut self, index: usize) {
        self.story.note(self.now, || format!("{} was removed, and ends", self.nodes[index].id));
        self.see(Happening::RemovedEnds);
        self.nodes[index].is_out = true;
        self.end(index, false);
    }

    /// Replaces an acceptor's disk by an empty one. `back_us` later, the old disk is put in again
    /// for a while.
    pub(crate) fn replace_disk(&mut self, acceptor: AcceptorId, down_us: Us, back_us: Option<Us>) {
        let index = self.index_of(acceptor.into());
        let node = &self.nodes[index];
        let quorums = &self.ledger.newest().now.quorums;
        let left = quorums.count() - 1;
        let bearable = self.lost_disks() < self.spare_disks() || node.gone || node.is_rotten;
        let can_be_replaced = left >= quorums.phase1().max(quorums.phase2());
        let is_whole = node.disk.is_some() && !node.is_replaced && !node.has_old_disk && !node.is_out;
        if self.is_calm || !is_whole || !bearable || !can_be_replaced || !self.is_member(acceptor.into()) {
            return;
        }
        if self.edit.is_some() {
            // A disk that is lost for good is replaced once the other change is done.
            if node.gone {
                self.after(ASKS_US, Event::Replace { acceptor });
            }
            return;
        }
        let edit = Edit { joins: Some(acceptor.into()), leaves: Some(acceptor.into()) };
        self.give_empty_disk(index, back_us.is_some());
        self.nodes[index].is_replaced = true;
        let number = self.nodes[index].replacements;
        self.see(Happening::DiskReplaced);
        self.start_later(index, down_us, down_us);
        self.begin_edit(edit, down_us);
        if let Some(us) = back_us {
            self.after(us, Event::SwapDisk { index, number, old: true });
            self.after(us + down_us.max(500_000), Event::SwapDisk { index, number, old: false });
        }
    }

    fn give_empty_disk(&mut self, index: usize, keeps_old: bool) {
        self.end(index, false);
        let node = &mut self.nodes[index];
        let old = node.disk.replace(MemoryDisk::default());
        // A rotten disk would be refused whenever it came back, so it isn't kept.
        node.old_disk = old.filter(|_| !node.gone && !node.is_rotten && !node.went_back && keeps_old);
        (node.gone, node.is_rotten, node.went_back) = (false, false, false);
        (node.is_out, node.has_old_disk) = (false, false);
        node.free_space();
        node.is_failing = false;
        node.replacements += 1;
        if let NodeId::Acceptor(id) = node.id {
            self.ledger.on_disk_replaced(id);
        }
    }

    /// Puts the replaced disk in again (`old`), or takes it out.
    pub(crate) fn swap_disk(&mut self, index: usize, old: bool) {
        let node = &mut self.nodes[index];
        let NodeId::Acceptor(id) = node.id else { return };
        if node.gone || node.old_disk.is_none() || node.has_old_disk == old {
            return;
        }
        std::mem::swap(&mut node.disk, &mut node.old_disk);
        (node.has_old_disk, node.is_out) = (old, false);
        for disk in node.disk.iter().chain(&node.old_disk) {
            disk.clear_faults();
        }
        node.free_space();
        node.is_failing = false;
        self.story.note(self.now, || format!("{id} gets its {} disk", if old { "old" } else { "new" }));
        self.end(index, false);
        self.ledger.on_disk_swapped(id);
        self.coverage.add(Happening::OldDiskBack, u64::from(old));
        self.start_later(index, 1_000, 100_000);
    }

    /// Begins one of the reconfigurations that are possible now.
    pub(crate) fn change_members(&mut self, choice: u64) {
        let now = self.ledger.newest().now.clone();
        let indexes = 0..self.nodes.len();
        let acceptors = indexes.clone().filter(|index| is_acceptor(self.nodes[*index].id));
        let (inside, outside): (Vec<usize>, Vec<usize>) =
            acceptors.partition(|index| now.contains(self.nodes[*index].id));
        let id = |index: &usize| Some(self.nodes[*index].id);
        let is_sound = |index: &&usize| !self.nodes[**index].gone && !self.nodes[**index].is_replaced;
        let mut all: Vec<Edit> = Vec::new();
        for joins in outside.iter().map(id) {
            all.push(Edit { joins, leaves: None });
            all.extend(inside.iter().map(|leaves| Edit { joins, leaves: id(leaves) }));
        }
        all.extend(inside.iter().filter(is_sound).map(|leaves| Edit { joins: None, leaves: id(leaves) }));
        all.extend(self.learner_edits(&now));
        let bearable = |edit: &Edit| {
            let lost = self.lost_disks();
            self.next_roster(&now, edit, DiskId(0)).is_some_and(|next_roster| {
                let quorums = &next_roster.quorums;
                quorums.failures_survived().min(quorums.phase2() - 1) >= self.plan.spare_disks().max(lost)
            })
        };
        all.retain(bearable);
        if self.is_calm || self.edit.is_some() || all.is_empty() {
            return;
        }
        let edit = all[choice as usize % all.len()];
        if let Some(joins @ NodeId::Acceptor(_)) = edit.joins {
            let index = self.index_of(joins);
            self.give_empty_disk(index, false);
            self.start_later(index, 1_000, 100_000);
        }
        self.begin_edit(edit, 0);
    }

    /// Observers and learners swap roles, unless learners' disks are lost too.
    fn learner_edits(&self, now: &Roster) -> Vec<Edit> {
        if !self.plan.stores.lossy.is_empty() {
            return Vec::new();
        }
        let others = self.plan.cluster.learners.keys().chain(self.plan.cluster.observers.keys());
        let id = |learner: LearnerId| Some(NodeId::from(learner));
        let outside: Vec<LearnerId> = others.copied().filter(|learner| !now.contains(*learner)).collect();
        let swap = |joins: &LearnerId| {
            let joins = id(*joins);
            now.learners().map(move |leaves| Edit { joins, leaves: id(leaves) })
        };
        outside.iter().flat_map(swap).collect()
    }

    /// Begins to give a member a new address.
    pub(crate) fn begin_move(&mut self, node: NodeId) {
        if self.edit.is_none() && self.is_member(node) {
            self.moving = Some((node, address_of(node, self.now)));
            self.begin_edit(Edit::MOVE, 0);
        }
    }

    /// The members know the new address: the process is started there, unless the faults are over.
    fn end_move(&mut self) {
        if let Some((node, address)) = self.moving.take().filter(|_| !self.is_calm) {
            self.see(Happening::Moved);
            self.crash(node, false, 10_000, None);
            self.give_address(node, address);
        }
    }

    fn begin_edit(&mut self, edit: Edit, down_us: Us) {
        self.story.note(self.now, || format!("the operator wants that {edit}"));
        self.edit = Some(edit);
        self.removed_learners.extend(edit.leaves.filter(|node| !is_acceptor(*node)));
        self.after(down_us + ASKS_US, Event::Operate);
    }

    /// The next roster, which results from this edit.
    fn next_roster(&self, now: &Roster, edit: &Edit, disk: DiskId) -> Option<Roster> {
        let mut next_roster = Roster { number: now.number + 1, ..now.clone() };
        next_roster.addresses.extend(self.moving.clone());
        if let Some(leaves) = edit.leaves {
            next_roster.addresses.remove(&leaves);
            if let NodeId::Acceptor(id) = leaves {
                next_roster.disks.remove(&id);
            }
        }
        if let Some(joins) = edit.joins {
            next_roster.addresses.insert(joins, self.nodes[self.index_of(joins)].address.clone());
            if let NodeId::Acceptor(id) = joins {
                next_roster.disks.insert(id, disk);
            }
        }
        let acceptors: Vec<AcceptorId> = next_roster.disks.keys().copied().collect();
        next_roster.quorums = match acceptors.len() == now.quorums.count() {
            true => QuorumSystem::flexible(acceptors, now.quorums.phase1(), now.quorums.phase2()).ok()?,
            false => QuorumSystem::majority(acceptors).ok()?,
        };
        Some(next_roster).filter(|next_roster| next_roster.validation_error().is_none())
    }

    /// Goes on with the reconfiguration under way, until it is done.
    pub(crate) fn operate(&mut self) {
        let Some(edit) = self.edit else { return };
        self.after(ASKS_US, Event::Operate);
        let newest = self.ledger.newest().clone();
        let now = &newest.now;
        let mut disk = DiskId(0);
        if let Some(NodeId::Acceptor(id)) = edit.joins {
            let index = self.index_of(id.into());
            let node = &self.nodes[index];
            if node.has_old_disk {
                return;
            }
            let Some(Running::Acceptor(process, _)) = &node.process else { return };
            match process.role.durable().head().formation {
                Formation::Open { disk: own, .. } => disk = own,
                Formation::Empty | Formation::Prepared { .. } | Formation::Earlier(_) => {
                    let cluster = self.plan.first().cluster(FORMATION, &self.plan.cluster.limits);
                    let (disk, rosters) = (DiskId(self.random.disks.bits()), Box::new(newest.in_force()));
                    let step = FormStep::Join { disk, cluster, rosters };
                    return self.say(id.into(), Message::Acceptor(ToAcceptor::Form { request: 0, step }));
                }
            }
        }
        let has_joined = match edit.joins {
            Some(NodeId::Acceptor(id)) => now.disks.get(&id) == Some(&disk),
            Some(other) => now.contains(other),
            None => self.moving.iter().all(|(node, address)| now.addresses.get(node) == Some(address)),
        };
        let has_left = edit.leaves.is_none_or(|leaves| edit.joins == Some(leaves) || !now.contains(leaves));
        if has_joined && has_left {
            if !self.are_members_informed() {
                return;
            }
            self.see(Happening::EditDone);
            self.edit = None;
            self.end_move();
            if let Some(joins) = edit.joins {
                let index = self.index_of(joins);
                self.nodes[index].is_replaced = false;
            }
            return;
        }
        let Some(next_roster) = self.next_roster(now, &edit, disk) else { return };
        for proposer in now.proposers().collect::<Vec<_>>() {
            let request =
                Box::new(ReconfigRequest { next: next_roster.clone(), without: self.silent(&next_roster) });
            self.say(proposer.into(), Message::Proposer(ToProposer::Change { request: 0, wish: request }));
        }
    }

    /// Whether enough acceptors have recorded the members in force. Until then, a new leader may
    /// need the disks of the members before them, so a lost one isn't made up for yet.
    fn are_members_informed(&self) -> bool {
        let now = &self.ledger.newest().now;
        let knows = |id: &AcceptorId| {
            let known = self.ledger.durable(*id).map(|durable| durable.head().rosters.now.number);
            known.is_some_and(|number| number >= now.number)
        };
        let (informed, uninformed): (Vec<AcceptorId>, Vec<AcceptorId>) =
            now.quorums.acceptors().partition(knows);
        let is_up = |id: &AcceptorId| self.nodes[self.index_of((*id).into())].is_up();
        informed.len() >= now.quorums.phase2() && !uninformed.iter().any(is_up)
    }

    /// Acceptors that nobody waits for: they may never come back.
    fn silent(&self, next_roster: &Roster) -> std::collections::BTreeSet<AcceptorId> {
        let is_lost = |id: &AcceptorId| {
            let node = &self.nodes[self.index_of((*id).into())];
            node.gone || node.is_rotten || (!node.is_up() && self.is_calm)
        };
        next_roster.quorums.acceptors().filter(is_lost).collect()
    }

    fn say(&mut self, to: NodeId, message: Message) {
        if !self.is_calm && self.random.network.happens(LOST) {
            return;
        }
        self.put_in(self.index_of(to), Input::Message { from: NodeId::Client(OPERATOR), message, on: None });
    }

    /// A proposer has answered the operator.
    pub(crate) fn on_operator_reply(&mut self, message: &Message) {
        if let Message::Client(ToClient::Change { change: ReconfigReply::UnderWay(_), .. }) = message {
            self.see(Happening::ChangeUnderWay);
        }
    }
}

fn is_acceptor(node: NodeId) -> bool {
    matches!(node, NodeId::Acceptor(_))
}
