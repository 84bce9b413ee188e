//! Every call in every state of the cluster and of the caller: an error's kind and its advice
//! follow from what the client has seen.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use synod_admin::membership::{self, Edit, MemberAddress};
use synod_client::futures::TryStreamExt;
use synod_client::futures::future::join_all;
use synod_client::rights::{Access, Actor, RightsChange};
use synod_client::txn::{Action, Txn};
use synod_client::{
    AcceptorId, CallError, Client, ConnectError, Endpoints, Error, Failure, KeyRange, LearnerId, LeaseId,
    NodeId, Options, Refusal, Revision,
};
use tokio::time::{sleep, timeout};

use super::{LONG, soon};
use crate::{ClientId, VirtualCluster};

/// How each call ends in each state. [`verdict`] defines the words. A cluster that has `moved` has
/// another learner than the client's file, and one that is `gone` has left all its addresses.
const TABLE: &str = "
call        serving moved unformed loading full no-quorum gone  cut-off hurried no-rights closed
connect     ok      ok    form     ok      ok   ok        reach time    time    ok        ok
get         ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
get_stale   ok      ok    form     loading ok   ok        reach reach   time    denied    closed
list        ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
count       ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
watch       ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
cache       ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
put         ok      ok    form     loading full quorum    reach reach   time    denied    closed
put_leased  ok      ok    form     loading full quorum    reach reach   time    denied    closed
delete      ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
clear       ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
txn         ok      ok    form     loading full quorum    reach reach   time    denied    closed
compact     ok      ok    form     ok      ok   quorum    reach reach   time    denied    closed
swap        ok      ok    form     loading full quorum    reach reach   slow    denied    closed
transact    ok      ok    form     loading full quorum    reach reach   slow    denied    closed
late_get    slow    slow  slow     slow    slow slow      slow  slow    slow    slow      closed
late_range  slow    slow  slow     slow    slow slow      slow  slow    slow    slow      closed
counter     ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
add         ok      ok    form     loading full quorum    reach reach   time    denied    closed
lease       ok      ok    form     loading ok   quorum    reach reach   time    ok        closed
renew       ok      ok    form     loading ok   quorum    reach reach   time    ok        closed
revoke      ok      ok    form     loading ok   quorum    reach reach   time    ok        closed
granted     ok      ok    form     loading ok   quorum    reach reach   time    ok        closed
leases      ok      ok    form     loading ok   quorum    reach reach   time    ok        closed
lock        ok      ok    form     loading full quorum    reach reach   time    denied    closed
try_lock    ok      ok    form     loading full quorum    reach reach   time    denied    closed
elect       ok      ok    form     loading full quorum    reach reach   time    denied    closed
leader      ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
rights      ok      ok    form     loading ok   quorum    reach reach   time    ok        closed
add_role    ok      ok    form     loading ok   quorum    reach reach   time    denied    closed
settle      ok      ok    form     ok      ok   quorum    reach reach   time    ok        closed
";

const DEADLINE: Duration = Duration::from_secs(2);
/// A lease that exists only in the cluster that is loading.
const LEASE: LeaseId = LeaseId(NonZeroU64::MIN);

async fn call(name: &'static str, client: &Client, deadline: Duration) -> Result<(), Error> {
    let keys = client.namespace(format!("{name}/"));
    match name {
        "connect" => {
            let endpoints = Endpoints::new(client.cluster().nodes().map(|(_, address)| address));
            _ = Client::connect_to(endpoints.timeout(deadline)).await?;
        }
        "get" => _ = client.get(name).await?,
        "get_stale" => _ = client.get_stale(name).await?,
        "list" => _ = keys.list().try_next().await?,
        "count" => _ = client.list(KeyRange::all()).count().await?,
        "watch" => _ = keys.watch().await?,
        "cache" => keys.cache().await?.sync().await?,
        "put" => _ = client.put(name, "v").await?,
        "put_leased" => _ = client.put_leased(name, "v", client.grant(LONG).await?).await?,
        "delete" => _ = client.delete(name).await?,
        "clear" => keys.clear().await?,
        "txn" => _ = client.txn(Txn::new().then(Action::put(name, "v"))).await?,
        "compact" => client.compact(Revision::ZERO).await?,
        "swap" => _ = keys.compare_and_swap("k", None, Some("v")).await?,
        "transact" => client.transact(async |tx| tx.list(&keys).await.and(tx.put(&keys, "k", "v"))).await?,
        "late_get" | "late_range" => {
            let late = client.transact(async |tx| {
                sleep(deadline).await;
                if name == "late_get" {
                    tx.get(&keys, "k").await.map(drop)
                } else {
                    tx.list(&keys).await.map(drop)
                }
            });
            late.await?;
        }
        "counter" => _ = client.counter(name).get().await?,
        "add" => _ = client.counter(name).add(1).await?,
        "lease" => _ = client.lease(LONG).await?,
        "renew" => _ = client.renew(&[LEASE]).await?,
        "revoke" => _ = client.revoke(LEASE).await?,
        "granted" => _ = client.granted(LEASE).await?,
        "leases" => _ = client.leases().await?,
        "lock" => client.lock(name, LONG).await?.unlock().await?,
        "try_lock" => _ = client.try_lock(name, LONG).await?,
        "elect" => client.elect(name, "v", LONG).await?.proclaim("w").await?,
        "leader" => _ = client.leader(name).await?,
        "rights" => _ = client.rights().await?,
        "add_role" => client.change_rights(RightsChange::AddRole { role: name.into() }).await?,
        "settle" => client.settle().await?,
        _ => panic!("no such call: {name}"),
    }
    Ok(())
}

/// The word for a result whose kind and advice agree, or else the error.
fn verdict(result: Result<(), Error>) -> String {
    let Err(error) = result else { return "ok".into() };
    let message = error.to_string();
    assert!(format!("{error:?}").contains(&message), "`main` would print no advice: {error:?}");
    let says = |words| message.contains(words);
    let word = match &error {
        Error::TimedOut { conflicts: 0, .. } if says("its closure") => "slow",
        Error::Connect(error) if matches!(**error, ConnectError::Unreachable(_)) => {
            match (says("admin form"), says("no member of"), says("more time")) {
                (true, false, false) => "form",
                (false, true, false) => "reach",
                (false, false, true) => "time",
                _ => return message,
            }
        }
        Error::Call(CallError::Failed(failure)) => match *failure {
            Failure::OUT_OF_TIME if says("longer deadline") && !says("quorum") => "time",
            Failure::NoQuorum { .. } if says("admin form") => "form",
            Failure::NoQuorum { .. } if says("quorum") => "quorum",
            Failure::NoQuorum { .. } if says("no learner can be reached") => "reach",
            Failure::Refused(Refusal::Restoring) => "loading",
            Failure::Refused(Refusal::FULL) => "full",
            Failure::Refused(Refusal::Denied) => "denied",
            Failure::Closed => "closed",
            _ => return message,
        },
        _ => return message,
    };
    assert_eq!(error.is_retryable(), !["full", "denied", "closed"].contains(&word), "{error}");
    word.into()
}

fn directory() -> PathBuf {
    std::env::current_exe().unwrap().with_file_name(format!("moved-{}", std::process::id()))
}

fn stop_quorum(cluster: &VirtualCluster) {
    [1, 2].into_iter().for_each(|id| cluster.stop(AcceptorId(id)));
}

async fn cluster_in(state: &str) -> Result<VirtualCluster, Error> {
    let mut builder = VirtualCluster::builder();
    if state == "moved" {
        // A reconfiguration waits for checkpoints (M9), which need a disk.
        builder = builder.directory(directory());
    }
    let cluster = builder.build();
    if state == "unformed" {
        cluster.members().for_each(|member| cluster.start(member));
        return Ok(cluster);
    }
    cluster.form().await;
    let operator = cluster.client();
    match state {
        "moved" => {
            let node = NodeId::from(LearnerId(3));
            cluster.start(node);
            let add = vec![MemberAddress { node, address: cluster.address(node) }];
            let edit = Edit { add, ..Edit::default() };
            membership::reconfigure(cluster.config(), &edit, LONG, |_| {}).await.unwrap();
            [1, 2].into_iter().for_each(|id| cluster.stop(LearnerId(id)));
        }
        "loading" => {
            operator.restore_lease(LEASE, 60_000, 1).await?;
            // A stale read may go to the other learner.
            sleep(DEADLINE).await;
        }
        "full" => operator.limit_total_bytes(1).await?,
        "no-quorum" => {
            sleep(DEADLINE).await;
            stop_quorum(&cluster);
            sleep(DEADLINE).await;
        }
        "gone" => cluster.members().for_each(|member| cluster.stop(member)),
        "cut-off" => cluster.isolate(ClientId(1)),
        "no-rights" => {
            operator.change_rights(RightsChange::AddUser { user: "app".into(), password: None }).await?
        }
        _ => {}
    }
    Ok(cluster)
}

#[tokio::test(start_paused = true)]
async fn each_call_says_what_is_wrong_in_each_state() -> Result<(), Error> {
    let table = Vec::from_iter(TABLE.trim().lines().map(|line| Vec::from_iter(line.split_whitespace())));
    let mut wrong = Vec::new();
    for (column, &state) in table[0].iter().enumerate().skip(1) {
        let cluster = soon(cluster_in(state)).await?;
        let actor = (state == "no-rights").then(|| Actor::User("app".into()));
        let deadline = if state == "hurried" { Duration::ZERO } else { DEADLINE };
        let connect = async { Client::acting_for(actor, cluster.config().clone(), Options { deadline }) };
        let client = cluster.run_on(ClientId(1), connect).await;
        if state == "closed" {
            client.close().await?;
        }
        let calls = table[1..].iter().map(async |row| {
            let found =
                timeout(2 * DEADLINE, call(row[0], &client, deadline)).await.map_or("no end".into(), verdict);
            (found != row[column]).then(|| format!("{}, {state}: not {}, but {found}", row[0], row[column]))
        });
        wrong.extend(cluster.run_on(ClientId(1), join_all(calls)).await.into_iter().flatten());
    }
    std::fs::remove_dir_all(directory())?;
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_client_in_use_blames_an_outage_only_while_it_lasts() -> Result<(), Error> {
    let cluster = VirtualCluster::new().await;
    let client = cluster.client().with_deadline(DEADLINE);
    let cache = client.namespace("").cache().await?;
    for outage in ["quorum", "reach"] {
        client.put("k", "v").await?;
        if outage == "quorum" {
            stop_quorum(&cluster);
        } else {
            cluster.members().for_each(|member| cluster.stop(member));
        }
        let calls = join_all(["get", "add", "lock", "settle"].map(|name| call(name, &client, DEADLINE)));
        let (results, synced) = tokio::join!(calls, cache.sync());
        assert_eq!(Vec::from_iter(results.into_iter().chain([synced]).map(verdict)), [outage; 5]);
        cluster.members().for_each(|member| cluster.start(member));
        client.with_deadline(LONG).settle().await?;
        assert_eq!(verdict(call("get", &client.with_deadline(Duration::ZERO), DEADLINE).await), "time");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_cache_says_that_it_has_lost_its_rights() -> Result<(), Error> {
    let cluster = cluster_in("no-rights").await?;
    let operator = cluster.client();
    let role = || String::from("reader");
    operator.change_rights(RightsChange::AddRole { role: role() }).await?;
    operator
        .change_rights(RightsChange::Grant { role: role(), keys: KeyRange::all(), access: Access::Read })
        .await?;
    operator.change_rights(RightsChange::Give { user: "app".into(), role: role() }).await?;
    let app =
        Client::acting_for(Some(Actor::User("app".into())), cluster.config().clone(), Options::default());
    let cache = app.namespace("").cache().await?;
    operator.change_rights(RightsChange::Take { user: "app".into(), role: role() }).await?;
    assert_eq!(verdict(cache.sync().await), "denied");
    operator.change_rights(RightsChange::Give { user: "app".into(), role: role() }).await?;
    cache.sync().await
}

#[tokio::test(start_paused = true)]
async fn an_address_that_has_answered_is_not_blamed_for_the_members_that_it_names() {
    let cluster = VirtualCluster::new().await;
    cluster.start(LearnerId(3));
    sleep(DEADLINE).await;
    cluster.members().for_each(|member| cluster.stop(member));
    let seed = cluster.address(LearnerId(3));
    let error = Client::connect_to(&seed).await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("{seed} has answered")), "{error}");
    assert!(error.contains(&cluster.address(LearnerId(1))), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_has_answered_without_a_quorum_is_not_called_unreachable() -> Result<(), Error> {
    let cluster = VirtualCluster::new().await;
    cluster.client().put("k", "v").await?;
    sleep(DEADLINE).await;
    let reachable = NodeId::from(LearnerId(1));
    cluster.members().filter(|member| *member != reachable).for_each(|member| cluster.isolate(member));
    sleep(5 * DEADLINE).await;

    // The deadline ends while a new client waits for the silent addresses. With the longest delay,
    // its dial to the other learner has failed by then.
    for (host, delay_ms, deadline_ms) in [(1, 0, 500), (2, 400, 2_000), (3, 900, 5_500)] {
        cluster.link(ClientId(host), reachable).both_ways().delay(Duration::from_millis(delay_ms));
        let client = cluster.client_on(ClientId(host));
        let hurried = client.with_deadline(Duration::from_millis(deadline_ms));
        let error = hurried.get_stale("k").await.unwrap_err().to_string();
        assert!(
            error.contains("l1 has answered") && error.contains("Allow more time"),
            "{delay_ms}: {error}"
        );

        // The advice works, and isn't given again once the cluster is chosen.
        cluster.link(ClientId(host), reachable).both_ways().delay(Duration::ZERO);
        assert_eq!(client.with_deadline(LONG).get_stale("k").await?.value.as_deref(), Some(&b"v"[..]));
        cluster.link(ClientId(host), reachable).both_ways().cut();
        let error = client.with_deadline(10 * DEADLINE).get_stale("k").await.unwrap_err().to_string();
        assert!(error.contains("no learner can be reached"), "{delay_ms}: {error}");
    }
    Ok(())
}
