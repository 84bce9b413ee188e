//! Tests of the virtual cluster: its clock, the faults of its hosts and links, and its disks.

use std::sync::Arc;
use std::time::Duration;

use synod_client::{AcceptorId, Client, LearnerId, NodeId};
use tokio::time::{Instant, sleep};

use crate::{ClientId, VirtualCluster};

const APP: ClientId = ClientId(1);

async fn time_of_put(client: &Client, bytes: usize) -> Duration {
    let began = Instant::now();
    client.put("key", vec![0; bytes]).await.unwrap();
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn no_put_fails_while_the_clock_is_paused() {
    let cluster = VirtualCluster::new().await;
    let client = Client::connect_to(cluster.endpoints()).await.unwrap();
    for revision in 1..=50 {
        assert_eq!(client.put("key", "value").await.unwrap().value.0, revision);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_outlasts_its_time_to_live_and_ends_with_its_holders_host() {
    let cluster = VirtualCluster::builder().members(1, 1, 1).start().await;
    let ttl = Duration::from_secs(60);
    let lock = cluster.client_on(APP).lock("lock", ttl).await.unwrap();
    let other = cluster.client();
    assert!(tokio::time::timeout(2 * ttl, other.lock("lock", ttl)).await.is_err());
    cluster.stop(APP);
    let crashed_at = Instant::now();
    assert!(other.lock("lock", ttl).await.unwrap().token() > lock.token());
    assert!(crashed_at.elapsed() > ttl / 2, "a crash revokes nothing");
}

#[tokio::test(start_paused = true)]
async fn a_lease_of_an_hour_ends_behind_a_cut_link() {
    let builder = VirtualCluster::builder().members(1, 1, 1);
    let cluster = builder.settings("[tuning]\nelection_timeout_ms = 10000").start().await;
    let hour = Duration::from_secs(3_600);
    let _lease = cluster.client_on(APP).lease(hour).await.unwrap();
    cluster.isolate(APP);
    sleep(hour - Duration::from_secs(10)).await;
    assert_eq!(cluster.client().leases().await.unwrap().len(), 1);
    sleep(hour / 10).await;
    assert_eq!(cluster.client().leases().await.unwrap().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn links_are_cut_delayed_and_narrowed_in_one_direction() {
    let cluster = VirtualCluster::builder().members(1, 1, 1).start().await;
    let (client, other) = (cluster.client_on(APP), cluster.client());
    let outbound = Vec::from_iter(cluster.members().map(|member| cluster.link(APP, member)));
    time_of_put(&client, 1).await;
    assert!(time_of_put(&client, 100_000).await < Duration::from_millis(20));

    outbound.iter().for_each(|link| _ = link.delay(Duration::from_millis(70)));
    assert!((70..90).contains(&time_of_put(&client, 1).await.as_millis()));
    outbound.iter().for_each(|link| _ = link.mend().narrow(100_000));
    assert!((1_000..1_100).contains(&time_of_put(&client, 100_000).await.as_millis()));

    cluster.heal();
    cluster.members().for_each(|member| _ = cluster.link(member, APP).cut());
    assert!(client.put("unanswered", "").await.is_err());
    assert!(other.get("unanswered").await.unwrap().value.is_some(), "the way there is open");
    sleep(Duration::from_secs(20)).await;
    cluster.heal();
    time_of_put(&client, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_quorum_answers_nothing_until_it_resumes() {
    let cluster = VirtualCluster::new().await;
    let client = cluster.client();
    [1, 2].into_iter().for_each(|id| cluster.pause(AcceptorId(id)));
    assert!(client.get("key").await.is_err());
    cluster.resume(AcceptorId(2));
    client.put("key", "").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn keys_survive_a_crash_of_all_members_in_memory_and_in_directories() {
    let program = std::env::current_exe().unwrap();
    let directory = program.with_file_name(format!("virtual-cluster-{}", std::process::id()));
    let in_memory = VirtualCluster::builder().settings("[tuning]\nsegment_bytes = 262144");
    let on_disk =
        in_memory.clone().directory(&directory).disk_engine(LearnerId(2)).tls(directory.join("keys"));
    for builder in [in_memory, on_disk] {
        let cluster = builder.start().await;
        cluster.client().put("key", "value").await.unwrap();
        cluster.shut_down(LearnerId(1)).await;
        cluster.members().for_each(|member| cluster.stop(member));
        assert!(cluster.client().get("key").await.is_err());
        cluster.members().for_each(|member| cluster.start(member));
        assert_eq!(cluster.client().get("key").await.unwrap().value.unwrap(), "value");

        cluster.wipe(AcceptorId(1));
        cluster.start(AcceptorId(1));
        cluster.stop(AcceptorId(2));
        assert!(cluster.client().put("key", "").await.is_err(), "S12: an empty disk has no vote");
        assert!(
            cluster.members().all(|node| cluster.is_running(node) != (node == NodeId::from(AcceptorId(2))))
        );
    }
    std::fs::remove_dir_all(directory).unwrap();
}

#[tokio::test(start_paused = true)]
#[should_panic = "of the virtual cluster has panicked"]
async fn a_panic_on_a_host_fails_the_test() {
    let cluster = VirtualCluster::builder().build();
    let _ignored = cluster.spawn_on(APP, async { panic!("a bug") }).await;
}

#[tokio::test(start_paused = true)]
async fn an_isolated_member_is_cut_off_from_later_hosts_too_and_a_locks_tasks_are_on_its_host() {
    let cluster = VirtualCluster::builder().members(1, 1, 1).start().await;
    cluster.isolate(LearnerId(1));
    let client = cluster.client_on(APP);
    client.get("key").await.unwrap_err();
    cluster.heal();
    client.put("key", "value").await.unwrap();
    let before = cluster.tasks_on(APP);
    let _lock = client.lock("lock", Duration::from_secs(60)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(cluster.tasks_on(APP) > before);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the cluster has no a7")]
async fn a_fault_of_an_unknown_member_is_refused() {
    VirtualCluster::builder().build().stop(AcceptorId(7));
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the cluster has no l7")]
async fn a_link_to_an_unknown_member_is_refused() {
    let cluster = VirtualCluster::builder().build();
    assert!(!cluster.is_running(LearnerId(7)));
    cluster.link(APP, LearnerId(7)).cut();
}

fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

#[test]
fn no_write_passes_for_a_retry_of_an_earlier_run_in_the_same_directory() {
    let program = std::env::current_exe().unwrap();
    let directory = program.with_file_name(format!("virtual-reruns-{}", std::process::id()));
    for run in 1..=4 {
        paused_runtime().block_on(async {
            let builder = VirtualCluster::builder().settings("[tuning]\nsegment_bytes = 262144");
            let cluster = builder.directory(&directory).start().await;
            let client = cluster.client();
            assert_eq!(client.put("key", "value").await.unwrap().value.0, run);
        });
    }
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
#[should_panic(expected = "drop the earlier one first")]
fn a_second_virtual_runtime_on_a_thread_is_refused() {
    for runtime in &[paused_runtime(), paused_runtime()] {
        runtime.block_on(async { drop(VirtualCluster::builder().build()) });
    }
}

#[test]
fn a_cluster_on_real_ports_notices_a_paused_clock() {
    assert!(paused_runtime().block_on(async { crate::cluster::is_clock_paused() }));
    assert!(!crate::cluster::is_clock_paused());
}

#[tokio::test(start_paused = true)]
async fn a_cluster_neither_mends_anothers_faults_nor_leaves_its_own_behind() {
    let small = VirtualCluster::builder().members(1, 1, 1);
    let (one, other) = (small.clone().start().await, small.clone().start().await);
    other.link(ClientId(0), LearnerId(1)).cut();
    one.heal();
    other.client().get("key").await.unwrap_err();
    one.isolate(ClientId(0));
    one.pause(ClientId(0));
    drop(one);
    small.start().await.client().get("key").await.unwrap();
}

/// The order in which a test's plain tasks, woken together, get their puts in. Also all traffic.
async fn race_of_waiters() -> (Vec<u64>, u64) {
    let cluster = VirtualCluster::builder().members(1, 1, 1).start().await;
    let client = cluster.client();
    let cache = client.namespace("watched/").cache().await.unwrap();
    let lock = Arc::new(client.lock("lock", Duration::from_secs(60)).await.unwrap());
    let waiters = Vec::from_iter((0..16).map(|number| {
        let (client, mut cache, lock) = (cluster.client(), cache.clone(), Arc::clone(&lock));
        tokio::spawn(async move {
            if number < 8 {
                cache.changed().await.unwrap();
            } else {
                lock.lost().await;
            }
            client.put("key", number.to_string()).await.unwrap().value.0
        })
    }));
    client.put("watched/key", "").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    client.close().await.unwrap();
    let mut revisions = Vec::new();
    for waiter in waiters {
        revisions.push(waiter.await.unwrap());
    }
    (revisions, cluster.traffic_digest())
}

#[test]
fn tasks_that_wait_for_a_cache_or_a_lock_wake_in_the_same_order_in_each_run() {
    let [first, again] = [(); 2].map(|()| paused_runtime().block_on(race_of_waiters()));
    assert_eq!(first, again);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_made_on_a_host_shares_its_faults() {
    let cluster = VirtualCluster::builder().members(1, 1, 1).start().await;
    cluster.isolate(APP);
    cluster.run_on(APP, async { cluster.client().get("key").await }).await.unwrap_err();
    cluster.client().get("key").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_starts_later_has_the_engine_that_was_asked_for() {
    let program = std::env::current_exe().unwrap();
    let directory = program.with_file_name(format!("virtual-engines-{}", std::process::id()));
    let builder = VirtualCluster::builder().members(1, 1, 1).directory(&directory);
    let cluster = builder.disk_engine(LearnerId(2)).build();
    let stores = [1, 2].map(|id| {
        cluster.start(LearnerId(id));
        cluster.data_dir(LearnerId(id)).unwrap().join("store-1")
    });
    sleep(Duration::from_secs(1)).await;
    assert_eq!(stores.map(|store| store.exists()), [false, true]);
    drop(cluster);
    std::fs::remove_dir_all(directory).unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_documented_rate_limiter_is_reset_in_every_window() {
    let cluster = VirtualCluster::new().await;
    let client = cluster.client();
    for window in 0..3 {
        for is_admitted in [true, true, false] {
            assert_eq!(
                super::rate_limiter::admit(&client, "uploads").await,
                Ok(is_admitted),
                "window {window}"
            );
        }
        sleep(Duration::from_secs(12)).await;
    }
}
