//! Schedules checkpoints: decides when a checkpoint is due and how quickly it is written, and
//! handles its completion or a full disk.
//!
//! After each batch of events, the daemon (or the simulator) asks whether a checkpoint is due. If
//! so, it writes the checkpoint while the learner keeps running, and then reports the result.
//!
//! Checkpoints drive log truncation. Once a checkpoint is durable, the learner *releases* its
//! slots: it reports them to the leader as synced, so that acceptors may discard them. Releasing a
//! slot earlier could lose acknowledged writes (safety rules S8 and S11).
//!
//! A *timed* checkpoint is a periodic one. It saves the changes of a quiet cluster, but releases no
//! slots. Those changes are then stored twice: in the learners' checkpoints and in the acceptors'
//! log. So they survive the loss of either set of disks.

use synod_protocol::message::Chosen;
use synod_protocol::role::Delay;
use synod_protocol::tuning::{Tuning, journal_bytes};
use synod_protocol::{ClusterId, Revision, Slot};
use synod_store::{StateMachine, StateSnapshot, Storage};
use tracing::{debug, info, warn};

use crate::disk_full::DiskFullBackoff;
use crate::state::{Corruption, State};
use crate::timer::{Out, Timer};

/// Timed checkpoints are postponed by one interval for every this many leases, leased keys and
/// sessions. For example, with 50,000 such items a checkpoint is due after three intervals. The
/// reason is that every checkpoint rewrites all these items, even unchanged ones.
const ITEMS_PER_INTERVAL: u64 = 20_000;
/// The factor by which the rate limit rises for an urgent checkpoint.
const URGENT_RATE_FACTOR: u64 = 64;

/// A checkpoint that must be made durable.
#[derive(Clone, Debug)]
pub struct Checkpoint<T> {
    /// The snapshot of the state that is to be written.
    pub image: StateSnapshot<T>,
    /// The cluster whose log produced the state.
    pub cluster: ClusterId,
    /// Whether the state is unrelated to the previous checkpoint, for example because a peer's
    /// snapshot has replaced it. The checkpoint must then be written in full.
    pub is_other: bool,
}

/// The state of the checkpoint writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// No checkpoint is being written.
    Idle,
    /// A checkpoint is being written.
    Writing,
    /// The disk was full, and the retry timer isn't set yet.
    DiskFull,
    /// The disk was full, and the retry timer is set.
    BackingOff,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Checkpoints {
    /// Every slot up to here is applied and synced.
    synced: Slot,
    /// The slot that is reported to the leader as synced. Acceptors may discard the slots up to
    /// here. It is below `synced` if the last checkpoint was a timed one.
    released: Slot,
    /// Milliseconds between two timed checkpoints, or `None` if they are disabled.
    interval_ms: Option<u64>,
    /// How many intervals have ended with unsaved slots since the last checkpoint began.
    unsaved_intervals: u64,
    /// Whether a timed checkpoint is due.
    is_time_due: bool,
    /// Whether the checkpoint that began last is timed.
    is_timed: bool,
    /// The space, in bytes, that the slots since the last checkpoint may take in an acceptor's
    /// journal. Timed checkpoints don't reset this count, because they free none of that space.
    since_bytes: u64,
    /// Bytes of new slots for which the acceptors have space, as the leader last reported.
    acceptor_free_bytes: u64,
    /// Whether the leader last reported that the acceptors have no free space at all.
    acceptors_are_full: bool,
    /// Whether the leader has requested a checkpoint that hasn't begun yet.
    is_requested: bool,
    /// The value of `released` when the leader requested a checkpoint. The request is fulfilled,
    /// and this field is cleared, once `released` has risen above that value.
    requested_above: Option<Slot>,
    /// The slot at which the cluster version rose. A checkpoint is due until this slot is synced.
    upgraded_at: Slot,
    stage: Stage,
    /// Whether a peer's snapshot was installed since the last checkpoint began.
    has_installed: bool,
    /// Whether the last installed snapshot isn't in a durable checkpoint yet.
    is_unsaved: bool,
    /// The retries of a checkpoint that found the disk full.
    backoff: DiskFullBackoff,
    /// Whether the storage is full, so that nothing is applied until a checkpoint is durable.
    is_storage_full: bool,
}

impl Checkpoints {
    /// Creates the schedule for a state that is durable up to `applied`.
    pub(crate) fn new(applied: Slot) -> Checkpoints {
        Checkpoints {
            synced: applied,
            released: applied,
            interval_ms: None,
            unsaved_intervals: 0,
            is_time_due: false,
            is_timed: false,
            since_bytes: 0,
            acceptor_free_bytes: u64::MAX,
            acceptors_are_full: false,
            is_requested: false,
            requested_above: None,
            upgraded_at: Slot::ZERO,
            stage: Stage::Idle,
            has_installed: false,
            is_unsaved: false,
            backoff: DiskFullBackoff::default(),
            is_storage_full: false,
        }
    }

    /// The slot up to which everything is in a durable checkpoint.
    pub(crate) fn synced(&self) -> Slot {
        self.synced
    }

    /// The synced slot that is reported to the leader for log truncation (S11).
    pub(crate) fn released(&self) -> Slot {
        self.released
    }

    /// The journal space, in bytes, of the slots applied since the last checkpoint. Timed
    /// checkpoints don't reset it.
    #[cfg(feature = "daemon")]
    pub(crate) fn since_bytes(&self) -> u64 {
        self.since_bytes
    }

    #[cfg(test)]
    pub(crate) fn set_synced(&mut self, slot: Slot) {
        (self.synced, self.released) = (slot, slot);
    }

    pub(crate) fn enable_timer(&mut self, tuning: &Tuning) {
        self.interval_ms = Some(tuning.times.checkpoint_ms());
    }

    pub(crate) fn set_timer(&self, effects: &mut Out) {
        if let Some(ms) = self.interval_ms {
            effects.set_timer(Timer::Checkpoint, Delay::exactly(ms));
        }
    }

    pub(crate) fn on_interval<S: Storage>(&mut self, machine: &StateMachine<S>, effects: &mut Out) {
        if machine.applied() > self.synced && self.stage == Stage::Idle {
            self.unsaved_intervals += 1;
            let items = machine.leases().item_count() + machine.session_count();
            self.is_time_due = self.unsaved_intervals > items / ITEMS_PER_INTERVAL;
        }
        self.set_timer(effects);
    }

    /// Whether the acceptors have no space for new slots, as the leader last reported.
    #[inline]
    pub(crate) fn acceptors_are_full(&self) -> bool {
        self.acceptors_are_full
    }

    /// Whether the last checkpoint found the disk full.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.backoff.is_full()
    }

    /// Whether the cluster should stop accepting writes for this learner's sake. That is so if the
    /// storage needs a checkpoint to free memory, but the disk has no space for one. More writes
    /// would only fill the remaining memory.
    pub(crate) fn blocks_writes(&self, storage: &impl Storage) -> bool {
        self.is_disk_full() && storage.wants_checkpoint()
    }

    pub(crate) fn on_applied(&mut self, value_bytes: u64) {
        self.since_bytes += journal_bytes(value_bytes);
    }

    /// Records the acceptors' free space, and any request for a checkpoint, from the leader's
    /// message. A later message without the request doesn't withdraw it. A request is ignored while
    /// the learner waits to retry after a full disk, or if it is idle and has no slots to release.
    pub(crate) fn on_acceptor_free_bytes(&mut self, chosen: &Chosen) {
        self.acceptor_free_bytes = chosen.room_bytes;
        self.acceptors_are_full = chosen.acceptors_are_full();
        let is_writing = self.stage == Stage::Writing;
        if chosen.requests_checkpoint() && (is_writing || self.stage == Stage::Idle && self.since_bytes > 0) {
            self.is_requested |= !is_writing;
            self.requested_above.get_or_insert(self.released);
        }
    }

    /// Returns true, once, when a checkpoint that the leader requested has become durable.
    #[inline]
    pub(crate) fn take_answer(&mut self) -> bool {
        self.requested_above.take_if(|above| self.released > *above).is_some()
    }

    /// Records that a peer's snapshot was installed. The new state is not on disk yet.
    pub(crate) fn on_installed(&mut self) {
        self.has_installed = true;
        self.is_unsaved = true;
    }

    /// Whether a restart would lose an installed snapshot. Until it is saved, this learner doesn't
    /// count as a durable copy of the state (S8).
    pub(crate) fn is_unsaved(&self) -> bool {
        self.is_unsaved
    }

    /// Records that the cluster version rises at `slot`, which makes a checkpoint due. That
    /// checkpoint is in the new format, so older releases then refuse to open the directory.
    ///
    /// `revision` is the state's current revision. If it is zero and no checkpoint has ever begun,
    /// the cluster is new. It has no data to protect from older releases, so no checkpoint is due.
    pub(crate) fn on_upgrade(&mut self, slot: Slot, revision: Revision) {
        if revision > Revision::ZERO || self.synced > Slot::ZERO || self.stage != Stage::Idle {
            self.upgraded_at = slot;
        }
    }

    /// Whether a durable checkpoint includes the last rise of the cluster version.
    pub(crate) fn has_version(&self) -> bool {
        self.synced >= self.upgraded_at
    }

    /// Whether a checkpoint is being written.
    pub(crate) fn is_writing(&self) -> bool {
        self.stage == Stage::Writing
    }

    /// Begins a checkpoint, if one is due and can begin.
    #[inline]
    pub(crate) fn begin_if_due<S: Storage>(
        &mut self,
        state: &mut State<S>,
    ) -> Option<Checkpoint<S::Snapshot>> {
        if let Some(corruption) = state.corruption {
            // While a file is corrupt, write a checkpoint only to repair that file, to retry after
            // a full disk, or because the storage asks for one. Each checkpoint brings the disk
            // engine closer to merging its tables, and a merge that reads a corrupt block stops the
            // process.
            let is_due =
                self.repairs(corruption) || self.is_disk_full() || state.machine.storage().wants_checkpoint();
            return if is_due { self.begin(state) } else { None };
        }

        match self.is_needed(state) {
            true if self.is_unsaved => self.begin(state),
            true if self.released < self.synced && self.synced == state.machine.applied() => {
                // A timed checkpoint already contains every applied slot. Release those slots
                // instead of writing another checkpoint.
                (self.released, self.since_bytes, self.is_requested) = (self.synced, 0, false);
                None
            }
            true => self.begin(state),
            false if self.is_time_due => self.begin_timed(state),
            false => None,
        }
    }

    /// Whether the next checkpoint would repair this corruption.
    fn repairs(&self, corruption: Corruption) -> bool {
        corruption == Corruption::Rewritable || self.is_unsaved
    }

    #[cold]
    fn begin_timed<S: Storage>(&mut self, state: &mut State<S>) -> Option<Checkpoint<S::Snapshot>> {
        let since_bytes = self.since_bytes;
        let checkpoint = self.begin(state)?;
        (self.is_timed, self.since_bytes) = (true, since_bytes);
        Some(checkpoint)
    }

    #[cfg(test)]
    pub(crate) fn is_due<S: Storage>(&self, state: &State<S>) -> bool {
        (self.is_needed(state) || self.is_time_due) && self.may_begin(state)
    }

    /// Whether a checkpoint is due for any reason other than the timer.
    #[inline]
    fn is_needed<S: Storage>(&self, state: &State<S>) -> bool {
        let is_urgent = self.is_requested
            || self.has_installed
            || !self.has_version()
            || self.is_disk_full()
            || state.machine.storage().wants_checkpoint();
        is_urgent || self.since_bytes >= self.interval_bytes(&state.config.tuning)
    }

    /// Bytes of applied slots after which a checkpoint is due. It is capped at the acceptors' free
    /// space. Otherwise the acceptors would fill up first, because they may discard only slots that
    /// are in a checkpoint (S11).
    fn interval_bytes(&self, tuning: &Tuning) -> u64 {
        tuning.checkpoint_bytes.min(self.acceptor_free_bytes)
    }

    /// Whether a checkpoint can begin, and has something to do: it would save new slots or an
    /// installed snapshot, or replace a corrupt file. No checkpoint can begin during another one,
    /// during the pause after a full disk, while divergence is suspected, or while the keys of a
    /// large range delete are still being removed.
    pub(crate) fn may_begin<S: Storage>(&self, state: &State<S>) -> bool {
        let is_repair = self.is_unsaved || state.corruption == Some(Corruption::Rewritable);
        // A state that may have diverged must not overwrite a correct checkpoint.
        (state.machine.applied() > self.synced || is_repair)
            && self.stage == Stage::Idle
            && !state.suspects_divergence
            && state.machine.storage().is_collected()
    }

    /// Begins a checkpoint, unless `may_begin` forbids it or the cluster is unknown.
    pub(crate) fn begin<S: Storage>(&mut self, state: &mut State<S>) -> Option<Checkpoint<S::Snapshot>> {
        let cluster = state.cluster.filter(|_| self.may_begin(state))?;
        (self.stage, self.since_bytes) = (Stage::Writing, 0);
        self.is_requested = false;
        (self.is_timed, self.is_time_due, self.unsaved_intervals) = (false, false, 0);
        let has_installed = std::mem::take(&mut self.has_installed);
        Some(Checkpoint { image: state.machine.checkpoint(), cluster, is_other: has_installed })
    }

    /// The rate limit for the current checkpoint, in bytes per second.
    ///
    /// The rate rises if the checkpoint falls behind the writes. It stays at the base rate until
    /// `interval_bytes` of new slots have been applied, which makes the next checkpoint due. From
    /// then on it is proportional to the new slots' bytes, in steps of a quarter: twice the base
    /// rate at twice `interval_bytes`, and so on. Under steady writes, the rate thus keeps rising,
    /// and a state of four times the size takes only about twice as long to save. That limits the
    /// log that acceptors must keep meanwhile.
    ///
    /// An urgent checkpoint gets a much higher rate. A checkpoint is urgent if the leader waits for
    /// it. It is also urgent if it saves a peer's snapshot or repairs corruption, because the
    /// cluster is short of one durable copy until it completes.
    pub(crate) fn bytes_per_s<S: Storage>(&self, state: &State<S>) -> u64 {
        let tuning = &state.config.tuning;
        if self.is_unsaved || state.corruption.is_some() || self.requested_above.is_some() {
            return tuning.checkpoint_bytes_per_s.saturating_mul(URGENT_RATE_FACTOR);
        }
        let quarters = self.since_bytes / (self.interval_bytes(tuning) / 4).max(1);
        tuning.checkpoint_bytes_per_s.saturating_mul(4 + quarters.saturating_sub(4)) / 4
    }

    /// Records that the checkpoint is durable up to `synced`. `None` means that the disk was full.
    /// The checkpoint is then retried later, and acceptors keep the slots that it would have
    /// contained.
    pub(crate) fn finish<S: Storage>(&mut self, synced: Option<Slot>, machine: &mut StateMachine<S>) {
        let Some(slot) = synced else {
            self.stage = Stage::DiskFull;
            if self.backoff.on_full() {
                warn!(
                    synced = %self.synced,
                    hint = "free space in the data directory",
                    "no space on disk for a checkpoint; retrying. No data is lost, because acceptors keep \
                     the log since the last checkpoint"
                );
            }
            return;
        };

        let applied = machine.applied();
        assert!(slot <= applied, "S11: slot {slot} is synced, of {applied} applied");
        debug!(%slot, "checkpoint synced");
        self.stage = Stage::Idle;

        // Skip this if a peer's snapshot was installed meanwhile. The checkpoint then saved the old
        // storage, and the new one is still unsaved.
        if !self.has_installed {
            machine.checkpoint_done();
            self.is_unsaved = false;
        }
        if self.backoff.on_success() {
            info!(%slot, "disk space for checkpoints is available again");
        }

        self.synced = self.synced.max(slot);
        if !self.is_timed {
            self.released = self.synced;
        }
    }

    /// Logs when the apply loop stalls because too many unsaved changes fill the storage's memory,
    /// and when the loop resumes.
    #[inline]
    pub(crate) fn set_storage_full<S: Storage>(&mut self, is_full: bool, machine: &StateMachine<S>) {
        if is_full && !self.is_storage_full {
            warn!(
                applied = %machine.applied(),
                hint = "if the disk is full, free space in the data directory",
                "paused applying the log until a checkpoint is written; reads that need newer data will wait"
            );
        } else if !is_full && self.is_storage_full {
            info!(applied = %machine.applied(), "resumed applying the log");
        }
        self.is_storage_full = is_full;
    }

    /// Sets the retry timer, if the last checkpoint found the disk full.
    pub(crate) fn end_of_batch(&mut self, effects: &mut Out) {
        if self.stage == Stage::DiskFull {
            effects.set_timer(Timer::Room, Delay::exactly(self.backoff.retry_ms()));
            self.stage = Stage::BackingOff;
        }
    }

    pub(crate) fn on_retry_timer(&mut self) {
        self.stage = Stage::Idle;
    }
}
