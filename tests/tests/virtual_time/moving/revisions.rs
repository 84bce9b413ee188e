//! An import that can't keep the revisions needs a flag, and then keeps the order of creation.

use super::*;

async fn in_order_of_creation(client: &Client) -> Vec<Bytes> {
    let mut keys = all(client).await;
    keys.sort_by_key(|found| found.record.stamp.created);
    keys.into_iter().map(|found| found.key).collect()
}

#[test]
fn no_import_drops_the_revisions_without_its_flag() {
    for_seeds(async || {
        let strict =
            |prefix: &str, resume| ImportOptions { without_revisions: false, ..options(prefix, resume) };
        for (prefix, is_used) in [("k", false), ("", true)] {
            let site = Move::prepare("").await;
            site.old.put("k", "").await.unwrap();
            if is_used {
                site.new.put("trial", "").await.unwrap();
                site.new.delete("trial").await.unwrap();
            }
            let before = revision(&site.new).await;
            assert!(site.import_with(strict(prefix, false)).error().await.contains("--without-revisions"));
            assert_eq!(revision(&site.new).await, before);
        }

        // etcd compacts a revision before it is copied.
        let site = Move::prepare("").await;
        let copied = site.old.put("k", "").await.unwrap().value;
        let import = site.import_with(strict("", false));
        site.wait_for("k").await;
        site.from.hosts.link(IMPORTER, site.etcd.host).both_ways().cut().reset();
        for _ in 0..3 {
            site.old.compact(site.old.put("k", "").await.unwrap().value).await.unwrap();
        }
        site.from.hosts.heal();
        assert!(import.error().await.contains("--without-revisions"));
        assert!(site.import_with(strict("", true)).error().await.contains("--without-revisions"));
        assert_eq!(revision(&site.new).await, copied);
    });
}

#[test]
fn keys_with_new_revisions_keep_their_order_of_creation_also_in_a_resumed_import() {
    for_seeds(async || {
        let _caps = small_caps();
        for rest in ["", "[settings]\ninitial_cluster_version = 3"] {
            let site = Move::prepare(rest).await;
            for number in (10..40).rev() {
                site.old.put(format!("k{number}"), "").await.unwrap();
            }
            let import = site.import("k", false);
            site.wait_for("k10").await;
            import.stop().await;
            assert_eq!(in_order_of_creation(&site.new).await, in_order_of_creation(&site.old).await);

            // A waiter leaves the queue, and joins it again behind a new one.
            site.old.delete("k30").await.unwrap();
            for key in ["k99", "k30", "k00"] {
                site.old.put(key, "").await.unwrap();
            }
            let import = site.import("k", true);
            site.wait_for("k00").await;
            import.stop().await;
            assert_eq!(in_order_of_creation(&site.new).await, in_order_of_creation(&site.old).await);
        }
    });
}

#[test]
fn a_revision_that_is_too_large_to_replay_needs_the_flag() {
    for_seeds(async || {
        let site = Move::prepare("[limits]\nvalue_bytes = 1024").await;
        site.old.put("a", "").await.unwrap();
        let import = site.import_with(ImportOptions::default());
        site.wait_for("a").await;
        let puts = (0..100).map(|key| Action::put(format!("k{key}"), vec![0; 1_000]));
        site.old.txn(puts.fold(Txn::new(), Txn::then)).await.unwrap();
        assert!(import.error().await.contains("--without-revisions"));

        site.old.put("last", "").await.unwrap();
        let import = site.import("", true);
        site.wait_for("last").await;
        import.stop().await;
        assert!(site.is_same(false).await);
    });
}

#[test]
fn a_copy_of_a_prefix_fails_if_synod_has_a_key_or_a_lease_of_its_own_there() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        site.old.put("k", "").await.unwrap();
        let Running(stop, import) = site.import("k", false);
        site.wait_for("k").await;
        site.new.put("k/holder", "").await.unwrap();
        drop(stop);
        assert!(import.await.unwrap().unwrap_err().to_string().contains("DIVERGED"));

        let lease = site.old.grant(600 * SECOND).await.unwrap();
        site.old.put_leased("leased", "", lease).await.unwrap();
        site.new.grant_as(lease, 60 * SECOND).await.unwrap();
        assert!(site.import("l", false).error().await.contains("different leases"));
    });
}
