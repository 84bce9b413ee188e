//! Log truncation (compaction): the leader raises the *floor*, the first slot that acceptors must
//! keep, and sends it with every Accept. Acknowledged writes must survive the loss of disks (S8),
//! so a slot is dropped only after enough learners have synced it (S11). During a reconfiguration,
//! that must be true in both rosters (M9).
//!
//! Acceptors normally keep a slot until every learner has synced it, so that any one learner's disk
//! is enough for a recovery. But a dead learner must not block truncation forever. So once enough
//! learners have synced a slot ([`reports`]), the slot's grace period begins ([`grace`]). The
//! period ends when the log has grown by a budget: `pin_bytes`, or the acceptors' free space if
//! that is less. Halfway through the period, the learners that haven't synced the slot are asked
//! for a checkpoint.
//!
//! A learner is left behind only if enough of the learners that have synced the slot are connected.
//! Disconnected learners may have lost their disks, and the lagging learner would then have the
//! last copy of the data.
//!
//! Once a floor has been announced, it stays valid: the slots below it are chosen, and enough
//! learners have synced them. So the leader also adopts the floors that acceptors report
//! ([`floor`]).

mod floor;
mod grace;
pub(crate) mod reports;

use synod_protocol::tuning::Tuning;
use synod_protocol::{LearnerId, Rosters, Slot, Value};

use crate::progress::ProgressTracker;
use crate::subscribers::Subscribers;
use floor::Floor;
use grace::GracePeriods;
use reports::LearnerReports;

/// The state of the rest of the leader, as far as log truncation needs it.
#[derive(Clone, Copy)]
pub(crate) struct TruncationInput<'a> {
    pub(crate) rosters: &'a Rosters,
    pub(crate) progress: &'a ProgressTracker,
    pub(crate) subscribers: &'a Subscribers,
    pub(crate) tuning: &'a Tuning,
    /// The chosen prefix.
    pub(crate) chosen: Slot,
}

impl TruncationInput<'_> {
    /// The member learners, including the learners of the next roster.
    fn learners(&self) -> impl Iterator<Item = LearnerId> {
        self.rosters.all().flat_map(|roster| roster.learners())
    }

    /// The bytes by which the log may grow during a slot's grace period. This is at most
    /// `pin_bytes`. Waiting for a disconnected learner must not fill any acceptor's disk, so the
    /// fullest acceptor then sets the limit. Waiting for a learner that is only behind must not
    /// stop the cluster, so a quorum's free space then sets the limit.
    fn grace_bytes(&self) -> u64 {
        let is_disconnected = self.learners().any(|id| !self.subscribers.has(id));
        let min_bytes = self.progress.min_free_bytes();
        // A quorum has less space than the fullest active acceptor only if some acceptors are
        // inactive. Dropping slots wouldn't help in that case.
        let quorum_bytes = min_bytes.max(self.progress.quorum_free_bytes());
        self.tuning.pin_bytes.min(if is_disconnected { min_bytes } else { quorum_bytes })
    }
}

/// The log truncation of one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Truncation {
    floor: Floor,
    grace: GracePeriods,
    /// Learners are asked to checkpoint the slots up to this one at once, because an acceptor needs
    /// to drop them from its corrupt journal. The slots' grace period still applies (I11: no slot
    /// is discarded too early).
    urgent: Slot,
}

impl Truncation {
    /// Starts from the floor and the chosen prefix that Phase 1 found.
    pub(crate) fn new(floor: Slot, chosen: Slot) -> Truncation {
        let truncation =
            Truncation { floor: Floor::new(floor), grace: GracePeriods::default(), urgent: Slot::ZERO };
        truncation.assert_invariants(chosen);
        truncation
    }

    /// The first slot that acceptors must keep.
    pub(crate) fn floor(&self) -> Slot {
        self.floor.slot()
    }

    pub(crate) fn highest_acceptor_floor(&self) -> Slot {
        self.floor.highest_reported()
    }

    /// Adopts the floor that an acceptor has reported, as far as the chosen prefix reaches.
    pub(crate) fn record_acceptor_floor(&mut self, reported: Slot, chosen: Slot) {
        self.floor.record(reported, chosen);
    }

    /// Requests checkpoints of the slots up to `last` without waiting for half of their grace
    /// period.
    pub(crate) fn hurry(&mut self, last: Slot) {
        self.urgent = self.urgent.max(last);
    }

    /// Counts newly chosen values against the running grace periods.
    pub(crate) fn record_chosen(&mut self, values: &[Value]) {
        self.grace.record_chosen(values);
    }

    /// Counts a tick of healing. Returns for how many ticks the chosen prefix has been stalled
    /// below an acceptor's floor.
    pub(crate) fn tick_stalled(&mut self, chosen: Slot) -> u64 {
        self.floor.tick_stalled(chosen)
    }

    /// Raises the floor as far as the learners' reports and the grace periods allow. Only slots up
    /// to `streamed` begin their grace period.
    pub(crate) fn raise_floor(
        &mut self,
        reports: &LearnerReports,
        streamed: Slot,
        input: TruncationInput<'_>,
    ) {
        let TruncationInput { rosters, subscribers, tuning, chosen, .. } = input;
        let allowed = reports.max_floor(self.floor(), chosen, rosters);

        let mut floor = allowed;
        if allowed > self.floor() {
            self.grace.begin(allowed.previous().min(streamed));

            // A slot may be dropped if all learners have synced it. It may also be dropped if its
            // grace period has ended, and enough connected learners of each roster have synced it.
            let synced_by_all = input.learners().map(|id| reports.synced_of(id)).min().unwrap_or_default();
            let synced_by_connected =
                rosters.all().map(|roster| reports.synced_among(roster, |id| subscribers.has(id)));
            let expired = self.grace.last_older_than(input.grace_bytes(), chosen, tuning);
            let expired_and_synced = synced_by_connected.fold(expired, Slot::min);
            floor = allowed.min(synced_by_all.max(expired_and_synced).next());
        }

        self.floor.raise(floor, chosen);
        self.grace.drop_below(self.floor.slot());
    }

    /// Whether a learner should write a checkpoint at once. The learner has received the slots
    /// below `next`, and has synced the slots up to `synced`. A checkpoint is needed if the
    /// learner's disk lacks slots that acceptors have dropped or will drop soon, and the learner
    /// has received all of those slots.
    pub(crate) fn needs_checkpoint(&self, synced: Slot, next: Slot, input: TruncationInput<'_>) -> bool {
        let half_expired = self.grace.last_older_than(input.grace_bytes() / 2, input.chosen, input.tuning);
        let half_expired = half_expired.max(self.urgent);
        let needed = half_expired.max(self.floor().previous());
        synced < needed && needed < next
    }

    /// Panics if a slot that isn't chosen is below the floor or in its grace period.
    pub(crate) fn assert_invariants(&self, chosen: Slot) {
        let floor = &self.floor;
        assert!(floor.slot() <= chosen.next(), "S11: {floor:?}, but chosen up to {chosen}");
        let last = self.grace.last_slot();
        assert!(last <= chosen, "S11: slot {last} is in its grace period, but chosen up to {chosen}");
    }
}
