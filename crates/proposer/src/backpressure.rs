//! Backpressure: how a proposer refuses proposals, so that its queues stay bounded (I14).
//!
//! A refusal guarantees that no command of the proposal was assigned a slot, so a retry is safe
//! (S9: a command takes effect at most once). In the following cases, the client gets the reply
//! `Busy`, and retries after a pause. A *caller* is a tenant, the unit of fair scheduling.
//!
//! * No Phase-2 quorum of acceptors has free space (`progress.rs`).
//! * No subscribed member learner can take more commands (`subscribers.rs`).
//! * The leader's queue is full, or drains too slowly (`leader/pipeline.rs`).
//! * The caller's own queue is full, or drains too slowly (`fair_queue.rs`).

use synod_protocol::NodeId;
use synod_protocol::message::{ProposeRefusal, ToClient, ToLearner};
use synod_protocol::tuning::Tuning;
use tracing::debug;

use crate::timer::Out;

/// The refusal that asks a client to retry after a pause.
pub(crate) fn busy(tuning: &Tuning) -> ProposeRefusal {
    ProposeRefusal::Busy { retry_ms: tuning.times.busy_retry_ms }
}

/// Sends a refusal to the sender of a proposal.
pub(crate) fn refuse(from: NodeId, tag: u64, reason: ProposeRefusal, effects: &mut Out) {
    match from {
        NodeId::Client(client) => effects.send(client, ToClient::Refused { tag, reason }),
        NodeId::Learner(learner) => effects.send(learner, ToLearner::Refused { tag, reason }),
        // The fair queue records this proposer as the sender of the pieces of a split proposal. The
        // client must not get a refusal, because other pieces may already have slots.
        NodeId::Proposer(_) => debug!(?reason, "drops a piece of a proposal from the fair queue"),
        NodeId::Acceptor(_) => unreachable!("proposals of {from} are misdirected"),
    }
}
