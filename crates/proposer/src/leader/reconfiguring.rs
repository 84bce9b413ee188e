//! The leader's part in a reconfiguration: it sends the messages that each step of `reconfig.rs`
//! asks for, and tells the other components when the acceptors change.

use std::sync::Arc;

use synod_protocol::message::{ReconfigReply, ReconfigRequest, ToAcceptor, ToLearner};
use synod_protocol::tuning::Tuning;
use synod_protocol::{AcceptorId, Ballot, Roster, Voter};

use super::Leader;
use super::thrifty::Thrifty;
use crate::reconfig::{ReconfigInput, Reconfiguration, Transition};
use crate::subscribers::Subscribers;
use crate::timer::Out;
use crate::truncation::reports::LearnerReports;

impl Leader {
    /// During a reconfiguration, the next or the previous roster. The leader needs connections to
    /// its members as well as to the current members.
    #[inline]
    pub(crate) fn extra_roster(&self) -> Option<&Arc<Roster>> {
        self.reconfig.extra_roster()
    }

    /// Whether a reconfiguration is in progress, and the next roster hasn't taken effect yet.
    pub(crate) fn is_reconfiguring(&self) -> bool {
        self.reconfig.next_roster().is_some()
    }

    /// Borrows the reconfiguration together with its inputs from the other components.
    fn reconfig_with_input<'a>(
        &'a mut self,
        reports: &'a LearnerReports,
    ) -> (&'a mut Reconfiguration, ReconfigInput<'a>) {
        let (expected_prefix, last_opened) = (self.catch_up.expected_prefix(), self.pipeline.last_opened());
        (
            &mut self.reconfig,
            ReconfigInput { progress: &self.progress, reports, expected_prefix, last_opened },
        )
    }

    pub(crate) fn on_reconfig_request(
        &mut self,
        request: ReconfigRequest,
        reports: &LearnerReports,
        tuning: &Tuning,
        effects: &mut Out,
    ) -> ReconfigReply {
        let (reconfig, input) = self.reconfig_with_input(reports);
        let (reply, transition) = reconfig.on_request(request, input);
        if let Some(transition) = transition {
            self.on_transition(transition, tuning, effects);
        }
        reply
    }

    /// Takes the next step of a reconfiguration, or cleans up after an earlier one.
    pub(crate) fn advance_reconfig(
        &mut self,
        reports: &LearnerReports,
        subscribers: &Subscribers,
        tuning: &Tuning,
        effects: &mut Out,
    ) {
        if self.reconfig.next_roster().is_none() {
            return self.clean_up_reconfig(tuning, effects);
        }

        let (reconfig, input) = self.reconfig_with_input(reports);
        let Some(transition) = reconfig.advance(input) else { return };
        self.on_transition(transition, tuning, effects);
        if transition == Transition::InForce {
            for learner in subscribers.all() {
                effects.send(learner, ToLearner::Rosters(Box::new(self.rosters().clone())));
            }
        }
    }

    fn clean_up_reconfig(&mut self, tuning: &Tuning, effects: &mut Out) {
        if let Some(removed) = self.reconfig.release_removed(&self.progress) {
            removed.into_iter().for_each(|acceptor| self.send_rosters(acceptor, effects));
        }
        if let Some(transition) = self.reconfig.finish(&self.progress) {
            self.on_transition(transition, tuning, effects);
        }
        if let Some(transition) = self.reconfig.supersede_orphaned_vote(&self.progress) {
            self.on_transition(transition, tuning, effects);
        }
    }

    /// The time between two quorum checks, in milliseconds.
    pub(crate) fn check_ms(&self) -> u64 {
        self.quorum_check.check_ms()
    }

    /// Runs the timeouts of a reconfiguration, once for each quorum check.
    pub(crate) fn tick_reconfig(&mut self, tuning: &Tuning, effects: &mut Out) {
        self.reconfig.check_progress(&self.progress, self.pipeline.last_opened());
        if let Some(transition) = self.reconfig.tick(self.quorum_check.check_ms(), tuning.times) {
            self.on_transition(transition, tuning, effects);
        }
    }

    #[cold]
    pub(super) fn on_transition(&mut self, transition: Transition, tuning: &Tuning, effects: &mut Out) {
        self.reconfig.assert_invariants();
        // After `InForce` and `Reverted`, a slot needs a quorum of only one roster again. Slots in
        // flight may have that quorum already, so those two cases advance the chosen prefix.
        match transition {
            Transition::Started | Transition::Finished => self.reset_thrifty(tuning, effects),
            Transition::EnteredJoint => {
                self.reset_thrifty(tuning, effects);
                for (acceptor, entries) in self.pipeline.resend_all(self.reconfig.rosters()) {
                    self.send_accept(acceptor, entries, effects);
                }
            }
            Transition::RollCallOpened => self.send_roll_call(effects),
            Transition::VoteOpened => self.broadcast_rosters(effects),
            Transition::InForce => {
                self.pipeline.advance_chosen(self.reconfig.rosters());
                self.reset_thrifty(tuning, effects);
                self.broadcast_rosters(effects);
            }
            Transition::Reverted => {
                self.pipeline.advance_chosen(self.reconfig.rosters());
                self.reset_thrifty(tuning, effects);
            }
        }
    }

    /// Sends the probe of a roll call, if one is in progress. A *roll call* checks that quorums of
    /// both rosters are reachable before acceptors vote for the next roster. Each heartbeat repeats
    /// the probe.
    pub(super) fn send_roll_call(&mut self, effects: &mut Out) {
        let Some(probe) = self.reconfig.roll_call().map(|call| call.probe()) else { return };
        let known = self.rosters().version();
        for acceptor in self.rosters().acceptors() {
            effects.send(acceptor, ToAcceptor::Probe { probe, known });
        }
    }

    /// Records an acceptor's reply to a roll call, and returns whether the reply counts. It doesn't
    /// count if the acceptor has promised a higher ballot, because that acceptor would refuse to
    /// vote.
    pub(crate) fn record_presence(&mut self, voter: Voter, probe: u64, promised: Ballot) -> bool {
        promised <= self.ballot()
            && self.reconfig.roll_call().is_some_and(|call| call.record_reply(voter, probe))
    }

    /// Picks the quorum and the spares again, because the set of acceptors has changed.
    pub(super) fn reset_thrifty(&mut self, tuning: &Tuning, effects: &mut Out) {
        self.send_deferred(effects);
        self.thrifty = Thrifty::new(self.rosters(), self.reconfig.acceptors(), tuning);
    }

    /// Sends the rosters to each acceptor that hasn't recorded them. A removed acceptor stops when
    /// it receives them, so it gets them only after a quorum of the new roster has recorded them
    /// (rule M10).
    pub(super) fn broadcast_rosters(&self, effects: &mut Out) {
        for acceptor in self.reconfig.recipients(&self.progress) {
            self.send_rosters(acceptor, effects);
        }
    }

    pub(super) fn send_rosters(&self, acceptor: AcceptorId, effects: &mut Out) {
        if let Some(rosters) = self.reconfig.rosters_for(acceptor, &self.progress) {
            effects.send(acceptor, ToAcceptor::Rosters(Box::new(rosters)));
            // Follow up with an empty Accept, because its reply tells the leader which rosters the
            // acceptor has recorded.
            self.send_accept(acceptor, Vec::new(), effects);
        }
    }
}
