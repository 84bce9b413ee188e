//! The leader's progress tracker: one record for each acceptor that has replied in this ballot,
//! like the `tracker` package of etcd-io/raft. The quorum check, reconfiguration, log truncation
//! and backpressure all read these records.
//!
//! A record belongs to one disk, and counts only in a roster that names this disk (rule M1 of the
//! specification). Replies from a disk that was rolled back to an older copy are ignored (rule
//! S12).
//!
//! The quorum check divides time into *periods*, in each of which a quorum must reply. A period
//! lasts at most an election timeout. An acceptor is *active* if it has replied in the current
//! period or the previous one.
//!
//! The tracker also computes how much free disk space a Phase-2 quorum has, because each slot needs
//! the votes of such a quorum. The leader sends this amount to the learners, so that they write
//! checkpoints in time. Checkpoints allow log truncation, which frees space. If the space runs out
//! anyway, clients get the reply `Busy`.

use std::collections::BTreeMap;

use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::message::Accepted;
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{AcceptorId, DiskId, Roster, Rosters, Slot, Voter};

/// What one acceptor has reported in this ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Progress {
    /// The disk with which the acceptor replies.
    disk: DiskId,
    /// The highest disk position that the acceptor has reported for this disk.
    position: u64,
    /// The highest held prefix reported for this disk.
    held: Slot,
    /// The version of the newest rosters that this disk has recorded. It is `None` from a
    /// disconnection until the acceptor's next reply. A reconfiguration waits for the acceptors
    /// whose version is old. It must not wait for a removed acceptor that has stopped, and so will
    /// never confirm the new roster.
    roster_version: Option<RosterVersion>,
    /// The disk's free space for votes, in bytes, according to the latest reply. 0 if the disk is
    /// full.
    free_bytes: u64,
    /// Whether the acceptor has replied in the current period of the quorum check.
    replied_this_period: bool,
    /// Whether the acceptor replied in the previous period.
    replied_last_period: bool,
    /// For how many more periods `is_present` is true although the acceptor is silent. A slow sync
    /// or a long round trip may explain the silence.
    grace_periods: u64,
}

impl Progress {
    fn is_active(&self) -> bool {
        self.replied_this_period || self.replied_last_period
    }
}

/// The outcome of recording a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Update {
    /// The acceptor's record was updated.
    Recorded,
    /// The acceptor replies with another disk than before. The old disk's progress was discarded.
    DiskReplaced,
    /// The disk was rolled back and has forgotten votes, so the reply was ignored.
    RolledBack,
}

/// The progress of all acceptors in one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ProgressTracker {
    acceptors: BTreeMap<AcceptorId, Progress>,
    /// Whether this is the first period of the quorum check, in which acceptors may not have had
    /// time to reply. A period that follows a period without any reply also counts as a first
    /// period.
    is_first_period: bool,
    /// The free disk space of a Phase-2 quorum, in bytes, as of the last reply or quorum check.
    quorum_free_bytes: u64,
    /// The disks' positions when Phase 1 ended. A disk that reports a lower position was rolled
    /// back. Replies aren't compared with `latest_positions`, because they may arrive out of order,
    /// and an intact disk would then seem rolled back.
    phase1_positions: DiskPositions,
    /// The disks' highest positions, which heartbeats pass on to the acceptors.
    latest_positions: DiskPositions,
    /// Whether [`ProgressTracker::take_acceptor_ahead`] has returned an acceptor.
    has_reported_ahead: bool,
}

impl ProgressTracker {
    /// A tracker that has recorded no reply yet. Until acceptors report their free space, it counts
    /// as unlimited.
    pub(crate) fn new(positions: DiskPositions) -> ProgressTracker {
        ProgressTracker {
            acceptors: BTreeMap::new(),
            is_first_period: true,
            quorum_free_bytes: u64::MAX,
            latest_positions: positions.clone(),
            phase1_positions: positions,
            has_reported_ahead: false,
        }
    }

    /// Records an acceptor's reply to an Accept or a heartbeat.
    pub(crate) fn update(&mut self, from: AcceptorId, accepted: &Accepted, rosters: &Rosters) -> Update {
        if self.phase1_positions.rolled_back_from(accepted.disk).is_some() {
            return Update::RolledBack;
        }

        let reported = Progress {
            disk: accepted.disk.id,
            position: accepted.disk.position,
            held: accepted.held,
            roster_version: Some(accepted.known),
            free_bytes: accepted.room_bytes,
            replied_this_period: true,
            replied_last_period: false,
            grace_periods: 0,
        };

        let progress = self.acceptors.entry(from).or_insert(reported);
        let old = *progress;
        *progress = Progress { replied_last_period: old.replied_last_period, ..reported };
        let is_same_disk = old.disk == reported.disk;
        if is_same_disk {
            // Keep the higher values, because replies may arrive out of order.
            progress.held = old.held.max(reported.held);
            progress.position = old.position.max(reported.position);
            progress.roster_version = old.roster_version.max(reported.roster_version);
        }

        self.refresh_free_space(rosters);
        if is_same_disk { Update::Recorded } else { Update::DiskReplaced }
    }

    pub(crate) fn on_disconnect(&mut self, acceptor: AcceptorId) {
        if let Some(progress) = self.acceptors.get_mut(&acceptor) {
            progress.roster_version = None;
        }
    }

    /// Panics if a record contradicts `in_force`, the roster that is in effect, or the state of the
    /// quorum check.
    pub(crate) fn assert_invariants(&self, in_force: &Roster) {
        for (acceptor, progress) in &self.acceptors {
            assert!(
                progress.roster_version.is_none_or(|(number, _)| number <= in_force.number),
                "M7: still leads in roster {}, though {acceptor} knows a newer one: {progress:?}",
                in_force.number
            );
            assert!(
                !(self.is_first_period && progress.replied_last_period),
                "I15: {acceptor} replied before the first period: {progress:?}"
            );
        }
    }

    // Disks.

    /// Whether the acceptor's latest reply came from this disk.
    pub(crate) fn has_disk(&self, (acceptor, disk): Voter) -> bool {
        self.acceptors.get(&acceptor).is_some_and(|progress| progress.disk == disk)
    }

    /// Whether the acceptor replies with the disk that `roster` names for it (M1).
    pub(crate) fn is_member(&self, acceptor: AcceptorId, roster: &Roster) -> bool {
        self.acceptors.get(&acceptor).is_some_and(|progress| roster.is_member((acceptor, progress.disk)))
    }

    /// Records the positions in the acceptors' replies so far, and returns all positions.
    pub(crate) fn collect_positions(&mut self) -> &DiskPositions {
        for Progress { disk, position, .. } in self.acceptors.values() {
            self.latest_positions.record(DiskPosition { id: *disk, position: *position });
        }
        &self.latest_positions
    }

    /// Records the disk positions in a promise of this ballot that arrived after Phase 1 had ended.
    /// The disks reached those positions before this ballot began. So they can be used to detect
    /// rollbacks, like the positions in the promises that arrived in time.
    pub(crate) fn on_late_promise(&mut self, positions: &DiskPositions) {
        self.phase1_positions.merge(positions);
        self.latest_positions.merge(positions);
    }

    /// Looks for an acceptor whose held prefix is above `last_opened`, the highest slot that this
    /// leader knows of. Returns the acceptor and its prefix, at most once per ballot.
    ///
    /// Such an acceptor shows that writes were lost. Phase 1 finds every chosen slot, unless the
    /// disks of its quorum were rolled back.
    pub(crate) fn take_acceptor_ahead(&mut self, last_opened: Slot) -> Option<(AcceptorId, Slot)> {
        let ahead = self.held_prefixes().find(|(_, held)| *held > last_opened)?;
        (!std::mem::replace(&mut self.has_reported_ahead, true)).then_some(ahead)
    }

    pub(crate) fn positions(&self) -> &DiskPositions {
        &self.latest_positions
    }

    // Held prefixes.

    /// The acceptor's held prefix; zero before its first reply.
    pub(crate) fn held(&self, acceptor: AcceptorId) -> Slot {
        self.acceptors.get(&acceptor).map_or(Slot::ZERO, |progress| progress.held)
    }

    pub(crate) fn held_prefixes(&self) -> impl Iterator<Item = (AcceptorId, Slot)> {
        self.acceptors.iter().map(|(acceptor, progress)| (*acceptor, progress.held))
    }

    /// The held prefix of each disk in `roster`.
    fn held_by_members(&self, roster: &Roster) -> impl Iterator<Item = Slot> {
        roster.disks.iter().map(|(acceptor, disk)| match self.acceptors.get(acceptor) {
            Some(progress) if progress.disk == *disk => progress.held,
            Some(_) | None => Slot::ZERO,
        })
    }

    /// The prefix that every acceptor of `roster` holds.
    pub(crate) fn held_by_all(&self, roster: &Roster) -> Slot {
        self.held_by_members(roster).min().unwrap_or_default()
    }

    /// The prefix that a Phase-2 quorum of `roster` holds.
    pub(crate) fn held_by_quorum(&self, roster: &Roster) -> Slot {
        quorum_value(self.held_by_members(roster), roster.disks.len(), roster.quorums.phase2())
    }

    /// The longest prefix that an active acceptor holds.
    pub(crate) fn held_by_any_active(&self) -> Slot {
        self.active().map(|progress| progress.held).max().unwrap_or_default()
    }

    // Recorded rosters.

    /// The version of the rosters that a connected acceptor has recorded.
    pub(crate) fn roster_version(&self, acceptor: AcceptorId) -> Option<RosterVersion> {
        self.acceptors.get(&acceptor)?.roster_version
    }

    /// The disks of the connected acceptors whose recorded roster version passes `test`.
    pub(crate) fn with_rosters(&self, test: impl Fn(RosterVersion) -> bool) -> impl Iterator<Item = Voter> {
        let passing =
            self.acceptors.iter().filter(move |(_, progress)| progress.roster_version.is_some_and(&test));
        passing.map(|(acceptor, progress)| (*acceptor, progress.disk))
    }

    // Liveness.

    /// Counts the progress of a *transfer* (a large message that is still arriving) as a reply from
    /// the acceptor. Heartbeats are queued behind the transfer, so the acceptor would otherwise
    /// seem silent.
    pub(crate) fn on_transfer(&mut self, acceptor: AcceptorId) {
        if let Some(progress) = self.acceptors.get_mut(&acceptor) {
            progress.replied_this_period = true;
        }
    }

    /// Whether the acceptor has ever replied in this ballot.
    pub(crate) fn has_replied(&self, acceptor: AcceptorId) -> bool {
        self.acceptors.contains_key(&acceptor)
    }

    /// Whether the acceptor has replied in this period of the quorum check, or in the one before.
    pub(crate) fn is_active(&self, acceptor: AcceptorId) -> bool {
        self.acceptors.get(&acceptor).is_some_and(Progress::is_active)
    }

    /// Whether the acceptor is active, or may only be slow. A period is only long enough for the
    /// fastest quorum to reply, so an acceptor with a slow disk often isn't active. The election
    /// timeout also allows for the slowest acceptor. So an acceptor counts as present until it has
    /// been silent for about an election timeout.
    pub(crate) fn is_present(&self, acceptor: AcceptorId) -> bool {
        self.acceptors.get(&acceptor).is_some_and(|it| it.is_active() || it.grace_periods > 0)
    }

    fn active(&self) -> impl Iterator<Item = &Progress> {
        self.acceptors.values().filter(|progress| progress.is_active())
    }

    pub(crate) fn is_first_period(&self) -> bool {
        self.is_first_period
    }

    /// Makes the next period a first period again, in which acceptors have time to reply.
    pub(crate) fn restart_periods(&mut self) {
        self.is_first_period = true;
        self.acceptors.values_mut().for_each(|progress| progress.replied_last_period = false);
    }

    /// Ends a period of the quorum check. Returns the disks that replied in it.
    pub(crate) fn end_period(&mut self, times: Timeouts) -> Vec<Voter> {
        // The election timeout is long enough for the slowest acceptor, but a period only for the
        // fastest quorum. So a silent acceptor stays present for as many more periods as fit into
        // an election timeout.
        let grace_periods = (times.election_timeout_ms / times.step_down_ms.max(1)).saturating_sub(1);

        let mut voters = Vec::new();
        for (acceptor, progress) in &mut self.acceptors {
            progress.grace_periods = if progress.is_active() {
                grace_periods
            } else {
                progress.grace_periods.saturating_sub(1).min(grace_periods)
            };
            progress.replied_last_period = std::mem::take(&mut progress.replied_this_period);
            if progress.replied_last_period {
                voters.push((*acceptor, progress.disk));
            }
        }

        self.is_first_period = voters.is_empty();
        voters
    }

    // Free space.

    /// Recomputes the free space of a Phase-2 quorum. During a reconfiguration, a slot needs a
    /// quorum of both rosters, so the smaller amount counts.
    pub(crate) fn refresh_free_space(&mut self, rosters: &Rosters) {
        self.quorum_free_bytes = self.free_bytes_in(&rosters.now);
        if let Some((_, next)) = &rosters.next {
            self.quorum_free_bytes = self.quorum_free_bytes.min(self.free_bytes_in(next));
        }
    }

    /// The free space of a Phase-2 quorum of `roster`. An acceptor counts as full if it replies
    /// with a disk that the roster doesn't name. After the first period, an inactive acceptor
    /// counts as full too.
    fn free_bytes_in(&self, roster: &Roster) -> u64 {
        let free_bytes = roster.disks.iter().map(|(acceptor, disk)| match self.acceptors.get(acceptor) {
            Some(progress) if progress.disk != *disk => 0,
            Some(progress) if self.is_first_period || progress.is_active() => progress.free_bytes,
            None if self.is_first_period => u64::MAX,
            Some(_) | None => 0,
        });
        quorum_value(free_bytes, roster.disks.len(), roster.quorums.phase2())
    }

    /// The approximate bytes of new values for which a Phase-2 quorum has space.
    pub(crate) fn quorum_free_bytes(&self) -> u64 {
        self.quorum_free_bytes
    }

    /// The free space of the fullest active acceptor.
    pub(crate) fn min_free_bytes(&self) -> u64 {
        self.active().map(|progress| progress.free_bytes).min().unwrap_or(u64::MAX)
    }

    /// The acceptors whose disks are full.
    pub(crate) fn full_acceptors(&self) -> impl Iterator<Item = AcceptorId> {
        self.acceptors.iter().filter(|(_, progress)| progress.free_bytes == 0).map(|(acceptor, _)| *acceptor)
    }
}

/// The highest value that at least `quorum` of these `count` values reach. For example, with a
/// quorum of 2, the result for 3, 9 and 5 is 5.
fn quorum_value<T: Copy + Default + Ord>(values: impl Iterator<Item = T>, count: usize, quorum: usize) -> T {
    // This runs for every reply, so avoid an allocation unless there are more than 7 values.
    let (mut stack, mut heap) = ([T::default(); 7], Vec::new());
    let sorted = stack.get_mut(..count).unwrap_or_else(|| {
        heap.resize(count, T::default());
        &mut heap
    });
    sorted.iter_mut().zip(values).for_each(|(cell, value)| *cell = value);
    sorted.sort_unstable();
    sorted[count - quorum]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quorum_value_is_the_same_on_the_stack_and_on_the_heap() {
        for count in 1..=12 {
            for quorum in 1..=count {
                assert_eq!(quorum_value((1..=count).rev(), count, quorum), count + 1 - quorum);
            }
        }
    }
}
