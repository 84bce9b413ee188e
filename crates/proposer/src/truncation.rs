//! Log truncation (compaction): the leader raises the *floor*, the first slot that acceptors must
//! keep, and sends it with every Accept.
//!
//! Acknowledged writes must survive the loss of disks. So a slot is dropped only after *enough*
//! learners have synced it, which means at least half of them ([`reports`]). During a
//! reconfiguration, that must be true in both rosters. These are the rules S8, S11 and M9 of the
//! specification.
//!
//! Acceptors normally keep a slot even longer, until every learner has synced it. Any one learner's
//! disk is then sufficient for a recovery. But a dead learner must not block truncation forever. So
//! once enough learners have synced a slot, the others get a *grace period* ([`grace`]). The period
//! ends when the log has grown by `pin_bytes`, or by the acceptors' free space if that is less.
//! Halfway through the period, the learners that haven't synced the slot are asked for a
//! checkpoint.
//!
//! Even after the grace period, the slot is dropped only if enough *connected* learners have synced
//! it. For example, l1 and l2 have synced a slot and then disconnect, while l3 lags. If l1 and l2
//! have lost their disks, l3 has the only copy of the state, and needs the slot to catch up.
//!
//! The leader also adopts the floors that earlier leaders have sent to the acceptors ([`floor`]).
//! Such a floor stays valid, because the slots below it are chosen, and enough learners have synced
//! them.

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

/// The inputs that log truncation needs from the rest of the leader.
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
    /// `pin_bytes`, and is further limited by the acceptors' free space:
    ///
    /// - If some learner is disconnected, the fullest acceptor sets the limit. Waiting for that
    ///   learner must not fill any disk.
    /// - If the learners are only behind, the free space of a quorum sets the limit. Waiting for
    ///   them may fill some disks, but must not stop the cluster.
    fn grace_bytes(&self) -> u64 {
        let is_disconnected = self.learners().any(|id| !self.subscribers.has(id));
        let min_bytes = self.progress.min_free_bytes();
        // Inactive acceptors count as full in `quorum_free_bytes`, but `min_bytes` ignores them. So
        // `quorum_free_bytes` is lower if no quorum is active. That is no reason to shorten the
        // period, because dropping slots wouldn't bring the inactive acceptors back.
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
    /// to drop them from its corrupt journal. This only brings the checkpoints forward, and doesn't
    /// shorten the grace period.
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

    /// Adopts the floor that an acceptor has reported, but raises this leader's floor no further
    /// than the end of the chosen prefix.
    pub(crate) fn record_acceptor_floor(&mut self, reported: Slot, chosen: Slot) {
        self.floor.record(reported, chosen);
    }

    /// Asks the learners to checkpoint the slots up to `last` now, rather than halfway through the
    /// slots' grace period.
    pub(crate) fn hurry(&mut self, last: Slot) {
        self.urgent = self.urgent.max(last);
    }

    /// Counts newly chosen values against the running grace periods.
    pub(crate) fn record_chosen(&mut self, values: &[Value]) {
        self.grace.record_chosen(values);
    }

    /// Call this at each run of catch-up, which is called a tick. If an acceptor has truncated
    /// slots beyond this leader's chosen prefix, returns the number of ticks since that prefix last
    /// advanced. Otherwise returns 0.
    pub(crate) fn tick_stalled(&mut self, chosen: Slot) -> u64 {
        self.floor.tick_stalled(chosen)
    }

    /// Raises the floor as far as the learners' reports and the grace periods allow. `streamed` is
    /// the last slot that was sent to the learners. The grace period of a later slot doesn't begin
    /// yet.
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
    /// below `next`, and has synced the slots up to `synced`.
    ///
    /// It should if its last checkpoint lacks slots that acceptors have dropped or will drop soon.
    /// But it must have received all of those slots first, or the new checkpoint wouldn't cover
    /// them either.
    pub(crate) fn needs_checkpoint(&self, synced: Slot, next: Slot, input: TruncationInput<'_>) -> bool {
        let half_expired = self.grace.last_older_than(input.grace_bytes() / 2, input.chosen, input.tuning);
        let half_expired = half_expired.max(self.urgent);
        let needed = half_expired.max(self.floor().previous());
        synced < needed && needed < next
    }

    /// Panics if an unchosen slot has been truncated, or has begun its grace period.
    pub(crate) fn assert_invariants(&self, chosen: Slot) {
        let floor = &self.floor;
        assert!(floor.slot() <= chosen.next(), "S11: {floor:?}, but chosen up to {chosen}");
        let last = self.grace.last_slot();
        assert!(last <= chosen, "S11: slot {last} is in its grace period, but chosen up to {chosen}");
    }
}
