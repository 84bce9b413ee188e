//! The `Learner` type, which holds all subsystems. This file also has the methods that the daemon
//! or the simulator calls between batches of events, for example to get the next checkpoint that
//! must be written. The events themselves are handled in `lib.rs`.

use std::sync::Arc;

use synod_protocol::command::BatchVersion;
use synod_protocol::message::{LearnerStatus, StreamMode, Subscribe};
use synod_protocol::{ClientId, ClusterId, ClusterVersion, LearnerId, Slot};
use synod_store::history::{History, HistoryStore, ResumeState};
use synod_store::{MemoryStorage, StateMachine, Storage};

use crate::admission::Admission;
use crate::apply::Stall;
use crate::checkpoint::{Checkpoint, Checkpoints};
use crate::config::Config;
use crate::divergence::DivergenceDetector;
use crate::history::{LocalHistory, Readiness};
use crate::lease_expiry::LeaseExpiry;
use crate::outbox::Outbox;
use crate::quiescence::Repeats;
use crate::range_delete::TombstoneCollector;
use crate::read::{QuorumReads, RangeQueries};
use crate::replication::{Demand, Relay, Replication};
use crate::restart::Restart;
use crate::session::{Forwarder, SessionExpiry, Sessions};
use crate::snapshot::{SnapshotReceiver, SnapshotSender, StoreRepair};
use crate::state::State;
use crate::watch::Watches;

/// A learner on top of a storage engine. Each subsystem owns its state, and borrows the other
/// subsystems that it needs for the duration of one event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Learner<S: Storage = MemoryStorage> {
    pub(crate) state: State<S>,

    // Keeping the replicated state up to date, durable and correct.
    pub(crate) replication: Replication,
    pub(crate) relay: Relay,
    pub(crate) demand: Demand,
    pub(crate) subscriptions: Repeats<Subscribe>,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) snapshot_sender: SnapshotSender<S>,
    pub(crate) snapshot_receiver: SnapshotReceiver<S>,
    pub(crate) store_repair: StoreRepair,
    pub(crate) divergence: DivergenceDetector,
    pub(crate) history: LocalHistory,
    pub(crate) tombstones: TombstoneCollector,

    // Serving clients.
    pub(crate) admission: Admission,
    pub(crate) sessions: Sessions,
    pub(crate) quorum_reads: QuorumReads,
    pub(crate) range_queries: RangeQueries<S>,
    pub(crate) watches: Watches,
    pub(crate) outbox: Outbox,

    // Proposing to the leader.
    pub(crate) forwarder: Forwarder,
    pub(crate) session_expiry: SessionExpiry,
    pub(crate) lease_expiry: LeaseExpiry,
}

impl<S: Storage> Learner<S> {
    /// Creates a learner that has applied nothing. `storage` must be empty.
    pub fn new(config: Config, storage: S) -> Learner<S> {
        let machine = StateMachine::new(config.limits, storage);
        Learner::recovered(config, machine, None)
    }

    /// Creates a learner that continues from a durable checkpoint, which was written in `cluster`.
    pub fn recovered(config: Config, machine: StateMachine<S>, cluster: Option<ClusterId>) -> Learner<S> {
        let (tuning, applied) = (&config.tuning, machine.applied());
        Learner {
            replication: Replication::new(applied, tuning),
            relay: Relay::default(),
            demand: Demand::new(tuning),
            subscriptions: Repeats::new(),
            checkpoints: Checkpoints::new(applied),
            snapshot_sender: SnapshotSender::default(),
            snapshot_receiver: SnapshotReceiver::new(),
            store_repair: StoreRepair::default(),
            divergence: DivergenceDetector::new(applied, machine.state_hash()),
            history: LocalHistory::new(&machine, tuning.history_bytes),
            tombstones: TombstoneCollector::default(),
            admission: Admission::new(tuning),
            sessions: Sessions::new(&config),
            quorum_reads: QuorumReads::new(config.life, tuning.waiting_reads),
            range_queries: RangeQueries::default(),
            watches: Watches::default(),
            outbox: Outbox::new(tuning.peer_queue_bytes / 2),
            forwarder: Forwarder::new(config.life),
            session_expiry: SessionExpiry::default(),
            lease_expiry: LeaseExpiry::default(),
            state: State::new(config, machine, cluster),
        }
    }

    /// The replicated state at the applied slot.
    pub fn machine(&self) -> &StateMachine<S> {
        &self.state.machine
    }

    /// The MVCC history: the latest changes.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Keeps the history in this on-disk store. `resume` describes the position at which the stored
    /// history ends. Call this before the learner starts.
    pub fn keep_history_on(&mut self, store: Arc<dyn HistoryStore>, resume: ResumeState) {
        self.history.attach_store(store, resume);
    }

    /// Lets this learner fetch missing history from its peers, and serve its own history to them.
    /// Call this after [`Learner::keep_history_on`].
    pub(crate) fn enable_backfill(&mut self) {
        self.history.enable_backfill(&mut self.state);
    }

    /// Whether a backfill, which fetches older history from peers, may begin. It must wait until
    /// the keys themselves have been fetched and saved, because they have priority on the network
    /// and the disk.
    pub(crate) fn readiness_for_backfill(&self) -> Readiness {
        let applied = self.state.machine.applied();
        let transfer = self.snapshot_receiver.status();
        let is_unsaved = self.checkpoints.is_unsaved();
        if transfer.is_some() || applied == Slot::ZERO {
            Readiness::Fetching(transfer.map_or(0, |transfer| transfer.bytes))
        } else if is_unsaved && (self.checkpoints.is_disk_full() || self.state.suspects_divergence) {
            // The backfill waits for a checkpoint that can't be written. Report the synced slot,
            // which stays the same, so that the backfill counts as stalled even though slots are
            // applied.
            Readiness::Behind(self.checkpoints.synced())
        } else if is_unsaved && self.checkpoints.is_writing() {
            Readiness::Saving
        } else if is_unsaved || self.snapshot_receiver.is_joining() {
            Readiness::Behind(applied)
        } else {
            Readiness::Ready
        }
    }

    /// The slot above which acceptors must keep the log for peers. There is none while the
    /// acceptors are full: a slow transfer must not stop the cluster, even if it then has to start
    /// over.
    pub(crate) fn pinned(&self) -> Option<Slot> {
        self.snapshot_sender.pinned().filter(|_| !self.checkpoints.acceptors_are_full())
    }

    /// Asks a proposer for its stream, and reports what log truncation depends on (S11).
    pub(crate) fn subscription(&self) -> Subscribe {
        let (state, log) = (&self.state, self.replication.log());
        // An older leader raises the version to whatever all learners allow, so they allow no more
        // than 2.
        let version = state.version.map(|version| BatchVersion::from(version).min(BatchVersion::V2));
        // A synced state counts (S11) only if it is right (S7), and its files are intact.
        let is_unfit = state.suspects_divergence || state.corruption.is_some();
        Subscribe {
            next: log.next(),
            synced: if is_unfit { Slot::ZERO } else { self.checkpoints.released() },
            pinned: self.pinned(),
            wants: if log.is_far_behind() { StreamMode::Nothing } else { self.demand.stream_mode() },
            known: state.rosters.version(),
            rules: state.machine.max_applicable_version().min(version.unwrap_or(BatchVersion::V2)),
            is_full: self.checkpoints.blocks_writes(state.machine.storage()),
            used: version.unwrap_or_default(),
        }
    }

    /// Passes in what the learner recorded before its restart, and enables periodic checkpoints.
    /// Call this before the learner starts.
    pub fn resume(&mut self, restart: Restart) {
        self.checkpoints.enable_timer(&self.state.config.tuning);
        self.state.remembered = restart.members;
        if !restart.was_clean {
            self.quorum_reads.await_catch_up();
        }
    }

    /// Whether a restart would lose nothing that clients have seen. The last checkpoint must hold
    /// every applied slot. The learner must also have caught up since its last crash, because
    /// clients may have seen later slots before that crash.
    pub fn is_saved(&self) -> bool {
        self.quorum_reads.is_caught_up() && self.checkpoints.synced() == self.state.machine.applied()
    }

    /// The cluster to which this learner's state belongs, once it is known.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state.cluster
    }

    /// The status of this learner, as `synod status` shows it.
    pub fn status(&self) -> LearnerStatus {
        let machine = &self.state.machine;
        LearnerStatus {
            applied: machine.applied(),
            known: self.replication.log().known(),
            chain: machine.state_hash(),
            keys: machine.storage().len(),
            bytes: machine.storage().bytes(),
            sessions: machine.session_count(),
            waiting_reads: self.quorum_reads.len(),
            leader: self.state.leader,
            synced: self.checkpoints.synced(),
            engine: self.state.config.engine.into(),
            full: self.checkpoints.is_disk_full() || self.snapshot_receiver.is_disk_full(),
            in_doubt: self.state.suspects_divergence,
            transfer: self.snapshot_receiver.status(),
            serving: self.snapshot_sender.slot(),
            total: machine.authorizer().quota_usage(),
        }
    }

    /// Why this learner applies no slots at the moment, if it is stalled.
    pub fn stall(&self) -> Option<Stall> {
        Stall::find(&self.state, &self.replication, &self.tombstones, &self.history)
    }

    /// The next checkpoint to make durable, if one is due. Call [`Learner::on_checkpoint`] with the
    /// result.
    pub fn next_checkpoint(&mut self) -> Option<Checkpoint<S::Snapshot>> {
        let checkpoint = self.checkpoints.begin_if_due(&mut self.state)?;
        self.history.on_checkpoint(checkpoint.image.state_hash());
        Some(checkpoint)
    }

    /// Begins a checkpoint even if none is due, such as the last one before the process exits.
    /// Returns `None` if there is nothing to save, or if no checkpoint can begin at the moment.
    pub(crate) fn last_checkpoint(&mut self) -> Option<Checkpoint<S::Snapshot>> {
        let checkpoint = self.checkpoints.begin(&mut self.state)?;
        self.history.on_checkpoint(checkpoint.image.state_hash());
        Some(checkpoint)
    }

    /// Whether a checkpoint is being made durable.
    pub(crate) fn is_writing_checkpoint(&self) -> bool {
        self.checkpoints.is_writing()
    }

    /// Makes a new learner pause its download of the state only while clients are writing, so that
    /// it joins a quiet cluster at full speed.
    pub(crate) fn join_by_load(&mut self) {
        self.snapshot_receiver.follow_load();
    }

    /// The rate limit of the checkpoint that is being written, in bytes per second.
    pub(crate) fn checkpoint_bytes_per_s(&self) -> u64 {
        self.checkpoints.bytes_per_s(&self.state)
    }

    /// Reports that the checkpoint is durable up to `synced`. `None` means that the disk was full.
    pub fn on_checkpoint(&mut self, synced: Option<Slot>) {
        self.checkpoints.finish(synced, &mut self.state.machine);
    }

    /// Whether both the state and its last checkpoint have reached this cluster version. Always
    /// true for versions 1 and 2, which the state doesn't record.
    pub(crate) fn has_checkpointed(&self, version: ClusterVersion) -> bool {
        version < ClusterVersion::V3
            || (self.state.machine.cluster_version() >= Some(version) && self.checkpoints.has_version())
    }

    /// The peers whose state hashes differ from this learner's, each with the lowest slot known to
    /// differ. The list is empty unless this learner suspects that its own state has diverged.
    pub(crate) fn suspected_divergence(&self) -> Vec<(LearnerId, Slot)> {
        if self.state.suspects_divergence { self.divergence.differing(&self.state) } else { Vec::new() }
    }

    /// Whether the operator has declared this learner's state wrong. If so, the learner is about to
    /// halt.
    pub(crate) fn is_declared_wrong(&self) -> bool {
        self.divergence.is_declared_wrong()
    }

    /// Restores the result of [`Learner::suspected_divergence`] from before a restart, so that the
    /// learner keeps suspecting its state.
    pub(crate) fn suspect_divergence(&mut self, peers: &[(LearnerId, Slot)]) {
        self.divergence.resume(peers);
        self.state.suspects_divergence |= !peers.is_empty();
    }

    /// Whether the learner needs an empty storage into which it can load a peer's snapshot.
    pub fn needs_storage(&self) -> bool {
        self.snapshot_receiver.needs_storage()
    }

    /// Supplies the empty storage that [`Learner::needs_storage`] asks for.
    pub fn on_storage(&mut self, storage: S) {
        self.snapshot_receiver.on_storage(storage);
    }

    /// How many snapshots this incarnation has installed.
    pub fn installed(&self) -> u64 {
        self.snapshot_receiver.installed()
    }

    pub(crate) fn on_client_disconnect(&mut self, client: ClientId) {
        self.admission.on_disconnect(client);
        self.sessions.on_disconnect(client);
        self.quorum_reads.on_disconnect(client);
        self.range_queries.on_disconnect(client);
        self.watches.on_disconnect(client);
        self.history.on_disconnect(client);
        self.tombstones.on_disconnect(client);
        self.snapshot_sender.on_client_disconnect(client);
    }
}
