//! A few hosts, each of which runs a member of any cluster, always at the same ports.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join_all, pending};
use serde_json::Value;
use synod_link::Listener;
use synod_link::host::{self, Host};
use synod_protocol::cluster::Protection;
use synod_protocol::{Cluster, NodeId};
use synod_server::composition::Engine;
use synod_server::from_file::{RolePlan, ServerPlan};
use synod_server::like_etcd::MemberConfig;
use synod_server::run_like_etcd;
use tokio::time::timeout;

use super::keys;
use crate::json::{request_text, strip};
use crate::parameters::Engines;
use crate::seeds::folder;
use crate::servers::machine::{Machine, open_daemon, role_plan, server_plan};
use crate::servers::request;

pub(super) const HOSTS: u16 = 5;
pub(super) const PRODUCTION: &str = "production";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Daemons,
    Servers,
    LikeEtcd,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Start {
    /// It forms its cluster, if it is a server.
    Founder,
    /// It waits for its operator.
    Joiner,
    Forced,
    /// In etcd mode, it forms a cluster that waits for a restore.
    Awaiting,
}

/// How a member is started, as its unit has said since its first day.
#[derive(Clone, Debug)]
pub(super) struct Unit {
    pub(super) name: &'static str,
    /// Its id, and the host at which its cluster expects it.
    pub(super) id: u16,
    /// The hosts in its cluster file or flags.
    pub(super) hosts: Vec<u16>,
    pub(super) directory: PathBuf,
    pub(super) start: Start,
}

impl Unit {
    /// A unit with an empty directory.
    pub(super) fn new(name: &'static str, id: u16, hosts: &[u16], start: Start) -> Unit {
        let directory = folder().join(format!("{name}-{id}-{:08x}", host::random::<u32>()));
        Unit { name, id, hosts: hosts.into(), directory, start }
    }
}

pub(super) struct Pool {
    pub(super) kind: Kind,
    /// All clusters have the same certificates.
    pub(super) has_tls: bool,
    /// Whether all hosts listen at 127.0.0.1, each at ports of its own. No other virtual address
    /// has a name.
    pub(super) is_on_localhost: bool,
    hosts: BTreeMap<u16, Machine>,
    /// Where each host's acceptor daemon runs behind a firewall, since a route has no ports.
    shielded: BTreeMap<u16, Machine>,
}

impl Pool {
    pub(super) fn new(kind: Kind, has_tls: bool) -> Pool {
        let hosts = (1..=HOSTS).map(|id| (id, Machine::add())).collect();
        let pool = Pool { kind, has_tls, is_on_localhost: false, hosts, shielded: BTreeMap::new() };
        fs::create_dir_all(folder()).unwrap();
        if has_tls && kind == Kind::LikeEtcd {
            keys::make_for_peers(&pool.hosts);
        } else if has_tls {
            keys::make_for_file(&pool.file(PRODUCTION, &Vec::from_iter(1..=HOSTS)));
        }
        pool
    }

    /// Drops what `clients` sends to acceptor daemons that start from here on. A server has one
    /// port for all roles, which stays open.
    pub(super) fn add_firewall(&mut self, clients: &Host) {
        self.shielded = (1..=HOSTS).map(|id| (id, Machine::add())).collect();
        for acceptor in self.shielded.values() {
            clients.change_route(&acceptor.host, |route| route.is_cut = true);
        }
    }

    pub(super) fn address(&self, host: u16, port: u16) -> String {
        let own = self.hosts[&host].host.address();
        if self.is_on_localhost {
            let rank = self.hosts.values().filter(|other| other.host.address() < own).count();
            return format!("127.0.0.1:{}", usize::from(port) + rank);
        }
        format!("{own}:{port}")
    }

    pub(super) fn peer_url(&self, host: u16) -> String {
        format!("http{}://{}", if self.has_tls { "s" } else { "" }, self.address(host, 7101))
    }

    pub(super) fn file(&self, name: &str, hosts: &[u16]) -> Cluster {
        let mut text = format!("name = '{name}'\n[tuning]\nsegment_bytes = 65536\n");
        for (table, port) in [("acceptors", 7101), ("proposers", 7201), ("learners", 7301)] {
            for id in hosts {
                let address = self.address(*id, if self.kind == Kind::Daemons { port } else { 7101 });
                text += &format!("[[{table}]]\nid = {id}\naddress = '{address}'\n");
            }
        }
        let protection =
            if self.has_tls { Protection::Tls(folder().join("keys")) } else { Protection::OwnHost };
        Cluster { protection, ..Cluster::parse(&text, &[]).unwrap() }
    }

    /// Whether members have a gateway that the test can call.
    pub(super) fn has_gateways(&self) -> bool {
        self.kind == Kind::LikeEtcd || self.kind == Kind::Servers && !self.has_tls
    }

    pub(super) fn start(&self, unit: &Unit) {
        self.start_on(unit.id, unit);
    }

    /// Kills what runs on this host, and starts `unit` there.
    pub(super) fn start_on(&self, on: u16, unit: &Unit) {
        self.kill(on);
        let cluster = self.file(unit.name, &unit.hosts);
        let [own, here] = [unit.id, on].map(|host| self.file(unit.name, &[host]));
        let places = own.nodes().zip(here.nodes());
        let roles = Vec::from_iter(places.map(|((node, _), (_, at))| role_plan(node, at, &unit.directory)));
        let engine = Engines::side_by_side().of(unit.id);
        let machine = &self.hosts[&on];
        match self.kind {
            Kind::Daemons => {
                let shielded = self.shielded.get(&on).map(|it| it.host.clone());
                machine.run(|_| run_daemons(cluster, roles, engine, shielded).boxed());
            }
            Kind::LikeEtcd => machine.run(|stop| run_like_etcd(self.etcd_flags(unit, engine), stop)),
            Kind::Servers => {
                let gateway = self.has_gateways().then(|| self.address(on, 2379));
                let plan = server_plan(cluster, roles, engine, gateway);
                machine.serve(ServerPlan { is_new_cluster: unit.start == Start::Founder, ..plan });
            }
        }
    }

    fn etcd_flags(&self, Unit { name, id, hosts, directory, start }: &Unit, engine: Engine) -> MemberConfig {
        let all = Vec::from_iter(hosts.iter().map(|id| format!("m{id}={}", self.peer_url(*id))));
        let mut flags = vec![
            format!("--name=m{id}"),
            format!("--data-dir={}", directory.display()),
            format!("--listen-peer-urls={}", self.peer_url(*id)),
            format!("--initial-advertise-peer-urls={}", self.peer_url(*id)),
            format!("--listen-client-urls=http://{}", self.address(*id, 2379)),
            format!("--initial-cluster={}", all.join(",")),
            format!("--initial-cluster-token={name}"),
        ];
        match start {
            Start::Founder | Start::Awaiting => {}
            Start::Joiner => flags.push("--initial-cluster-state=existing".into()),
            Start::Forced => flags.push("--force-new-cluster".into()),
        }
        if self.has_tls {
            let files = [
                ("trusted-ca", "ca.crt".into()),
                ("cert", format!("{id}.crt")),
                ("key", format!("{id}.key")),
            ];
            flags.extend(
                files.map(|(flag, file)| format!("--peer-{flag}-file={}", folder().join(file).display())),
            );
        }

        let mut variables = BTreeMap::from([("SYNOD_SEGMENT_BYTES".into(), "65536".into())]);
        if *start == Start::Awaiting {
            variables.insert("SYNOD_AWAIT_RESTORE".into(), "1".into());
        }
        if engine == Engine::Disk {
            variables.insert("SYNOD_ENGINE".into(), "disk".into());
        }
        MemberConfig::read(&flags, &variables).unwrap()
    }

    /// Gives two hosts each other's number. Each keeps its addresses and its processes.
    pub(super) fn swap_hosts(&mut self, one: u16, other: u16) {
        for hosts in [&mut self.hosts, &mut self.shielded] {
            if let [Some(first), Some(second)] = [one, other].map(|id| hosts.get(&id).cloned()) {
                hosts.extend([(one, second), (other, first)]);
            }
        }
    }

    /// The virtual hosts that make up this one.
    fn parts(&self, host: u16) -> impl Iterator<Item = &Machine> {
        [&self.hosts[&host]].into_iter().chain(self.shielded.get(&host))
    }

    pub(super) fn set_paused(&self, hosts: &[u16], is_paused: bool) {
        hosts.iter().flat_map(|host| self.parts(*host)).for_each(|part| part.host.set_paused(is_paused));
    }

    pub(super) fn kill(&self, host: u16) {
        self.parts(host).for_each(Machine::kill);
    }

    /// Cuts a host's power for good: it neither closes nor refuses a connection.
    pub(super) fn silence(&self, host: u16) {
        self.parts(host).for_each(|part| part.host.isolate());
        self.kill(host);

        // A port of 127.0.0.1 is behind the cut only while this host holds it.
        for port in [7101, 7201, 7301] {
            let address = self.address(host, port);
            self.hosts[&host].host.spawn(async move {
                let _held = Listener::bind(&address).await.unwrap();
                pending::<()>().await;
            });
        }
    }

    /// The error with which all that ran on this host has ended by itself.
    pub(super) fn error(&self, host: u16) -> Option<String> {
        self.hosts[&host].error()
    }

    pub(super) fn log(&self, host: u16) -> String {
        self.hosts[&host].log()
    }
}

async fn run_daemons(
    cluster: Cluster,
    roles: Vec<RolePlan>,
    engine: Engine,
    shielded: Option<Host>,
) -> anyhow::Result<()> {
    let run = |role: RolePlan| {
        let node = role.node;
        let service = open_daemon(&cluster, role, engine).unwrap();
        let host = match (node, &shielded) {
            (NodeId::Acceptor(_), Some(shielded)) => shielded.clone(),
            _ => Host::current(),
        };
        let failure = service.serve(pending()).map(Result::unwrap_err);
        (node, host.spawn(failure.inspect(|why| tracing::error!("has stopped: {why}"))))
    };
    // A proposer has no data, so it may begin with another cluster.
    let with_data = roles.into_iter().map(run).filter(|(node, _)| !matches!(node, NodeId::Proposer(_)));
    Err(join_all(with_data.map(|(_, task)| task)).await.remove(0)?.into())
}

/// The answer of the gateway at `address`, if the call succeeds within this time.
pub(super) async fn call(address: &str, time: Duration, call: &str, ask: Value) -> Option<Value> {
    let path = format!("/v3/{call}");
    let (status, text) = timeout(time, request(address, &path, "", request_text(call, ask))).await.ok()??;
    let mut answer = text.parse().ok()?;
    strip(&mut answer);
    (status == 200).then_some(answer)
}
