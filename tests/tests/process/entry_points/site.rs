//! A cluster, and two hosts with an entry point of each kind. All dial each other through proxies,
//! and the last learner has the disk engine.

use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use synod_client::{Client, Cluster, NodeId, Options, Protection};
use synod_gateway::etcd_client;
use synod_gateway::etcd_client::EtcdClient;
use synod_protocol::ClientId;
use synod_supervisor::network::{ADMIN_HOST, Conditions, Network};
use synod_tests::{Block, DEADLINE, Daemons, command};

use super::calls::{USERS, add_users};
use super::command::{Running, Synod};
use super::{EntryPoint, in_time};

pub(super) const HOSTS: [NodeId; 2] = [NodeId::Client(ClientId(1)), NodeId::Client(ClientId(2))];

pub(super) struct Site {
    pub(super) gateways: Vec<Running>,
    pub(super) daemons: Daemons,
    pub(super) network: Network,
    /// May do everything, and needs no proxy.
    pub(super) operator: Client,
    ports: Block,
}

pub(super) struct Host {
    pub(super) library: Client,
    pub(super) command: Synod,
    pub(super) gateway: EtcdClient,
}

impl Host {
    pub(super) fn entry_points(&self) -> [&dyn EntryPoint; 3] {
        [&self.library, &self.command, &self.gateway]
    }
}

/// Signals a child that nobody has waited for.
pub(super) fn signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid as i32).unwrap(), signal).unwrap();
}

impl Site {
    pub(super) async fn open(daemons: Daemons) -> Site {
        let listeners = daemons.cluster.nodes().map(|(node, address)| (node, address.into())).collect();
        let network = Network::open(&listeners, &HOSTS, daemons.seed).unwrap();
        let operator = Client::connect(daemons.cluster.clone(), Options { deadline: DEADLINE });
        let mut site = Site { gateways: Vec::new(), daemons, network, operator, ports: Block::claim() };
        let text = std::fs::read_to_string(&site.daemons.file).unwrap();
        for from in site.network.parties().iter().chain([&ADMIN_HOST]) {
            std::fs::write(
                site.file(*from),
                site.network.cluster_file_for(*from, &site.daemons.cluster, &text),
            )
            .unwrap();
        }
        site.daemons.nodes().into_iter().for_each(|node| site.start(node));
        for id in site.daemons.cluster.acceptors.keys() {
            site.daemons.wait_for("an acceptor", async |daemons| daemons.status(*id).await).await;
        }
        synod::bootstrap::form(&Cluster::read(site.file(ADMIN_HOST)).unwrap(), DEADLINE, |_, _| {})
            .await
            .unwrap();
        site.network.set_admin_links_open(false);
        site.daemons.wait_until_serving().await;
        if site.is_encrypted() {
            site.add_users().await;
        }
        site.gateways = futures::future::join_all([0, 1].map(|host| site.start_gateway(host))).await;
        site
    }

    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self.daemons.cluster.protection, Protection::Tls(_))
    }

    async fn add_users(&self) {
        for user in USERS {
            self.synod().prints(&format!("admin certificates keys --user {user}")).await.unwrap();
        }
        add_users(&self.operator).await;
    }

    /// The operator's command.
    pub(super) fn synod(&self) -> Synod {
        Synod(vec!["--cluster".into(), self.daemons.file.display().to_string(), "--deadline-ms=30s".into()])
    }

    fn file(&self, party: NodeId) -> PathBuf {
        self.daemons.folder.join(format!("{party}.toml"))
    }

    pub(super) fn start(&mut self, node: NodeId) {
        let is_last = self.daemons.cluster.learners.keys().last().is_some_and(|last| node == (*last).into());
        let own = self.file(node);
        let common = std::mem::replace(&mut self.daemons.file, own);
        self.daemons.start_with(node, if is_last { &["--engine", "disk"] } else { &[] });
        self.daemons.file = common;
    }

    pub(super) fn address(&self, host: usize) -> String {
        self.ports.addresses().nth(host).unwrap()
    }

    pub(super) async fn start_gateway(&self, host: usize) -> Running {
        let mut gateway = command("synod-gateway");
        gateway
            .args(["--lifeline", "--listen", &self.address(host), "--cluster"])
            .arg(self.file(HOSTS[host]));
        let log = std::fs::File::create(self.daemons.folder.join(format!("gateway-{host}.log")));
        gateway.stderr(log.unwrap());
        let mut gateway = Running::start(gateway);
        in_time("a gateway", gateway.line()).await.expect("it says when it is ready");
        gateway
    }

    /// New entry points on a host. Calls of its library and its commands have this deadline.
    pub(super) async fn host(&self, host: usize, deadline: Duration) -> Host {
        let file = self.file(HOSTS[host]);
        let (mut cluster, mut access) =
            (Cluster::read(&file).unwrap(), etcd_client::ConnectOptions::default());
        let mut flags = vec![
            "--cluster".into(),
            file.display().to_string(),
            format!("--deadline-ms={}", deadline.as_millis()),
        ];
        if self.is_encrypted() {
            let keys = self.daemons.folder.join("keys").join(USERS[host]);
            flags.push(format!("--tls={}", keys.display()));
            (access.cacert, access.cert) = (Some(keys.join("ca.pem")), Some(keys.join("client.pem")));
            cluster.protection = Protection::Tls(keys);
        }
        let gateway = EtcdClient::connect_with(&self.address(host), &access).await.unwrap();
        Host { library: Client::connect(cluster, Options { deadline }), command: Synod(flags), gateway }
    }

    /// Ends all delays and cuts between hosts and daemons.
    pub(super) fn heal(&self) {
        self.daemons
            .nodes()
            .into_iter()
            .chain(HOSTS)
            .for_each(|party| self.hears(party, Conditions::default()));
    }

    /// Sets the quality of a party's links to the daemons.
    pub(super) fn hears(&self, party: impl Into<NodeId>, conditions: Conditions) {
        let party = party.into();
        self.network.set(self.daemons.nodes().into_iter().map(|from| (from, party)), conditions);
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // Asked to stop, they would wait for the cluster.
        self.gateways.iter_mut().for_each(|gateway| drop(gateway.child.start_kill()));
    }
}
