//! Backpressure: how a proposer refuses proposals, so that its queues stay bounded (I14).
//!
//! A refusal promises that no command of the proposal got a slot (S9). The client is answered Busy,
//! and retries after a pause, in these cases:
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
        // The fair queue names the proposer itself as the sender of a split proposal's pieces.
        NodeId::Proposer(_) => debug!(?reason, "drops a piece of a proposal from the fair queue"),
        NodeId::Acceptor(_) => unreachable!("proposals of {from} are misdirected"),
    }
}
