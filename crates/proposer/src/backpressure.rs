//! Backpressure: a proposer refuses proposals under overload, so that its queues stay bounded (rule
//! I14 of the specification).
//!
//! A refusal guarantees that no command of the proposal was assigned a slot. So the client can
//! retry, and no command takes effect twice (rule S9). Once the fair queue has split a proposal, no
//! refusal is sent for its pieces. Otherwise, the client gets the reply `Busy` in the following
//! cases, and retries after a pause:
//!
//! * No Phase-2 quorum of acceptors has free disk space (`progress.rs`).
//! * The learners can't take more commands (`subscribers.rs`).
//! * The leader's queue is full, or drains too slowly (`leader/pipeline.rs`).
//! * The queue of the client's tenant is full, or drains too slowly (`fair_queue.rs`).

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
        // This is a piece of a large proposal that the fair queue has split. Such pieces name this
        // proposer as their sender. The client gets no refusal, because other pieces may already
        // have slots.
        NodeId::Proposer(_) => debug!(?reason, "dropped part of a proposal from the fair queue"),
        NodeId::Acceptor(_) => unreachable!("proposals of {from} are misdirected"),
    }
}
