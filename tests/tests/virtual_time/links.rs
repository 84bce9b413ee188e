//! Narrow and cut links.

use std::time::Duration;

use synod_client::Client;
use synod_protocol::{AcceptorId, ClientId, LearnerId, NodeId, ProposerId};

use crate::http::get;
use crate::{Daemons, for_seeds};

const CLIENT: NodeId = NodeId::Client(ClientId(1));
const P1: NodeId = NodeId::Proposer(ProposerId(1));
const L1: NodeId = NodeId::Learner(LearnerId(1));
const L2: NodeId = NodeId::Learner(LearnerId(2));

/// A cluster of three acceptors, one proposer and two learners, and a client that can't reach l2.
async fn start(name: &str) -> (Daemons, Client) {
    let daemons = Daemons::formed(name, (3, 1, 2)).await;
    cut(&daemons, CLIENT, &[L2]);
    let client = daemons.hosts.client_on(CLIENT).with_deadline(Duration::from_secs(120));
    (daemons, client)
}

fn cut(daemons: &Daemons, one: NodeId, others: &[NodeId]) {
    others.iter().for_each(|other| _ = daemons.hosts.link(one, *other).both_ways().cut());
}

async fn wait_for_readiness(daemons: &Daemons, code: u16) {
    let has_code = async |daemons: &Daemons| (get(daemons, L1, "/readyz").await.0 == code).then_some(());
    daemons.wait_for(&format!("/readyz to answer {code}"), has_code).await;
}

/// Each hop takes longer than any timeout of the client, so only progress lets these calls end.
#[test]
fn a_large_value_is_written_and_read_over_narrow_links() {
    for_seeds(async || {
        let (daemons, client) = start("narrow-links").await;
        client.put("small", "value").await.unwrap();
        let parties = Vec::from_iter(daemons.nodes().into_iter().chain([CLIENT]));
        for (from, to) in parties.iter().flat_map(|from| parties.iter().map(move |to| (*from, *to))) {
            daemons.hosts.link(from, to).narrow(500_000);
        }
        let value = vec![7; 1 << 20];
        client.put("large", value.clone()).await.unwrap();
        assert_eq!(client.get("large").await.unwrap().value.unwrap(), value);
    });
}

#[test]
fn a_learner_that_is_cut_off_from_the_leader_follows_through_others_and_is_ready_only_then() {
    for_seeds(async || {
        let (daemons, client) = start("cut-links").await;
        let [a1, a2, a3] = [1, 2, 3].map(|id| NodeId::from(AcceptorId(id)));
        client.put("key", "direct").await.unwrap();

        // The leader's site has a1. l1 and the client are with a2, and a3 and l2 reach both sites.
        [L1, CLIENT, a2].into_iter().for_each(|node| cut(&daemons, node, &[P1, a1]));
        client.put("key", "relayed").await.unwrap();
        assert_eq!(client.get("key").await.unwrap().value.unwrap(), "relayed");

        // The third site is only a witness.
        cut(&daemons, L1, &[L2]);
        let direct = daemons.client();
        direct.put("key", "polled").await.unwrap();
        assert_eq!(client.get("key").await.unwrap().value.unwrap(), "polled");
        wait_for_readiness(&daemons, 200).await;

        // The connection to a3 stays open for ten seconds, but a read fails at once.
        cut(&daemons, L1, &[a3]);
        assert_eq!(get(&daemons, L1, "/readyz").await.0, 503);
        daemons.hosts.heal();
        wait_for_readiness(&daemons, 200).await;
    });
}
