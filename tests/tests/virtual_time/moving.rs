//! The move from etcd. Another cluster's gateway plays the etcd.

mod leases;
mod outages;
mod own_writes;
mod revisions;
mod snapshot;

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use synod_client::txn::{Action, Txn};
use synod_client::{
    CallError, Client, Consistency, Failure, KeyRange, KeyValue, LeaseId, Refusal, Revision, WatchEvent,
};
use synod_import::etcd_client::EtcdClient;
use synod_import::{Import, ImportOptions, compare};
use synod_protocol::ClientId;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::gateway::server::Gateway;
use crate::seeds::for_several_seeds;
use crate::{Daemons, for_seeds, seed, small_caps};

/// The host of the import, among those of the old cluster.
const IMPORTER: ClientId = ClientId(1);
const SECOND: Duration = Duration::from_secs(1);

struct Move {
    etcd: Gateway,
    /// Clients of the cluster behind that gateway, and of the new one.
    old: Client,
    new: Client,
    from: Daemons,
    to: Daemons,
}

struct Running(oneshot::Sender<()>, JoinHandle<anyhow::Result<()>>);

impl Running {
    async fn stop(self) {
        self.0.send(()).unwrap();
        self.1.await.unwrap().unwrap();
    }

    /// Waits until the import fails by itself, and returns the error.
    async fn error(self) -> String {
        let ended = timeout(40 * SECOND, self.1).await.expect("the import goes on");
        format!("{:#}", ended.unwrap().unwrap_err())
    }
}

/// The options of an import that may drop the revisions.
fn options(prefix: &str, resume: bool) -> ImportOptions {
    ImportOptions { prefix: prefix.into(), resume, without_revisions: true, ..Default::default() }
}

fn discarding(prefix: &str) -> ImportOptions {
    ImportOptions { discard_synod_writes: true, ..options(prefix, true) }
}

impl Move {
    /// `rest` is a part of the new cluster's file.
    async fn prepare(rest: &str) -> Move {
        let from = Daemons::formed("old", (1, 1, 1)).await;
        let to = Daemons::prepare("new", (1, 1, 1), rest).serving().await;
        Move { etcd: Gateway::start(&from).await, old: from.client(), new: to.client(), from, to }
    }

    fn import(&self, prefix: &'static str, resumes: bool) -> Running {
        self.import_with(options(prefix, resumes))
    }

    fn import_with(&self, options: ImportOptions) -> Running {
        let (cluster, address) = (self.to.cluster.clone(), self.etcd.address().to_string());
        let (stop, stopped) = oneshot::channel();
        let import = self.from.hosts.spawn_on(IMPORTER, async move {
            let source = EtcdClient::connect(&address, &Default::default()).await?;
            let mut import = Import::prepare(cluster, source, &options).await?;
            import.run_until(async { drop(stopped.await) }).await
        });
        Running(stop, import)
    }

    async fn is_same(&self, with_revisions: bool) -> bool {
        let source = EtcdClient::connect(self.etcd.address(), &Default::default()).await.unwrap();
        compare(self.to.cluster.clone(), &source, Bytes::new(), with_revisions, true).await.unwrap()
    }

    /// Waits until the key is copied, and the import follows.
    async fn wait_for(&self, key: &'static str) {
        self.to.wait_for(key, async |_| self.new.get(key).await.ok()?.value).await;
        sleep(SECOND / 10).await;
    }
}

async fn revision(client: &Client) -> Revision {
    client.record("", Consistency::Linearizable).await.unwrap().value.revision
}

async fn all(client: &Client) -> Vec<KeyValue> {
    client.list(KeyRange::all()).into_stream().try_collect().await.unwrap()
}

/// The changes after a revision, up to the put of the key `last`. Those of one revision are sorted.
async fn changes(client: &Client, after: Revision) -> Vec<WatchEvent> {
    let (mut watch, mut events) = (client.watch(KeyRange::all()).after(after), Vec::<WatchEvent>::new());
    while events.last().is_none_or(|event| event.key != "last") {
        events.push(watch.next().await.unwrap());
    }
    events.sort_by_key(|event| (event.revision, event.key.clone()));
    events
}

/// A random write. Leases are never renewed, so they expire.
async fn write(client: &Client, random: &mut StdRng) {
    let [one, other] = [(); 2].map(|()| Bytes::from(format!("k{}", random.random_range(10..40))));
    let lease = LeaseId(random.random_range(1..6).try_into().unwrap());
    let value = "v".repeat(random.random_range(0..200));
    let _or_refused = match random.random_range(0..12) {
        0 => client.grant_as(lease, SECOND * (2 + lease.0.get() as u32)).await,
        1 => client.revoke(lease).await.map(drop),
        2..5 => client.put_leased(one, value, lease).await.map(drop),
        5 => client.delete(one).await.map(drop),
        6 => client.txn(Txn::new().then(Action::Delete(KeyRange::range(one, other)))).await.map(drop),
        7 => client
            .txn(Txn::new().then(Action::put(one, value)).then(Action::Delete(KeyRange::one(other))))
            .await
            .map(drop),
        _ => client.put(one, value).await.map(drop),
    };
}

#[test]
fn an_import_keeps_every_revision_through_restarts_cuts_and_a_compaction() {
    for_several_seeds(2, async || {
        let mut random = StdRng::seed_from_u64(seed());
        let _caps = random.random_bool(0.7).then(small_caps);
        let mut site = Move::prepare("").await;
        let delay = Duration::from_millis(random.random_range(1..30));
        site.from.hosts.link(IMPORTER, site.etcd.host).both_ways().delay(delay);
        for _ in 0..40 {
            write(&site.old, &mut random).await;
        }
        site.old.put("first", "").await.unwrap();
        // The first copy is interrupted, or overtaken by a compaction.
        let mut import = site.import("", false);
        let serves = async |site: &Move| match site.new.list(KeyRange::all()).next().await {
            Err(CallError::Failed(Failure::Refused(Refusal::Restoring))) => false,
            found => found.unwrap().is_some(),
        };
        let mut troubles = random.random_range(0..3);
        while !serves(&site).await {
            write(&site.old, &mut random).await;
            sleep(Duration::from_millis(random.random_range(0..30))).await;
            if troubles > 0 && site.new.get("first").await.is_err() && random.random_bool(0.3) {
                troubles -= 1;
                site.from.hosts.stop(IMPORTER);
                sleep(SECOND / 10).await;
                if !serves(&site).await {
                    site.old.compact(revision(&site.old).await).await.unwrap();
                }
                // A lease may have ended at etcd meanwhile.
                import = site.import_with(discarding(""));
            }
        }
        let copied = revision(&site.new).await;
        for _ in 0..6 {
            match random.random_range(0..4) {
                0 => _ = site.from.hosts.link(IMPORTER, site.etcd.host).both_ways().reset(),
                1 => {
                    let node = site.to.nodes()[random.random_range(0..3)];
                    site.to.kill(node);
                    site.to.start(node);
                }
                _ => {}
            }
            for _ in 0..random.random_range(0..40) {
                write(&site.old, &mut random).await;
            }
            sleep(SECOND.mul_f64(random.random())).await;
        }
        sleep(10 * SECOND).await;
        site.old.put("last", "").await.unwrap();
        import.stop().await;
        assert_eq!(revision(&site.new).await, revision(&site.old).await, "it stops before it is level");
        assert_eq!(all(&site.new).await, all(&site.old).await);
        assert_eq!(changes(&site.new, copied).await, changes(&site.old, copied).await);
        assert!(site.is_same(true).await);

        site.old.put("later", "").await.unwrap();
        assert!(!site.is_same(true).await, "a comparison misses a write that wasn't copied");
        let import = site.import("", true);
        site.wait_for("later").await;
        import.stop().await;
        assert!(site.is_same(true).await, "a resumed import gives up the revisions");
    });
}

#[test]
fn a_delete_of_more_keys_than_fit_a_command_is_one_revision() {
    for_seeds(async || {
        let site = Move::prepare("[limits]\nvalue_bytes = 1024").await;
        let lease = site.old.grant(600 * SECOND).await.unwrap();
        let put = |number: usize| {
            let key = format!("{}{number:03}{}", number % 3, "k".repeat(1_000));
            let lease = (number % 6 == 2).then_some(lease);
            site.old.txn(Txn::new().then(Action::Put { key: key.into(), value: Bytes::new(), lease }))
        };
        try_join_all((0..300).map(put)).await.unwrap();
        site.old.put("05 stays", "").await.unwrap();
        let import = site.import("", false);
        site.wait_for("05 stays").await;
        let ranges = [KeyRange::range("0", "05"), KeyRange::prefix("1")].map(Action::Delete);
        site.old
            .txn(ranges.into_iter().fold(Txn::new(), Txn::then).then(Action::put("put", "")))
            .await
            .unwrap();
        site.old.revoke(lease).await.unwrap();
        import.stop().await;
        assert!(site.is_same(true).await);
    });
}

#[test]
fn a_comparison_finds_each_kind_of_difference() {
    for_seeds(async || {
        let site = Move::prepare("").await;
        let lease = site.old.grant(600 * SECOND).await.unwrap();
        for client in [&site.old, &site.new] {
            client.put("a", "1").await.unwrap();
        }
        assert!(!site.is_same(false).await, "a lease is missing");
        site.new.grant_as(lease, 600 * SECOND).await.unwrap();
        assert!(site.is_same(true).await);
        site.old.put("a", "2").await.unwrap();
        site.new.put("a", "3").await.unwrap();
        assert!(!site.is_same(false).await, "a value differs");
        site.new.put_leased("a", "2", lease).await.unwrap();
        assert!(!site.is_same(false).await, "a key's lease differs");
        site.new.put("a", "2").await.unwrap();
        assert!(site.is_same(false).await && !site.is_same(true).await, "revisions differ");
        for key in ["0", "z"] {
            site.new.put(key, "").await.unwrap();
            assert!(!site.is_same(false).await, "only Synod has {key}");
            site.old.put(key, "").await.unwrap();
        }
    });
}

#[test]
fn where_revisions_can_not_be_kept_a_moved_watch_is_not_silent_and_tokens_rise() {
    for_seeds(async || {
        let old_version = "[settings]\ninitial_cluster_version = 3";
        for (rest, prefix, is_used) in [("", "a", false), ("", "", true), (old_version, "", false)] {
            let site = Move::prepare(rest).await;
            for _ in 0..20 {
                site.old.put("a", "old").await.unwrap();
            }
            if is_used {
                site.new.put("b", "").await.unwrap();
                site.new.delete("b").await.unwrap();
            }
            let import = site.import(prefix, false);
            site.wait_for("a").await;
            let last = site.old.put("a", "last").await.unwrap().value;
            import.stop().await;
            assert_eq!(site.new.get("a").await.unwrap().value.unwrap(), "last");
            assert!(site.new.put("a", "new").await.unwrap().value > last, "fencing tokens fall");
            let gateway = Gateway::start(&site.to).await;
            let resumed = json!({"create_request": {"key": "a", "start_revision": last.0 + 2}});
            let heard = gateway.first(2, "watch", resumed).await;
            assert_eq!(heard[1]["result"]["canceled"], true, "{heard:?}");
        }
    });
}

#[test]
fn an_import_stops_once_both_stores_are_written_to() {
    for_seeds(async || {
        for prefix in ["", "k"] {
            let site = Move::prepare("").await;
            site.old.put("k", "").await.unwrap();
            let import = site.import(prefix, false);
            site.wait_for("k").await;
            site.new.put("k", "own").await.unwrap();
            site.old.put("k", "etcd's").await.unwrap();
            assert!(import.error().await.contains("DIVERGED"));
            assert_eq!(site.new.get("k").await.unwrap().value.unwrap(), "own");
        }
    });
}

#[test]
fn an_import_refuses_a_gateway_of_its_own_cluster() {
    for_seeds(async || {
        let mut site = Move::prepare("").await;
        site.new.put("a", "").await.unwrap();
        site.etcd = Gateway::start(&site.to).await;
        let Running(_stop, import) = site.import("", true);
        let error = import.await.unwrap().unwrap_err().to_string();
        assert!(error.contains("a gateway of the destination cluster"), "{error}");
    });
}

#[test]
fn an_import_follows_a_raised_limit() {
    for_seeds(async || {
        let site = Move::prepare("[limits]\nvalue_bytes = 1024").await;
        site.old.put("copied", vec![0; 2_000]).await.unwrap();
        site.new.raise_value_limit(2_000).await.unwrap();
        let import = site.import("", false);
        site.wait_for("copied").await;

        site.new.raise_value_limit(100_000).await.unwrap();
        site.old.put("followed", vec![0; 100_000]).await.unwrap();
        site.wait_for("followed").await;
        import.stop().await;
        assert!(site.is_same(true).await);
    });
}

#[test]
fn a_value_above_the_limit_stops_an_import_until_it_is_changed() {
    for_seeds(async || {
        let site = Move::prepare("[limits]\nvalue_bytes = 1024").await;
        site.old.put("a", "").await.unwrap();
        let Running(_stop, import) = site.import("", false);
        site.wait_for("a").await;
        site.old.put("large", vec![0; 1_025]).await.unwrap();
        let error = import.await.unwrap().unwrap_err().to_string();
        assert!(error.contains("can't import large"), "{error}");
        site.old.put("large", "small").await.unwrap();
        let import = site.import("", true);
        site.wait_for("large").await;
        import.stop().await;
        assert!(site.is_same(false).await);
    });
}
