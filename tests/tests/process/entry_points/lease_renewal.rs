//! A lease that is renewed outlasts its time to live, and its holder is notified when it ends
//! (D24).

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_client::Client;
use synod_gateway::api::etcdserverpb as api;
use synod_import::etcd_client::EtcdClient;
use synod_tests::{DEADLINE, Daemons, command};

use super::calls::Call;
use super::command::Running;
use super::gateway::{grant, renewals};
use super::waiting::{SHORT_TTL_S, outlast};
use super::{EntryPoint, in_time, until};
use crate::etcd::Etcd;
use crate::gateway::program::Gateway;

/// Leases end and are granted anew at one server, and are renewed in one stream at another.
async fn renew_while_leases_end([one, other]: [&str; 2], seed: u64) {
    let options = Default::default();
    let (one, other) =
        tokio::try_join!(EtcdClient::connect(one, &options), EtcdClient::connect(other, &options)).unwrap();
    let (mut random, mut stream) = (StdRng::seed_from_u64(seed), renewals(&other));
    let mut leases = [(1, 0), (i64::MAX, 0), (-1, 0)];
    for _ in 0..120 {
        let (id, ttl) = &mut leases[random.random_range(0..3)];
        if random.random_bool(0.5) {
            assert_eq!(stream.renew(*id).await, Some(*ttl), "D24: the time of lease {id}");
        } else if std::mem::take(ttl) > 0 {
            one.unary::<_, ()>("/etcdserverpb.Lease/LeaseRevoke", api::LeaseRevokeRequest { id: *id })
                .await
                .unwrap();
        } else {
            *ttl = random.random_range(100..1_000);
            grant(&one, *id, *ttl).await.unwrap();
            let all: api::LeaseLeasesResponse =
                other.unary("/etcdserverpb.Lease/LeaseLeases", ()).await.unwrap();
            assert_eq!(all.leases.len(), leases.iter().filter(|(_, ttl)| *ttl > 0).count());
        }
    }
}

#[tokio::test]
async fn d24_a_stream_of_renewals_reports_each_lease_as_it_is_now_like_etcds() {
    let _caps = synod_tests::small_caps();
    let daemons = Daemons::formed("renewals", (1, 1, 1)).await;
    let gateways = [(); 2].map(|()| Gateway::start(&daemons.file));
    in_time(
        "gateways",
        renew_while_leases_end(gateways.each_ref().map(|gateway| gateway.address()), daemons.seed),
    )
    .await;
    if let Some(etcd) = Etcd::start("renewals-etcd") {
        in_time("etcd", renew_while_leases_end([etcd.address(); 2], daemons.seed)).await;
    }
}

/// Another cluster's gateway plays the etcd.
#[tokio::test]
async fn d24_an_import_keeps_copied_leases_for_as_long_as_it_runs() {
    let _caps = synod_tests::small_caps();
    let (from, to) =
        tokio::join!(Daemons::formed("imported", (1, 1, 1)), Daemons::formed("importing", (1, 1, 1)));
    let gateway = Gateway::start(&from.file);
    let [there, here] = [&from, &to]
        .map(|daemons| Client::connect(daemons.cluster.clone(), Default::default()).with_deadline(DEADLINE));
    let has = async |key: &str| !here.call(&Call::Get(key.into())).await.unwrap().found.unwrap().is_empty();
    let (mut leases, mut import) = (Vec::new(), None);
    for key in ["copied", "followed"] {
        let lease = there.lease(Duration::from_secs(SHORT_TTL_S)).await.unwrap();
        there.put_leased(key, "", lease.id()).await.unwrap();
        leases.push(lease);
        let mut command = command("synod-gateway");
        command.args(["--lifeline", "import", gateway.address(), "--cluster"]).arg(&to.file);
        if import.is_none() {
            let import = import.insert(Running::start(command));
            for words in ["1 keys copied", "level: "] {
                let line = in_time(words, import.line()).await.unwrap();
                assert!(line.starts_with(words), "{line}");
            }
        }
        until(key, async || has(key).await.then_some(())).await;
    }
    outlast(&here).await;
    assert!(has("copied").await && has("followed").await, "D24: keys vanish during an import");
    drop(leases);
    until("keys to end with their leases", async || {
        (!has("copied").await && !has("followed").await).then_some(())
    })
    .await;
}
