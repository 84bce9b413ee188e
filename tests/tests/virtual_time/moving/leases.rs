//! Leases whose holders move, or don't, while an import runs (D24).

use std::slice::from_ref;

use super::*;

const TTL: Duration = Duration::from_secs(3);
/// Files of the new cluster and prefixes: an exact copy, one that isn't, and one without the
/// import's commands.
const WAYS: [(&str, &str); 3] = [("", ""), ("", "k"), ("[settings]\ninitial_cluster_version = 3", "")];

/// Grants a lease in etcd, with a key.
async fn leased(site: &Move, key: &'static str) -> LeaseId {
    let lease = site.old.grant(TTL).await.unwrap();
    site.old.put_leased(key, "", lease).await.unwrap();
    lease
}

/// Renews leases for this long, as etcd's client does.
async fn renew(client: &Client, leases: &[LeaseId], time: Duration) {
    for _ in 0..time.as_secs() {
        assert_eq!(client.renew(leases).await.unwrap(), [], "D24: a lease that is renewed has ended");
        sleep(TTL / 3).await;
    }
}

async fn has(client: &Client, key: &'static str) -> bool {
    client.get(key).await.unwrap().value.is_some()
}

#[test]
fn d24_only_a_moved_holders_renewals_are_forwarded_and_a_revocation_is_copied() {
    for_seeds(async || {
        for (rest, prefix) in WAYS {
            let site = Move::prepare(rest).await;
            let (moves, revoked) = (leased(&site, "k moves").await, leased(&site, "k revoked").await);
            let stays = leased(&site, "k stays").await;
            leased(&site, "k abandoned").await;
            let import = site.import(prefix, false);
            site.wait_for("k stays").await;
            tokio::join!(renew(&site.old, from_ref(&stays), 2 * TTL + 2 * SECOND), async {
                renew(&site.old, &[moves, revoked], SECOND).await;
                renew(&site.new, &[moves, revoked], 2 * TTL + SECOND).await;
            });
            for client in [&site.old, &site.new] {
                assert!(!has(client, "k abandoned").await, "{prefix}{rest}: nobody renews it");
                assert!(has(client, "k moves").await, "D24: {prefix}{rest}: a moved holder has lost its key");
                assert!(has(client, "k stays").await, "D24: {prefix}{rest}");
            }
            site.old.revoke(revoked).await.unwrap();
            sleep(SECOND).await;
            assert!(!has(&site.new, "k revoked").await && site.new.granted(revoked).await.unwrap().is_none());
            sleep(2 * TTL + SECOND).await;
            assert_eq!((all(&site.old).await, all(&site.new).await), (vec![], vec![]), "{prefix}{rest}");
            import.stop().await;
        }
    });
}

#[test]
fn d24_no_expiry_is_copied_of_a_lease_that_is_renewed_at_synod() {
    for_seeds(async || {
        for (rest, prefix) in WAYS {
            let site = Move::prepare(rest).await;
            let lease = leased(&site, "k").await;
            let import = site.import(prefix, false);
            site.wait_for("k").await;
            // No renewal can be forwarded.
            site.from.hosts.link(IMPORTER, site.etcd.host).both_ways().cut();
            renew(&site.new, &[lease], 2 * TTL).await;
            assert!(!has(&site.old, "k").await);
            site.from.hosts.heal();
            site.old.put("k after", "").await.unwrap();
            renew(&site.new, &[lease], 4 * TTL).await;
            assert!(has(&site.new, "k").await, "D24: {prefix}{rest}: a moved holder has lost its key");
            assert!(import.error().await.contains("DIVERGED"), "{prefix}{rest}");
            sleep(2 * TTL).await;
            assert!(!has(&site.new, "k").await, "{prefix}{rest}: nobody renews it");
        }
    });
}

#[test]
fn a_lease_without_keys_is_copied_and_ends_with_etcds() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        let before = site.old.grant(600 * SECOND).await.unwrap();
        let import = site.import("", false);
        sleep(2 * SECOND).await;
        let short = site.old.grant(TTL).await.unwrap();
        sleep(SECOND).await;
        assert_eq!(site.new.leases().await.unwrap().len(), 2);
        site.old.revoke(before).await.unwrap();
        sleep(TTL + SECOND).await;
        assert_eq!(site.new.leases().await.unwrap(), [], "{before} is revoked, and {short} has expired");
        import.stop().await;
        assert!(site.is_same(true).await);
    });
}

#[test]
fn d24_an_import_that_was_held_up_until_a_copy_has_expired_fails() {
    for_seeds(async || {
        for (rest, prefix) in WAYS {
            let site = Move::prepare(rest).await;
            let lease = leased(&site, "k").await;
            let Running(_stop, import) = site.import(prefix, false);
            site.wait_for("k").await;
            site.from.hosts.pause(IMPORTER);
            renew(&site.old, &[lease], 2 * TTL).await;
            site.from.hosts.resume(IMPORTER);
            let error = import.await.unwrap().unwrap_err().to_string();
            assert!(error.contains("its keys are missing"), "D24: {prefix}{rest}: {error}");
        }
    });
}

#[test]
fn a_moved_holders_lease_ends_though_etcd_has_stopped() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        let lease = leased(&site, "k").await;
        let _import = site.import("", false);
        site.wait_for("k").await;
        renew(&site.new, &[lease], TTL).await;
        site.from.hosts.stop(site.etcd.host);
        sleep(2 * TTL + 2 * SECOND).await;
        assert!(!has(&site.new, "k").await);
    });
}

#[test]
fn an_id_that_is_granted_again_gets_its_new_time_to_live_and_one_of_synods_own_is_never_ended() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        let (again, shared) = (leased(&site, "k").await, site.new.grant(600 * SECOND).await.unwrap());
        site.new.put_leased("own", "", shared).await.unwrap();
        site.old.grant_as(shared, 600 * SECOND).await.unwrap();
        site.old.put_leased("k shared", "", shared).await.unwrap();
        let import = site.import("k", false);
        site.wait_for("k shared").await;
        site.old.revoke(again).await.unwrap();
        site.old.grant_as(again, 600 * SECOND).await.unwrap();
        site.old.put_leased("k", "again", again).await.unwrap();
        site.old.revoke(shared).await.unwrap();
        import.stop().await;
        sleep(2 * TTL).await;
        let keys = Vec::from_iter(all(&site.new).await.into_iter().map(|found| found.key));
        assert_eq!(keys, ["k", "own"]);
    });
}
