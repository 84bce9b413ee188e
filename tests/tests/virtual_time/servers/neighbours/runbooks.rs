//! The other half of S13: after each runbook's restore, recovery or replacement, every running and
//! every restarted client is served within a bound.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use rand::seq::SliceRandom;
use serde_json::json;
use synod_admin::membership::HostReplacement;
use synod_backup::backup::{self, Target};
use synod_backup::restore::{self, Plan};
use synod_client::{Client, Options};
use synod_link::host::{self, Host};
use synod_protocol::Cluster;
use tokio::time::{sleep, timeout};

use super::super::{page, restored, until};
use super::applications::{Applications, BOUND, endpoints_of, on, watch_news};
use super::pool::{Kind, PRODUCTION, Pool, Start, Unit, call};
use super::{BRIEF, Caller, PATIENT, World};
use crate::parameters::{choose, each_of, has_tls};
use crate::seeds::{folder, for_several_seeds};

/// How long it may take to find a cluster by its endpoints while one member hangs.
const PROMPT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Runbook {
    /// `synod restore`.
    Restore,
    /// `etcdutl snapshot restore`, which changes etcd's cluster id.
    Etcdutl,
    /// "Quorum is lost for good".
    Recover,
    /// "A host is lost", or only its disks.
    Replace,
}

const RUNBOOKS: [(Kind, Runbook); 10] = [
    (Kind::LikeEtcd, Runbook::Etcdutl),
    (Kind::Servers, Runbook::Recover),
    (Kind::Daemons, Runbook::Replace),
    (Kind::LikeEtcd, Runbook::Recover),
    (Kind::Servers, Runbook::Replace),
    (Kind::Daemons, Runbook::Restore),
    (Kind::LikeEtcd, Runbook::Replace),
    (Kind::Servers, Runbook::Restore),
    (Kind::Daemons, Runbook::Recover),
    (Kind::LikeEtcd, Runbook::Restore),
];

#[derive(Debug)]
struct Scene {
    kind: Kind,
    runbook: Runbook,
    /// How many of the three hosts die. New ones at other addresses take their places.
    dead: usize,
    /// Whether dead hosts are silent. Otherwise they refuse connections.
    is_silent: bool,
    /// Whether clients know the members by name. The roster always has IP addresses.
    has_names: bool,
    has_firewall: bool,
    has_tls: bool,
}

impl Scene {
    /// By default, each runbook meets every hardship. A long search also draws subsets of them.
    fn draw() -> Scene {
        let (kind, runbook) = each_of("RUNBOOK", &RUNBOOKS);
        let has_all_hardships = choose("ALL_HARDSHIPS", &[true], &[false]);
        let is_hard = || has_all_hardships || host::random();

        // New clients wait for silent hosts after a restore, and clients follow that of `etcdutl`
        // only if it has most of their addresses.
        let most_dead = if runbook == Runbook::Recover { 2 } else { 1 };
        Scene {
            kind,
            runbook,
            dead: if is_hard() { most_dead } else { usize::from(host::random::<u8>()) % most_dead },
            is_silent: is_hard(),
            has_names: is_hard(),
            has_firewall: kind == Kind::Daemons && is_hard(),
            has_tls: has_tls() && kind != Kind::LikeEtcd,
        }
    }
}

/// The file with a name in place of each IP address that has one.
fn with_names(mut file: Cluster) -> Cluster {
    let addresses =
        file.acceptors.values_mut().chain(file.proposers.values_mut()).chain(file.learners.values_mut());
    addresses.for_each(|address| *address = address.replace("127.0.0.1", "localhost"));
    file
}

impl World {
    /// The file that the operator has for the present members.
    pub(super) fn operators_file(&self) -> Cluster {
        if self.pool.kind != Kind::LikeEtcd {
            return self.file();
        }
        Cluster::read(self.members[&self.hosts()[0]].directory.join("member/cluster.toml")).unwrap()
    }

    pub(super) fn operator(&self) -> Client {
        Client::connect(self.operators_file(), Options { deadline: PATIENT })
    }

    pub(super) async fn save(&self, is_for_etcd: bool) -> PathBuf {
        let path = folder().join(format!("saved-{:08x}", host::random::<u32>()));
        let slot = backup::linearizable_slot(&self.operator()).await.unwrap();
        let target = Target::file(&path, is_for_etcd).unwrap();
        backup::back_up(&self.operators_file(), target, slot, |_| {}).await.unwrap();
        path
    }

    /// Kills all members, and gives these hosts units with empty directories.
    pub(super) fn start_over(&mut self, name: &'static str, hosts: &[u16], start: Start) {
        self.members.keys().for_each(|host| self.pool.kill(*host));
        self.members = hosts.iter().map(|id| (*id, Unit::new(name, *id, hosts, start))).collect();
    }

    pub(super) async fn start_members(&self) {
        self.members.values().for_each(|unit| self.pool.start(unit));
        if self.pool.kind == Kind::LikeEtcd {
            for host in self.hosts() {
                let address = self.pool.address(host, 2379);
                until("a member to be ready", async || page(&address, "/readyz").await.0 == 200).await;
            }
        }
    }

    /// Gives `who` a value that no earlier cluster has.
    pub(super) async fn rename(&mut self) {
        self.who.push('+');
        self.name(&self.members[&self.hosts()[0]], &self.who).await;
    }

    pub(super) async fn restore_on(&mut self, hosts: &[u16], saved: &Path) {
        if self.pool.kind == Kind::LikeEtcd {
            self.start_over(PRODUCTION, hosts, Start::Awaiting);
            self.members.values().for_each(|unit| self.pool.start(unit));
            until("the advice", async || self.pool.log(hosts[0]).contains("restore BACKUP")).await;
            sleep(2 * BRIEF).await;
            for request in ["kv/range", "kv/put"] {
                let answer =
                    call(&self.pool.address(hosts[0], 2379), BRIEF, request, json!({"key": "who"})).await;
                assert_eq!(answer, None, "the empty store is served before the restore");
            }
        } else {
            self.start_over(PRODUCTION, hosts, Start::Joiner);
            self.start_members().await;
        }

        restore::load(&self.operator(), File::open(saved).unwrap(), Plan::default(), |_: &str| {})
            .await
            .unwrap();
        self.rename().await;
    }

    pub(super) async fn restore_by_etcdutl_on(&mut self, hosts: &[u16], saved: &Path) {
        self.start_over(PRODUCTION, hosts, Start::Founder);
        let listed = Vec::from_iter(hosts.iter().map(|id| (format!("m{id}"), self.pool.peer_url(*id))));
        for (index, id) in hosts.iter().enumerate() {
            restored::restore(saved, &self.members[id].directory, &listed, index);
        }

        self.start_members().await;
        self.rename().await;
    }

    /// Recovers from the disks of the first of these hosts.
    pub(super) async fn recover_on(&mut self, hosts: &[u16]) {
        let survivor = self.members[&hosts[0]].clone();
        self.start_over(PRODUCTION, hosts, Start::Joiner);

        if self.pool.kind == Kind::LikeEtcd {
            self.pool.start(&Unit { start: Start::Forced, ..survivor.clone() });
            self.members = [(survivor.id, survivor)].into();
            self.rename().await;
            for host in &hosts[1..] {
                self.add_member(*host).await;
            }
        } else {
            let file = self.file();
            let rescue = synod_backup::recovery::examine(&file, &[survivor.directory], Default::default())
                .await
                .unwrap();
            self.start_members().await;
            rescue.restore(&self.operator(), |_| {}).await.unwrap();
            self.rename().await;
        }
    }

    /// Gives the place of the member `old` to an empty one on the host `new`, which may be the
    /// same.
    async fn replace(&mut self, old: u16, new: u16) {
        if self.pool.kind == Kind::LikeEtcd {
            self.remove_member(old).await;
            return self.add_member(new).await;
        }

        let before = self.pool.file(PRODUCTION, &[old]);
        self.pool.swap_hosts(old, new);
        let after = self.pool.file(PRODUCTION, &[old]);
        self.members.insert(old, Unit::new(PRODUCTION, old, &[1, 2, 3], Start::Joiner));
        self.pool.start(&self.members[&old]);

        // Hosts that share an IP address are replaced port by port.
        let place = |address: &str| {
            if self.pool.is_on_localhost { address } else { address.split_once(':').unwrap().0 }.to_string()
        };
        let pairs = before.addresses().into_iter().zip(after.addresses());
        let mut steps = Vec::from_iter(pairs.map(|(old, new)| format!("{}={}", place(old), place(new))));
        steps.dedup();
        for step in steps {
            let replacement: HostReplacement = step.parse().unwrap();
            replacement.admit(&self.file(), [].into(), PATIENT, |_| {}).await.unwrap();
        }
    }

    /// The scene's disaster, and its runbook.
    async fn follow_runbook(&mut self, scene: &Scene) {
        let saved = self.save(scene.runbook == Runbook::Etcdutl).await;
        sleep(BRIEF).await;

        let mut hosts = self.hosts();
        hosts.shuffle(&mut self.random);
        let victim = hosts[2];
        for (host, spare) in hosts.iter_mut().rev().zip([4, 5]).take(scene.dead) {
            if scene.is_silent {
                self.pool.silence(*host)
            } else {
                self.pool.kill(*host)
            }
            self.members.remove(host);
            *host = spare;
        }
        if scene.dead == 0 {
            self.pool.kill(victim);
        }
        sleep(Duration::from_millis(host::random::<u64>() % 3_000)).await;

        match scene.runbook {
            Runbook::Restore => self.restore_on(&hosts, &saved).await,
            Runbook::Etcdutl => self.restore_by_etcdutl_on(&hosts, &saved).await,
            Runbook::Recover => self.recover_on(&hosts).await,
            Runbook::Replace => self.replace(victim, hosts[2]).await,
        }
    }

    /// One of a new client's two endpoints hangs.
    async fn connect_beside_a_hanging_member(&mut self) -> Result<(), String> {
        let mut hosts = self.hosts();
        hosts.shuffle(&mut self.random);
        self.pool.set_paused(&hosts[..1], true);
        // It may have been the leader.
        sleep(2 * BRIEF).await;

        let endpoints = endpoints_of(&with_names(self.pool.file(PRODUCTION, &hosts[..2])));
        let found = timeout(PROMPT, endpoints.discover()).await;
        let found = found.map_err(|_| format!("connecting takes more than {PROMPT:?}"))?;
        let caller = Caller::of(found.map_err(|error| error.to_string())?);
        if caller.is_served_in_time(&self.who).await { Ok(()) } else { Err("not served".into()) }
    }
}

#[test]
fn s13_after_any_runbook_running_and_restarted_clients_are_served() {
    for_several_seeds(RUNBOOKS.len() as u64, async || {
        let scene = Scene::draw();
        tracing::info!(?scene, "TEST: the scene");
        let clients = Host::add();
        let mut pool = Pool::new(scene.kind, scene.has_tls);
        pool.is_on_localhost = scene.has_names;
        if scene.has_firewall {
            pool.add_firewall(&clients);
        }
        let mut world = World::without_callers(pool, &[1, 2, 3]).await;

        let file = with_names(world.operators_file());
        let start = async |who: &str| {
            let applications = Applications::start(&file, !scene.has_tls).await?;
            applications.are_served_by(who).await.map(|()| applications)
        };
        let running = on(&clients, start(&world.who)).await;
        let running = running.unwrap_or_else(|why| panic!("{scene:?}\non the first day: {why}"));
        let watches = on(&clients, join_all(running.clients().map(watch_news))).await;

        Box::pin(world.follow_runbook(&scene)).await;
        let mut checks = vec![("running", on(&clients, running.are_served_by(&world.who)).await)];

        // Only a replacement keeps the history that a watch follows.
        for watch in watches {
            let check = match timeout(BOUND, watch).await.map(Result::unwrap) {
                Ok(end) if end.is_ok() == (scene.runbook == Runbook::Replace) => Ok(()),
                Ok(end) => Err(format!("it ends with {end:?}")),
                Err(_) => Err("it hangs".into()),
            };
            checks.push(("a running watch", check));
        }

        drop(running);
        clients.crash();
        checks.push(("restarted", on(&clients, start(&world.who)).await.map(drop)));
        clients.crash();
        checks.push(("a member hangs", on(&clients, world.connect_beside_a_hanging_member()).await));

        let failures =
            checks.into_iter().filter_map(|(what, check)| Some(format!("\n{what}: {}", check.err()?)));
        let failures = String::from_iter(failures);
        assert!(failures.is_empty(), "S13: clients are left behind in {scene:?}{failures}");
        assert!(!clients.has_panicked(), "a task of a client has panicked");
    });
}

#[test]
fn m10_a_replaced_host_that_returns_leaves_its_successor_connected() {
    for_several_seeds(2, async || {
        let kind = each_of("DEPLOYMENT", &[Kind::Servers, Kind::Daemons]);
        let mut world = World::without_callers(Pool::new(kind, false), &[1, 2, 3]).await;
        let old = world.members[&3].clone();
        world.pool.kill(3);
        world.replace(3, 4).await;
        sleep(BRIEF).await;

        // The old host has its old number and file again, and the successor's is number 4.
        world.pool.swap_hosts(3, 4);
        world.pool.start(&old);
        if kind == Kind::Servers {
            until("M10: the old server to stop", async || world.pool.error(3).is_some()).await;
        }
        sleep(2 * BRIEF).await;

        let losses = || world.pool.log(4).matches("connection lost").count();
        let before = losses();
        sleep(2 * BRIEF).await;
        assert_eq!(losses(), before, "M10: the old host keeps disconnecting its successor");
        assert!(!world.pool.log(4).contains("has stopped"), "M10: the successor has stopped");

        // A daemon can't tell whether it was replaced or is about to replace the other one.
        if kind == Kind::Daemons {
            let connections = || world.pool.log(3).matches(": connected").count();
            let before = connections();
            world.pool.kill(4);
            until("the unlisted daemons to connect again", async || connections() > before).await;
        }
    });
}
