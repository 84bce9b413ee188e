//! Backward compatibility: aliases that keep the public names of release 15f95a26 compiling. No
//! other code of this crate uses them.

use std::collections::BTreeMap;

use synod_protocol::message::{Fetched, Promise};
use synod_protocol::tuning::Tuning;
use synod_protocol::value::Entry;
use synod_protocol::{AcceptorId, Ballot, DiskAt, LearnerId, NodeId, Positions, Rosters, Slot, Voter};

use crate::subscribers::Subscribers;
use crate::timer::Out;
use crate::{
    Deferred, Healing, Leader, LearnerReports, Phase1, Phase1Step, Pipeline, PreVote, Proposer,
    StepDownReason, Thrifty,
};

/// The released module path of reconfiguration. The module has no public items.
pub mod change {}

/// The released path of [`LearnerReports`].
pub mod floor {
    pub use crate::LearnerReports as Reports;
}

/// The released path of [`Healing`].
pub mod healing {
    pub use crate::{Healing, HealingAction as Remedy, HealingInput as Supply};
}

/// The released path of [`Leader`].
pub mod leading {
    pub use crate::{Leader as Leading, StepDownReason as Unfit};
}

/// The released path of [`Phase1`].
pub mod phase {
    pub use crate::{Phase1 as Preparing, Phase1Result, Phase1Result as Found, Phase1Step as Step};
}

/// The released path of [`Pipeline`].
pub mod pipeline {
    pub use crate::Pipeline;
}

/// The released path of [`PreVote`].
pub mod probing {
    pub use crate::{PreVote as Probing, PreVoteStage as Resolve};
}

/// The released path of [`Thrifty`].
pub mod thrifty {
    pub use crate::{Deferred, Thrifty};
}

impl Proposer {
    /// The released name of [`Proposer::leadership`].
    #[inline]
    pub fn leads(&self) -> Option<(Ballot, &Rosters)> {
        self.leadership()
    }
}

impl PreVote {
    /// The released name of [`PreVote::record_reply`].
    #[inline]
    pub fn count(&mut self, voter: Voter, promised: Ballot, silent: bool) {
        self.record_reply(voter, promised, silent);
    }

    /// The released name of [`PreVote::may_campaign`].
    #[inline]
    pub fn may_stand(&self, rosters: &Rosters) -> bool {
        self.may_campaign(rosters)
    }

    /// The released name of [`PreVote::live_leader`].
    #[inline]
    pub fn heard_leader(&self) -> Option<Ballot> {
        self.live_leader()
    }
}

impl Phase1 {
    /// The released name of [`Phase1::on_promise`].
    #[inline]
    pub fn take(&mut self, from: AcceptorId, promise: Promise) -> Phase1Step {
        self.on_promise(from, promise)
    }

    /// The released name of [`Phase1::next_chunk_after`].
    #[inline]
    pub fn wanted(&self, acceptor: AcceptorId) -> Option<Slot> {
        self.next_chunk_after(acceptor)
    }
}

impl Leader {
    /// The released name of [`Leader::record_position`].
    #[inline]
    pub fn reached(&mut self, disk: DiskAt) -> Option<&Positions> {
        self.record_position(disk)
    }

    /// The released name of [`Leader::full_acceptors`].
    #[inline]
    pub fn full(&self) -> impl Iterator<Item = AcceptorId> {
        self.full_acceptors()
    }

    /// The released name of [`Leader::has_free_space`].
    #[inline]
    pub fn has_room(&self) -> bool {
        self.has_free_space()
    }

    /// The released name of [`Leader::on_flush_timer`].
    #[inline]
    pub fn on_thrifty(&mut self, subscribers: &Subscribers, tuning: &Tuning, effects: &mut Out) {
        self.on_flush_timer(subscribers, tuning, effects);
    }

    /// The released name of [`Leader::check_quorum`].
    #[inline]
    pub fn check(
        &mut self,
        has_learner: bool,
        tuning: &Tuning,
        effects: &mut Out,
    ) -> Result<(), StepDownReason> {
        self.check_quorum(has_learner, tuning, effects)
    }

    /// The released name of [`Leader::held_prefixes`].
    #[inline]
    pub fn held(&self) -> BTreeMap<AcceptorId, Slot> {
        self.held_prefixes()
    }

    /// The released name of [`Leader::log_elected`].
    #[inline]
    pub fn announce(&self) {
        self.log_elected();
    }
}

impl Pipeline {
    /// The released name of [`Pipeline::queued_bytes`].
    #[inline]
    pub fn waiting_bytes(&self) -> u64 {
        self.queued_bytes()
    }

    /// The released name of [`Pipeline::open_slots`].
    #[inline]
    pub fn fill(&mut self, tuning: &Tuning, free_bytes: u64) -> Vec<Entry> {
        self.open_slots(tuning, free_bytes)
    }

    /// The released name of [`Pipeline::advance_chosen`].
    #[inline]
    pub fn choose(&mut self, rosters: &Rosters) {
        self.advance_chosen(rosters);
    }

    /// The released name of [`Pipeline::resend_all`].
    #[inline]
    pub fn send_all(&mut self, rosters: &Rosters) -> BTreeMap<AcceptorId, Vec<Entry>> {
        self.resend_all(rosters)
    }

    /// The released name of [`Pipeline::evict`].
    #[inline]
    pub fn forget(&mut self, held_by_all: Slot, held_by_any: Slot, tuning: &Tuning) {
        self.evict(held_by_all, held_by_any, tuning);
    }

    /// The released name of [`Pipeline::drain_queue`].
    #[inline]
    pub fn refuse_waiting(&mut self) -> Vec<(NodeId, u64)> {
        self.drain_queue()
    }
}

impl Healing {
    /// The released name of [`Healing::record_held`].
    #[inline]
    pub fn note_held(&mut self, acceptor: AcceptorId, held: Slot) {
        self.record_held(acceptor, held);
    }

    /// The released name of [`Healing::held_prefixes`].
    #[inline]
    pub fn held(&self) -> impl Iterator<Item = (AcceptorId, Slot)> {
        self.held_prefixes()
    }

    /// The released name of [`Healing::expected_prefix`].
    #[inline]
    pub fn due(&self) -> Slot {
        self.expected_prefix()
    }

    /// The released name of [`Healing::reset`].
    #[inline]
    pub fn forget(&mut self, acceptor: AcceptorId) {
        self.reset(acceptor);
    }

    /// The released name of [`Healing::on_disconnect`].
    #[inline]
    pub fn forget_link(&mut self, acceptor: AcceptorId) {
        self.on_disconnect(acceptor);
    }

    /// The released name of [`Healing::on_fetched`].
    #[inline]
    pub fn take_fetched(&mut self, from: AcceptorId, fetched: Fetched) {
        self.on_fetched(from, fetched);
    }

    /// The released name of [`Healing::missing_ticks`].
    #[inline]
    pub fn missing_for(&self) -> u64 {
        self.missing_ticks()
    }
}

impl Thrifty {
    /// The released name of [`Thrifty::has_deferred`].
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.has_deferred()
    }

    /// The released name of [`Thrifty::record_vote`].
    #[inline]
    pub fn note_vote(&mut self, from: AcceptorId, slot: Slot) {
        self.record_vote(from, slot);
    }

    /// The released name of [`Thrifty::on_link`].
    #[inline]
    pub fn note_link(&mut self, acceptor: AcceptorId, up: bool) {
        self.on_link(acceptor, up);
    }

    /// The released name of [`Thrifty::take_deferred`].
    #[inline]
    pub fn take(&mut self) -> Deferred {
        self.take_deferred()
    }

    /// Calls [`Thrifty::defer`], and returns [`Thrifty::quorum`].
    #[inline]
    pub fn ask(&mut self, entries: &[Entry], chosen: Slot) -> Vec<AcceptorId> {
        self.defer(entries, chosen);
        self.quorum().to_vec()
    }
}

impl LearnerReports {
    /// The released name of [`LearnerReports::record`].
    #[inline]
    pub fn note(&mut self, from: LearnerId, synced: Slot, pinned: Option<Slot>) {
        self.record(from, synced, pinned);
    }

    /// The released name of [`LearnerReports::max_floor`].
    #[inline]
    pub fn floor(&self, current: Slot, chosen: Slot, rosters: &Rosters) -> Slot {
        self.max_floor(current, chosen, rosters)
    }
}
