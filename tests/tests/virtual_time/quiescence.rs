//! A cluster at rest sends little, and reacts as promptly as a busy one. The simulator never allows
//! quiescence, so these tests cover it.

use std::time::Duration;

use synod_protocol::{NodeId, ProposerId};
use tokio::time::sleep;

use crate::http::get;
use crate::{Daemons, for_seeds};

async fn at_rest(name: &str) -> Daemons {
    let daemons = Daemons::formed(name, (3, 2, 3)).await;
    daemons.hosts.client().put("key", "value").await.unwrap();
    sleep(Duration::from_secs(3)).await;
    daemons
}

async fn leader_and_standby(daemons: &Daemons) -> (ProposerId, ProposerId) {
    let (leader, _) = daemons.wait_for_leader().await;
    (leader, ProposerId(3 - leader.0))
}

async fn received_bytes(daemons: &Daemons, node: NodeId) -> u64 {
    let (_, metrics) = get(daemons, node, "/metrics").await;
    let line = metrics.lines().find(|line| line.starts_with("synod_received_bytes_total")).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn a_standby_at_rest_gets_few_probe_replies_and_subscriptions() {
    for_seeds(async || {
        let daemons = at_rest("quiescent-traffic").await;
        let (_, standby) = leader_and_standby(&daemons).await;

        let before = received_bytes(&daemons, standby.into()).await;
        sleep(Duration::from_secs(4)).await;
        let per_second = (received_bytes(&daemons, standby.into()).await - before) / 4;
        // Either kind of message alone would exceed this at its full rate.
        assert!((1..1_000).contains(&per_second), "{per_second} bytes a second");
    });
}

#[test]
fn a_leader_that_hangs_between_two_rare_probes_is_replaced_promptly() {
    for_seeds(async || {
        let daemons = at_rest("quiescent-failover").await;
        for round in 0..5 {
            let (leader, standby) = leader_and_standby(&daemons).await;
            let campaigns = || daemons.log(standby).matches("starting an election").count();
            let before = campaigns();

            // This is the election timeout, the longest backoff, and one usual probe interval.
            daemons.hosts.pause(leader);
            sleep(Duration::from_millis(250 + 100 + 50)).await;
            assert!(campaigns() > before, "round {round}");

            sleep(Duration::from_millis(100)).await;
            daemons.hosts.resume(leader);
            sleep(Duration::from_millis(1_000 + 100 * round)).await;
        }
    });
}
