//! `synod status` reports corruption that no scrub has found.

use synod_admin::ScopedCluster;
use synod_admin::overview;
use synod_protocol::NodeId;
use synod_tests::DEADLINE;

use super::*;

/// Expects this state in the `scrub` line, and one file in the counter.
pub(super) async fn expect_report(daemons: &Daemons, node: impl Into<NodeId>, state: &str) {
    let node = node.into();
    sleep(Duration::from_secs(5)).await;
    says(&overview(&daemons.cluster).await.to_string(), &[&format!("{node}: {state}")]);

    let mut connection = ScopedCluster::of(&daemons.cluster).connect(node, DEADLINE).await.unwrap();
    assert_eq!(connection.health().await.unwrap().scrub.unwrap().found_total, 1);
}

#[test]
fn corrupt_history_that_a_read_finds_is_reported_until_the_second_scrub() {
    for_seeds(async || {
        let mut daemons = filled(1, &[]).await;
        daemons.stop(L1).await;
        daemons.start(L1);
        sleep(Duration::from_secs(2)).await;
        if each_of("SCRUBBED", &[false, true]) {
            scrub(&daemons, L1, &["intact"]).await;
        }

        flip(&file(&daemons, L1, "past/pages-"));
        // A list would use the index, which is already built. A watch reads the pages themselves.
        let client = daemons.client();
        let mut watch = client.watch(KeyRange::all()).after(Revision(2));
        let mut received = 0;
        while watch.next().await.is_ok() {
            received += 1;
            assert!(received < KEYS - 2, "the watch has read past the corrupt page");
        }

        expect_report(&daemons, L1, "repaired").await;
        scrub(&daemons, L1, &["repaired", "past/pages-"]).await;
        scrub(&daemons, L1, &["intact"]).await;
    });
}

#[test]
fn corruption_that_a_start_finds_is_reported_once() {
    for_seeds(async || {
        let name = each_of("FILE", &["checkpoint-", "store-/current", "members", "cluster-version"]);
        let mut daemons = filled(2, if name.starts_with("store-") { &[L1] } else { &[] }).await;
        daemons.stop(L1).await;
        flip(&file(&daemons, L1, name));
        daemons.start(L1);
        expect_report(&daemons, L1, "repaired").await;

        daemons.stop(L1).await;
        daemons.start(L1);
        sleep(Duration::from_secs(2)).await;
        scrub(&daemons, L1, &["intact"]).await;
    });
}

#[test]
fn a_corrupt_page_header_that_a_start_finds_is_reported() {
    for_seeds(async || {
        let mut daemons = filled(1, &[]).await;
        daemons.stop(L1).await;
        // This byte is part of the first page's header, whether that page is packed or not.
        flip_at(&file(&daemons, L1, "past/pages-"), 40);
        daemons.start(L1);
        sleep(Duration::from_secs(2)).await;
        scrub(&daemons, L1, &["repaired", "past/pages-"]).await;
    });
}

#[test]
fn a_state_that_was_set_aside_is_not_repaired_until_a_peer_has_supplied_it() {
    for_seeds(async || {
        let mut daemons = filled(1, &[L1]).await;
        daemons.stop(L1).await;
        flip(&file(&daemons, L1, "store-/current"));
        daemons.start(L1);
        expect_report(&daemons, L1, "corrupt").await;
    });
}
