//! What a role does with an event: its next state, what it sends, and what that claims about the
//! world.

use synod_protocol::message::Message;
use synod_protocol::{Ballot, NodeId, Rosters, Slot, Value};

use crate::acceptor::AcceptorCell;
use crate::learner::LearnerCell;
use crate::proposer::ProposerCell;

/// One node with all its state, without the messages sent to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Cell {
    Acceptor(Box<AcceptorCell>),
    Proposer(Box<ProposerCell>),
    Learner(Box<LearnerCell>),
}

/// What can happen to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// A message that was sent at some time arrives.
    Deliver(u32),
    /// A message arrives, and the acceptor crashes with this many of its records kept.
    DeliverThenCrash(u32, u8),
    /// Everything handled since the last sync is synced.
    Sync,
    /// The acceptor crashes with this many of the pending records kept, and starts again.
    Crash(u8),
    /// The proposer's timers lead it to Phase 1, whatever it is doing.
    Campaign,
    /// The proposer's timers end its Phase 1 or its lead.
    StepDown,
    /// The leader finds a healthy proposer with a higher priority, and redirects its clients there.
    HandOver,
    /// The proposer is offered the lead, holds a client's value, and is told to take over.
    TakeOver,
    /// A client offers the leader a new value.
    Offer,
    /// The admin command asks the leader for this next roster
    /// ([`crate::world::Config::next_rosters`]).
    Change(u8),
    /// A proposer's timer fires.
    Fire(synod_proposer::Timer),
    /// A learner's timer fires.
    FireLearner(synod_learner::Timer),
    /// The client asks a learner to read.
    Read,
    /// A proposer or learner crashes and starts again.
    Restart,
    /// Several of these events, one after the other.
    Run(u32),
}

/// An invariant of deploy/docs/specification.md, or something else that must not happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Rule {
    /// At most one value is chosen for a slot, and higher ballots use only that value.
    I1,
    /// A ballot has at most one value for a slot.
    I2,
    /// Promises, votes and held prefixes never fall.
    I3,
    /// Everything sent is durable.
    I4,
    /// Every value was offered, or is a noop.
    I5,
    /// Learners apply chosen slots without a gap. Whatever is called chosen is chosen.
    I6,
    /// Every chosen value can be learned from any Phase-1 quorum, or was synced by learners.
    I8,
    /// Slots are dropped only after learners have synced them.
    I11,
    /// Reads see only chosen values, and none that are too old.
    I13,
    /// An assertion of the role itself.
    Panic,
}

/// A broken rule, and how it was broken.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Failure {
    pub(crate) rule: Rule,
    pub(crate) text: String,
}

/// What a step claims about the world. The ghost checks it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Fact {
    /// A vote is durable.
    Voted { acceptor: u8, slot: Slot, ballot: Ballot, value: Value },
    /// A leader counts votes in these rosters from here on.
    Counts { ballot: Ballot, rosters: Rosters },
    /// A leader asks for votes.
    Asked { slot: Slot, ballot: Ballot, value: Value },
    /// Somebody says that this value is chosen.
    CalledChosen { who: NodeId, slot: Slot, value: Value },
    /// Somebody says that all slots up to this one are chosen.
    CalledPrefix { who: NodeId, slot: Slot },
    /// Enough learners have synced up to this slot.
    Synced { slot: Slot },
    /// An acceptor has dropped the slots below this one.
    Dropped { who: NodeId, floor: Slot },
    /// A learner has applied up to this slot, with this hash chain.
    Applied { who: NodeId, slot: Slot, chain: u64 },
    /// A client got the reply that a call took effect at this slot.
    Replied { slot: Slot },
    /// A read began.
    ReadBegan { id: u64 },
    /// A read was answered.
    ReadAnswered { id: u64, slot: Slot, value: Option<bytes::Bytes> },
}

/// A coverage goal: something that must happen in a configuration, or its pass proves little. A bit
/// of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Goal {
    Chosen,
    NoopChosen,
    ChosenAfterLeaderChange,
    MinorityVoteOverwritten,
    PendingRecordLost,
    VoteKeptButNeverReported,
    PromiseInSeveralChunks,
    TwoMessagesInOneSync,
    NackedLeaderStepsDown,
    RestartedProposerLeads,
    HeldPrefixAdvanced,
    SlotResent,
    ValueFetched,
    SentAgain,
    SparesAsked,
    SpareAskedAtOnce,
    PreparedAgain,
    LearnerCaughtUp,
    ReadAnswered,
    ReadAfterSettle,
    ReadOfNewValue,
    CountedInBoth,
    NextRosterInForce,
    NextRosterFound,
    NewDiskCounts,
    OldDiskVotesOn,
    FloorRaised,
    FloorPassedHeldPrefix,
    FloorPromised,
    HandedOver,
    HeldValueProposed,
}

impl Goal {
    pub(crate) fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// What follows from an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) cell: Cell,
    pub(crate) sends: Vec<(NodeId, Message)>,
    pub(crate) facts: Vec<Fact>,
    pub(crate) goals: u32,
    pub(crate) failure: Option<Failure>,
}

impl Outcome {
    pub(crate) fn new(cell: Cell) -> Outcome {
        Outcome { cell, sends: Vec::new(), facts: Vec::new(), goals: 0, failure: None }
    }

    pub(crate) fn reach(&mut self, goal: Goal) {
        self.goals |= goal.bit();
    }

    /// Notes a failure, unless one was noted before.
    pub(crate) fn fail(&mut self, rule: Rule, text: impl FnOnce() -> String) {
        self.failure.get_or_insert_with(|| Failure { rule, text: text() });
    }
}
