//! Serializable reads at a gateway whose only learner lags.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use synod_client::LearnerId;
use synod_protocol::message::Status;
use synod_supervisor::network::Conditions;
use synod_tests::DEADLINE;
use tokio::time::sleep;

use super::{Site, until};
use crate::json_client::JsonClient;
use crate::{Daemons, for_seeds};

#[test]
fn a_gateway_s_serializable_reads_see_what_it_has_acknowledged() {
    for_seeds(async || {
        let mut site = Site::open(Daemons::prepare("high-water", (1, 1, 2), "")).await;
        let (l1, l2) = (LearnerId(1), LearnerId(2));
        let json = JsonClient::clone(&site.gateways[1]);
        let ask = async |call: &'static str, ask: Value| {
            Some(json.ask(call, ask).await).filter(|answer| answer["code"] != 14)
        };
        let put = async || until("a put", async || ask("kv/put", json!({"key": "k"})).await).await;
        put().await;
        // The reply may have come from l1. The stale read below needs the key at l2.
        let has_key = async |daemons: &Daemons| {
            matches!(daemons.status(l2).await, Some(Status::Learner(status)) if status.keys == 1)
                .then_some(())
        };
        site.daemons.wait_for("the key at l2", has_key).await;
        site.hears(l2, Conditions::SILENT);
        let revision = put().await["header"]["revision"].take();
        // Only the learner that lags is left.
        site.daemons.kill(l1);
        let range = |end: &str, revision: &Value| json!({"key": "k", "range_end": end, "revision": revision, "serializable": true});
        let txn = json!({"success": [{"request_range": range("", &json!(0))}]});
        let calls = [("kv/txn", txn)].into_iter().chain(
            [range("", &json!(0)), range("l", &json!(0)), range("", &revision)]
                .map(|range| ("kv/range", range)),
        );
        let reads = join_all(
            calls.map(async |(call, read)| until(call, async || ask(call, read.clone()).await).await),
        );
        let watch = json.first(1, "watch", json!({"create_request": {"key": "k", "start_revision": 1}}));
        let heal = async {
            site.host(1, DEADLINE).await.library.get_stale("k").await.unwrap();
            // By then, the reads have reached the learner, and the watch has given up on a quorum.
            sleep(Duration::from_secs(4)).await;
            site.heal();
        };
        let (answers, created, ()) = tokio::join!(reads, watch, heal);
        for answer in answers {
            assert_eq!(answer["header"]["revision"], revision, "a read goes back: {answer}");
        }
        assert_eq!(created[0]["result"]["header"]["revision"], revision, "a watch goes back: {created:?}");
    });
}

#[test]
fn a_serializable_read_waits_for_a_revision_that_is_chosen_but_not_for_others() {
    for_seeds(async || {
        let mut site = Site::open(Daemons::prepare("chosen-revision", (1, 1, 1), "")).await;
        let json = JsonClient::clone(&site.gateways[1]);
        let writer = site.host(0, DEADLINE).await.library;
        writer.put("k", "old").await.unwrap();
        let read = async |revision: u64| {
            json.ask("kv/range", json!({"key": "k", "revision": revision, "serializable": true})).await
        };
        let first = until("a read", async || {
            json.ask("kv/range", json!({"key": "k"})).await["header"]["revision"]
                .as_str()?
                .parse::<u64>()
                .ok()
        })
        .await;
        sleep(Duration::from_secs(2)).await;
        site.hears(LearnerId(1), Conditions { delay_ms: 120, ..Conditions::default() });
        let (written, answer) = tokio::join!(writer.put("k", "new"), async {
            sleep(Duration::from_millis(60)).await;
            read(first + 1).await
        });
        written.unwrap();
        assert_eq!(answer["kvs"][0]["version"], "2", "a chosen revision is refused: {answer}");
        assert_eq!(read(first + 2).await["code"], 11);
        site.daemons.kill(synod_protocol::AcceptorId(1));
        assert_eq!(read(first + 2).await["code"], 11);
    });
}
