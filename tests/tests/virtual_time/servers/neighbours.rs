//! S13: several clusters share one small pool of addresses. In each, the key `who` names it, and
//! every call reads that key. Production grows, moves, loses disks and is recovered, beside
//! strangers and drills, and its callers keep the files of the first day.

mod applications;
mod choices;
mod disasters;
mod keys;
mod pool;
mod runbooks;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::json;
use synod_admin::membership::{Edit, MemberAddress, reconfigure};
use synod_admin::{bootstrap, status};
use synod_backup::backup::{self, Target};
use synod_backup::restore::{self, Plan};
use synod_client::txn::{Action, Comparison, Predicate, Txn};
use synod_client::{Client, Consistency, Endpoints, KeyRange, Options};
use synod_gateway::ListenConfig;
use synod_gateway::Server;
use synod_link::host::{self, Host};
use synod_protocol::{AcceptorId, Cluster};
use tokio::time::{sleep, timeout};

use super::until;
use crate::parameters::{each_of, has_tls};
use crate::seed;
use crate::seeds::{folder, for_several_seeds};
use applications::Applications;
use pool::{HOSTS, Kind, PRODUCTION, Pool, Start, Unit, call};

const BRIEF: Duration = Duration::from_millis(1_500);
const PATIENT: Duration = Duration::from_secs(30);

enum Caller {
    Client(Client),
    Gateway(String),
}

impl Caller {
    fn of(file: Cluster) -> Caller {
        Caller::Client(Client::connect(file, Options { deadline: BRIEF }))
    }

    /// Writes and reads. Returns whether all calls were answered, which only `who` may do.
    async fn is_served_by(&self, who: &str) -> bool {
        let (held, reads) = match self {
            Caller::Client(client) => {
                let is_meant = Predicate::Value(Comparison::Equal, who.to_string().into());
                let put = Action::Put { key: "last".into(), value: who.to_string().into(), lease: None };
                let write = client.txn(Txn::new().when(KeyRange::one("who"), is_meant).then(put));
                let reads = [Consistency::Linearizable, Consistency::Stale].map(async |consistency| {
                    let record = client.record("who", consistency).await.ok()?.value.record;
                    Some(record.map(|record| String::from_utf8_lossy(&record.value).into_owned()))
                });
                let (write, reads) = tokio::join!(biased; write, join_all(reads));
                (write.ok().map(|done| done.value.held), reads)
            }
            Caller::Gateway(address) => {
                let txn = json!({
                    "compare": [{"key": "who", "target": "VALUE", "value": who}],
                    "success": [{"request_put": {"key": "last", "value": who}}],
                });
                let reads = [false, true].map(async |serializable| {
                    let read =
                        call(address, BRIEF, "kv/range", json!({"key": "who", "serializable": serializable}))
                            .await?;
                    Some(read["kvs"][0]["value"].as_str().map(String::from))
                });
                let (write, reads) =
                    tokio::join!(biased; call(address, BRIEF, "kv/txn", txn), join_all(reads));
                (write.map(|done| done["succeeded"] == true), reads)
            }
        };
        assert_ne!(held, Some(false), "S13: another cluster than {who} has answered a write");
        if let Some(found) = &reads[0] {
            assert_eq!(found.as_deref(), Some(who), "S13: another cluster has answered a read");
        }
        // A stale read may be from before the cluster got its present value, which only grows.
        if let Some(Some(found)) = &reads[1] {
            assert!(who.starts_with(found), "S13: {found} has answered a stale read for {who}");
        }
        held.is_some() && reads[0].is_some()
    }
}

struct World {
    pool: Pool,
    random: StdRng,
    /// Production's value of `who`.
    who: String,
    members: BTreeMap<u16, Unit>,
    founders: Vec<u16>,
    stranger: Option<Unit>,
    /// Callers that go on through everything, and one that mostly rests.
    old: Vec<Caller>,
    idle: Option<Caller>,
}

impl World {
    async fn new(kind: Kind, has_tls: bool, founders: &[u16]) -> World {
        let mut world = World::without_callers(Pool::new(kind, has_tls), founders).await;
        world.connect(world.pool.file(PRODUCTION, founders)).await;
        world
    }

    async fn without_callers(pool: Pool, founders: &[u16]) -> World {
        let members = founders.iter().map(|id| (*id, Unit::new(PRODUCTION, *id, founders, Start::Founder)));
        let mut world = World {
            pool,
            random: StdRng::seed_from_u64(seed()),
            who: PRODUCTION.into(),
            members: members.collect(),
            founders: founders.into(),
            stranger: None,
            old: Vec::new(),
            idle: None,
        };
        world.members.values().for_each(|unit| world.pool.start(unit));
        if world.pool.kind == Kind::Daemons {
            bootstrap::form(&world.file(), PATIENT, |_, _| {}).await.unwrap();
        }
        world.name(&world.members[&1], PRODUCTION).await;
        world.grow_to(3).await;
        world
    }

    fn hosts(&self) -> Vec<u16> {
        self.members.keys().copied().collect()
    }

    fn file(&self) -> Cluster {
        self.pool.file(PRODUCTION, &self.hosts())
    }

    fn any_member(&mut self) -> u16 {
        *self.hosts().choose(&mut self.random).unwrap()
    }

    fn free_host(&mut self) -> u16 {
        let is_free = |host: &u16| {
            !self.members.contains_key(host) && self.stranger.as_ref().is_none_or(|it| it.id != *host)
        };
        *Vec::from_iter((1..=HOSTS).filter(is_free)).choose(&mut self.random).unwrap()
    }

    fn gateway(&self, host: u16) -> Caller {
        Caller::Gateway(self.pool.address(host, 2379))
    }

    /// Makes the lasting callers.
    async fn connect(&mut self, mut file: Cluster) {
        if self.pool.kind == Kind::LikeEtcd {
            if self.pool.has_tls {
                return;
            }
            file = Endpoints::new([self.pool.address(self.hosts()[0], 7101)]).discover().await.unwrap();
        }
        self.old = vec![Caller::of(file.clone())];
        let idle = Caller::of(file.clone());
        until("a new client", async || idle.is_served_by(&self.who).await).await;
        self.idle = Some(idle);
        if !self.pool.has_tls {
            let host = Host::add();
            let address = format!("{}:2379", host.address());
            self.old.push(Caller::Gateway(address.clone()));
            host.spawn(async move {
                Server::bind(&file, vec![ListenConfig::new(&file, &address)], Default::default())
                    .await
                    .unwrap()
                    .serve()
                    .await
            });
        }
        self.serves().await;
    }

    /// Sets `who` in the cluster that this unit has founded.
    async fn name(&self, unit: &Unit, who: &str) {
        if self.pool.has_gateways() {
            let address = self.pool.address(unit.id, 2379);
            let put =
                async || call(&address, BRIEF, "kv/put", json!({"key": "who", "value": who})).await.is_some();
            until(&format!("{who} to form"), put).await;
        } else {
            let client =
                Client::connect(self.pool.file(unit.name, &unit.hosts), Options { deadline: PATIENT });
            client.put("who", who.to_string()).await.unwrap();
        }
    }

    /// Calls as everybody, while the members on these hosts run. Returns whether all were served.
    async fn try_calls(&self, running: &[u16]) -> bool {
        let gateways = Vec::from_iter(
            running.iter().filter(|_| self.pool.has_gateways()).map(|host| self.gateway(*host)),
        );
        let own_addresses = running.iter().filter(|host| self.founders.contains(host)).count();
        let can_tell = self.stranger.as_ref().is_none_or(|stranger| {
            !self.founders.contains(&stranger.id)
                || own_addresses > 0
                || stranger.name != PRODUCTION && self.founders.len() > 1
        });
        let new = (can_tell && self.pool.kind != Kind::LikeEtcd)
            .then(|| Caller::of(self.pool.file(PRODUCTION, &self.founders)));
        // All members that these two know may have left.
        let unowed = new.iter().chain(self.idle.iter().filter(|_| host::random::<u8>() < 32));
        let all = self.old.iter().chain(&gateways).chain(unowed);
        let served = join_all(all.map(|caller| caller.is_served_by(&self.who))).await;
        served[..self.old.len() + gateways.len()].iter().all(|it| *it)
    }

    async fn serves(&self) {
        until("production to serve", async || self.try_calls(&self.hosts()).await).await;
    }

    async fn change_list(&self, at: u16, change: &str, ask: serde_json::Value) {
        let address = self.pool.address(at, 2379);
        let path = format!("cluster/member/{change}");
        until(&path, async || call(&address, PATIENT, &path, ask.clone()).await.is_some()).await;
    }

    async fn grow_to(&mut self, size: usize) {
        while self.members.len() < size {
            let id = self.free_host();
            self.add_member(id).await;
        }
    }

    async fn add_member(&mut self, id: u16) {
        let unit = Unit::new(PRODUCTION, id, &[self.hosts(), vec![id]].concat(), Start::Joiner);
        if self.pool.kind == Kind::LikeEtcd {
            self.change_list(self.hosts()[0], "add", json!({"peerURLs": [self.pool.peer_url(id)]})).await;
            self.pool.start(&unit);
        } else {
            self.pool.start(&unit);
            let roles = self.pool.file(PRODUCTION, &[id]);
            let add = roles.nodes().map(|(node, address)| MemberAddress { node, address: address.into() });
            let edit = Edit { add: add.collect(), survive: Some(0), ..Edit::default() };
            reconfigure(&self.file(), &edit, PATIENT, |_| {}).await.unwrap();
        }
        self.members.insert(id, unit);
        self.serves().await;
    }

    async fn remove_member(&mut self, old: u16) {
        self.members.remove(&old);
        if self.pool.kind == Kind::LikeEtcd {
            let at = self.any_member();
            let list = call(&self.pool.address(at, 2379), PATIENT, "cluster/member/list", json!({})).await;
            let id = &super::etcds::by_url(&list.unwrap())[&self.pool.peer_url(old)]["ID"];
            self.change_list(at, "remove", json!({"ID": id})).await;
        } else {
            let remove = self.pool.file(PRODUCTION, &[old]).nodes().map(|(node, _)| node).collect();
            reconfigure(&self.file(), &Edit { remove, ..Edit::default() }, PATIENT, |_| {}).await.unwrap();
        }
    }

    /// Kills the members on these hosts, and starts them in any order. No role may stop.
    async fn restart(&mut self, mut hosts: Vec<u16>) {
        hosts.shuffle(&mut self.random);
        hosts.iter().for_each(|host| self.pool.kill(*host));
        let stops =
            || hosts.iter().map(|host| self.pool.log(*host).matches("has stopped: ").count()).sum::<usize>();
        let before = stops();
        for count in 1..=hosts.len() {
            self.pool.start(&self.members[&hosts[count - 1]]);
            sleep(Duration::from_millis(self.random.random_range(50..600))).await;
            self.try_calls(&hosts[..count]).await;
        }
        until("production to come back", async || {
            assert_eq!(stops(), before, "S13: a stranger has stopped a role");
            self.try_calls(&hosts).await
        })
        .await;
    }

    /// Starts another cluster on this host: a new one, or a drill with production's backup.
    async fn start_stranger(&mut self, host: u16) {
        // A drill is refused at a member's address.
        let can_drill = self.pool.kind != Kind::LikeEtcd && !self.members.contains_key(&host);
        let is_drill = can_drill && self.random.random_bool(0.5);
        self.start_stranger_or_drill(host, is_drill).await
    }

    async fn start_stranger_or_drill(&mut self, host: u16, is_drill: bool) {
        self.stop_stranger().await;
        let is_etcd = self.pool.kind == Kind::LikeEtcd;
        let has_our_name = !is_etcd && (self.pool.has_tls || self.random.random_bool(0.5));
        let would_be_twin = has_our_name && self.members.contains_key(&host);
        let name = if has_our_name { PRODUCTION } else { "staging" };
        let start = if is_drill || would_be_twin { Start::Joiner } else { Start::Founder };
        let unit = Unit::new(name, host, &[host], start);
        tracing::info!(?unit, "TEST: a stranger");
        let file = self.pool.file(name, &[host]);
        self.pool.start(&unit);
        if is_drill {
            let client = Client::connect(file.clone(), Options { deadline: PATIENT });
            restore::load(&client, self.back_up().await, Plan::default(), |_: &str| {}).await.unwrap();
        } else if self.pool.kind == Kind::Daemons || would_be_twin {
            bootstrap::form(&file, PATIENT, |_, _| {}).await.unwrap();
        }
        self.name(&unit, "stranger").await;
        self.stranger = Some(unit);
    }

    /// A backup, which must be production's.
    async fn back_up(&self) -> File {
        let path = folder().join(format!("{:08x}.backup", host::random::<u32>()));
        let client = Client::connect(self.file(), Options { deadline: PATIENT });
        let slot = backup::linearizable_slot(&client).await.unwrap();
        backup::back_up(&self.file(), Target::file(&path, false).unwrap(), slot, |_| {}).await.unwrap();
        let records = backup::Reader::open(&path).unwrap().records().unwrap().unwrap();
        assert_eq!(records.last().unwrap().1.value, self.who, "S13: another cluster was saved");
        File::open(path).unwrap()
    }

    /// The stranger has served beside production all along.
    async fn stop_stranger(&mut self) -> Option<Unit> {
        let unit = self.stranger.take()?;
        let caller = if self.pool.has_gateways() {
            self.gateway(unit.id)
        } else {
            Caller::of(self.pool.file(unit.name, &unit.hosts))
        };
        until("the stranger to serve", async || caller.is_served_by("stranger").await).await;
        self.pool.kill(unit.id);
        Some(unit)
    }

    async fn reuse_a_retired_host(&mut self) {
        let old = self.any_member();
        self.grow_to(4).await;
        self.remove_member(old).await;
        self.serves().await;
        self.start_stranger(old).await;
        self.restart(self.hosts()).await;
    }

    async fn reuse_a_dead_members_host(&mut self) {
        let dead = self.any_member();
        self.start_stranger(dead).await;
        self.restart(self.hosts().into_iter().filter(|host| *host != dead).collect()).await;
        if self.pool.kind != Kind::LikeEtcd {
            self.back_up().await;
            let shown = status::status(&self.file()).await.to_string();
            assert!(shown.contains("instead of \"production\""), "S13: status hides the stranger:\n{shown}");
        }
        self.stop_stranger().await;
        self.pool.start(&self.members[&dead]);
        self.serves().await;
    }

    /// Another cluster is reached as through a tunnel, and announces a member's address.
    async fn call_a_far_cluster(&mut self) {
        let own = self.any_member();
        self.start_stranger(own).await;
        let far = self.stop_stranger().await.unwrap();
        self.pool.start(&self.members[&own]);
        self.serves().await;
        let tunnel = self.free_host();
        self.pool.start_on(tunnel, &far);
        let endpoints = Endpoints::new([self.pool.address(tunnel, 7101)]).protection(self.file().protection);
        if let Ok(found) = endpoints.timeout(BRIEF).discover().await {
            Caller::of(found).is_served_by("stranger").await;
        }
        self.pool.kill(tunnel);
    }

    /// The sole founder starts with an empty disk, and later gets its own back.
    async fn lose_the_founders_disk(&mut self, are_others_away: bool) {
        let others = Vec::from_iter(self.hosts().into_iter().filter(|host| *host != 1));
        let empty = Unit::new(PRODUCTION, 1, &[1], Start::Founder);
        self.stop_stranger().await;
        self.pool.start(&empty);
        if are_others_away {
            others.iter().for_each(|host| self.pool.kill(*host));
            self.name(&empty, "twin").await;
            self.stranger = Some(empty.clone());
            self.pool.start(&self.members[&others[0]]);
            self.try_calls(&others[..1]).await;
            assert_eq!(self.pool.error(1), None, "S13: one stale member has stopped a cluster");
            self.restart(others.clone()).await;
            self.has_stopped(1).await;
            self.stranger = None;
            self.pool.start(&empty);
        }
        sleep(2 * BRIEF).await;
        self.try_calls(&self.hosts()).await;
        let has_formed = self.pool.error(1).is_some_and(|why| why.contains("stopped-for-good"));
        assert_eq!(has_formed, are_others_away, "S13: a twin was formed while its cluster called");
        self.pool.start(&self.members[&1]);
        self.serves().await;
    }

    async fn has_stopped(&self, host: u16) {
        until(&format!("S13: host {host} to stop"), async || self.pool.error(host).is_some()).await;
        let why = self.pool.error(host).unwrap();
        assert!(why.contains("S13"), "{why}");
    }

    /// One member goes on alone, and then the others return. If that was only a rehearsal, they
    /// take the way back.
    async fn recover(&mut self, is_rehearsal: bool) {
        self.stop_stranger().await;
        sleep(BRIEF).await;
        let survivor = self.any_member();
        self.members.keys().for_each(|host| self.pool.kill(*host));
        let mut new = self.members[&survivor].clone();
        if self.pool.kind == Kind::LikeEtcd {
            self.pool.start(&Unit { start: Start::Forced, ..new.clone() });
        } else {
            let rescue = synod_backup::recovery::examine(&self.file(), &[new.directory], Default::default())
                .await
                .unwrap();
            new = Unit::new(PRODUCTION, survivor, &[survivor], Start::Joiner);
            self.pool.start(&new);
            let file = self.pool.file(PRODUCTION, &[survivor]);
            let client = Client::connect(file.clone(), Options { deadline: PATIENT });
            rescue.restore(&client, |_| {}).await.unwrap();
        }
        let who = format!("{}+", self.who);
        self.name(&new, &who).await;
        let dropped = Vec::from_iter(self.members.values().filter(|unit| unit.id != survivor));
        dropped.iter().for_each(|unit| self.pool.start(unit));
        if self.random.random_bool(0.7) {
            // They find each other first.
            self.pool.kill(survivor);
            sleep(BRIEF).await;
            self.pool.start(&new);
        }
        for unit in &dropped {
            self.has_stopped(unit.id).await;
        }
        if is_rehearsal {
            self.pool.kill(survivor);
            for unit in dropped.iter().filter(|_| self.pool.kind == Kind::Servers) {
                fs::remove_file(unit.directory.join(format!("a{}/stopped-for-good", unit.id))).unwrap();
            }
            self.members.values().for_each(|unit| self.pool.start(unit));
            return self.serves().await;
        }
        self.who = who;
        self.members = [(survivor, new)].into();
        self.serves().await;
        self.idle = None;
        self.grow_to(3).await;
    }

    /// A backup is restored on one surviving host, and new clients start with the old addresses.
    /// Then the abandoned hosts return, and the survivor restarts.
    async fn restore_and_let_abandoned_hosts_return(&mut self) {
        let file = self.operators_file();
        let saved = self.save(false).await;
        let survivor = self.any_member();
        let mut abandoned = self.members.clone();
        abandoned.remove(&survivor);
        self.old.clear();
        self.idle = None;
        self.restore_on(&[survivor], &saved).await;

        let applications = Applications::start(&file, false).await.unwrap();
        applications.are_served_by(&self.who).await.unwrap();
        abandoned.values().for_each(|unit| self.pool.start(unit));
        sleep(Duration::from_millis(self.random.random_range(0..5_000))).await;
        applications.are_served_by(&self.who).await.unwrap();

        self.pool.kill(survivor);
        let outage = Duration::from_millis(self.random.random_range(2_000..6_000));
        timeout(outage, applications.wait_in_vain_for(&self.who)).await.unwrap_err();
        self.start_members().await;
        applications.are_served_by(&self.who).await.unwrap();
    }

    async fn step(&mut self) {
        let kind = self.pool.kind;
        let has_sole_founder =
            self.members.get(&1).is_some_and(|unit| unit.hosts == [1] && unit.start == Start::Founder);
        let step = self.random.random_range(0..6);
        let coin = self.random.random_bool(0.5);
        tracing::info!(step, coin, members = ?self.hosts(), "TEST: the next step");
        match step {
            0 | 1 if has_sole_founder => self.lose_the_founders_disk(coin).await,
            1 | 2 => self.reuse_a_dead_members_host().await,
            3 => self.recover(coin && kind != Kind::LikeEtcd).await,
            4 if kind != Kind::LikeEtcd => self.call_a_far_cluster().await,
            _ => self.reuse_a_retired_host().await,
        }
    }
}

#[test]
fn s13_whatever_shares_the_addresses_a_call_is_answered_by_its_own_cluster() {
    for_several_seeds(6, async || {
        let kind = each_of("DEPLOYMENT", &[Kind::Servers, Kind::LikeEtcd, Kind::Daemons]);
        let founders: &[u16] = if kind != Kind::Daemons && host::random() { &[1] } else { &[1, 2, 3] };
        let mut world = World::new(kind, has_tls(), founders).await;
        for _ in 0..3 {
            Box::pin(world.step()).await;
        }
        world.stop_stranger().await;
        // In etcd mode, a restore onto other hosts changes etcd's cluster id, and so the name.
        if kind != Kind::LikeEtcd {
            Box::pin(world.restore_and_let_abandoned_hosts_return()).await;
        }
    });
}

#[test]
fn s13_a_dead_members_address_leads_nobody_into_another_cluster() {
    for_several_seeds(1, async || {
        World::new(Kind::Servers, false, &[1, 2, 3]).await.reuse_a_dead_members_host().await
    });
}

#[test]
fn s13_a_drill_on_a_retired_host_takes_over_nothing() {
    for_several_seeds(1, async || {
        World::new(Kind::Servers, false, &[1, 2, 3]).await.reuse_a_retired_host().await
    });
}

#[test]
fn s13_a_drill_on_a_retired_host_stops_no_member_that_has_missed_the_retirement() {
    for_several_seeds(2, async || {
        let kind = each_of("DEPLOYMENT", &[Kind::Servers, Kind::Daemons]);
        let mut world = World::without_callers(Pool::new(kind, false), &[1, 2, 3]).await;
        world.add_member(4).await;
        world.add_member(5).await;
        world.pool.kill(2);
        let remove = world.pool.file(PRODUCTION, &[1]).nodes().map(|(node, _)| node).collect();
        let edit = Edit { remove, without: [AcceptorId(2)].into(), survive: Some(0), ..Edit::default() };
        reconfigure(&world.file(), &edit, PATIENT, |_| {}).await.unwrap();
        world.members.remove(&1);
        world.start_stranger_or_drill(1, true).await;

        // The drill answers before any member does.
        world.pool.set_paused(&[3, 4, 5], true);
        world.pool.start(&world.members[&2]);
        sleep(BRIEF / 3).await;
        world.pool.set_paused(&[3, 4, 5], false);
        sleep(2 * BRIEF).await;
        assert!(!world.pool.log(2).contains("S13"), "S13: a drill has stopped a role");
        world.serves().await;
    });
}

#[test]
fn s13_endpoints_lead_only_to_the_cluster_that_answers_there() {
    for_several_seeds(1, async || {
        World::new(Kind::Servers, false, &[1, 2, 3]).await.call_a_far_cluster().await
    });
}

#[test]
fn s13_a_twin_is_not_formed_or_stops() {
    for_several_seeds(2, async || {
        let mut world =
            World::new(each_of("DEPLOYMENT", &[Kind::Servers, Kind::LikeEtcd]), false, &[1]).await;
        world.lose_the_founders_disk(false).await;
        world.lose_the_founders_disk(true).await;
    });
}

#[test]
fn s13_old_members_stop_at_their_successor_and_have_a_way_back() {
    for_several_seeds(2, async || {
        let mut world =
            World::new(each_of("DEPLOYMENT", &[Kind::Servers, Kind::Daemons]), false, &[1, 2, 3]).await;
        world.recover(true).await;
        world.recover(false).await;
    });
}

#[test]
fn s13_a_pause_sends_no_new_client_to_a_drill() {
    for_several_seeds(1, async || {
        let mut world = World::new(Kind::Servers, true, &[1, 2, 3]).await;
        let file = world.file();
        world.add_member(4).await;
        world.remove_member(1).await;
        world.start_stranger_or_drill(1, true).await;

        world.pool.set_paused(&[2, 3, 4], true);
        let new = Caller::of(file.clone());
        for _ in 0..5 {
            assert!(!new.is_served_by(PRODUCTION).await);
        }
        let endpoints = Endpoints::new(file.addresses()).protection(file.protection.clone());
        assert!(endpoints.discover().await.is_err(), "S13: one endpoint of three decides");
        world.pool.set_paused(&[2, 3, 4], false);
        until("the new client", async || new.is_served_by(PRODUCTION).await).await;
    });
}
