//! A simulated learner with its disk: its recovery, and the checkpoints that the daemon would write
//! on a thread of its own.
//!
//! The learner and its engine are those that ship. The thread's work is done in the engine's steps,
//! with virtual time in between. The learner gets the outcome after a batch, as in the daemon. A
//! crash may end both between any two steps. The ledger checks every state that is recovered or
//! installed (I10), and that everything called synced would survive a crash (S11), of a disk in
//! memory also a power loss.

mod engines;

use synod_engine::CheckpointStep;
use synod_journal::io_errors::ErrorClass;
use synod_journal::memory::{Fault, MemoryDisk, Operation};
use synod_learner::{Config, Timer};
use synod_process::{Batch, Process};
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::ToLearner;
use synod_protocol::role::{self, Never, ProtocolViolation, Role};
use synod_protocol::{ClusterVersion, Control, LearnerId, NodeId, Rosters, Slot};

use crate::coverage::Happening;
use crate::event_loop::GoesOn;
use crate::folder::Folder;
use crate::node::{Input, Running};
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::{Event, World};
pub(crate) use engines::StoredLearner;
use engines::{Opened, open_files, open_folder};

/// After one in this many steps of a checkpoint, the world checks what a crash would leave.
const AUDIT_EVERY: u64 = 4;

/// A learner with its checkpoints.
pub(crate) struct Learner {
    pub(crate) stored: Box<dyn StoredLearner>,
    thread: Thread,
    /// The applied slot, when the state was last inspected.
    applied: Slot,
    /// Number of installed states that were compared.
    compared_installs: u64,
    /// Whether tombstones awaited collection when the state was last inspected.
    has_tombstones: bool,
}

/// What the thread that writes checkpoints is doing.
enum Thread {
    Idle,
    /// It has a checkpoint, and may not have begun.
    Writing,
    /// A checkpoint has ended, and the learner doesn't know yet: its slot, or `None` if the disk
    /// was full.
    Done(Option<Slot>),
}

impl Learner {
    /// Passes the outcome of a checkpoint to the learner, and begins another if one is due, as the
    /// daemon does after each batch. True if one was begun.
    fn after_batch(&mut self, makes_checkpoints: bool) -> Result<bool, String> {
        if let Thread::Done(synced) = self.thread {
            self.thread = Thread::Idle;
            self.stored.on_checkpoint(synced);
        }
        let begins = self.stored.after_batch(makes_checkpoints)?;
        if begins {
            self.thread = Thread::Writing;
        }
        Ok(begins)
    }
}

/// Hands these calls on to the learner's own role.
macro_rules! hand_on {
    ($($name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)+) => {$(
        fn $name(&mut self, $($argument: $type,)* batch: &mut Batch<Self>) $(-> $result)? {
            self.stored.role().$name($($argument,)* batch)
        }
    )+};
}

impl Role for Learner {
    type Message = ToLearner;
    type Record = Never;
    type Timer = Timer;

    hand_on! {
        on_start();
        on_message(from: NodeId, message: ToLearner) -> Result<(), ProtocolViolation>;
        on_rosters(rosters: &Rosters);
        on_timer(timer: Timer);
        on_control(from: NodeId, control: Control) -> Result<(), ProtocolViolation>;
        on_link(peer: NodeId, up: bool);
        end_of_batch();
    }
    fn on_event(&mut self, event: role::Event<'_>, batch: &mut Batch<Self>) {
        // All simulated clients share one address, and would count as one caller.
        if !matches!(event, role::Event::Client(..)) {
            self.stored.role().on_event(event, batch);
        }
    }
    fn cluster_version(&self) -> Option<ClusterVersion> {
        self.stored.as_role().cluster_version()
    }
    fn rosters(&self) -> &Rosters {
        self.stored.as_role().rosters()
    }
    fn positions(&self) -> Option<&DiskPositions> {
        self.stored.as_role().positions()
    }
}

impl<T: Tracer> World<T> {
    /// Opens a learner's store: what lies in `folder`, if it has one, or else on `disk`.
    fn open_store(
        &self,
        disk: Option<MemoryDisk>,
        folder: Option<&Folder>,
        config: Config,
    ) -> Result<Opened, String> {
        let stores = &self.plan.stores;
        match folder {
            Some(folder) => open_folder(folder, config, stores.bounds),
            None => Ok(open_files(disk.unwrap_or_default(), config, stores.chunk_bytes)?),
        }
    }

    /// Opens a learner's store as its daemon does: again after a read that failed.
    fn open_patiently(&mut self, index: usize, config: Config) -> Result<Opened, String> {
        let disk = self.nodes[index].disk.clone();
        while let Some(disk) = disk.as_ref().filter(|disk| disk.planted() == 0 && !disk.is_off())
            && let Some(reads) = self.nodes[index].failing_reads.pop()
        {
            disk.plant_on(Operation::Read, reads, Fault::Fails);
            let opened = open_files(disk.clone(), config.clone(), self.plan.stores.chunk_bytes);
            disk.clear_faults();
            match opened {
                Err(error) if error.meaning == ErrorClass::Passing => {
                    self.story.note(self.now, || format!("{} tries again: {error}", config.id));
                    self.see(Happening::CheckpointUnread);
                }
                opened => return Ok(opened?),
            }
        }
        self.open_store(disk, self.nodes[index].folder.as_ref(), config)
    }

    /// Reads a learner's checkpoints. `None` if they can't be read for a reason that the run
    /// explains.
    pub(crate) fn recover_learner(
        &mut self,
        index: usize,
        id: LearnerId,
        incarnation: u64,
    ) -> Result<Option<Learner>, Violation> {
        let node = &mut self.nodes[index];
        if self.plan.stores.on_disk == Some(id) {
            node.folder.get_or_insert_with(|| Folder::new(format!("{}-{id}", self.plan.seed)));
        } else {
            node.disk.get_or_insert_default();
        }
        let config = Config::new(id, incarnation, &self.plan.cluster);
        let is_observer = self.plan.cluster.is_observer(id);
        let opened = self.open_patiently(index, config);
        let us = self.disk_time(index);
        self.nodes[index].busy_until = self.now + us;
        let Opened { mut learner, is_found, set_aside } = match opened {
            Ok(opened) => opened,
            Err(error) => return self.not_recovered(index, &error).map(|()| None),
        };
        let is_rotten = std::mem::take(&mut self.nodes[index].is_rotten);
        check(set_aside.is_empty() || is_rotten, "I12", || {
            format!("{id} can't use what it has written: {set_aside:?}")
        })?;
        let files = self.nodes[index].disk.as_ref().map(MemoryDisk::files).unwrap_or_default();
        let removed = set_aside.iter().find(|aside| !files.contains(&aside.renamed));
        check(removed.is_none(), "I12", || {
            format!("{id} has removed what it can't use, and says that it set it aside: {removed:?}")
        })?;
        if is_rotten {
            self.see(if set_aside.is_empty() { Happening::RotHarmless } else { Happening::StoreRotFound });
        }
        let state = learner.state()?;
        self.coverage.add(Happening::StoreRecovered, u64::from(is_found));
        self.coverage
            .add(Happening::TreeRecovered, u64::from(is_found && self.nodes[index].folder.is_some()));
        self.coverage.add(Happening::OlderCheckpoint, u64::from(is_found && !set_aside.is_empty()));
        self.story.note(self.now, || format!("{id} recovers slot {}", state.applied()));
        self.ledger.on_store_recovered(id, &state, is_rotten)?;
        self.coverage.add(Happening::ObserverJoined, u64::from(is_observer && !self.is_calm));
        self.open_history(index, &mut *learner)?;
        Ok(Some(Learner {
            applied: learner.applied(),
            stored: learner,
            thread: Thread::Idle,
            compared_installs: 0,
            has_tombstones: false,
        }))
    }

    fn on_swept(&mut self, id: LearnerId) {
        let has = |seen| self.coverage.count(seen) > 0;
        let has_all = self.histories.has_archive
            && has(Happening::CallersReported)
            && (has(Happening::Moved) || has(Happening::AllMoved));
        self.see(Happening::Swept);
        self.coverage.add(Happening::SweptOnDisk, u64::from(self.plan.stores.on_disk == Some(id)));
        self.coverage.add(Happening::SweptWithAll, u64::from(has_all));
    }

    fn on_installed(&mut self, index: usize) {
        let error = self.transfers.installed(self.nodes[index].id);
        if self.is_calm {
            return;
        }
        self.see(Happening::SnapshotInstalled);
        self.coverage.add(Happening::SnapshotSenderCrashed, u64::from(error.sender_crashed));
        self.coverage.add(Happening::ReceiverCrashed, u64::from(error.receiver_crashed));
    }

    /// A learner handles what has arrived.
    pub(crate) fn step_learner(
        &mut self,
        index: usize,
        process: &mut Process<Learner>,
        inputs: &mut Vec<Input>,
    ) -> GoesOn {
        if !self.step_in_parts(index, process, inputs, Self::inspect_state, |_, _, _| Ok(()))? {
            return Ok(false);
        }
        // Without checkpoints, not even installed states are written: floors would rest on learners
        // that the plan may lose.
        let begins = process.role.after_batch(self.plan.stores.checkpoints);
        self.write_history(index, &*process.role.stored, begins == Ok(true))?;
        match begins {
            Ok(true) => self.step_later(index, 0),
            Ok(false) => {}
            Err(error) => return self.end_by_disk(index, &error).map(|()| false),
        }
        Ok(true)
    }

    /// Checks a learner's state after a step.
    fn inspect_state(&mut self, index: usize, role: &mut Learner) -> Check {
        let NodeId::Learner(id) = self.nodes[index].id else { return Ok(()) };
        let learner = &role.stored;
        let applied = learner.applied();
        let before = std::mem::replace(&mut role.applied, applied);
        check(applied >= before, "S7", || {
            format!("{id} had applied slot {before}, and goes back to {applied}")
        })?;
        self.ledger.on_applied(id, applied, learner.chain())?;
        let swept = std::mem::replace(&mut role.has_tombstones, !learner.has_no_tombstones());
        if !role.has_tombstones && (swept || role.compared_installs < learner.installed()) {
            self.ledger.is_state(id, &learner.state()?)?;
        }
        if swept && role.has_tombstones {
            self.coverage.add(Happening::AppliedInCollection, applied.0 - before.0);
        } else if swept {
            self.on_swept(id);
        }
        if role.compared_installs < learner.installed() {
            role.compared_installs = learner.installed();
            self.ledger.on_installed(id);
            self.histories.on_installed(index, applied);
            self.on_installed(index);
        }
        Ok(())
    }

    /// The thread goes on after the disk's time for its last step, and a pause of its own.
    fn step_later(&mut self, index: usize, disk_us: u64) {
        let (min, max) = self.plan.stores.step_us;
        let us = disk_us + self.random.stores.between(min, max);
        let incarnation = self.nodes[index].incarnation;
        self.after(us, Event::Checkpoint { index, incarnation });
    }

    /// A learner's checkpoint thread does one step.
    pub(crate) fn on_checkpoint_step(&mut self, index: usize, incarnation: u64) -> Check {
        let node = &mut self.nodes[index];
        if node.incarnation != incarnation {
            return Ok(());
        }
        if self.now < node.paused_until {
            let us = node.paused_until - self.now;
            self.after(us, Event::Checkpoint { index, incarnation });
            return Ok(());
        }
        let NodeId::Learner(id) = node.id else { return Ok(()) };
        let Some(Running::Learner(mut process)) = node.process.take() else { return Ok(()) };
        let stepped = process.role.stored.step();
        let us = self.disk_time(index);
        match stepped {
            Ok(CheckpointStep::Wrote(_)) => self.step_later(index, us),
            Ok(CheckpointStep::Over(Some(slot))) => {
                self.story.note(self.now, || format!("{id} has synced a checkpoint of slot {slot}"));
                self.story.persisted(self.now, id.into(), &slot);
                self.see(Happening::Checkpoint);
                let files = self.nodes[index].disk.as_ref().map(MemoryDisk::files).unwrap_or_default();
                let parts = files.iter().filter(|name| name.starts_with("checkpoint-")).count();
                self.coverage.add(Happening::CheckpointOfChanges, u64::from(parts > 1));
                self.ledger.on_synced(id, slot);
                process.role.thread = Thread::Done(Some(slot));
            }
            Ok(CheckpointStep::Over(None)) => {
                self.story.note(self.now, || format!("{id} has no space for a checkpoint"));
                self.see(Happening::StoreFull);
                process.role.thread = Thread::Done(None);
            }
            Err(error) => return self.end_by_disk(index, &error),
        }
        self.nodes[index].process = Some(Running::Learner(process));
        self.audit_store(index, id)
    }

    /// Now and then, checks that a crash would leave a correct state, as new as what is called
    /// synced; and that reading it twice gives the same result (I16). A disk in memory loses power
    /// too.
    fn audit_store(&mut self, index: usize, id: LearnerId) -> Check {
        if self.random.stores.between(1, AUDIT_EVERY) != 1 {
            return Ok(());
        }
        let random = &mut self.random.stores;
        let kept = *random.pick(&[0, 0, 500, 1_000]);
        let node = &self.nodes[index];
        let disk = node.disk.as_ref().map(|disk| disk.after_power_loss(|| random.happens(kept)));
        let folder = node.folder.as_ref().map(Folder::copy);
        self.see(Happening::StoreAudit);
        for _ in 0..2 {
            let config = Config::new(id, 0, &self.plan.cluster);
            let opened = self.open_store(disk.clone(), folder.as_ref(), config);
            let Opened { learner, set_aside, .. } = opened.map_err(|error| Violation {
                rule: "I16",
                what: format!("after a crash here, {id} couldn't read its checkpoints: {error}"),
            })?;
            check(set_aside.is_empty(), "I12", || {
                format!("after a crash here, {id} couldn't use: {set_aside:?}")
            })?;
            self.ledger.on_store_audited(id, &learner.state()?)?;
        }
        Ok(())
    }

    /// A learner's disk is lost, and replaced by an empty one.
    pub(crate) fn wipe_disk(&mut self, learner: LearnerId, down_us: u64) {
        let index = self.index_of(learner.into());
        if self.nodes[index].gone {
            return;
        }
        self.end(index, false);
        let node = &mut self.nodes[index];
        (node.disk, node.folder) = (None, None);
        (node.is_full, node.is_failing, node.is_rotten) = (false, false, false);
        self.histories.lose(index);
        self.ledger.on_store_lost(learner);
        self.start_later(index, down_us, down_us);
    }
}
