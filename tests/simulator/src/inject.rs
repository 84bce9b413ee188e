//! Carries out the planned faults.

use std::time::Duration;

use synod_journal::memory::Fault as DiskFault;
use synod_protocol::{AcceptorId, NodeId};

use crate::coverage::Happening;
use crate::fault::{Blow, Fault, Shape};
use crate::node::{Running, Timer};
use crate::plan::Us;
use crate::story::Tracer;
use crate::violation::{Check, Violation};
use crate::world::{Event, World};

impl<T: Tracer> World<T> {
    pub(crate) fn inject(&mut self, fault: Fault) -> Check {
        self.story.note(self.now, || fault.to_string());
        match fault {
            Fault::Crash { nodes, power, down_us, interrupted } => {
                if nodes.len() == self.plan.servers().count() {
                    self.see(Happening::AllCrash);
                }
                nodes.into_iter().for_each(|node| self.crash(node, power, down_us, interrupted));
            }
            Fault::Stop { node, down_us } => return self.stop(node, down_us),
            Fault::PowerLoss { node, operations, .. } => self.plant(node, operations, DiskFault::PowerLoss),
            Fault::DiskError { node, operations, .. } => self.plant(node, operations, DiskFault::Fails),
            Fault::FullDisk { node, us } => self.fill_disk(node, us),
            Fault::SlowDisk { node, factor, us } => {
                let index = self.index_of(node);
                self.nodes[index].slowness = factor;
                self.after(us, Event::Speed { index });
                self.see(Happening::SlowDisk);
            }
            Fault::Rot { node, place: bit } => return self.rot(node, bit),
            Fault::ReplaceDisk { acceptor, down_us, back_us } => {
                self.replace_disk(acceptor, down_us, back_us)
            }
            Fault::RestoreDisk { acceptor } => self.copy_disk(acceptor),
            Fault::ChangeMembers { choice } => self.change_members(choice),
            Fault::WipeDisk { learner, down_us } => {
                self.see(Happening::StoreLost);
                self.wipe_disk(learner, down_us);
                return self.ledger.has_holder(&mut self.coverage);
            }
            Fault::CutShort { is_sender, chunks, down_us } => {
                self.transfers.cut_short(is_sender, chunks, down_us)
            }
            Fault::Join { observer } => {
                let index = self.index_of(observer.into());
                let incarnation = self.nodes[index].incarnation;
                self.after(0, Event::Start { index, incarnation });
            }
            Fault::Cut { shape, pairs, us } => self.cut(shape, &pairs, us),
            Fault::Depose { blow, us } => return self.depose(blow, us),
            Fault::Ambush(ambush) => self.ambushes.push(ambush),
            Fault::Shift(shift) => self.shift(shift),
            Fault::Reset { one, other } => self.reset(self.index_of(one), self.index_of(other)),
            Fault::RestartAll { addresses, down_us } => return self.restart_all(addresses, down_us),
            Fault::Move { node } => self.begin_move(node),
            Fault::Certificate { node, us } => self.replace_certificate(node, us),
            Fault::Namesake { node } => self.call_as(node),
            Fault::ReadError { node } => self.nodes[self.node_indexes.index_of(node)].fails_to_read = true,
            Fault::CheckpointUnread { node, reads } => {
                self.nodes[self.node_indexes.index_of(node)].failing_reads.push(reads)
            }
            Fault::Pause { node, us } => self.pause(node, us),
            Fault::Drift { node, per_mille } => {
                let (index, now) = (self.index_of(node), self.now);
                self.nodes[index].clock.set_rate(now, per_mille);
                self.see(Happening::Drift);
            }
        }
        Ok(())
    }

    fn pause(&mut self, node: NodeId, us: Us) {
        let index = self.index_of(node);
        if self.nodes[index].is_up() {
            // All faults end together. What waits for the end of a pause is already under way.
            self.nodes[index].paused_until = (self.now + us).min(self.plan.faulty_us);
            self.see(Happening::Pause);
        }
    }

    fn depose(&mut self, blow: Blow, us: Us) -> Check {
        let Some(leader) = self.ballots.last().map(|ballot| NodeId::Proposer(ballot.proposer)) else {
            return Ok(());
        };
        self.see(Happening::Deposed);
        let spared = match blow {
            Blow::Crash => {
                self.crash(leader, false, us, None);
                return Ok(());
            }
            Blow::Pause => {
                self.pause(leader, us);
                return Ok(());
            }
            Blow::Unheard(spared) | Blow::Deaf(spared) => spared,
        };
        let mut acceptors: Vec<AcceptorId> = self.plan.cluster.quorums.acceptors().collect();
        self.random.network.shuffle(&mut acceptors);
        let leader = self.index_of(leader);
        let cut = |acceptor: &AcceptorId| match blow {
            Blow::Deaf(_) => (self.index_of((*acceptor).into()), leader),
            Blow::Crash | Blow::Pause | Blow::Unheard(_) => (leader, self.index_of((*acceptor).into())),
        };
        let pairs: Vec<(usize, usize)> = acceptors.iter().skip(spared).map(cut).collect();
        self.network.cut(&pairs, true);
        self.after(us, Event::Heal(pairs));
        Ok(())
    }

    pub(crate) fn crash(&mut self, node: NodeId, power: bool, down_us: Us, interrupted: Option<u64>) {
        let index = self.index_of(node);
        if self.is_calm || !self.nodes[index].is_up() {
            return;
        }
        self.end(index, power);
        self.see(match node {
            NodeId::Acceptor(_) => Happening::AcceptorCrash,
            NodeId::Proposer(_) => Happening::ProposerCrash,
            NodeId::Learner(_) => Happening::LearnerCrash,
            NodeId::Client(_) => Happening::ClientCrash,
        });
        if power && self.nodes[index].disk.is_some() {
            self.lose_power(index);
            if let Some(operations) = interrupted {
                self.nodes[index].disk.iter().for_each(|disk| disk.plant(operations, DiskFault::PowerLoss));
            }
        }
        self.start_later(index, down_us, down_us);
    }

    /// Stops a process as its operator does: an acceptor seals its journal, and a client ends its
    /// session first.
    pub(crate) fn stop(&mut self, node: NodeId, down_us: Us) -> Check {
        let index = self.index_of(node);
        let local = Duration::from_micros(self.nodes[index].clock.local(self.now));
        match &mut self.nodes[index].process {
            Some(Running::Client(client)) => {
                client.leave(local + Duration::from_micros(self.plan.workload.deadline_us.1));
                self.set_timer(index, Timer::Alarm, 0);
                return Ok(());
            }
            Some(Running::Acceptor(_, votes)) => {
                if votes.seal().is_err() {
                    return self.end_sealing(index);
                }
            }
            Some(Running::Proposer(_) | Running::Learner(_)) => {}
            None => return Ok(()),
        }
        self.see(Happening::Stopped);
        self.end(index, false);
        self.start_later(index, down_us, down_us);
        Ok(())
    }

    fn plant(&mut self, node: NodeId, operations: u64, fault: DiskFault) {
        let index = self.index_of(node);
        if let Some(disk) = &self.nodes[index].disk {
            disk.plant(operations, fault);
            self.nodes[index].is_failing = true;
        }
    }

    /// Leaves a little free space on a node's disk, and then none.
    fn fill_disk(&mut self, node: NodeId, us: Us) {
        let index = self.index_of(node);
        let spare = self.random.disks.magnitude(1, 20_000);
        if let Some(disk) = &self.nodes[index].disk {
            let used: u64 = disk.sizes().iter().map(|(_, bytes)| bytes).sum();
            let max = self.nodes[index].disk_bytes.unwrap_or(u64::MAX);
            disk.limit(Some(max.min(used + spare)));
            self.nodes[index].is_full = true;
        }
        self.after(us, Event::FreeSpace { index });
    }

    /// Stops a process cleanly, so that an acceptor's journal is all sealed, and flips a bit on its
    /// disk.
    fn rot(&mut self, node: NodeId, bit: u64) -> Check {
        let index = self.index_of(node);
        let Some(disk) = self.nodes[index].disk.clone() else { return Ok(()) };
        let is_bearable = self.lost_disks() < self.spare_disks();
        match &mut self.nodes[index].process {
            Some(Running::Acceptor(..)) if !is_bearable => return Ok(()),
            Some(Running::Acceptor(_, votes)) => {
                if votes.seal().is_err() {
                    // A planted fault struck first. The process ends without sealing, so a flipped
                    // bit would prove nothing.
                    return self.end_sealing(index);
                }
            }
            Some(Running::Learner(_)) => {}
            Some(Running::Proposer(_) | Running::Client(_)) | None => return Ok(()),
        }
        self.end(index, false);
        let mut bit = bit % disk.sizes().iter().map(|(_, bytes)| bytes * 8).sum::<u64>().max(1);
        for (name, bytes) in disk.sizes() {
            if bit < bytes * 8 {
                disk.flip_bit(&name, bit);
                break;
            }
            bit -= bytes * 8;
        }
        self.nodes[index].is_rotten = true;
        let node = &self.nodes[index];
        let incarnation = node.incarnation;
        self.after(1_000, Event::Start { index, incarnation });
        Ok(())
    }

    fn end_sealing(&mut self, index: usize) -> Result<(), Violation> {
        let power = self.nodes[index].disk.as_ref().is_some_and(|disk| disk.is_off());
        self.end(index, power);
        if power {
            self.lose_power(index);
        }
        self.start_later(index, 1_000, 100_000);
        Ok(())
    }

    fn cut(&mut self, shape: Shape, pairs: &[(NodeId, NodeId)], us: Us) {
        self.see(match shape {
            Shape::Full => Happening::PartitionFull,
            Shape::Minority => Happening::PartitionMinority,
            Shape::OneWay => Happening::PartitionOneWay,
            Shape::Bridge => Happening::PartitionBridge,
            Shape::Ring => Happening::PartitionRing,
            Shape::Chained => Happening::PartitionChained,
            Shape::Pair => Happening::PartitionPair,
        });
        let pairs: Vec<(usize, usize)> =
            pairs.iter().map(|(from, to)| (self.index_of(*from), self.index_of(*to))).collect();
        self.network.cut(&pairs, true);
        self.after(us, Event::Heal(pairs));
    }
}
