//! The apply loop, which passes chosen values from the learner's log to the state machine. The log
//! hands them out in slot order, each once, so that all learners reach the same state (safety rule
//! S7; see `replication/log/in_order.rs`).
//!
//! The applied slot advances in only two ways: [`ApplyLoop::apply`] applies one slot, and
//! [`ApplyLoop::install`] replaces the whole state with another learner's snapshot. Both then
//! notify the subsystems that depend on the applied slot, through `on_applied` or `on_installed`.
//!
//! The loop stops at a missing slot, while a corrupt store is being replaced, or for one of the
//! reasons in [`Stall`]. Chosen slots then wait in the log. Clients get no replies for those slots,
//! which slows writers down.
//!
//! If the storage reads from a disk, the leader's slots also wait until the end of the current
//! batch of events. The keys of all waiting slots can then be read in parallel.

mod observer;
mod stall;

use synod_protocol::role::ProtocolViolation;
use synod_protocol::{ClusterVersion, HaltCause, NodeId, Slot, Value};
use synod_store::{StateMachine, Storage};
use tracing::{debug, info, warn};

use crate::admission::Admission;
use crate::checkpoint::Checkpoints;
use crate::divergence::DivergenceDetector;
use crate::history::LocalHistory;
use crate::outbox::Outbox;
use crate::range_delete::TombstoneCollector;
use crate::read::RangeQueries;
use crate::replication::Replication;
use crate::session::Sessions;
use crate::snapshot::{SnapshotReceiver, SnapshotSender};
use crate::state::State;
use crate::timer::Out;
use crate::watch::Watches;
use observer::SlotObserver;
pub use stall::Stall;

/// Borrows the replicated state, and every subsystem that depends on the applied slot.
pub(crate) struct ApplyLoop<'a, S: Storage> {
    pub(crate) state: &'a mut State<S>,
    pub(crate) replication: &'a mut Replication,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) snapshot_sender: &'a mut SnapshotSender<S>,
    pub(crate) snapshot_receiver: &'a mut SnapshotReceiver<S>,
    pub(crate) divergence: &'a mut DivergenceDetector,
    pub(crate) history: &'a mut LocalHistory,
    pub(crate) tombstones: &'a mut TombstoneCollector,
    pub(crate) admission: &'a mut Admission,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) range_queries: &'a mut RangeQueries<S>,
    pub(crate) watches: &'a mut Watches,
    pub(crate) outbox: &'a mut Outbox,
}

impl<S: Storage> ApplyLoop<'_, S> {
    /// Adds the chosen values of consecutive slots to the log, starting at slot `first`. If the
    /// storage reads from a disk, they may wait there for [`ApplyLoop::run_deferred`]. Otherwise as
    /// many slots as possible are applied.
    pub(crate) fn learn(
        &mut self,
        from: NodeId,
        first: Slot,
        values: Vec<Value>,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        if first < Slot::FIRST && !values.is_empty() {
            return Err(ProtocolViolation::new(from, "slot numbers start at 1"));
        }

        for (offset, value) in (0..).zip(values) {
            if S::IS_SLOW && !self.replication.log().has_space_for(&value) {
                self.run(effects);
            }
            self.replication.learn(from, first.plus(offset), value)?;
            if !S::IS_SLOW {
                self.run(effects);
            }
        }
        Ok(())
    }

    /// Like [`ApplyLoop::learn`], for a caller that acts on how far the slots could be applied.
    pub(crate) fn learn_at_once(
        &mut self,
        from: NodeId,
        first: Slot,
        values: Vec<Value>,
        effects: &mut Out,
    ) -> Result<(), ProtocolViolation> {
        self.learn(from, first, values, effects)?;
        self.run_deferred(effects);
        Ok(())
    }

    /// Applies the slots that [`ApplyLoop::learn`] has left in the log.
    #[inline]
    pub(crate) fn run_deferred(&mut self, effects: &mut Out) {
        if S::IS_SLOW && self.replication.log().peek().is_some() {
            self.run(effects);
        }
    }

    /// Applies slots until one is missing or the loop stalls.
    pub(crate) fn run(&mut self, effects: &mut Out) {
        let before = self.replication.log().next();
        let mut first_unread = before;
        while self.may_apply(effects)
            && let Some((slot, value)) = self.replication.take_next()
        {
            let version = self.state.machine.version_of(&value);
            if self.state.machine.cluster_version() != Some(version)
                && !self.enter_version(slot, version, effects)
            {
                return;
            }

            if S::IS_SLOW && slot >= first_unread && self.replication.log().peek().is_some() {
                let values = std::iter::once(&value).chain(self.replication.log().ready());
                first_unread = slot.plus(self.state.machine.read_ahead(values));
            }
            self.apply(slot, &value, effects);
            debug!(ballot = %self.state.leader, %slot, "applied: executed the chosen value");
        }

        if self.replication.log().next() > before {
            self.replication.on_progress();
            self.snapshot_receiver.on_progress(self.state.machine.applied());
        }
    }

    /// Returns whether the next slot may be applied. Also reacts to two of the stalls. It reports
    /// to `checkpoints` whether the storage is full, and `checkpoints` logs each change. It also
    /// starts to fetch missing lease owners.
    #[inline]
    fn may_apply(&mut self, effects: &mut Out) -> bool {
        let stall = Stall::find(self.state, self.replication, self.tombstones, self.history);
        // `Stall::find` returns these three stalls before it checks whether the storage is full.
        // The storage may then be full or not, so report nothing.
        if !matches!(
            stall,
            Some(Stall::TombstoneCollection | Stall::StorageScarce | Stall::UnsupportedClusterVersion)
        ) {
            self.checkpoints.set_storage_full(stall == Some(Stall::StorageFull), &self.state.machine);
        }

        if stall == Some(Stall::MissingLeaseOwners) {
            self.fetch_lease_owners(effects);
        }
        stall.is_none() && !self.snapshot_receiver.is_repairing()
    }

    /// Requests a snapshot from another learner. The state was saved by an old release that didn't
    /// record which user owns each lease, and only a peer's snapshot can supply those owners.
    #[cold]
    fn fetch_lease_owners(&mut self, effects: &mut Out) {
        if !self.snapshot_receiver.needs_snapshot() {
            warn!(
                hint = "if all learners log this, run the earlier release on all learners until they have \
                        caught up",
                "S7: fetching a peer's snapshot, because applying the next log slot requires knowing which \
                 user owns each lease, and the earlier release that wrote this state didn't record that"
            );
            let log = self.replication.log();
            self.snapshot_receiver.begin(log.next().next(), log.known(), self.state, effects);
        }
    }

    /// Prepares for a slot whose cluster version differs from that of the replicated state. If this
    /// release doesn't support that version, stops the process and returns false.
    fn enter_version(&mut self, slot: Slot, version: ClusterVersion, effects: &mut Out) -> bool {
        if version > ClusterVersion::V1 {
            self.state.version = self.state.version.max(Some(version));
        }

        if version > ClusterVersion::NEWEST {
            effects.halt(HaltCause::Unusable.because(format!(
                "S7: slot {slot} has cluster version {version}, which this release doesn't support. No \
                 data was lost. Start the release that the other learners run"
            )));
            return false;
        }

        if version >= ClusterVersion::V3 {
            self.checkpoints.on_upgrade(slot, self.state.machine.revision());
        }
        true
    }

    /// Applies one slot, and notifies the subsystems.
    #[inline]
    fn apply(&mut self, slot: Slot, value: &Value, effects: &mut Out) {
        let previous_revision = self.state.machine.revision();
        let history = self.history.begin_slot(value);
        let mut observer = SlotObserver::new(
            history,
            self.tombstones,
            self.admission,
            self.sessions,
            self.state.audits,
            &mut self.state.expired_leases,
        );
        let applied = self.state.machine.apply_observed(slot, value, &mut observer);
        let (txn_results, receipts) = observer.into_results();

        let (state, bytes) = (&*self.state, value.len() as u64);
        self.divergence.on_applied(slot, state.machine.state_hash());
        self.checkpoints.on_applied(bytes);
        self.tombstones.on_applied(bytes, state.machine.storage());
        self.snapshot_sender.on_applied(bytes, state.config.tuning.pin_bytes);
        self.sessions.send_txn_results(txn_results, state, effects);
        if !receipts.is_empty() {
            self.sessions.send_receipts(receipts, state, effects);
        }
        self.sessions.on_applied(slot, applied, self.admission, self.outbox, state, effects);
        // The history must be updated first, because watches read the slot's changes from it.
        self.history.on_applied();
        self.watches.on_applied(previous_revision, self.history, self.admission, state, effects);
    }

    /// Replaces the replicated state with another learner's snapshot, in one step. An outdated
    /// snapshot is dropped, because the applied slot must never decrease. Waiting reads are
    /// answered from the new state at the end of the current batch of events.
    pub(crate) fn install(&mut self, machine: StateMachine<S>, effects: &mut Out) {
        let (before, slot) = (self.state.machine.applied(), machine.applied());
        self.replication.on_progress();

        // A snapshot must normally be newer than the state. The exception is a repair, which
        // replaces a corrupt store: if the cluster was idle meanwhile, the snapshot has the same
        // slot.
        let is_idle_repair = self.snapshot_receiver.is_repairing() && slot == before;
        self.snapshot_receiver.finish(self.replication.log().known());
        if slot <= before && !is_idle_repair {
            // The learner has applied the snapshot's slot from the log while the snapshot was in
            // transit.
            return warn!(%slot, applied = %before, "discarding a fetched snapshot that is older than this learner's state");
        }

        info!(%before, %slot, "installed a peer's snapshot");
        if machine.cluster_version() > self.state.machine.cluster_version() {
            self.state.version = self.state.version.max(machine.cluster_version());
            self.checkpoints.on_upgrade(slot, machine.revision());
        }
        self.state.machine = machine;
        self.history.on_installed(self.state);

        let state = &*self.state;
        self.replication.on_installed(slot);
        self.checkpoints.on_installed();
        self.snapshot_sender.on_installed();
        self.snapshot_receiver.on_installed();
        self.divergence.on_installed(slot, state.machine.state_hash());
        self.tombstones.on_installed();
        self.range_queries.on_installed();
        self.watches.on_installed(self.admission, state, effects);
        self.sessions.on_installed(self.admission, self.outbox, state, effects);
        self.run(effects);
    }

    /// Checks that the log, the subsystems and the state machine agree on the applied slot.
    pub(crate) fn assert_invariants(&self) {
        let (applied, next) = (self.state.machine.applied(), self.replication.log().next());
        // A slot of an unsupported cluster version is taken from the log, but not applied. The log
        // is then one slot ahead until the process has stopped.
        let is_halting = self.state.version > Some(ClusterVersion::NEWEST);
        assert!(
            next == applied.next() || is_halting,
            "S7: slot {applied} is applied, but the log is at {next}"
        );

        let (synced, hashed) = (self.checkpoints.synced(), self.divergence.last_slot());
        assert!(synced <= applied, "S11: slot {synced} is synced, of {applied} applied");
        assert!(hashed == applied, "S7: the hash chains end at slot {hashed}, but {applied} is applied");
    }
}
