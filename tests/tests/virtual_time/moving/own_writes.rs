//! An import that has to write the keys anew, with and without writes of clients at Synod.

use std::pin::pin;

use synod_import::Import;
use synod_import::etcd_client::EtcdClient;
use tokio::time::{sleep, timeout};

use super::{IMPORTER, Move, Running, SECOND, discarding, options, revision};
use crate::gateway::server::Gateway;
use crate::{Daemons, for_seeds};

async fn prepare(site: &Move, prefix: &'static str, resumes: bool) -> Import {
    let source = EtcdClient::connect(site.etcd.address(), &Default::default()).await.unwrap();
    Import::prepare(site.to.cluster.clone(), source, &options(prefix, resumes)).await.unwrap()
}

async fn expect_refusal(site: &Move, import: impl Future<Output = anyhow::Result<()>>) {
    let ended = timeout(40 * SECOND, import).await;
    assert!(site.new.get("k/own").await.unwrap().value.is_some(), "an acknowledged write is undone");
    let error = ended.expect("the import goes on").unwrap_err().to_string();
    assert!(error.contains("Synod has changes of its own") && error.contains("--resume"), "{error}");
}

/// Runs an import until its first copy has ended at Synod, and keeps the reply from it until it has
/// given that call up. `meanwhile` runs at the start of that time.
async fn lose_the_end(
    site: &Move,
    meanwhile: impl Future<Output = ()>,
) -> impl Future<Output = anyhow::Result<()>> {
    site.old.put("k/copied", "").await.unwrap();
    let hosts = &site.to.hosts;
    let replies = || site.to.nodes().into_iter().map(|node| hosts.link(node, IMPORTER));
    replies().for_each(|link| _ = link.delay(SECOND / 10));
    let mut import = hosts.run_on(IMPORTER, prepare(site, "", false)).await;
    let import = hosts.spawn_on(IMPORTER, async move { import.run().await });
    while !site.new.get("k/copied").await.is_ok_and(|found| found.value.is_some()) {
        sleep(SECOND / 100).await;
    }
    // The reset drops the reply that is under way.
    replies().for_each(|link| _ = link.cut().reset());
    meanwhile.await;
    sleep(100 * SECOND).await;
    hosts.heal();
    async { import.await.unwrap() }
}

#[test]
fn only_an_import_that_is_told_so_undoes_what_clients_wrote_before_its_copy_began() {
    for_seeds(async || {
        for (prefix, is_used) in [("", false), ("", true), ("k/", false)] {
            let site = Move::prepare("").await;
            site.old.put("k/copied", "").await.unwrap();
            if is_used {
                site.new.put("gone", "").await.unwrap();
                site.new.delete("gone").await.unwrap();
            }
            let mut import = prepare(&site, prefix, false).await;
            let written = site.new.put("k/own", "").await.unwrap().value;
            expect_refusal(&site, import.run()).await;
            let error = prepare(&site, prefix, true).await.run().await.unwrap_err().to_string();
            assert!(error.contains("would delete 1 keys"), "{error}");
            assert_eq!(revision(&site.new).await, written, "a refused import changes Synod");

            let import = site.import_with(discarding(prefix));
            site.wait_for("k/copied").await;
            import.stop().await;
            assert!(site.is_same(false).await);
        }
    });
}

#[test]
fn an_import_that_misses_the_end_of_its_copy_undoes_no_later_write() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        let import = lose_the_end(&site, async { _ = site.new.delete("k/copied").await.unwrap() }).await;
        let ended = timeout(40 * SECOND, import).await;
        assert_eq!(site.new.get("k/copied").await.unwrap().value, None, "an acknowledged delete is undone");
        let error = ended.expect("the import goes on").unwrap_err().to_string();
        assert!(error.contains("Synod has changes of its own"), "{error}");
    });
}

#[test]
fn an_import_undoes_no_write_that_comes_after_its_first_check() {
    for_seeds(async || {
        for was_exact in [false, true] {
            let site = Move::prepare("").await;
            site.old.put("k/copied", "").await.unwrap();
            let link = || site.from.hosts.link(IMPORTER, site.etcd.host).both_ways();
            link().delay(SECOND / 2);
            let Running(_stop, import) = site.import(if was_exact { "" } else { "k/" }, false);
            if was_exact {
                site.wait_for("k/copied").await;
                link().cut().reset();
                for _ in 0..3 {
                    site.old.compact(site.old.put("k/later", "").await.unwrap().value).await.unwrap();
                }
                link().mend().delay(SECOND / 2);
            }
            // The import raises the revision between its check and its copy.
            while revision(&site.new).await <= revision(&site.old).await {
                sleep(SECOND / 10).await;
            }
            site.new.put("k/own", "").await.unwrap();
            expect_refusal(&site, async { import.await.unwrap() }).await;
        }
    });
}

#[test]
fn an_import_writes_anew_over_its_own_copy_if_etcd_has_compacted_that() {
    for_seeds(async || {
        for is_following in [false, true] {
            let site = Move::prepare("").await;
            let overtake = async {
                site.old.delete("k/copied").await.unwrap();
                site.old.put("k/later", "").await.unwrap();
                site.old.compact(site.old.put("k/later", "").await.unwrap().value).await.unwrap();
            };
            if is_following {
                site.old.put("k/copied", "").await.unwrap();
                let import = site.import("", false);
                site.wait_for("k/copied").await;
                site.from.hosts.link(IMPORTER, site.etcd.host).both_ways().cut().reset();
                overtake.await;
                site.from.hosts.heal();
                site.wait_for("k/later").await;
                import.stop().await;
            } else {
                let import = pin!(lose_the_end(&site, overtake).await);
                timeout(20 * SECOND, import).await.expect_err("the import ends");
            }
            assert!(site.is_same(false).await);
            assert!(revision(&site.new).await > revision(&site.old).await, "it hasn't written anew");
        }
    });
}

#[test]
fn a_resumed_import_undoes_no_kind_of_write_and_takes_no_other_source() {
    for_seeds(async || {
        for (case, words) in
            ["delete 1 keys", "overwrite 1 ", "overwrite 1 ", "another etcd"].into_iter().enumerate()
        {
            let mut site = Move::prepare("").await;
            site.old.put("k/copied", "").await.unwrap();
            let import = site.import("", false);
            site.wait_for("k/copied").await;
            import.stop().await;
            match case {
                0 => _ = site.new.put("k/own", "").await.unwrap(),
                1 => _ = site.new.put("k/copied", "own").await.unwrap(),
                2 => _ = site.new.delete("k/copied").await.unwrap(),
                _ => {
                    site.from = Daemons::formed("other", (1, 1, 1)).await;
                    site.etcd = Gateway::start(&site.from).await;
                }
            }
            let before = revision(&site.new).await;
            let ended = timeout(40 * SECOND, prepare(&site, "", true).await.run()).await;
            assert_eq!(revision(&site.new).await, before, "case {case}: it changes Synod");
            let error = ended.expect("the import goes on").unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    });
}

#[test]
fn an_import_takes_any_of_several_endpoints_and_knows_when_it_is_complete() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        site.old.put("k", "").await.unwrap();
        let source =
            EtcdClient::connect(&format!("127.0.0.1:1,{}", site.etcd.address()), &Default::default())
                .await
                .unwrap();
        let mut import = Import::prepare(site.to.cluster.clone(), source, &options("", false)).await.unwrap();
        assert!(!import.is_complete());
        import.run_until(site.wait_for("k")).await.unwrap();
        assert!(import.is_complete());
    });
}

#[test]
fn a_resumed_import_knows_a_rebuilt_etcd_a_moved_holder_and_writes_over_later_copies() {
    for_seeds(async || {
        for case in 0..4 {
            let mut site = Move::prepare("").await;
            let lease = site.old.grant(600 * SECOND).await.unwrap();
            site.old.put("flag", "off").await.unwrap();
            let import = site.import("", false);
            site.wait_for("flag").await;
            match case {
                0 => {}
                1 => _ = site.old.put_leased("lock", "", lease).await.unwrap(),
                2 => _ = site.old.put("token", "").await.unwrap(),
                _ => _ = site.old.put("flag", "on").await.unwrap(),
            }
            import.stop().await;
            match case {
                0 => {
                    site.from.nodes().into_iter().for_each(|node| site.from.hosts.wipe(node));
                    site.from = site.from.serving().await;
                    site.etcd = Gateway::start(&site.from).await;
                    site.from.client().put("other", "").await.unwrap();
                    site.from.client().delete("other").await.unwrap();
                }
                1 => _ = site.old.revoke(lease).await.unwrap(),
                2 => _ = site.new.delete("token").await.unwrap(),
                _ => _ = site.new.put("flag", "off").await.unwrap(),
            }
            let before = revision(&site.new).await;
            let ended = timeout(40 * SECOND, prepare(&site, "", true).await.run()).await;
            assert_eq!(revision(&site.new).await, before, "case {case}: it changes Synod");
            let error = ended.expect("the import goes on").unwrap_err().to_string();
            assert!(error.contains("the import would delete"), "case {case}: {error}");
        }
    });
}

#[test]
fn an_import_ends_no_lease_with_a_clients_key_and_revives_no_key_of_a_prefix() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        let lease = site.old.grant(600 * SECOND).await.unwrap();
        site.old.put_leased("k/leased", "", lease).await.unwrap();
        site.old.put("k/token", "").await.unwrap();
        let import = site.import("k/", false);
        site.wait_for("k/token").await;
        site.new.put_leased("mine", "", lease).await.unwrap();
        site.old.revoke(lease).await.unwrap();
        sleep(20 * SECOND).await;
        import.stop().await;
        assert_eq!(
            Vec::from_iter(super::all(&site.new).await.into_iter().map(|it| it.key)),
            ["k/token", "mine"]
        );
        site.new.delete("k/token").await.unwrap();
        let ended = timeout(40 * SECOND, prepare(&site, "k/", true).await.run()).await;
        assert!(ended.expect("the import goes on").unwrap_err().to_string().contains("such as k/token"));
    });
}

#[test]
fn a_resumed_import_undoes_no_delete_and_no_change_of_a_lease() {
    for_seeds(async || {
        for (case, prefix) in (0..5).map(|case| (case, "")).chain((0..4).map(|case| (case, "k/"))) {
            let site = Move::prepare("").await;
            let lease = site.old.grant(600 * SECOND).await.unwrap();
            site.old.put_leased("k/leased", "", lease).await.unwrap();
            let import = site.import(prefix, false);
            site.wait_for("k/leased").await;
            site.old.put("k/job", "todo").await.unwrap();
            site.old.delete("k/job").await.unwrap();
            site.old.put("k/job", "todo").await.unwrap();
            site.wait_for("k/job").await;
            import.stop().await;
            match case {
                0 => _ = site.new.delete("k/leased").await.unwrap(),
                1 => _ = site.new.put("k/leased", "").await.unwrap(),
                _ => {
                    [&site.new, &site.old][case % 2].put("k/job", "done").await.unwrap();
                    site.new.delete("k/job").await.unwrap();
                }
            }
            if case == 4 {
                site.new
                    .compact(site.new.put_leased("k/leased", "", lease).await.unwrap().value)
                    .await
                    .unwrap();
            }
            let before = revision(&site.new).await;
            let ended = timeout(40 * SECOND, prepare(&site, prefix, true).await.run()).await;
            assert_eq!(revision(&site.new).await, before, "case {case} of {prefix:?}: it changes Synod");
            assert!(ended.expect("the import goes on").unwrap_err().to_string().contains("overwrite 1 "));
        }
    });
}

#[test]
fn a_copy_of_a_prefix_knows_its_own_deletes_and_notices_each_change_of_a_client() {
    for_seeds(async || {
        for case in 0..3 {
            let site = Move::prepare("").await;
            let lease = site.old.grant(600 * SECOND).await.unwrap();
            site.old.put_leased("k/leased", "", lease).await.unwrap();
            site.old.put("k/a", "").await.unwrap();
            let import = site.import("k/", false);
            site.wait_for("k/a").await;
            sleep(SECOND).await;
            site.old.delete("k/a").await.unwrap();
            import.stop().await;
            site.old.put("k/a", "again").await.unwrap();
            let mut import = prepare(&site, "k/", true).await;
            let clash = async {
                site.wait_for("k/a").await;
                sleep(SECOND).await;
                match case {
                    0 => _ = site.new.put("k/a", "own").await.unwrap(),
                    1 => _ = site.new.delete("k/a").await.unwrap(),
                    _ => _ = site.new.put("k/leased", "").await.unwrap(),
                }
                site.old.put("k/a", "etcd's").await.unwrap();
                site.old.revoke(lease).await.unwrap();
                sleep(5 * SECOND).await;
            };
            assert!(import.run_until(clash).await.is_err(), "case {case}");
            let (key, value) = [("k/a", Some("own")), ("k/a", None), ("k/leased", Some(""))][case];
            assert_eq!(site.new.get(key).await.unwrap().value, value.map(Into::into), "case {case}");
            assert!(!import.is_complete(), "case {case}");
        }
    });
}

#[test]
fn a_copy_of_a_prefix_tells_a_clients_delete_of_a_leased_key_from_the_end_of_its_lease() {
    for_seeds(async || {
        for is_clients in [false, true] {
            let site = Move::prepare("").await;
            site.old.put("k/a", "").await.unwrap();
            let mut import = prepare(&site, "k/", false).await;
            let changes = async {
                site.wait_for("k/a").await;
                for pause in [std::time::Duration::ZERO, SECOND] {
                    let lease = site.old.grant(3 * SECOND).await.unwrap();
                    site.old.put_leased("k/leased", "", lease).await.unwrap();
                    sleep(pause).await;
                    if is_clients {
                        site.new.delete("k/leased").await.unwrap();
                    } else if pause.is_zero() {
                        site.old.revoke(lease).await.unwrap();
                    } else {
                        sleep(10 * SECOND).await;
                    }
                    site.old.put("k/leased", "again").await.unwrap();
                    sleep(5 * SECOND).await;
                }
            };
            let ended = import.run_until(changes).await;
            assert_eq!(import.is_complete(), !is_clients, "whether the copy is complete: {ended:?}");
        }
    });
}
