//! S13 for callers without data: when they stay, when they move, and what they say.

use std::time::Duration;

use synod_admin::bootstrap;
use synod_admin::membership::discover;
use synod_client::{Client, KeyRange, Options};
use synod_gateway::ListenConfig;
use synod_gateway::Server;
use synod_link::host::{self, Host};
use tokio::time::{sleep, timeout};

use super::applications::{Applications, BOUND, NEWS, endpoints_of, on, watch_news};
use super::pool::{Kind, PRODUCTION, Pool, Start};
use super::{BRIEF, Caller, PATIENT, World};
use crate::for_seeds;
use crate::parameters::each_of;
use crate::seeds::{for_several_seeds, log_of};
use crate::servers::request;

/// No lock expires during a test.
const TTL: Duration = Duration::from_secs(600);

async fn production(kind: Kind) -> World {
    World::without_callers(Pool::new(kind, false), &[1, 2, 3]).await
}

fn either_kind_of_server() -> Kind {
    each_of("DEPLOYMENT", &[Kind::LikeEtcd, Kind::Servers])
}

impl World {
    async fn applications(&self) -> Applications {
        let applications = Applications::start(&self.operators_file(), true).await.unwrap();
        applications.are_served_by(&self.who).await.unwrap();
        applications
    }

    async fn give_all_hosts_to_staging(&mut self) {
        self.start_over("staging", &[1, 2, 3], Start::Founder);
        self.start_members().await;
        self.name(&self.members[&1], "stranger").await;
    }
}

#[test]
fn s13_a_watch_and_a_waiter_go_on_after_members_had_each_others_addresses() {
    for_seeds(async || {
        let world = production(Kind::Servers).await;
        let [holder, client] = [(); 2].map(|()| Client::connect(world.file(), Options::default()));
        let lock = holder.lock("lock", TTL).await.unwrap();
        let watch = watch_news(&client).await;
        let waiter = host::spawn(async move { client.lock("lock", TTL).await.map(drop) });
        sleep(BRIEF).await;

        // To a client, this is the time in which the names still have the old IP addresses.
        world.members.keys().for_each(|host| world.pool.kill(*host));
        world.members.values().for_each(|unit| world.pool.start_on(unit.id % 3 + 1, unit));
        sleep(BOUND / 2).await;
        world.members.keys().for_each(|host| world.pool.kill(*host));
        world.start_members().await;
        assert!(Caller::Client(holder.clone()).is_served_in_time(PRODUCTION).await);

        holder.put(NEWS, "").await.unwrap();
        timeout(BOUND, watch).await.expect("the watch hangs").unwrap().expect("the watch has failed");
        assert!(!waiter.is_finished(), "the waiter has ended: {:?}", waiter.await);
        lock.unlock().await.unwrap();
        timeout(BOUND, waiter).await.expect("the waiter hangs").unwrap().expect("the waiter has failed");
    });
}

#[test]
fn s13_a_client_that_refuses_a_cluster_names_it_in_its_errors() {
    for_several_seeds(2, async || {
        let mut world = production(either_kind_of_server()).await;
        let applications = world.applications().await;
        world.give_all_hosts_to_staging().await;
        let other = discover(&world.operators_file(), PATIENT).await.unwrap().id.to_string();
        sleep(BRIEF).await;

        for client in applications.clients() {
            let calls = async {
                [
                    client.get("who").await.unwrap_err().to_string(),
                    client.put("last", "").await.unwrap_err().to_string(),
                    client.lock("lock", TTL).await.map(drop).unwrap_err().to_string(),
                    client.watch(KeyRange::one(NEWS)).begin().await.unwrap_err().to_string(),
                ]
            };
            for error in timeout(BOUND, calls).await.expect("a call hangs") {
                assert!(error.contains(&other), "the error doesn't name {other}: {error}");
            }
        }
    });
}

#[test]
fn s13_a_gateway_that_refuses_a_cluster_names_it_before_its_callers_leave() {
    for_seeds(async || {
        let mut world = production(Kind::Servers).await;
        let host = Host::add();
        let address = format!("{}:2379", host.address());
        let file = world.file();
        let listened = address.clone();
        host.spawn(async move {
            Server::bind(&file, vec![ListenConfig::new(&file, &listened)], Default::default())
                .await
                .unwrap()
                .serve()
                .await
        });
        assert!(Caller::Gateway(address.clone()).is_served_in_time(PRODUCTION).await);

        world.give_all_hosts_to_staging().await;
        let other = discover(&world.operators_file(), PATIENT).await.unwrap().id.to_string();
        sleep(Duration::from_secs(10)).await;

        for path in ["/v3/kv/range", "/v3/kv/put", "/v3/watch", "/health"] {
            let call = request(&address, path, "", r#"{"key": "YQ=="}"#.into());
            let (_, text) = timeout(Duration::from_secs(4), call).await.expect("etcdctl has left").unwrap();
            assert!(text.contains(&other), "{path} doesn't name {other}: {text}");
        }
    });
}

#[test]
fn s13_a_client_that_chose_a_drill_stays_and_warns_when_production_is_back() {
    for_several_seeds(2, async || {
        let mut world = production(Kind::Servers).await;
        let file = world.file();
        let members = world.members.clone();
        let original = discover(&file, PATIENT).await.unwrap().id.to_string();
        world.start_over(PRODUCTION, &[1], Start::Joiner);
        world.start_members().await;
        bootstrap::form(&world.file(), PATIENT, |_, _| {}).await.unwrap();
        world.rename().await;

        let host = Host::add();
        let connect = async {
            let is_by_file = each_of("CLUSTER_FILE", &[false, true]);
            let cluster = if is_by_file { file } else { endpoints_of(&file).discover().await.unwrap() };
            Client::connect(cluster, Options::default())
        };
        let client = on(&host, connect).await;
        let caller = Caller::Client(client.clone());
        assert!(caller.is_served_in_time(&world.who).await, "the only cluster that answers is refused");
        let lock = client.lock("lock", TTL).await.unwrap();
        let watch = watch_news(&client).await;
        sleep(BOUND).await;
        assert!(!lock.is_lost() && !watch.is_finished());
        let log = log_of(host.address());

        // The drill goes on, so no broken connection makes the client look around.
        [2, 3].iter().for_each(|host| world.pool.start(&members[host]));
        sleep(BOUND).await;
        assert!(!lock.is_lost() && !watch.is_finished(), "S13: the client has left a cluster that serves it");
        assert!(caller.is_served_in_time(&world.who).await);
        let drill = discover(&world.file(), PATIENT).await.unwrap().id.to_string();
        let names_both =
            |line: &str| line.contains("WARN") && line.contains(&drill) && line.contains(&original);
        assert!(log_of(host.address()).lines().any(names_both), "no warning names both clusters");

        // Production takes back the drill's host.
        world.pool.start(&members[&1]);
        let end = timeout(BOUND, watch).await.expect("S13: the client waits for a drill that has ended");
        end.unwrap().expect_err("the watch goes on in another history");
        timeout(BOUND, lock.lost()).await.expect("the drill's lock is still held");
        assert!(caller.is_served_in_time(PRODUCTION).await);
        assert!(log.contains("WARN"), "it chose on a minority without a warning: {log}");
    });
}

#[test]
fn s13_no_client_moves_from_a_successor_to_its_predecessor() {
    for_seeds(async || {
        let mut world = production(Kind::Servers).await;
        let running = world.applications().await;
        let file = world.file();
        let members = world.members.clone();
        sleep(BRIEF).await;
        world.recover_on(&[1]).await;
        running.are_served_by(&world.who).await.unwrap();
        // These choose on a minority of their addresses.
        let restarted = Applications::start(&file, false).await.unwrap();

        // Old members serve only as long as they don't meet their successor.
        world.pool.kill(1);
        [2, 3].iter().for_each(|host| world.pool.start(&members[host]));
        assert!(world.gateway(2).is_served_in_time(PRODUCTION).await);
        tokio::join!(biased; running.wait_in_vain_for(&world.who), restarted.wait_in_vain_for(&world.who));

        world.start_members().await;
        running.are_served_by(&world.who).await.unwrap();
        restarted.are_served_by(&world.who).await.unwrap();
    });
}

#[test]
fn s13_no_client_follows_an_unrelated_etcd_at_all_its_addresses() {
    for_several_seeds(2, async || {
        let mut world = production(Kind::LikeEtcd).await;
        let applications = world.applications().await;
        world.give_all_hosts_to_staging().await;
        if each_of("RESTORED", &[false, true]) {
            // It was loaded, but not from production.
            let saved = world.save(true).await;
            world.restore_by_etcdutl_on(&[1, 2, 3], &saved).await;
        }
        applications.wait_in_vain_for(PRODUCTION).await;
    });
}

#[test]
fn s13_no_client_follows_a_copy_from_etcdutl_at_a_minority_of_its_addresses() {
    for_seeds(async || {
        let mut world = production(Kind::LikeEtcd).await;
        let applications = world.applications().await;
        let saved = world.save(true).await;
        world.restore_by_etcdutl_on(&[1, 4, 5], &saved).await;
        applications.wait_in_vain_for(PRODUCTION).await;
    });
}

#[test]
fn s13_a_watch_and_a_waiter_outlast_a_brief_stranger_and_name_one_that_stays() {
    for_seeds(async || {
        let mut world = production(Kind::Servers).await;
        let members = world.members.clone();
        let [holder, client] = [(); 2].map(|()| Client::connect(world.file(), Options::default()));
        let _lock = holder.lock("lock", TTL).await.unwrap();
        let watch = watch_news(&client).await;
        let waiter = host::spawn(async move { client.lock("lock", TTL).await.map(drop) });
        sleep(BRIEF).await;

        world.give_all_hosts_to_staging().await;
        let other = discover(&world.operators_file(), PATIENT).await.unwrap().id.to_string();
        sleep(2 * BRIEF).await;
        members.values().for_each(|unit| world.pool.start(unit));
        sleep(BOUND).await;
        assert!(!watch.is_finished() && !waiter.is_finished(), "a brief stranger has ended a call");

        world.start_members().await;
        let ends = timeout(BOUND, async { (watch.await.unwrap(), waiter.await.unwrap()) }).await;
        let (watched, waited) = ends.expect("S13: a client that refuses a cluster hangs");
        for error in [watched.unwrap_err().to_string(), waited.unwrap_err().to_string()] {
            assert!(error.contains(&other) && error.contains("restart the client"), "{error}");
        }
    });
}

#[test]
fn s13_a_move_ends_a_lock_whose_key_was_restored() {
    for_seeds(async || {
        let mut world = production(Kind::Servers).await;
        let client = Client::connect(world.file(), Options::default());
        let lock = client.lock("lock", TTL).await.unwrap();

        let saved = world.save(false).await;
        world.restore_on(&[1, 2, 3], &saved).await;
        timeout(BOUND, lock.lost()).await.expect("S13: a lock is held across two histories");
        let fenced = client.transact(async |tx| tx.fence(&lock).await).await;
        assert!(
            matches!(fenced, Err(synod_client::Error::Fenced)),
            "S13: a copy passes the fence: {fenced:?}"
        );

        lock.unlock().await.unwrap();
        drop(timeout(BOUND, client.lock("lock", TTL)).await.expect("its copy blocks the lock").unwrap());
    });
}

#[test]
fn s13_clients_follow_a_second_restore_of_their_clusters_snapshot() {
    for_seeds(async || {
        let mut world = production(Kind::LikeEtcd).await;
        let saved = world.save(true).await;
        world.restore_by_etcdutl_on(&[1, 2, 3], &saved).await;
        let applications = world.applications().await;

        // Other flags give the next cluster another id of etcd's.
        world.restore_on(&[1, 2, 4], &saved).await;
        applications.are_served_by(&world.who).await.unwrap();
    });
}
