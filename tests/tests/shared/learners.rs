//! A cluster whose log is truncated early, and ways to wait for its learners.

use std::time::Duration;

use synod_client::{Client, Options};
use synod_protocol::message::{LearnerStatus, Status};
use synod_protocol::{AcceptorId, LearnerId};

use crate::Daemons;

pub(crate) const SIZES: (u16, u16, u16) = (3, 2, 3);
/// Checkpoints after a few puts, so that acceptors drop slots, soon also without a dead learner.
pub(crate) const TUNING: &str = "[tuning]\nsegment_bytes = 65536\ncheckpoint_bytes = 65536\nchunk_bytes = 2048\nlearner_tail_bytes = 1000\n\
                      pin_bytes = 32768\n";
pub(crate) const L3: LearnerId = LearnerId(3);

pub(crate) async fn formed(name: &str) -> Daemons {
    Daemons::prepare(name, SIZES, TUNING).serving().await
}

/// Puts this many keys, each in a slot of its own.
pub(crate) async fn put(daemons: &Daemons, round: u64, keys: u64) -> Client {
    let client = Client::connect(daemons.cluster.clone(), Options { deadline: Duration::from_secs(20) });
    for number in 0..keys {
        client.put(format!("key-{number}"), format!("value-{round}")).await.unwrap();
    }
    client
}

pub(crate) async fn learner(daemons: &Daemons, id: LearnerId) -> Option<LearnerStatus> {
    match daemons.status(id).await {
        Some(Status::Learner(status)) => Some(status),
        Some(Status::Acceptor(_) | Status::Proposer(_)) | None => None,
    }
}

pub(crate) async fn wait_until_synced(daemons: &Daemons, id: LearnerId, slot: u64) {
    daemons
        .wait_for(&format!("{id} to have synced slot {slot}"), async |daemons| {
            learner(daemons, id).await.filter(|status| status.synced.0 >= slot)
        })
        .await;
}

pub(crate) async fn wait_for_floor(daemons: &Daemons, above: u64) {
    for id in daemons.cluster.acceptors.keys().copied().collect::<Vec<AcceptorId>>() {
        daemons
            .wait_for(&format!("{id} to drop slots"), async |daemons| match daemons.status(id).await {
                Some(Status::Acceptor(status)) => (status.floor.0 > above).then_some(()),
                Some(Status::Proposer(_) | Status::Learner(_)) | None => None,
            })
            .await;
    }
}

/// Waits until a learner has applied the same slot as l1. Then their hash chains must be equal.
pub(crate) async fn wait_until_level(daemons: &Daemons, id: LearnerId) -> LearnerStatus {
    daemons
        .wait_for(&format!("{id} to have applied what l1 has"), async |daemons| {
            let (one, other) = (learner(daemons, LearnerId(1)).await?, learner(daemons, id).await?);
            if one.applied == other.applied {
                assert_eq!(one.chain, other.chain, "S7: l1 and {id} differ at slot {}", one.applied);
            }
            (one.applied == other.applied).then_some(other)
        })
        .await
}
