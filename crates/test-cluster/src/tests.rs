//! Tests of the test cluster, and of the client's calls against it.

mod calls;
mod errors;
mod handles;
mod ranges;
#[path = "../../client/src/recipes/counter/rate_limiter.rs"]
mod rate_limiter;
mod transactions;
mod virtual_time;
mod watches;

use std::time::Duration;

use synod_client::{
    AcceptorId, BlockingClient, Client, ConnectError, Endpoints, Error, LearnerId, NodeId, Protection,
};

use crate::TestCluster;

/// Long enough that a slow machine changes no outcome.
const LONG: Duration = Duration::from_secs(60);
/// The deadline of a call that can't succeed.
const SHORT: Duration = Duration::from_millis(200);

fn patient(cluster: &TestCluster) -> Client {
    cluster.client().with_deadline(LONG)
}

/// Stops the majority of three acceptors.
fn stop_quorum(cluster: &TestCluster) {
    [1, 2].into_iter().for_each(|id| cluster.stop(AcceptorId(id)));
}

fn start_all(cluster: &TestCluster) {
    cluster.members().for_each(|member| cluster.start(member));
}

async fn soon<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(LONG, future).await.expect("it ends")
}

#[tokio::test]
async fn keys_survive_a_crash_of_each_member_and_of_all() {
    let cluster = TestCluster::new();
    let keys = patient(&cluster).namespace("");
    for member in [AcceptorId(1).into(), NodeId::from(LearnerId(2))] {
        cluster.stop(member);
        keys.put(member.to_string(), "there").await.unwrap();
        cluster.start(member);
    }
    cluster.members().for_each(|member| cluster.stop(member));
    let error = cluster.client().with_deadline(SHORT).get("a1").await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    start_all(&cluster);
    assert_eq!(keys.get("a1").await.unwrap().unwrap(), "there");
    assert_eq!(keys.put("more", "").await.unwrap().0, 3, "the start has used no revision");
}

#[tokio::test]
async fn one_member_that_answers_is_enough_to_connect() {
    let cluster = TestCluster::new();
    cluster.stop(LearnerId(1));
    let acceptor = &cluster.config().acceptors[&AcceptorId(2)];
    for endpoints in [Endpoints::from(cluster.endpoints()), [acceptor].into()] {
        assert_eq!(&endpoints.timeout(LONG).discover().await.unwrap(), cluster.config());
    }
    let no_keys = Endpoints::from(cluster.endpoints()).protection(Protection::Tls("no-such-keys".into()));
    assert!(matches!(no_keys.timeout(LONG).discover().await, Err(ConnectError::Invalid(_))));
    let stopped = &cluster.config().learners[&LearnerId(1)];
    let error = Client::connect_to(Endpoints::from(stopped).timeout(SHORT)).await.unwrap_err();
    assert!(matches!(&error, ConnectError::Unreachable(why) if why.contains(stopped)), "{error}");
}

#[test]
fn the_blocking_client_needs_no_runtime_and_releases_its_lock_when_it_is_dropped() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = BlockingClient::connect_to(Endpoints::from(cluster.endpoints()).timeout(LONG)).unwrap();
    let client = client.with_deadline(LONG);
    let visits = client.namespace("visits/").json::<u64>();
    let (mut changes, mut cache) = (visits.watch()?, visits.cache()?);
    let lock = client.lock("lock", LONG * 10)?;
    client.transact(|tx| {
        tx.fence(&lock)?;
        tx.put(&visits, "home", tx.get(&visits, "home")?.unwrap_or(0) + 1)
    })?;
    assert_eq!(changes.next().unwrap()?.value, Some(1));
    assert!(changes.next_timeout(Duration::ZERO).is_none());
    cache.changed()?;
    assert!(!cache.changed_timeout(Duration::ZERO)?);
    assert_eq!((cache.get("home")?, visits.list().count()), (Some(1), 1));
    drop((client, visits, changes, cache, lock));
    let other = cluster.blocking_client().with_deadline(LONG);
    assert!(other.wait_timeout(LONG, Client::lock(&other, "lock", LONG)).is_some());
    Ok(())
}

#[test]
fn dropping_a_blocking_client_ends_its_session() -> Result<(), Error> {
    let settings = "[limits]\nsessions = 6\n[tuning]\nsession_ttl_ms = 600000";
    let cluster = TestCluster::with_settings((1, 1, 1), settings);
    for _ in 0..8 {
        cluster.blocking_client().with_deadline(LONG).put("k", "v")?;
    }
    Ok(())
}

/// The limit belongs to the process, so the test runs itself in another one.
#[test]
fn a_cluster_raises_the_soft_limit_of_open_files_and_names_the_hard_one() {
    if std::env::var_os("FILES_ARE_LIMITED").is_some() {
        let cluster = TestCluster::new();
        cluster.blocking_client().with_deadline(LONG).put("k", "v").unwrap();
        return;
    }
    for (limit, expected) in [("-Sn 64", "ok. 1 passed"), ("-n 64", "raise the hard limit")] {
        let script = format!("ulimit {limit} && FILES_ARE_LIMITED=1 exec \"$0\" limit_of_open_files 2>&1");
        let mut shell = std::process::Command::new("sh");
        let output = shell.args(["-c", &script]).arg(std::env::current_exe().unwrap()).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains(expected), "{said}");
    }
}
