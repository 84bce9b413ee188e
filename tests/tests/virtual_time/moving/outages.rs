//! An import while one of its two stores is away for longer than a call waits.

use synod_gateway::api::etcdserverpb::WatchCreateRequest;
use synod_import::etcd_client::EtcdClient;
use synod_tests::DEADLINE;
use tokio::time::{sleep, timeout};

use super::{IMPORTER, Move, SECOND};
use crate::{for_seeds, small_caps};

/// Stops all of Synod twice: while the import copies, and while it follows.
async fn import_through_outages(prefix: &'static str) {
    let _caps = small_caps();
    let mut site = Move::prepare("").await;
    site.from.hosts.link(IMPORTER, site.etcd.host).delay(SECOND / 10);
    for key in 0..40 {
        site.old.put(format!("k/{key}"), vec![0; 200]).await.unwrap();
    }
    let import = site.import(prefix, false);
    while site.new.get("k/0").await.is_ok_and(|found| found.value.is_none()) {}
    for key in ["k/copies", "k/follows"] {
        site.to.kill_all();
        site.old.put("k/0", key).await.unwrap();
        site.old.put(key, "").await.unwrap();
        sleep(100 * SECOND).await;
        site.to.start_all();
        assert!(!import.1.is_finished(), "the import gives up before {key}: {:?}", import.1.await);
        site.wait_for(key).await;
    }
    // Both clusters have one name, so the import tells them apart with a lease of ten seconds.
    // If an outage prevents its revocation, it has to expire.
    sleep(12 * SECOND).await;
    import.stop().await;
    assert!(site.is_same(prefix.is_empty()).await);
}

#[test]
fn an_import_of_all_keys_outlasts_outages_of_synod() {
    for_seeds(async || import_through_outages("").await);
}

#[test]
fn an_import_of_a_prefix_outlasts_outages_of_synod() {
    for_seeds(async || import_through_outages("k/").await);
}

#[test]
fn the_etcd_clients_watch_ends_at_a_member_that_is_cut_off_from_its_cluster() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        let source = EtcdClient::connect(site.etcd.address(), &Default::default()).await.unwrap();
        let mut watch =
            source.watch(WatchCreateRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        assert!(watch.next().await.unwrap().unwrap().created);
        for node in site.from.nodes() {
            site.from.hosts.link(site.etcd.host, node).both_ways().cut();
        }
        let ended = timeout(DEADLINE, watch.next()).await.expect("the watch stays silent");
        assert_eq!(ended.unwrap(), None);
    });
}
