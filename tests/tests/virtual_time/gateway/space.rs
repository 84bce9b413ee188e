//! The size that etcd's tools see falls after deletes: at once with Defragment, or else by itself.

use std::time::Duration;

use serde_json::json;
use synod_protocol::LearnerId;
use tokio::time::sleep;

use super::server::Gateway;
use crate::{Daemons, for_seeds};

const LEARNERS: [LearnerId; 3] = [LearnerId(1), LearnerId(2), LearnerId(3)];
const VALUE_BYTES: u64 = 20_000;
/// Time for a timed checkpoint, and for the reviews after it.
const REST: Duration = Duration::from_secs(50);

/// Learners that have 60 values in their tables, of which every other one has just been deleted.
async fn half_deleted(name: &str, version: u8) -> (Daemons, Gateway) {
    let rest =
        format!("[settings]\ninitial_cluster_version = {version}\n[tuning]\nsegment_bytes = 1048576\n");
    let prepared = Daemons::prepare_with(name, (1, 1, 3), &rest, |builder| {
        LEARNERS.into_iter().fold(builder, |builder, learner| builder.disk_engine(learner))
    });
    let daemons = prepared.serving().await;
    let gateway = Gateway::start(&daemons).await;

    let client = daemons.client();
    for number in 0..60 {
        client.put(format!("{number:02}"), vec![7; VALUE_BYTES as usize]).await.unwrap();
    }
    defragment(&gateway).await;
    for number in (0..60).step_by(2) {
        client.delete(format!("{number:02}")).await.unwrap();
    }
    (daemons, gateway)
}

async fn defragment(gateway: &Gateway) {
    assert_eq!(gateway.ask("maintenance/defragment", json!({})).await, json!({}));
}

/// The size in the status, in values.
async fn size(gateway: &Gateway) -> u64 {
    let status = gateway.ask("maintenance/status", json!({})).await;
    status["dbSize"].to_string().trim_matches('"').parse::<u64>().unwrap() / VALUE_BYTES
}

#[test]
fn the_size_has_fallen_when_defragment_returns_though_a_learner_is_down() {
    for_seeds(async || {
        // From version 6 on, these values are compressed.
        for (version, expected) in [(5, 30), (6, 0)] {
            let (mut daemons, gateway) = half_deleted("defragment", version).await;
            daemons.kill(LEARNERS[2]);
            defragment(&gateway).await;
            assert_eq!(size(&gateway).await, expected, "the space hasn't come back");
        }
    });
}

#[test]
fn a_quiet_cluster_gives_space_back_by_itself() {
    for_seeds(async || {
        let (_daemons, gateway) = half_deleted("quiet-space", 5).await;
        assert_eq!(size(&gateway).await, 60);
        sleep(REST).await;
        assert_eq!(size(&gateway).await, 30, "the space hasn't come back");
    });
}

#[test]
fn compression_does_not_hide_how_full_a_quota_is() {
    for_seeds(async || {
        let (daemons, gateway) = half_deleted("quota-space", 6).await;
        daemons.client().limit_total_bytes(40 * VALUE_BYTES).await.unwrap();
        sleep(REST).await;
        assert_eq!(size(&gateway).await, 30, "no alert would warn of the quota");
    });
}
