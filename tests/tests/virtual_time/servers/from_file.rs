//! `synod-server` with a cluster file in which each host's roles share one address.

use std::time::{Duration, SystemTime};

use synod_admin::ScopedCluster;
use synod_admin::membership::{Edit, reconfigure};
use synod_admin::{certificates, current_leader};
use synod_client::{Client, Endpoints, Options};
use synod_protocol::cluster::{Protection, tables};
use synod_protocol::message::{FormStep, Formation};
use synod_protocol::{AcceptorId, Cluster, LearnerId, ProposerId};
use tokio::time::sleep;

use super::machine::{Machine, index_of, role_plan, server_plan};
use super::{page, until};
use crate::daemons::copy;
use crate::for_seeds;
use crate::parameters::{Engines, has_tls};
use crate::seeds::{folder, for_several_seeds};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Three hosts, with or without TLS.
struct Hosts {
    servers: [Machine; 3],
    cluster: Cluster,
}

impl Hosts {
    fn new() -> Hosts {
        let servers = [(); 3].map(|()| Machine::add());
        let tables = tables((3, 3, 3), |node| format!("{}:7101", servers[index_of(node)].host.address()));
        let mut cluster =
            Cluster::parse(&format!("name = 'x'\n[tuning]\nsegment_bytes = 65536\n{tables}"), &[]).unwrap();
        if has_tls() {
            certificates::make(&cluster, &folder().join("keys"), SystemTime::now()).unwrap();
            cluster.protection = Protection::Tls(folder().join("keys"));
        }
        Hosts { servers, cluster }
    }

    fn address(&self, id: u16) -> &str {
        &self.cluster.acceptors[&AcceptorId(id)]
    }

    fn server(&self, id: u16) -> &Machine {
        &self.servers[usize::from(id) - 1]
    }

    fn start(&self, ids: &[u16]) {
        for &id in ids {
            let own = self.cluster.nodes().filter(|(_, address)| *address == self.address(id));
            let roles = own.map(|(node, listen)| role_plan(node, listen, &folder()));
            let engine = Engines::side_by_side().of(id);
            let gateway = self.address(id).replace(":7101", ":2379");
            self.server(id).serve(server_plan(self.cluster.clone(), roles, engine, Some(gateway)));
        }
    }

    async fn formation(&self, id: u16) -> Formation {
        ScopedCluster::of(&self.cluster).form(AcceptorId(id), FormStep::Query, TIMEOUT).await.unwrap().0
    }

    fn client(&self) -> Client {
        Client::connect(self.cluster.clone(), Options { deadline: TIMEOUT })
    }
}

#[test]
fn s12_servers_form_only_when_all_answer_and_none_is_open() {
    for_several_seeds(2, async || {
        let hosts = Hosts::new();
        hosts.start(&[1, 2]);
        sleep(TIMEOUT).await;
        assert_eq!(hosts.formation(1).await, Formation::Empty, "a majority forms nothing");
        hosts.start(&[3]);
        let seed = Endpoints::new([hosts.address(2)]).protection(hosts.cluster.protection.clone());
        Client::connect_to(seed).await.unwrap().put("a", "kept").await.unwrap();

        // First the third acceptor shows that a cluster exists, and then only the learners do.
        for wiped in [1..=2, 3..=3] {
            for id in wiped {
                hosts.server(id).terminate().await;
                std::fs::remove_dir_all(folder().join(format!("a{id}"))).unwrap();
                hosts.start(&[id]);
            }
            sleep(TIMEOUT / 4).await;
            assert_eq!(hosts.formation(1).await, Formation::Empty, "S12: an empty acceptor was prepared");
        }
    });
}

#[test]
fn a_role_stops_alone_and_the_server_ends_with_the_last() {
    for_seeds(async || {
        let hosts = Hosts::new();
        hosts.start(&[1, 2, 3]);
        let client = hosts.client();
        client.put("a", "1").await.unwrap();
        until("readiness", async || page(hosts.address(3), "/readyz").await.0 == 200).await;
        let remove = async |remove| {
            let edit = Edit { remove, survive: Some(0), ..Edit::default() };
            reconfigure(&hosts.cluster, &edit, TIMEOUT, |_| {}).await.unwrap();
        };
        remove(vec![LearnerId(3).into()]).await;
        until("the reason", async || page(hosts.address(3), "/readyz").await.1.contains("l3 was removed"))
            .await;
        let status = ScopedCluster::of(&hosts.cluster).status(LearnerId(3).into(), TIMEOUT).await;
        assert!(status.unwrap_err().to_string().contains("l3 is stopped, although its server is running"));
        let metrics = page(hosts.address(3), "/metrics").await.1;
        for line in
            ["synod_role_up{node=\"l3\"} 0", "synod_acceptor_open{node=\"a3\"} 1", "etcd_server_has_leader 1"]
        {
            assert!(metrics.lines().any(|found| found == line), "{line} in {metrics}");
        }
        assert_eq!(metrics.matches("# TYPE synod_info ").count(), 1);

        hosts.server(1).kill();
        client.put("a", "needs a3").await.unwrap();
        hosts.start(&[1]);
        remove(vec![AcceptorId(3).into(), ProposerId(3).into()]).await;
        assert!(hosts.server(3).ended().await.contains("M10"));
    });
}

#[test]
fn s12_an_acceptor_that_was_rolled_back_stays_stopped_without_its_witnesses() {
    for_seeds(async || {
        let hosts = Hosts::new();
        hosts.start(&[1, 2, 3]);
        let client = hosts.client();
        client.put("a", "1").await.unwrap();
        hosts.server(2).terminate().await;
        let [own, old] = ["a3", "copy"].map(|name| folder().join(name));
        copy(&own, &old);
        for _ in 0..10 {
            client.put("a", "2").await.unwrap();
        }
        sleep(TIMEOUT / 4).await;
        hosts.server(3).terminate().await;
        std::fs::remove_dir_all(&own).and_then(|()| std::fs::rename(old, own)).unwrap();
        let is_stopped = async || page(hosts.address(3), "/readyz").await.1.contains("S12");
        hosts.start(&[3]);
        until("the verdict", is_stopped).await;
        hosts.servers.iter().for_each(Machine::kill);
        hosts.start(&[3]);
        until("the same verdict", is_stopped).await;
    });
}

#[test]
fn a_server_that_stops_hands_the_lead_over() {
    for_seeds(async || {
        let hosts = Hosts::new();
        hosts.start(&[1, 2, 3]);
        hosts.client().put("a", "1").await.unwrap();
        sleep(TIMEOUT / 4).await;
        let leader = hosts.server(current_leader(&hosts.cluster).await.unwrap().0);
        leader.terminate().await;
        let log = leader.log();
        assert!(log.contains("handing over the leadership"), "{log}");
        until("a successor", async || current_leader(&hosts.cluster).await.is_some()).await;
    });
}
