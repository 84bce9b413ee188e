//! The header and the refusal of each write come from its command, whatever others write meanwhile.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use synod_protocol::{LearnerId, NodeId};
use tokio::time::sleep;

use super::server::Gateway;
use crate::parameters::each_of;
use crate::{Daemons, for_seeds};

fn revision(answer: &Value) -> u64 {
    answer["header"]["revision"].as_str().unwrap_or_else(|| panic!("{answer}")).parse().unwrap()
}

/// Each write is applied while its gateway can't hear any learner. A put follows, and the gateway
/// then learns the outcome from the same learner, or after a failover from the other.
#[test]
fn a_header_has_the_revision_of_its_command_also_after_a_failover() {
    for_seeds(async || {
        let daemons = Daemons::formed("receipts", (1, 1, 2)).await;
        let (gateway, client) = (Gateway::start(&daemons).await, daemons.client());
        let learners = [1, 2].map(|id| NodeId::from(LearnerId(id)));
        let put = json!({"key": "leased", "lease": 2});
        let resign = json!({"leader": {"key": "none", "rev": 9}});
        for (number, (call, ask, changes)) in [
            ("lease/grant", json!({"ID": 1, "TTL": 600}), 0),
            ("lease/grant", json!({"ID": 2, "TTL": 600}), 0),
            ("kv/put", put, 1),
            ("lease/revoke", json!({"ID": 1}), 0),
            ("lease/revoke", json!({"ID": 2}), 1),
            ("lock/unlock", json!({"key": "other"}), 1),
            ("auth/role/add", json!({"name": "r"}), 0),
            ("auth/disable", json!({}), 0),
        ]
        .into_iter()
        .enumerate()
        {
            // Each of the gateway's threads has its session.
            for _ in 0..2 {
                gateway.ask("kv/put", json!({"key": "other"})).await;
            }
            let before = revision(&gateway.ask("election/resign", resign.clone()).await);
            learners.iter().for_each(|learner| _ = daemons.hosts.link(*learner, gateway.host).cut());
            let later = async {
                sleep(Duration::from_millis(50)).await;
                client.put("later", "").await.unwrap();
                let learner = learners[(each_of("LEARNER_OFFSET", &[1, 0]) + number) % 2];
                daemons.hosts.link(learner, gateway.host).mend();
            };
            let (answer, ()) = tokio::join!(gateway.ask(call, ask), later);
            assert_eq!(revision(&answer), before + changes, "{call}");
            daemons.hosts.heal();
        }
    });
}

#[test]
fn of_several_compactions_at_one_revision_exactly_one_succeeds() {
    for_seeds(async || {
        let daemons = Daemons::formed("compactions", (1, 1, 2)).await;
        let gateways = [Gateway::start(&daemons).await, Gateway::start(&daemons).await];
        for round in 0..5 {
            let put = gateways[0].ask("kv/put", json!({"key": "k"})).await;
            let revision = if round == 0 { 0 } else { revision(&put) };
            let compact = |at: usize| gateways[at % 2].ask("kv/compaction", json!({"revision": revision}));
            let answers = join_all((0..4).map(compact)).await;
            let count = |code: Value| answers.iter().filter(|answer| answer["code"] == code).count();
            assert_eq!((count(Value::Null), count(11.into())), (1, 3), "successes and refusals: {answers:?}");
        }
    });
}
