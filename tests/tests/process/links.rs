//! Narrow and cut links between real processes, whose connections all pass through proxies.

use std::time::Duration;

use synod_client::{Client, Options};
use synod_protocol::{AcceptorId, ClientId, Cluster, LearnerId, NodeId, ProposerId};
use synod_supervisor::network::{ADMIN_HOST, Conditions, Network, between};
use synod_tests::{DEADLINE, Daemons};

use crate::metrics::get;

const CLIENT: NodeId = NodeId::Client(ClientId(1));
const P1: NodeId = NodeId::Proposer(ProposerId(1));
const L1: NodeId = NodeId::Learner(LearnerId(1));
const L2: NodeId = NodeId::Learner(LearnerId(2));

/// A cluster of three acceptors, one proposer and two learners, and a client that can't reach l2.
async fn proxied(name: &str) -> (Daemons, Network, Client) {
    let mut daemons = Daemons::prepare(name, (3, 1, 2), "");
    let listeners = daemons.cluster.nodes().map(|(node, address)| (node, address.into())).collect();
    let network = Network::open(&listeners, &[CLIENT], daemons.seed).unwrap();
    let text = std::fs::read_to_string(&daemons.file).unwrap();
    let (cluster, folder) = (daemons.cluster.clone(), daemons.folder.clone());
    let file = |party: NodeId| {
        let path = folder.join(format!("{party}.toml"));
        std::fs::write(&path, network.cluster_file_for(party, &cluster, &text)).unwrap();
        path
    };
    for node in daemons.nodes() {
        let common = std::mem::replace(&mut daemons.file, file(node));
        daemons.start(node);
        daemons.file = common;
        daemons.wait_for("a process to listen", async |daemons| daemons.status(node).await).await;
    }
    synod::bootstrap::form(&Cluster::read(file(ADMIN_HOST)).unwrap(), DEADLINE, |_, _| {}).await.unwrap();
    network.set_admin_links_open(false);
    daemons.wait_until_serving().await;
    cut(&network, CLIENT, &[L2]);
    let client =
        Client::connect(Cluster::read(file(CLIENT)).unwrap(), Options { deadline: Duration::from_secs(120) });
    (daemons, network, client)
}

fn cut(network: &Network, one: NodeId, others: &[NodeId]) {
    network.set(others.iter().flat_map(|other| [(one, *other), (*other, one)]), Conditions::SILENT);
}

async fn wait_for_readiness(daemons: &Daemons, code: u16) {
    let has_code = async |daemons: &Daemons| (get(daemons, L1, "/readyz").await.0 == code).then_some(());
    daemons.wait_for(&format!("/readyz to answer {code}"), has_code).await;
}

/// Each hop takes longer than any timeout of the client, so only progress lets these calls end.
#[tokio::test]
async fn a_large_value_is_written_and_read_over_narrow_links() {
    let (_daemons, network, client) = proxied("narrow-links").await;
    client.put("small", "value").await.unwrap();
    network.set(between(network.parties()), Conditions { bytes_per_s: 500_000, ..Conditions::default() });
    cut(&network, CLIENT, &[L2]);
    let value = vec![7; 1 << 20];
    client.put("large", value.clone()).await.unwrap();
    assert_eq!(client.get("large").await.unwrap().value.unwrap(), value);
}

#[tokio::test]
async fn a_learner_that_is_cut_off_from_the_leader_follows_through_others_and_is_ready_only_then() {
    let (daemons, network, client) = proxied("cut-links").await;
    let [a1, a2, a3] = [1, 2, 3].map(|id| NodeId::from(AcceptorId(id)));
    client.put("key", "direct").await.unwrap();

    // The leader's site has a1. l1 and the client are with a2, and a3 and l2 reach both sites.
    [L1, CLIENT, a2].into_iter().for_each(|node| cut(&network, node, &[P1, a1]));
    client.put("key", "relayed").await.unwrap();
    assert_eq!(client.get("key").await.unwrap().value.unwrap(), "relayed");

    // The third site is only a witness.
    cut(&network, L1, &[L2]);
    let direct = Client::connect(daemons.cluster.clone(), Options { deadline: DEADLINE });
    direct.put("key", "polled").await.unwrap();
    assert_eq!(client.get("key").await.unwrap().value.unwrap(), "polled");
    wait_for_readiness(&daemons, 200).await;

    // The connection to a3 stays open for ten seconds, but a read fails at once.
    cut(&network, L1, &[a3]);
    assert_eq!(get(&daemons, L1, "/readyz").await.0, 503);
    network.heal();
    wait_for_readiness(&daemons, 200).await;
}
