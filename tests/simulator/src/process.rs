//! Starts processes from what their disks hold, and ends them.

use synod_acceptor::{Acceptor, Durable, Record, VoteLog};
use synod_process::Process;
use synod_proposer::Proposer;
use synod_protocol::role::{Persist, ProtocolViolation, Role};
use synod_protocol::{AcceptorId, ClusterVersion, NodeId, Rosters};

use crate::coverage::Happening;
use crate::node::{Input, Node, Running, Timer, Votes};
use crate::plan::Us;
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::{Event, World};

/// Bits of the formation.
pub(crate) const FORMATION: u128 = 1;

impl From<ProtocolViolation> for Violation {
    /// All processes here are our own, so a refused message means that one of them is wrong.
    fn from(error: ProtocolViolation) -> Violation {
        Violation { rule: "S7", what: error.to_string() }
    }
}

impl<T: Tracer> World<T> {
    /// A process starts.
    pub(crate) fn start(&mut self, index: usize) -> Check {
        self.nodes[index].incarnation += 1;
        if self.nodes[index].incarnation > 1 {
            self.nodes[index].id = self.next_client(index);
        }
        let id = self.nodes[index].id;
        let incarnation = self.random.nodes.bits();
        let cluster = &self.plan.cluster;
        let process = match id {
            NodeId::Acceptor(id) => {
                let Some((role, votes)) = self.recover(index, id)? else { return Ok(()) };
                Running::Acceptor(self.around(index, role), Box::new(votes))
            }
            NodeId::Proposer(id) => {
                self.ledger.on_proposer_started(id);
                let role = Proposer::new(synod_proposer::Config::new(id, incarnation, cluster));
                Running::Proposer(self.around(index, role))
            }
            NodeId::Learner(id) => {
                let Some(role) = self.recover_learner(index, id, incarnation)? else { return Ok(()) };
                Running::Learner(self.around(index, role))
            }
            NodeId::Client(_) => {
                for caller in 0..self.plan.workload.at_once {
                    let think = self.random.workload.between(0, self.plan.workload.think_us);
                    self.set_timer(index, Timer::Think(caller), think);
                }
                let probe =
                    index == self.index_of(self.node_indexes.probe()) && self.nodes[index].incarnation == 1;
                Running::Client(Box::new(self.new_client(index, probe)))
            }
        };
        self.story.note(self.now, || format!("{id} starts"));
        self.nodes[index].process = Some(process);
        self.put_in(index, Input::Start);
        Ok(())
    }

    /// The process around a role. It knows only what the cluster file says at this moment.
    fn around<R: Role>(&mut self, index: usize, role: R) -> Box<Process<R>> {
        let seed = self.random.nodes.bits().into();
        let mut process =
            Process::new(self.nodes[index].id, self.file.clone(), role, seed, self.clock(index));
        process.network.set_placement(crate::handover::placement(&self.plan), Default::default());
        if self.plan.upgrade_us().is_some_and(|at| at <= self.now) {
            process.network.raise_cluster_version(ClusterVersion::NEWEST);
        }
        Box::new(process)
    }

    /// A server ends itself. That is right only if it was removed, or if its disk went back.
    pub(crate) fn on_halt(&mut self, index: usize, why: &str) -> Check {
        let id = self.nodes[index].id;
        if why.starts_with("M10") && self.is_left_out(index) {
            self.is_removed(index);
        } else if why.starts_with("M10") && self.removed_learners.contains(&id) {
            self.story.note(self.now, || format!("{id} was removed, and ends; it comes back as an observer"));
            self.see(Happening::RemovedLearnerEnds);
            self.end(index, false);
            self.start_later(index, 1_000, 100_000);
        } else if why.contains("S12") && self.nodes[index].went_back {
            self.story.note(self.now, || format!("{id} ends, since its disk went back"));
            self.see(Happening::WentBackEnds);
            self.end(index, false);
            self.give_disk_up(index);
        } else {
            let rule = if why.contains("S12") { "S12" } else { "S7" };
            return Err(Violation { rule, what: format!("{id} ends itself: {why}") });
        }
        Ok(())
    }

    /// How long the disk was busy since the last call.
    pub(crate) fn disk_time(&self, index: usize) -> Us {
        self.nodes[index].disk_time(self.plan.disks.sync_us)
    }

    /// Reads an acceptor's journal. `None` if it can't be read for a reason that the run explains.
    fn recover(&mut self, index: usize, id: AcceptorId) -> Result<Option<(Acceptor, Votes)>, Violation> {
        let fresh = self.nodes[index].disk.is_none();
        let disk = self.nodes[index].disk.get_or_insert_default().clone();
        if fresh {
            self.nodes[index].free_space();
        }
        let config = synod_acceptor::Config::new(id, &self.plan.cluster);
        let files = disk.files().len();
        let opened =
            VoteLog::open(disk.clone(), self.plan.journal.clone(), id, config.limits.digest(), u64::MAX);
        let us = self.disk_time(index);
        self.nodes[index].busy_until = self.now + us;
        self.coverage.add(Happening::TailRewritten, u64::from(!fresh && disk.files().len() > files));
        let (mut vote_log, mut durable) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.not_recovered(index, &error.to_string()).map(|()| None),
        };
        if fresh {
            let records = self.formed(id);
            records.iter().for_each(|record| durable.apply(record));
            let persisted = vote_log.persist(records);
            persisted.map_err(|error| Violation { rule: "disk", what: error.to_string() })?;
        }
        self.ledger.on_recovered(id, &durable, &mut self.coverage)?;
        // A start with the replaced disk says nothing about the corruption of the new one.
        let is_other_disk = self.nodes[index].has_old_disk && self.plan.corrupts_journals();
        if !is_other_disk && std::mem::take(&mut self.nodes[index].is_rotten) {
            self.see(Happening::RotHarmless);
        }
        let mut role = Acceptor::new(config, durable);
        vote_log
            .update_acceptor(&mut role)
            .map_err(|error| Violation { rule: "disk", what: error.to_string() })?;
        Ok(Some((role, vote_log)))
    }

    /// The records that formation wrote to an acceptor's journal.
    fn formed(&self, id: AcceptorId) -> Vec<Record> {
        let (first, limits) = (self.plan.first(), &self.plan.cluster.limits);
        let disk = first.disks[&id];
        let cluster = first.cluster(FORMATION, limits);
        let rosters = Rosters::formed(first);
        let joined = Record::Joined { disk, cluster, limits: limits.digest(), rosters };
        vec![Record::Prepared { formation: FORMATION, disk }, joined]
    }

    /// An acceptor's disk can't be used any more. In half of the cases, it is replaced later.
    fn give_disk_up(&mut self, index: usize) {
        self.nodes[index].gone = true;
        if let NodeId::Acceptor(acceptor) = self.nodes[index].id
            && self.random.disks.happens(500)
        {
            let us = self.random.disks.magnitude(1_000, 1_000_000);
            self.after(us, Event::Replace { acceptor });
        }
    }

    pub(crate) fn not_recovered(&mut self, index: usize, error: &str) -> Check {
        let id = self.nodes[index].id;
        let node = &self.nodes[index];
        let Some(disk) = node.disk.clone() else { return Err(of_folder(node, error)) };
        if node.is_rotten && matches!(id, NodeId::Acceptor(_)) {
            self.story.note(self.now, || format!("{id} refuses its rotten journal: {error}"));
            self.see(Happening::RotRefused);
            self.give_disk_up(index);
            return Ok(());
        }
        if disk.is_off() {
            self.story.note(self.now, || format!("{id} loses power while it recovers"));
            self.see(Happening::InterruptedRecovery);
            self.lose_power(index);
        } else {
            // A small disk keeps space for one restart: a reserve as large as a segment. If the
            // next one comes before learners' next checkpoint, the operator must free some space.
            let largest = |name| {
                let sizes = disk.sizes().into_iter().filter(|(other, _)| other.starts_with(name));
                sizes.map(|(_, size)| size).max()
            };
            let is_used_up = node.disk_bytes.is_some() && largest("reserve") < largest("segment-");
            let explained = node.is_full || node.is_failing || is_used_up;
            check(explained, "I16", || format!("{id} can't read its journal: {error}"))?;
            self.story.note(self.now, || format!("{id} doesn't start: {error}"));
            if is_used_up {
                self.nodes[index].disk_bytes = None;
                self.nodes[index].free_space();
            }
            let full = self.nodes[index].is_full;
            self.see(if full { Happening::FullDiskRecovery } else { Happening::DiskError });
            disk.clear_faults();
            self.nodes[index].is_failing = false;
        }
        self.start_later(index, 1_000, 300_000);
        Ok(())
    }

    /// A process ends by itself because its disk can't be written (S3).
    pub(crate) fn end_by_disk(&mut self, index: usize, error: &str) -> Check {
        let id = self.nodes[index].id;
        let node = &self.nodes[index];
        let Some(disk) = node.disk.clone() else { return Err(of_folder(node, error)) };
        self.story.note(self.now, || format!("{id} ends: {error}"));
        let power = disk.is_off();
        self.end(index, power);
        if power {
            self.see(Happening::PowerLossInWrite);
            self.lose_power(index);
        } else if self.nodes[index].is_full {
            self.see(Happening::FullDisk);
        } else if self.nodes[index].is_rotten && !self.nodes[index].is_failing {
            self.coverage.note_repair(crate::coverage::Repair::Stopped);
        } else {
            check(self.nodes[index].is_failing, "S3", || {
                format!("nothing is wrong with its disk, and {id} ends: {error}")
            })?;
            self.see(Happening::DiskError);
            disk.clear_faults();
            self.nodes[index].is_failing = false;
        }
        self.start_later(index, 1_000, 1_000_000);
        Ok(())
    }

    pub(crate) fn start_later(&mut self, index: usize, min_us: Us, max_us: Us) {
        let us = self.random.nodes.between(min_us, max_us);
        let incarnation = self.nodes[index].incarnation;
        self.after(us, Event::Start { index, incarnation });
    }

    /// A process ends, and its connections with it.
    pub(crate) fn end(&mut self, index: usize, power: bool) {
        self.transfers.ended(self.nodes[index].id);
        self.nodes[index].end();
        self.drop_connections(index, power);
    }

    /// Each unsynced piece of the disk is kept or lost.
    pub(crate) fn lose_power(&mut self, index: usize) {
        let random = &mut self.random.disks;
        let Some(disk) = &self.nodes[index].disk else { return };
        // Sometimes all pieces or none are lost; otherwise each is drawn by itself.
        let kept = *random.pick(&[0, 1000, 500, 900, 100]);
        let loss = disk.power_loss(|| random.happens(kept));
        self.coverage.add(Happening::PieceKept, loss.sectors_kept + loss.moves_kept);
        self.coverage.add(Happening::PieceLost, loss.sectors_lost + loss.moves_lost);
        self.coverage.add(Happening::TornWrite, loss.torn_writes);
        self.see(Happening::PowerLoss);
    }

    /// Now and then, checks that everything sent would be there if the power went off now (I4,
    /// without a crash), and sometimes that reading the journal twice gives the same result (I16).
    pub(crate) fn audit(&mut self, index: usize, id: AcceptorId) -> Check {
        if self.nodes[index].is_rotten {
            return Ok(());
        }
        let every = self.plan.disks.audit_every;
        let Some(disk) = self.nodes[index].disk.as_ref().filter(|_| self.random.disks.between(1, every) == 1)
        else {
            return Ok(());
        };
        let random = &mut self.random.disks;
        let kept = *random.pick(&[0, 0, 500]);
        let copy = disk.after_power_loss(|| random.happens(kept));
        self.see(Happening::Audit);
        let limits = self.plan.cluster.limits.digest();
        let read = || -> Result<Durable, Violation> {
            let opened = VoteLog::open(copy.clone(), self.plan.journal.clone(), id, limits, u64::MAX);
            let (_, durable) = opened.map_err(|error| Violation {
                rule: "I16",
                what: format!("if the power went here, {id} couldn't read its journal: {error}"),
            })?;
            Ok(durable)
        };
        let first = read()?;
        if kept > 0 {
            let second = read()?;
            check(first == second, "I16", || {
                format!("{id} recovers once to {first:?}, and again to {second:?}")
            })?;
        }
        self.ledger.on_audited(id, &first)
    }
}

/// No fault is planted in a real directory, so an engine that fails there is wrong.
fn of_folder(node: &Node, error: &str) -> Violation {
    let error = node.folder.as_ref().map_or(error.to_string(), |folder| folder.unnamed(&error));
    Violation { rule: "I16", what: format!("{} can't use its directory: {error}", node.id) }
}
