//! The leader's side of a reconfiguration (membership change): how the next roster replaces the
//! current roster. The ids M2 to M10 name the rules in `deploy/docs/specification.md`.
//!
//! 1. [`Step::CatchUp`] (M3). The leader catches up the next roster's acceptors like any other
//!    acceptors. A slot still needs only a quorum of the current roster.
//! 2. [`Step::Joint`] (M4). When those acceptors have caught up, the leader notes the last slot
//!    that it has proposed, which is called the *barrier*. From then on, a slot needs a quorum of
//!    each roster. This step ends when three conditions are met:
//!    - A Phase-2 quorum of the next roster holds every slot up to the barrier.
//!    - If the learners change, enough of the next roster's learners have synced up to the barrier
//!      (M9).
//!    - A quorum of each roster has answered a [`RollCall`], which shows that it is reachable.
//! 3. [`Step::Vote`] (M2). The leader asks the acceptors of the current roster to vote for the next
//!    roster. That roster takes effect once a Phase-2 quorum of them has voted in this ballot.
//! 4. [`Step::Announce`] (M10). The leader sends the new roster to its members at once. That
//!    includes the learners, through which other processes find the new acceptors if this leader
//!    fails. A removed acceptor stops when it receives the new roster. So it is sent that roster
//!    only after a Phase-2 quorum of the new roster has recorded it. Until then, a new leader may
//!    know only the old roster, and need the removed acceptors' promises.
//!
//! Before step 3 the leader can abort, because no acceptor has recorded anything. Once step 3 has
//! begun, this leader can't abort. A new leader whose Phase 1 finds a vote for the next roster must
//! finish the change (M6). It resumes at step 2, without a roll call, and its barrier is the last
//! slot that Phase 1 found. If Phase 1 finds no such vote, the change is dropped. Clients are
//! served throughout a reconfiguration, and no new ballot is needed.
//!
//! Step 2 counts quorums like Raft's joint consensus (Ongaro and Ousterhout, 2014), but there are
//! three differences:
//!
//! - Rosters aren't log entries. An acceptor stores its vote for the next roster outside the log.
//!   As with any vote, it refuses this one if it has promised a higher ballot.
//! - The joint step exists only in the leader's memory. So one round of votes is enough, whereas
//!   Raft commits two entries.
//! - A Paxos log may have gaps, so a vote in one slot doesn't imply that the acceptor has the
//!   earlier slots. The barrier ensures that the next roster holds them.
//!
//! This file is a state machine without I/O. The leader sends the messages that each transition
//! requires.

mod roll_call;

use std::collections::BTreeSet;
use std::sync::Arc;

use synod_protocol::message::{ReconfigProgress, ReconfigReply, ReconfigRequest};
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{AcceptorId, Ballot, Roster, Rosters, Slot, Voter, wire};
use tracing::{info, warn};

use crate::progress::ProgressTracker;
use crate::truncation::reports::LearnerReports;
use roll_call::RollCall;

/// The timeout of step 4, as a multiple of the basic timeout `patience_ms`. After this time, the
/// leader stops announcing the new roster to the acceptors of the old roster.
const ANNOUNCE_TIMEOUTS: u64 = 5;
/// The timeout of step 2, as a multiple of `patience_ms`. The leader returns to step 1 if the next
/// roster's acceptors don't keep up for this long.
const JOINT_TIMEOUTS: u64 = 2;

/// The goal of a reconfiguration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Target {
    /// The next roster.
    roster: Arc<Roster>,
    /// The acceptors of the next roster that needn't catch up before the joint step. The request
    /// can name them, so that an acceptor that is down doesn't block the change.
    exempt: BTreeSet<AcceptorId>,
    /// Milliseconds since this roster was last requested.
    unrequested_ms: u64,
}

/// The steps of a reconfiguration. The comment at the top of this file explains them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Step {
    /// No reconfiguration is in progress.
    Idle,
    /// Step 1: the next roster's acceptors catch up.
    CatchUp { target: Target },
    /// Step 2: a slot needs a quorum of both rosters.
    Joint {
        target: Target,
        /// The next roster must hold every slot up to here before step 3.
        barrier: Slot,
        /// Whether Phase 1 found votes for the next roster. The leader must then finish the change
        /// (M6).
        is_inherited: bool,
        /// Milliseconds since this step's timeout was last restarted. It is restarted when the roll
        /// call begins, and whenever the next roster is seen to keep up.
        waited_ms: u64,
        /// The roll call, which begins when all other conditions for step 3 are met.
        roll_call: Option<RollCall>,
    },
    /// Step 3: acceptors vote for the next roster. A slot still needs a quorum of both rosters.
    Vote { target: Target, barrier: Slot },
    /// Step 4: the new roster is in effect, but some connected acceptor hasn't recorded it.
    Announce {
        /// The roster that was in effect before. The leader stays connected to its acceptors.
        previous: Arc<Roster>,
        /// Milliseconds since this step began.
        waited_ms: u64,
    },
}

impl Step {
    #[inline]
    fn target(&self) -> Option<&Target> {
        match self {
            Step::CatchUp { target } | Step::Joint { target, .. } | Step::Vote { target, .. } => Some(target),
            Step::Idle | Step::Announce { .. } => None,
        }
    }

    fn target_mut(&mut self) -> Option<&mut Target> {
        match self {
            Step::CatchUp { target } | Step::Joint { target, .. } | Step::Vote { target, .. } => Some(target),
            Step::Idle | Step::Announce { .. } => None,
        }
    }

    /// The next roster and the barrier, in steps 2 and 3.
    fn joint(&self) -> Option<(&Arc<Roster>, Slot)> {
        match self {
            Step::Joint { target, barrier, .. } | Step::Vote { target, barrier } => {
                Some((&target.roster, *barrier))
            }
            Step::Idle | Step::CatchUp { .. } | Step::Announce { .. } => None,
        }
    }

    /// Whether some acceptor may have voted for the next roster.
    fn is_irrevocable(&self) -> bool {
        matches!(self, Step::Joint { is_inherited: true, .. } | Step::Vote { .. })
    }
}

/// A move from one step to another, on which the leader must act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    /// Step 1 has begun: the leader must also send to the next roster's acceptors.
    Started,
    /// Step 2 has begun: the slots in flight need the next roster's votes too.
    EnteredJoint,
    /// A roll call has begun: the acceptors must be probed.
    RollCallOpened,
    /// Step 3 has begun: the acceptors must be asked for their votes.
    VoteOpened,
    /// Step 4 has begun: the new roster is in effect, and a slot needs a quorum of only that
    /// roster.
    InForce,
    /// Step 4 is over: the leader stops sending to the removed acceptors.
    Finished,
    /// The leader has aborted, or returned to step 1: a slot needs a quorum of only the current
    /// roster again.
    Reverted,
}

/// The inputs that a reconfiguration needs from the rest of the leader.
#[derive(Clone, Copy)]
pub(crate) struct ReconfigInput<'a> {
    pub(crate) progress: &'a ProgressTracker,
    pub(crate) reports: &'a LearnerReports,
    /// The prefix that an acceptor should hold by now, if it isn't lagging.
    pub(crate) expected_prefix: Slot,
    /// The last slot that was proposed, or is known to be chosen.
    pub(crate) last_opened: Slot,
}

/// The rosters of one leadership, and the reconfiguration that changes them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Reconfiguration {
    ballot: Ballot,
    /// The current roster, and in steps 2 and 3 also the next roster.
    rosters: Rosters,
    step: Step,
    /// Whether the new roster is being withheld from removed acceptors until a quorum has recorded
    /// it (M10). This may still be true after step 4 has ended.
    is_removal_pending: bool,
    /// The chosen prefix when this leadership began. An acceptor counts as caught up only if it
    /// holds at least this prefix.
    initial_prefix: Slot,
    /// The number of roll calls since step 3 last began. It gives each roll call a different probe
    /// number.
    roll_calls: u64,
    /// In step 2, the next roster counts as keeping up once a quorum of it holds this slot. Each
    /// time that `check_progress` finds this to be true, it moves this mark to the last proposed
    /// slot.
    keep_up_slot: Slot,
}

impl Reconfiguration {
    /// Starts with the results of Phase 1: the rosters, the chosen prefix, and the last slot that
    /// was found. If acceptors have voted for a next roster, this ballot proposes that roster again
    /// (M6).
    pub(crate) fn new(ballot: Ballot, found: Rosters, chosen: Slot, last_found: Slot) -> Reconfiguration {
        let step = found.next.as_ref().map_or(Step::Idle, |(_, next)| {
            let exempt = next.quorums.acceptors().collect();
            let target = Target { roster: Arc::clone(next), exempt, unrequested_ms: 0 };
            Step::Joint { target, barrier: last_found, is_inherited: true, waited_ms: 0, roll_call: None }
        });

        let rosters = Rosters { next: found.next.map(|(_, next)| (ballot, next)), ..found };
        Reconfiguration {
            ballot,
            rosters,
            step,
            is_removal_pending: false,
            initial_prefix: chosen,
            roll_calls: 0,
            keep_up_slot: Slot::ZERO,
        }
    }

    /// The rosters whose quorums must vote for a slot.
    #[inline]
    pub(crate) fn rosters(&self) -> &Rosters {
        &self.rosters
    }

    /// The next roster, from step 1 to step 3.
    #[inline]
    pub(crate) fn next_roster(&self) -> Option<&Arc<Roster>> {
        self.step.target().map(|target| &target.roster)
    }

    /// The roster whose members the leader must reach in addition to the current members: the next
    /// roster in steps 1 to 3, and the previous roster in step 4.
    #[inline]
    pub(crate) fn extra_roster(&self) -> Option<&Arc<Roster>> {
        match &self.step {
            Step::Announce { previous, .. } => Some(previous),
            Step::Idle | Step::CatchUp { .. } | Step::Joint { .. } | Step::Vote { .. } => self.next_roster(),
        }
    }

    /// All acceptors to which the leader sends: members, future members and former members.
    pub(crate) fn acceptors(&self) -> BTreeSet<AcceptorId> {
        let extra = self.extra_roster().into_iter().flat_map(|roster| roster.quorums.acceptors());
        self.rosters.acceptors().into_iter().chain(extra).collect()
    }

    /// Whether the reconfiguration needs checkpoints of the next roster's learners (M9).
    pub(crate) fn needs_checkpoints(&self) -> bool {
        self.step.joint().is_some_and(|(next, _)| self.changes_learners(next))
    }

    fn changes_learners(&self, next: &Roster) -> bool {
        !next.learners().eq(self.rosters.now.learners())
    }

    /// Panics if the rosters are inconsistent with the step or the ballot.
    pub(crate) fn assert_invariants(&self) {
        let counted = self.rosters.next.as_ref().map(|(ballot, next)| (*ballot, next));
        let joint = self.step.joint().map(|(next, _)| (self.ballot, next));
        assert!(counted == joint, "M4: votes count in two rosters exactly in steps 2 and 3: {self:?}");
        assert!(self.rosters.since <= self.ballot, "M7: the roster is newer than the ballot: {self:?}");
    }

    /// Moves to `step`, and updates the rosters whose quorums must vote for a slot. Every
    /// transition goes through this function.
    fn enter(&mut self, step: Step) {
        assert!(
            !self.step.is_irrevocable() || matches!(step, Step::Vote { .. } | Step::Announce { .. }),
            "M6: acceptors may have voted for the next roster, but {step:?} follows {self:?}"
        );
        self.rosters.next = step.joint().map(|(next, _)| (self.ballot, Arc::clone(next)));
        self.step = step;
    }

    /// Answers a request from an operator or a member, and starts the reconfiguration if it is new.
    /// The sender repeats the request until the reconfiguration is done.
    pub(crate) fn on_request(
        &mut self,
        request: ReconfigRequest,
        input: ReconfigInput<'_>,
    ) -> (ReconfigReply, Option<Transition>) {
        if self.rosters.now.is_same_request(&request.next) {
            return (ReconfigReply::Done { untold: self.unaware_acceptors(input.progress).collect() }, None);
        }
        if let Some(fault) = request.next.validation_error() {
            return (ReconfigReply::Refused { why: format!("the member list is invalid: {fault}") }, None);
        }

        let transition = match self.step.target_mut() {
            Some(target) if target.roster.is_same_request(&request.next) => {
                (target.unrequested_ms, target.exempt) = (0, request.without);
                None
            }
            _ if request.next.number != self.rosters.now.number + 1 => {
                return (ReconfigReply::Other(Box::new(self.rosters.in_force())), None);
            }
            Some(target) => {
                let next = Some((self.ballot, Arc::clone(&target.roster)));
                return (ReconfigReply::Other(Box::new(Rosters { next, ..self.rosters.clone() })), None);
            }
            None => Some(self.start(request.next, request.without)),
        };

        let target = self.step.target().expect("the reconfiguration has begun");
        let (silent, slots) = self.lag(target, input);
        let learners = match self.step.joint() {
            Some((next, barrier)) if self.changes_learners(next) => input.reports.behind(next, barrier),
            Some(_) | None => Vec::new(),
        };
        (ReconfigReply::UnderWay(ReconfigProgress { silent, slots, learners }), transition)
    }

    fn start(&mut self, next: Roster, exempt: BTreeSet<AcceptorId>) -> Transition {
        info!(ballot = %self.ballot, number = next.number, "membership change started; bringing the new members up to date");
        self.enter(Step::CatchUp { target: Target { roster: Arc::new(next), exempt, unrequested_ms: 0 } });
        Transition::Started
    }

    /// How far the next roster's acceptors are from having caught up. Exempt acceptors are ignored.
    /// Returns two things:
    ///
    /// - the acceptors that haven't replied from the disk that the next roster names, and
    /// - the largest number of slots that any other acceptor lacks.
    fn lag(&self, target: &Target, input: ReconfigInput<'_>) -> (Vec<AcceptorId>, u64) {
        let expected = input.expected_prefix.max(self.initial_prefix);
        let (mut silent, mut slots) = (Vec::new(), 0);
        for (&acceptor, &disk) in &target.roster.disks {
            // Only a disk that is already a member can be exempt. A new disk must reply first,
            // because the request may name a disk that doesn't exist.
            if target.exempt.contains(&acceptor) && self.rosters.now.is_member((acceptor, disk)) {
                continue;
            }
            if input.progress.has_disk((acceptor, disk)) {
                slots = slots.max(expected.0.saturating_sub(input.progress.held(acceptor).0));
            } else {
                silent.push(acceptor);
            }
        }
        (silent, slots)
    }

    /// Advances from step 1, 2 or 3 to the following step, if the conditions for that step are met.
    pub(crate) fn advance(&mut self, input: ReconfigInput<'_>) -> Option<Transition> {
        let ballot = self.ballot;
        match &self.step {
            Step::Idle | Step::Announce { .. } => None,
            Step::CatchUp { target } => {
                if self.lag(target, input) != (Vec::new(), 0) {
                    return None;
                }

                let barrier = input.last_opened;
                info!(%ballot, number = target.roster.number, %barrier, "membership change: writes now need a quorum of both the old and the new members");
                self.enter(Step::Joint {
                    target: target.clone(),
                    barrier,
                    is_inherited: false,
                    waited_ms: 0,
                    roll_call: None,
                });
                Some(Transition::EnteredJoint)
            }
            Step::Joint { target, barrier, is_inherited, roll_call, .. } => {
                let (next, barrier) = (&target.roster, *barrier);
                let is_held = input.progress.held_by_quorum(next) >= barrier;
                let is_synced = !self.changes_learners(next) || input.reports.synced_by(next) >= barrier;
                if !(is_held && is_synced) {
                    return None;
                }

                // The roll call is meant to keep a vote from beginning without a quorum. Skip it if
                // an earlier leader has begun the vote already.
                match roll_call {
                    None if !is_inherited => return Some(self.open_roll_call(target.clone(), barrier)),
                    Some(call) if !call.has_quorum(&self.rosters) => return None,
                    Some(_) | None => {}
                }

                info!(%ballot, number = next.number, "membership change: asking the acceptors to vote for the new membership");
                self.enter(Step::Vote { target: target.clone(), barrier });
                self.roll_calls = 0;
                Some(Transition::VoteOpened)
            }
            Step::Vote { target, .. } => {
                let vote = (self.rosters.now.number, ballot);
                let voters: Vec<Voter> = input.progress.with_rosters(|version| version == vote).collect();
                if !self.rosters.now.is_phase2(&voters) {
                    return None;
                }

                info!(%ballot, number = target.roster.number, "membership change completed; the new membership is in effect");
                let previous = std::mem::replace(&mut self.rosters.now, Arc::clone(&target.roster));
                self.rosters.since = ballot;
                self.enter(Step::Announce { previous, waited_ms: 0 });
                self.is_removal_pending = !self.removed_acceptors(input.progress).is_empty();
                Some(Transition::InForce)
            }
        }
    }

    fn open_roll_call(&mut self, target: Target, barrier: Slot) -> Transition {
        self.roll_calls += 1;
        let probe = wire::hash_of(&(self.ballot, target.roster.number, self.roll_calls)) as u64;
        let roll_call = Some(RollCall::new(probe));
        self.enter(Step::Joint { target, barrier, is_inherited: false, waited_ms: 0, roll_call });
        Transition::RollCallOpened
    }

    /// The roll call that is in progress, if any.
    pub(crate) fn roll_call(&mut self) -> Option<&mut RollCall> {
        let Step::Joint { roll_call, .. } = &mut self.step else { return None };
        roll_call.as_mut()
    }

    /// The rosters to send to `acceptor`, or `None` if it is disconnected or has already recorded
    /// them. In step 3 they include the next roster, and receiving them asks the acceptor to vote
    /// for that roster.
    pub(crate) fn rosters_for(&self, acceptor: AcceptorId, progress: &ProgressTracker) -> Option<Rosters> {
        let is_vote = matches!(self.step, Step::Vote { .. });
        let rosters = if is_vote { self.rosters.clone() } else { self.rosters.in_force() };
        progress
            .roster_version(acceptor)
            .is_some_and(|version| version < rosters.version())
            .then_some(rosters)
    }

    /// The acceptors that may be sent rosters. Removed acceptors are left out until a quorum has
    /// recorded the new roster (M10).
    pub(crate) fn recipients(&self, progress: &ProgressTracker) -> BTreeSet<AcceptorId> {
        let mut acceptors = self.acceptors();
        if !self.is_recorded_by_quorum(progress) {
            acceptors.retain(|acceptor| !self.may_be_removed(*acceptor, progress));
        }
        acceptors
    }

    /// Returns the removed acceptors at the moment when they may be told of their removal: once a
    /// quorum has recorded the new roster (M10). Returns `None` before that moment, and on all
    /// later calls.
    pub(crate) fn release_removed(&mut self, progress: &ProgressTracker) -> Option<Vec<AcceptorId>> {
        if !self.is_removal_pending || !self.is_recorded_by_quorum(progress) {
            return None;
        }
        self.is_removal_pending = false;
        Some(self.removed_acceptors(progress))
    }

    fn removed_acceptors(&self, progress: &ProgressTracker) -> Vec<AcceptorId> {
        self.acceptors().into_iter().filter(|acceptor| self.may_be_removed(*acceptor, progress)).collect()
    }

    /// Whether this acceptor might stop if it were sent the current roster (M10). This is so if its
    /// disk isn't in that roster, and it knows only an older roster.
    fn may_be_removed(&self, acceptor: AcceptorId, progress: &ProgressTracker) -> bool {
        let in_force = &self.rosters.now;
        !progress.is_member(acceptor, in_force)
            && progress.roster_version(acceptor).is_some_and(|(number, _)| number < in_force.number)
    }

    /// Whether a Phase-2 quorum of the current roster has recorded that roster. Quorums overlap, so
    /// every Phase-1 quorum of this roster then includes an acceptor that knows it.
    fn is_recorded_by_quorum(&self, progress: &ProgressTracker) -> bool {
        let in_force = &self.rosters.now;
        let recorders: Vec<Voter> = progress.with_rosters(|(number, _)| number >= in_force.number).collect();
        in_force.is_phase2(&recorders)
    }

    /// The connected acceptors that haven't recorded the current roster.
    fn unaware_acceptors(&self, progress: &ProgressTracker) -> impl Iterator<Item = AcceptorId> {
        progress.with_rosters(|(number, _)| number < self.rosters.now.number).map(|(acceptor, _)| acceptor)
    }

    /// Ends step 4 once every connected acceptor has recorded the new roster.
    pub(crate) fn finish(&mut self, progress: &ProgressTracker) -> Option<Transition> {
        if !matches!(self.step, Step::Announce { .. }) || self.unaware_acceptors(progress).next().is_some() {
            return None;
        }
        self.enter(Step::Idle);
        Some(Transition::Finished)
    }

    /// Starts a reconfiguration if an acceptor has an *orphaned vote*: a vote for a next roster
    /// that an earlier leader began, and that this leader's Phase 1 didn't find.
    ///
    /// That reconfiguration will never finish, but quorum reads that see the vote would keep
    /// waiting for the next roster's acceptors. So the leader makes the vote obsolete, by
    /// installing a new roster with the same members as the current one.
    pub(crate) fn supersede_orphaned_vote(&mut self, progress: &ProgressTracker) -> Option<Transition> {
        let in_force = &self.rosters.now;
        progress.with_rosters(|(number, vote)| number == in_force.number && !vote.is_none()).next()?;
        let next = Roster { number: in_force.number + 1, ..(**in_force).clone() };
        let exempt = next.quorums.acceptors().collect();
        Some(self.start(next, exempt))
    }

    /// Restarts the timeout of step 2 if the next roster's acceptors keep up. That timeout protects
    /// writes from having to wait for slow acceptors. If the acceptors keep up, the step can last
    /// as long as the learners need for their checkpoints. Timing out would then only do harm: the
    /// step would begin again with a later barrier, which requires even newer checkpoints.
    pub(crate) fn check_progress(&mut self, progress: &ProgressTracker, last_opened: Slot) {
        if let Step::Joint { target, barrier, waited_ms, roll_call: None, .. } = &mut self.step
            && progress.held_by_quorum(&target.roster) >= self.keep_up_slot.max(*barrier)
        {
            self.keep_up_slot = last_opened;
            *waited_ms = 0;
        }
    }

    /// Advances the timeouts. This is called once for each quorum check.
    ///
    /// - Steps 1 and 2 are aborted if the requests for the roster have stopped.
    /// - Step 2 returns to step 1 if the next roster doesn't keep up.
    /// - Step 4 ends even if some acceptor never records the new roster.
    ///
    /// The first two timeouts don't apply once acceptors may have voted for the next roster.
    pub(crate) fn tick(&mut self, elapsed_ms: u64, times: Timeouts) -> Option<Transition> {
        if let Step::Joint { waited_ms, .. } | Step::Announce { waited_ms, .. } = &mut self.step {
            *waited_ms += elapsed_ms;
        }
        if let Some(target) = self.step.target_mut() {
            target.unrequested_ms += elapsed_ms;
        }

        let ballot = self.ballot;
        let patience_ms = times.patience_ms().min(times.step_down_ms);
        let (step, transition) = match &self.step {
            step if step.is_irrevocable() => return None,
            Step::CatchUp { target } | Step::Joint { target, .. }
                if target.unrequested_ms > times.unrequested_ms() =>
            {
                warn!(%ballot, number = target.roster.number, "aborting the membership change, because it is no longer requested");
                (Step::Idle, Transition::Reverted)
            }
            Step::Joint { target, waited_ms, .. } if *waited_ms > JOINT_TIMEOUTS * patience_ms => {
                warn!(%ballot, number = target.roster.number, "membership change: the new members are lagging, so writes don't wait for them until they \
                    have caught up");
                (Step::CatchUp { target: target.clone() }, Transition::Reverted)
            }
            Step::Announce { waited_ms, .. } if *waited_ms > ANNOUNCE_TIMEOUTS * patience_ms => {
                (Step::Idle, Transition::Finished)
            }
            Step::Idle
            | Step::CatchUp { .. }
            | Step::Joint { .. }
            | Step::Vote { .. }
            | Step::Announce { .. } => return None,
        };

        self.enter(step);
        Some(transition)
    }
}
