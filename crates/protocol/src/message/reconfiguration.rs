//! The messages of a membership change: the request that `synod admin change` or a member sends to
//! the leader, and the leader's reply.
//!
//! The sender repeats the request until the reconfiguration is done. The request is idempotent, so
//! no state about it needs to be kept, and any operator can finish a change that another operator
//! began.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::{AcceptorId, LearnerId, ProposerId};
use crate::membership::roster::{Roster, Rosters};

/// Asks the leader to put a new roster into effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReconfigRequest {
    /// The next roster, which directly follows the roster that is in effect.
    pub next: Roster,
    /// The acceptors of the next roster that the leader need not wait for: they may lack slots or
    /// be unreachable. All other acceptors must catch up first. So must an acceptor whose disk
    /// isn't in the current roster, even if it is listed here.
    pub without: BTreeSet<AcceptorId>,
}

/// The state of a reconfiguration.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReconfigReply {
    /// This proposer isn't the leader, and only the leader can reconfigure.
    NotLeading {
        /// The leader, if known.
        leader: Option<ProposerId>,
    },
    /// A conflict: the request isn't based on the roster that is in effect, or another
    /// reconfiguration is in progress.
    Other(Box<Rosters>),
    /// The reconfiguration is in progress.
    UnderWay(ReconfigProgress),
    /// The requested roster is in effect.
    Done {
        /// Reachable acceptors that haven't recorded the roster yet.
        untold: Vec<AcceptorId>,
    },
    /// The leader refuses the request.
    Refused {
        /// The reason, as human-readable text.
        why: String,
    },
}

/// The members that a reconfiguration is waiting for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReconfigProgress {
    /// Acceptors that don't respond, or that respond from a different disk than the roster names.
    pub silent: Vec<AcceptorId>,
    /// The largest number of slots that an acceptor lacks, among those that aren't in `silent`.
    pub slots: u64,
    /// The next roster's learners that must still write a checkpoint. A change of the learners
    /// waits until enough of them have saved the slots from before the change.
    pub learners: Vec<LearnerId>,
}
