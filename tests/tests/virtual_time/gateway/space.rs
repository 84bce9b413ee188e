//! The size that etcd's tools see falls after deletes: at once with Defragment, or else by itself.

use std::time::Duration;

use hyper::Request;
use serde_json::json;
use synod_protocol::LearnerId;
use tokio::time::{sleep, timeout};

use super::server::Gateway;
use crate::{Daemons, for_seeds, http};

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
fn a_near_deadline_brings_no_early_success() {
    for_seeds(async || {
        let (_daemons, gateway) = half_deleted("deadline", 5).await;
        // The first is too short for a second question to the learners.
        for (deadline, succeeds) in [("48m", false), ("5S", true)] {
            let request = Request::post("/v3/maintenance/defragment").header("grpc-timeout", deadline);
            let response = http::send(gateway.address(), request, "{}").await;
            assert_eq!(response.status().is_success(), succeeds, "{}", http::text(response).await);
        }
        assert_eq!(size(&gateway).await, 30, "the space hasn't come back");
    });
}

#[test]
fn a_defragmentation_outlasts_its_caller_and_logs_its_end() {
    for_seeds(async || {
        let (daemons, gateway) = half_deleted("caller-left", 5).await;
        let count = |words| LEARNERS.map(|learner| daemons.log(learner).matches(words).count());
        let mut call = Box::pin(defragment(&gateway));
        while count("defragmentation has begun") != [2; 3] {
            timeout(Duration::from_millis(1), &mut call).await.expect_err("no log tells of it");
        }
        drop(call);

        sleep(Duration::from_secs(3)).await;
        assert_eq!(count("defragmentation has finished"), [2; 3]);
        assert_eq!(size(&gateway).await, 30, "the space hasn't come back");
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
