//! Log truncation (compaction): the leader raises the *floor*, the first slot that acceptors must
//! keep, and sends it with every Accept. Upholds S8, S11 and M9.
//!
//! A slot stays until every learner has synced it, so that any one learner's disk is enough for a
//! recovery. But dead learners must not keep the log for ever. So once enough learners have synced
//! a slot ([`reports`]), its grace period begins ([`grace`]). The period ends when the log has
//! grown by a budget: `pin_bytes`, or the space that acceptors have left. Halfway through, learners
//! that haven't synced the slot are asked for a checkpoint. A learner is left behind only while
//! enough others are connected: the disconnected ones may have lost their disks, and then it has
//! the last copy.
//!
//! A floor that was announced once stays valid: the slots below it are chosen, and enough learners
//! have synced them. So the leader also adopts the floors that acceptors report ([`floor`]).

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

/// What log truncation reads of the rest of the leader.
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
    /// The member learners, those of the next roster included.
    fn learners(&self) -> impl Iterator<Item = LearnerId> {
        self.rosters.all().flat_map(|roster| roster.learners())
    }

    /// Bytes by which the log may grow during a slot's grace period. A disconnected learner must
    /// not fill any acceptor's disk. A learner that is only behind must not stop the cluster.
    fn grace_bytes(&self) -> u64 {
        let is_disconnected = self.learners().any(|id| !self.subscribers.has(id));
        let min_bytes = self.progress.min_free_bytes();
        // A quorum has less than the minimum only if acceptors are inactive. Dropping slots
        // wouldn't help then.
        let quorum_bytes = min_bytes.max(self.progress.quorum_free_bytes());
        self.tuning.pin_bytes.min(if is_disconnected { min_bytes } else { quorum_bytes })
    }
}

/// The log truncation of one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Truncation {
    floor: Floor,
    grace: GracePeriods,
    /// Learners are asked to checkpoint the slots up to here at once, because a corrupt journal is
    /// waiting to drop them. Their grace period still holds (I11).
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
            let synced_by_all = input.learners().map(|id| reports.synced_of(id)).min().unwrap_or_default();
            let synced_by_connected =
                rosters.all().map(|roster| reports.synced_among(roster, |id| subscribers.has(id)));
            let expired = self.grace.last_older_than(input.grace_bytes(), chosen, tuning);
            let abandoned = synced_by_connected.fold(expired, Slot::min);
            floor = allowed.min(synced_by_all.max(abandoned).next());
        }
        self.floor.raise(floor, chosen);
        self.grace.drop_below(self.floor.slot());
    }

    /// Whether a learner should write a checkpoint at once: it has applied the slots below `next`,
    /// but its disk lacks some that acceptors have dropped or will drop soon.
    pub(crate) fn needs_checkpoint(&self, synced: Slot, next: Slot, input: TruncationInput<'_>) -> bool {
        let half_expired = self.grace.last_older_than(input.grace_bytes() / 2, input.chosen, input.tuning);
        let half_expired = half_expired.max(self.urgent);
        let needed = half_expired.max(self.floor().previous());
        synced < needed && needed < next
    }

    /// Panics if a slot that isn't chosen is dropped, or is about to be.
    pub(crate) fn assert_invariants(&self, chosen: Slot) {
        let floor = &self.floor;
        assert!(floor.slot() <= chosen.next(), "S11: {floor:?}, but chosen up to {chosen}");
        let last = self.grace.last_slot();
        assert!(last <= chosen, "S11: slot {last} is in its grace period, but chosen up to {chosen}");
    }
}
