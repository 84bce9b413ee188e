//! The leader of one ballot, from the end of Phase 1 until the proposer steps down.
//!
//! [`Leader`] passes events to its components, and sends the messages that they ask for. The Paxos
//! rules are in `leader/phase2.rs`.
//!
//! A put passes through [`Leader::send_ready`], which proposes a batch, [`Leader::on_accepted`],
//! which counts the votes, and `send_ready` again, which streams the chosen value to the learners.
//!
//! Terms in this file:
//!
//! - New slots go to one quorum of acceptors immediately. The other acceptors are *spares*, which
//!   get the slots later in batches.
//! - *Late learners* are learners for which no client is waiting. They get the chosen values later
//!   in batches.
//! - A *transfer* is a large message that is still arriving over a slow link.
//! - An acceptor is *active* if it has replied recently.
//!
//! Ids such as S12 name the rules in `deploy/docs/specification.md`.

pub(crate) mod catch_up;
mod chosen_stream;
mod phase2;
pub(crate) mod pipeline;
pub(crate) mod quorum_check;
mod reconfiguring;
mod status;
pub(crate) mod thrifty;

use std::collections::BTreeSet;

use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{Accepted, Chosen, Fetch, ToAcceptor, ToLearner};
use synod_protocol::role::Delay;
use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, Ballot, LearnerId, Rosters, Slot};
use tracing::{debug, error, info, warn};

use crate::election::campaign::Rerun;
use crate::election::phase1::Phase1Result;
use crate::progress::{ProgressTracker, Update};
use crate::reconfig::Reconfiguration;
use crate::subscribers::Subscribers;
use crate::timer::{Out, Timer};
use crate::truncation::reports::LearnerReports;
use crate::truncation::{Truncation, TruncationInput};
use catch_up::{CatchUp, CatchUpAction, CatchUpInput};
use chosen_stream::ChosenStream;
use pipeline::Pipeline;
use quorum_check::{NoQuorum, QuorumCheck};
use thrifty::{Deferred, Thrifty};

/// The reply to a learner's subscription includes chosen values only if their total size is below
/// this limit. The learner may already be receiving those values in other messages, so large values
/// would waste bandwidth.
const MAX_REPEATED_BYTES: u64 = 16 << 10;

/// The leader of a ballot that has completed Phase 1.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Leader {
    /// Phase 2: the queue of commands, the slots in flight, and the chosen prefix.
    pub pipeline: Pipeline,
    /// Catch-up of acceptors that missed slots.
    pub catch_up: CatchUp,
    /// The acceptors that get new slots immediately, and the slots that are deferred for the
    /// spares.
    thrifty: Thrifty,
    /// What each acceptor has reported in this ballot.
    progress: ProgressTracker,
    /// The slots up to which the learners have been sent the chosen values.
    stream: ChosenStream,
    /// The floor of log truncation.
    truncation: Truncation,
    /// The rosters, and the step that their reconfiguration has reached.
    reconfig: Reconfiguration,
    quorum_check: QuorumCheck,
    /// The chosen prefix that has been sent to every acceptor, the spares included.
    announced: Slot,
    /// Whether [`Timer::Thrifty`] is set. That timer flushes the messages that were deferred for
    /// the spares and the late learners.
    is_flush_timer_set: bool,
}

impl Leader {
    /// The leader of `ballot`, with the result of its Phase 1.
    pub fn new(ballot: Ballot, phase1: Phase1Result, tuning: &Tuning) -> Leader {
        let Phase1Result { inheritance, rosters, positions } = phase1;
        let (chosen, floor) = (inheritance.chosen, inheritance.floor);
        let reconfig = Reconfiguration::new(ballot, rosters, chosen, inheritance.next.previous());
        Leader {
            pipeline: Pipeline::new(ballot, inheritance),
            catch_up: CatchUp::default(),
            thrifty: Thrifty::new(reconfig.rosters(), [], tuning),
            progress: ProgressTracker::new(positions),
            stream: ChosenStream::after(chosen),
            truncation: Truncation::new(floor, chosen),
            reconfig,
            quorum_check: QuorumCheck::default(),
            announced: Slot::ZERO,
            is_flush_timer_set: false,
        }
    }

    /// Logs that this proposer leads.
    pub(crate) fn log_elected(&self) {
        info!(ballot = %self.ballot(), chosen = %self.pipeline.chosen(), "became the leader");
    }

    /// The ballot that it leads.
    #[inline]
    pub fn ballot(&self) -> Ballot {
        self.pipeline.ballot()
    }

    /// Resumes leading in the same ballot, after this leader had stepped down for lack of a quorum.
    /// Stepping down cancelled the leader's timers, so the state that tracks them is reset.
    pub(crate) fn resume(&mut self, tuning: &Tuning, effects: &mut Out) {
        info!(ballot = %self.ballot(), "a quorum of acceptors answers again; resuming as the leader");
        self.progress.restart_periods();
        self.quorum_check = QuorumCheck::default();
        self.is_flush_timer_set = false;
        self.set_flush_timer(tuning, effects);
    }

    /// The rosters whose quorums must vote for a slot: the current roster, and in the middle of a
    /// reconfiguration also the next roster.
    #[inline]
    pub(crate) fn rosters(&self) -> &Rosters {
        self.reconfig.rosters()
    }

    /// Panics if a component is inconsistent. This runs once per heartbeat rather than per write,
    /// so its cost doesn't grow with the load.
    pub(crate) fn assert_invariants(&self) {
        let chosen = self.pipeline.chosen();
        self.pipeline.assert_invariants();
        self.progress.assert_invariants(&self.rosters().now);
        self.stream.assert_invariants(chosen);
        self.truncation.assert_invariants(chosen);
        self.reconfig.assert_invariants();
        assert!(self.announced <= chosen, "S6: announced {}, but chosen up to {chosen}", self.announced);
    }

    // Phase 2.

    /// Whether a Phase-2 quorum of acceptors has disk space for new votes, as far as the leader
    /// knows.
    pub(crate) fn has_free_space(&self) -> bool {
        self.progress.quorum_free_bytes() > 0
    }

    /// Sends new slots to the acceptors, and newly chosen ones to the learners.
    pub(crate) fn send_ready(&mut self, subscribers: &mut Subscribers, tuning: &Tuning, effects: &mut Out) {
        let entries = self.pipeline.open_slots(tuning, self.progress.quorum_free_bytes());
        if !entries.is_empty() {
            self.propose(entries, tuning, effects);
        }
        if let Some(first) = self.stream.advance(self.pipeline.chosen()) {
            self.stream_chosen(first, subscribers, tuning, effects);
        }
    }

    /// Sends new slots to a quorum at once, and defers them for the spares.
    fn propose(&mut self, entries: Vec<Entry>, tuning: &Tuning, effects: &mut Out) {
        let chosen = self.pipeline.chosen();
        self.thrifty.defer(&entries, chosen);
        if let Some((last, others)) = self.thrifty.quorum().split_last() {
            others.iter().for_each(|acceptor| self.send_accept(*acceptor, entries.clone(), effects));
            self.send_accept(*last, entries, effects);
        }

        if !self.thrifty.has_deferred() {
            self.announced = chosen;
        } else if self.thrifty.is_full(tuning) {
            self.send_deferred(effects);
        } else {
            self.set_flush_timer(tuning, effects);
        }
    }

    fn send_accept(&self, to: AcceptorId, entries: Vec<Entry>, effects: &mut Out) {
        effects.send(to, ToAcceptor::Accept(self.pipeline.accept(entries, self.floor())));
    }

    /// Handles an acceptor's reply to an Accept or a heartbeat of this ballot.
    pub(crate) fn on_accepted(&mut self, from: AcceptorId, accepted: &Accepted, tuning: &Tuning) {
        let (voter, rosters) = ((from, accepted.disk.id), self.reconfig.rosters());
        match self.progress.update(from, accepted, rosters) {
            Update::Recorded => {}
            Update::DiskReplaced => self.catch_up.reset(from),
            Update::RolledBack => {
                return debug!(%from, "ignored votes from a disk that was rolled back (S12)");
            }
        }

        self.catch_up.record_held(from, accepted.held);
        self.catch_up.record_votes(from, accepted.held, &accepted.slots);
        self.pipeline.count_votes(voter, accepted, rosters);
        if let Some(range) = accepted.slots.last()
            && rosters.now.is_member(voter)
        {
            self.thrifty.record_vote(from, range.last);
        }

        self.truncation.record_acceptor_floor(accepted.floor, self.pipeline.chosen());
        self.evict_retained(tuning);
    }

    /// Removes chosen values from memory once neither lagging acceptors nor the late learners need
    /// them. If memory is short, also removes values that an active acceptor holds.
    fn evict_retained(&mut self, tuning: &Tuning) {
        let held_by_all = self.rosters().all().map(|roster| self.progress.held_by_all(roster)).min();
        // No acceptor needs slots below the floor, even if it doesn't know the floor yet.
        let unneeded = self.floor().previous().max(held_by_all.unwrap_or_default());
        let unneeded = unneeded.min(self.stream.sent_to_all());
        self.pipeline.evict(unneeded, self.progress.held_by_any_active(), tuning);
    }

    /// The highest position that each disk has reported, in this or an earlier ballot.
    pub(crate) fn collect_positions(&mut self) -> &DiskPositions {
        self.progress.collect_positions()
    }

    /// Records the disk positions from a promise of this ballot that arrived after Phase 1 ended.
    pub(crate) fn on_late_promise(&mut self, positions: &DiskPositions) {
        self.progress.on_late_promise(positions);
    }

    /// Retransmits the unanswered Accepts. Also resends the rosters to the acceptors that haven't
    /// recorded them.
    pub(crate) fn resend(&mut self, effects: &mut Out) {
        for (acceptor, mut entries) in self.pipeline.resend(self.reconfig.rosters()) {
            self.pipeline.select_resends(acceptor, &mut entries, self.catch_up.has_transfer(acceptor));
            if entries.is_empty() {
                continue;
            }
            debug!(ballot = %self.ballot(), %acceptor, slots = entries.len(), "resending Accept messages");
            self.send_accept(acceptor, entries, effects);
        }
        self.broadcast_rosters(effects);
    }

    /// Handles the opening or closing of the connection to an acceptor. If the connection has
    /// closed, messages to that acceptor may be lost, so a spare takes its place in the quorum.
    pub fn on_link(&mut self, acceptor: AcceptorId, up: bool, effects: &mut Out) {
        self.thrifty.on_link(acceptor, up);
        if up {
            self.pipeline.on_connect(acceptor);
        } else {
            self.catch_up.on_disconnect(acceptor);
            self.progress.on_disconnect(acceptor);
            if let Some(call) = self.reconfig.roll_call() {
                call.on_disconnect(acceptor);
            }
            self.send_deferred(effects);
        }
    }

    /// Records that a transfer to or from an acceptor has made progress, or has ended.
    pub(crate) fn on_transfer(&mut self, acceptor: AcceptorId, is_under_way: bool) {
        self.catch_up.on_transfer(acceptor, is_under_way);
        if is_under_way {
            self.progress.on_transfer(acceptor);
        }
    }

    // Deferred messages.

    fn set_flush_timer(&mut self, tuning: &Tuning, effects: &mut Out) {
        if !self.is_flush_timer_set {
            effects.set_timer(Timer::Thrifty, Delay::exactly(tuning.thrifty_ms));
            self.is_flush_timer_set = true;
        }
    }

    /// Sends the slots that were deferred for the spares and the late learners. This runs
    /// `thrifty_ms` after the first of those slots was deferred.
    pub(crate) fn on_flush_timer(&mut self, subscribers: &Subscribers, tuning: &Tuning, effects: &mut Out) {
        self.is_flush_timer_set = false;
        self.thrifty.next_round(tuning);
        self.send_deferred(effects);
        self.stream_late(subscribers, effects);
    }

    /// Sends the spares the slots that were deferred for them.
    fn send_deferred(&mut self, effects: &mut Out) {
        let Deferred { spares, entries, told: announced } = self.thrifty.take_deferred();
        if entries.is_empty() {
            return;
        }
        self.announced = self.announced.max(announced);
        for spare in spares {
            self.send_accept(spare, entries.clone(), effects);
        }
    }

    // The chosen stream.

    /// Streams the newly chosen slots, from `first` on.
    fn stream_chosen(
        &mut self,
        first: Slot,
        subscribers: &mut Subscribers,
        tuning: &Tuning,
        effects: &mut Out,
    ) {
        let chosen = self.chosen_from(first, u64::MAX);
        self.truncation.record_chosen(&chosen.values);
        self.stream.publish(chosen, subscribers, effects);
        if self.stream.is_late_batch_due(subscribers, tuning) {
            self.stream_late(subscribers, effects);
        } else {
            self.set_flush_timer(tuning, effects);
        }
    }

    /// Sends the deferred chosen values to the late learners, for which no client waits.
    pub(crate) fn stream_late(&mut self, subscribers: &Subscribers, effects: &mut Out) {
        let Some(first) = self.stream.take_late_batch() else { return };
        for learner in subscribers.late() {
            effects.send(learner, ToLearner::Chosen(self.chosen_from(first, u64::MAX)));
        }
    }

    /// A message for a learner, with the chosen values from `first` on that are still in memory.
    pub(crate) fn chosen_from(&self, first: Slot, max_bytes: u64) -> Chosen {
        let mut chosen = Chosen {
            ballot: self.ballot(),
            prefix: self.pipeline.chosen(),
            first,
            values: self.pipeline.retained_run(first, max_bytes),
            withheld_bytes: 0,
            // With this number, learners can write a checkpoint, and so allow log truncation,
            // before the acceptors' disks are full. If it is zero, a learner that is sending a
            // snapshot also stops asking the acceptors to keep the slots that follow the snapshot.
            room_bytes: self.progress.quorum_free_bytes(),
        };
        if self.needs_checkpoints() {
            chosen.request_checkpoint();
        }
        chosen
    }

    /// Whether all learners must write checkpoints, either to let a reconfiguration advance, or to
    /// let an acceptor with a full disk discard slots.
    fn needs_checkpoints(&self) -> bool {
        let holds_slots = |acceptor| self.progress.held(acceptor) >= self.floor();
        self.reconfig.needs_checkpoints() || self.full_acceptors().any(holds_slots)
    }

    /// The reply to a learner's subscription. The learner wants the slots from `next` on, and its
    /// last checkpoint is at `synced`.
    pub(crate) fn subscription_reply(
        &self,
        learner: LearnerId,
        next: Slot,
        synced: Slot,
        subscribers: &Subscribers,
        tuning: &Tuning,
    ) -> Chosen {
        let mut chosen = self.chosen_from(next, tuning.chunk_bytes.min(MAX_REPEATED_BYTES));
        let bytes: u64 = chosen.values.iter().map(|value| value.len() as u64 + 8).sum();
        if bytes >= MAX_REPEATED_BYTES || subscribers.has_transfer(learner) {
            chosen.values.clear();
        }

        chosen.withheld_bytes = subscribers.withheld_bytes(learner);
        let (rosters, progress) = (self.rosters(), &self.progress);
        let input = TruncationInput { rosters, progress, subscribers, tuning, chosen: chosen.prefix };
        if rosters.now.contains(learner) && self.truncation.needs_checkpoint(synced, next, input) {
            chosen.request_checkpoint();
        }
        chosen
    }

    // Heartbeats and the quorum check.

    /// Sends acceptors and learners the chosen prefix, which also shows that the leader is alive.
    pub fn heartbeat(&mut self, subscribers: &Subscribers, tuning: &Tuning, effects: &mut Out) {
        self.quorum_check.on_heartbeat(&self.progress, tuning.times, effects);
        if self.thrifty.mark_overtaken() {
            self.send_deferred(effects);
        }
        self.stream_late(subscribers, effects);

        self.announced = self.pipeline.chosen();
        if let Some((acceptor, held)) = self.progress.take_acceptor_ahead(self.pipeline.last_opened()) {
            error!(
                %acceptor, %held, chosen = %self.pipeline.chosen(),
                hint = "stop all processes, and see `synod admin recover --help`",
                "S12: acknowledged writes are missing, because an acceptor holds more slots than this \
                 leader found on the others, whose disks were rolled back"
            );
        }

        let positions = self.progress.positions();
        for acceptor in self.reconfig.acceptors() {
            // Send the disk positions first, so that an acceptor whose disk was rolled back finds
            // out before it votes.
            if !positions.is_empty() {
                let positions = positions.clone();
                effects.send(acceptor, ToAcceptor::Reached { ballot: self.ballot(), positions });
            }
            self.send_accept(acceptor, Vec::new(), effects);
        }
        self.send_roll_call(effects);

        for learner in subscribers.all() {
            let withheld_bytes = subscribers.withheld_bytes(learner);
            let chosen = self.chosen_from(self.pipeline.chosen().next(), 0);
            effects.send(learner, ToLearner::Chosen(Chosen { withheld_bytes, ..chosen }));
        }
    }

    /// Handles [`Timer::Check`]. A quorum of acceptors must reply in each *period*, which lasts
    /// about an election timeout. If a period has ended, checks that a quorum has replied.
    ///
    /// # Errors
    /// If the leader should step down.
    pub fn check_quorum(&mut self, tuning: &Tuning, effects: &mut Out) -> Result<(), NoQuorum> {
        if self.quorum_check.continue_period(effects) {
            return Ok(());
        }

        let rosters = self.reconfig.rosters();
        let mut voters = self.progress.end_period(tuning.times);
        // An acceptor that hasn't replied yet counts as alive during a transfer. The transfer may
        // be its own large Promise, behind which its first reply is queued.
        for (&acceptor, &disk) in rosters.all().flat_map(|roster| &roster.disks) {
            if self.catch_up.has_transfer(acceptor) && !self.progress.has_replied(acceptor) {
                voters.push((acceptor, disk));
            }
        }

        if !rosters.is_phase2(&voters) {
            return Err(NoQuorum);
        }

        self.quorum_check.start_period(&self.progress, tuning.times, effects);
        self.progress.refresh_free_space(rosters);
        Ok(())
    }

    // Catch-up.

    /// Runs one round of catch-up. Returns true if Phase 1 must run again, for one of these
    /// reasons:
    ///
    /// - Catch-up needs a chosen value that no reachable acceptor holds, or that no holder can
    ///   read.
    /// - An acceptor has truncated slots that this leader doesn't know to be chosen.
    pub fn catch_up_acceptors(&mut self, tuning: &Tuning, effects: &mut Out) -> bool {
        let active: Vec<AcceptorId> = self
            .reconfig
            .acceptors()
            .into_iter()
            .filter(|acceptor| self.progress.is_present(*acceptor))
            .collect();
        let full: Vec<AcceptorId> = self.full_acceptors().collect();
        let stalled_ticks = self.truncation.tick_stalled(self.pipeline.chosen());

        let pipeline = &self.pipeline;
        let input = CatchUpInput {
            retained: &|slot| pipeline.retained(slot).cloned(),
            stated: self.announced,
            floor: self.floor(),
            full: &full,
            bytes: tuning.heal_bytes,
            patience_ticks: tuning.times.resend_ms.div_ceil(tuning.times.heal_ms),
        };

        for action in self.catch_up.tick(&active, input) {
            match action {
                CatchUpAction::Send(acceptor, run) => {
                    debug!(ballot = %self.ballot(), %acceptor, slots = run.len(), "sending missed slots to an acceptor");
                    let entries = run.into_iter().map(|(slot, value)| Entry { slot, value }).collect();
                    self.send_accept(acceptor, entries, effects);
                }
                CatchUpAction::Fetch(acceptor, first, last) => {
                    effects.send(acceptor, ToAcceptor::Fetch(Fetch { first, last }));
                }
            }
        }

        let ticks = stalled_ticks.max(self.catch_up.missing_ticks());
        ticks * tuning.times.heal_ms > tuning.times.election_timeout_ms || self.corrupt_holders().is_some()
    }

    /// The acceptors that hold a slot which catch-up needs, if none of them can read it, and a
    /// Phase 1 without them is possible.
    ///
    /// Such a Phase 1 recovers the value: its quorum overlaps the quorum that chose the value, so
    /// one of the promises contains it (rule S4).
    fn corrupt_holders(&self) -> Option<&BTreeSet<AcceptorId>> {
        let holders = self.catch_up.failed_holders();
        if holders.is_empty() {
            return None;
        }

        let mut others = Vec::from_iter(self.progress.with_rosters(|_| true));
        others.retain(|(acceptor, _)| self.progress.is_present(*acceptor) && !holders.contains(acceptor));
        self.rosters().is_phase1(&others).then_some(holders)
    }

    /// Logs why [`Leader::catch_up_acceptors`] has requested another Phase 1, and returns the
    /// inputs for that Phase 1.
    pub(crate) fn plan_rerun(&self) -> Rerun {
        let floor = self.highest_floor();
        let excluded = self.corrupt_holders().cloned().unwrap_or_default();
        if excluded.is_empty() {
            warn!(ballot = %self.ballot(), %floor, "acceptors have truncated slots that this leader needs; running Phase 1 again");
        } else {
            let corrupt = Vec::from_iter(excluded.iter().map(AcceptorId::to_string)).join(",");
            warn!(ballot = %self.ballot(), %corrupt, "the acceptors that store a chosen value can't read it; running Phase 1 again to recover it from the other acceptors' votes");
        }
        Rerun { floor, excluded }
    }

    /// Whether catch-up and reconfiguration have no work to do.
    pub(crate) fn is_at_rest(&self) -> bool {
        let chosen = self.pipeline.chosen();
        let is_caught_up = |(acceptor, held)| held >= chosen || !self.progress.is_present(acceptor);
        self.catch_up.held_prefixes().all(is_caught_up)
            && self.highest_floor() <= chosen.next()
            && !self.is_reconfiguring()
            && self.extra_roster().is_none()
    }

    // Log truncation.

    /// The first slot that acceptors must keep.
    pub fn floor(&self) -> Slot {
        self.truncation.floor()
    }

    /// The highest floor that an acceptor has reported. The slots below it are chosen, though this
    /// ballot's chosen prefix may not have reached them.
    pub(crate) fn highest_floor(&self) -> Slot {
        self.truncation.highest_acceptor_floor()
    }

    /// Asks the learners to checkpoint the slots up to `last`, so that those slots can be truncated
    /// soon. The request is limited to the slots that have been streamed to the learners.
    pub(crate) fn hurry_truncation(&mut self, last: Slot) {
        self.truncation.hurry(last.min(self.stream.sent_at_once()));
    }

    /// Raises the floor as far as the learners' reports allow.
    pub(crate) fn raise_floor(
        &mut self,
        reports: &LearnerReports,
        subscribers: &Subscribers,
        tuning: &Tuning,
    ) {
        let (rosters, progress) = (self.reconfig.rosters(), &self.progress);
        let input =
            TruncationInput { rosters, progress, subscribers, tuning, chosen: self.pipeline.chosen() };
        self.truncation.raise_floor(reports, self.stream.sent_at_once(), input);
    }
}
