//! What a client may say that acts for a user, and not for the cluster's operator.
//!
//! The process that lets a user in decides this, by the user's certificate. It signs the user's
//! commands, so that the state machine knows whose they are.

use super::{Propose, ToAcceptor, ToLearner, ToProposer};
use crate::command::signed;
use crate::rights::Actor;

fn sign(propose: Propose, user: &Actor) -> Option<Propose> {
    Some(Propose { commands: signed(&propose.commands, user.borrowed())?, ..propose })
}

impl ToAcceptor {
    pub(crate) fn of_user(self, _user: &Actor) -> Option<ToAcceptor> {
        match self {
            ToAcceptor::Status { .. } => Some(self),
            ToAcceptor::Prepare { .. }
            | ToAcceptor::Accept(_)
            | ToAcceptor::Probe { .. }
            | ToAcceptor::QuorumRead { .. }
            | ToAcceptor::Fetch(_)
            | ToAcceptor::Rosters(_)
            | ToAcceptor::Reached { .. }
            | ToAcceptor::Form { .. } => None,
        }
    }
}

impl ToProposer {
    pub(crate) fn of_user(self, user: &Actor) -> Option<ToProposer> {
        match self {
            ToProposer::Propose(propose) => sign(propose, user).map(ToProposer::Propose),
            ToProposer::Status { .. } => Some(self),
            ToProposer::Promise(_)
            | ToProposer::Nack { .. }
            | ToProposer::Accepted(_)
            | ToProposer::ProbeReply { .. }
            | ToProposer::Fetched(_)
            | ToProposer::Subscribe(_)
            | ToProposer::Settle { .. }
            | ToProposer::Took(_)
            | ToProposer::Change { .. } => None,
        }
    }
}

impl ToLearner {
    pub(crate) fn of_user(self, user: &Actor) -> Option<ToLearner> {
        match self {
            ToLearner::Forward(propose) => sign(propose, user).map(ToLearner::Forward),
            // The learner knows for whom this client acts.
            ToLearner::Attach(_)
            | ToLearner::Read(_)
            | ToLearner::Look(_)
            | ToLearner::Watch(_)
            | ToLearner::Unwatch { .. }
            | ToLearner::Recall(_)
            | ToLearner::ActsFor(_)
            | ToLearner::Status { .. } => Some(self),
            ToLearner::Chosen(_)
            | ToLearner::Fetched(_)
            | ToLearner::QuorumReadReply { .. }
            | ToLearner::Rosters(_)
            | ToLearner::Refused { .. }
            | ToLearner::Fetch(_)
            | ToLearner::SnapshotFetch(_)
            | ToLearner::SnapshotChunk(_)
            | ToLearner::NoSnapshot(_)
            | ToLearner::Chains(_) => None,
        }
    }
}
