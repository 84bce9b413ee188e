//! The site with real programs, and the command as a third entry point. All dial each other through
//! proxies, and the last learner has the disk engine.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use synod_client::{Client, Cluster, NodeId, Options, Protection};
use synod_import::etcd_client::EtcdClient;
use synod_supervisor::network::{ADMIN_HOST, Conditions, Network};
use synod_tests::{Block, DEADLINE, Daemons, command};

use super::calls::{USERS, add_users};
use super::command::Synod;
use super::site::{HOSTS, Site};
use super::{EntryPoint, in_time};
pub(super) use crate::gateway::program::Gateway;

pub(super) struct Wiring {
    pub(super) network: Network,
    /// Where the gateways listen.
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

impl Site {
    pub(super) async fn open(daemons: Daemons) -> Site {
        let listeners = daemons.cluster.nodes().map(|(node, address)| (node, address.into())).collect();
        let network = Network::open(&listeners, &HOSTS, daemons.seed).unwrap();
        let operator = daemons.client();
        let wiring = Wiring { network, ports: Block::claim() };
        let mut site = Site { gateways: Vec::new(), daemons, operator, wiring };
        let text = std::fs::read_to_string(&site.daemons.file).unwrap();
        for from in site.wiring.network.parties().iter().chain([&ADMIN_HOST]) {
            std::fs::write(
                site.file(*from),
                site.wiring.network.cluster_file_for(*from, &site.daemons.cluster, &text),
            )
            .unwrap();
        }
        site.daemons.nodes().into_iter().for_each(|node| site.start(node));
        for id in site.daemons.cluster.acceptors.keys() {
            site.daemons.wait_for("an acceptor", async |daemons| daemons.status(*id).await).await;
        }
        synod_admin::bootstrap::form(&Cluster::read(site.file(ADMIN_HOST)).unwrap(), DEADLINE, |_, _| {})
            .await
            .unwrap();
        site.wiring.network.set_admin_links_open(false);
        site.daemons.wait_until_serving().await;
        if site.is_encrypted() {
            site.add_users().await;
        }
        site.gateways = futures::future::join_all([0, 1].map(|host| site.start_gateway(host))).await;
        site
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
        self.wiring.ports.addresses().nth(host).unwrap()
    }

    pub(super) async fn start_gateway(&self, host: usize) -> Gateway {
        let mut gateway = command("synod-gateway");
        gateway
            .args(["--lifeline", "--listen", &self.address(host), "--cluster"])
            .arg(self.file(HOSTS[host]));
        let log = std::fs::File::create(self.daemons.folder.join(format!("gateway-{host}.log")));
        gateway.stdin(Stdio::piped()).stderr(log.unwrap());
        // Calls at the other entry points go on meanwhile.
        in_time("a gateway", tokio::task::spawn_blocking(move || Gateway::spawn(&mut gateway))).await.unwrap()
    }

    /// New entry points on a host. Calls of its library and its commands have this deadline.
    pub(super) async fn host(&self, host: usize, deadline: Duration) -> Host {
        let file = self.file(HOSTS[host]);
        let cluster = self.as_user(host, Cluster::read(&file).unwrap());
        let mut flags = vec![
            "--cluster".into(),
            file.display().to_string(),
            format!("--deadline-ms={}", deadline.as_millis()),
        ];
        if let Protection::Tls(keys) = &cluster.protection {
            flags.push(format!("--tls={}", keys.display()));
        }
        let gateway = self.etcd_client(host).await;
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
        self.wiring.network.set(self.daemons.nodes().into_iter().map(|from| (from, party)), conditions);
    }
}
