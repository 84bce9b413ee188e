//! What etcd's clients see while a learner, the leader or another gateway is away.

use std::time::Duration;

use serde_json::{Value, json};
use synod_gateway::api::etcdserverpb::request_op::Request;
use synod_gateway::api::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RequestOp,
    TxnRequest, TxnResponse,
};
use synod_import::etcd_client::EtcdClient;
use synod_protocol::{AcceptorId, Ballot, LearnerId, ProposerId};
use synod_tests::DEADLINE;
use tokio::time::timeout;

use super::server::Gateway;
use crate::{Daemons, for_seeds};

#[test]
fn a_transaction_replies_the_same_without_the_learner_that_saw_it() {
    for_seeds(async || {
        let (calm, failing) =
            tokio::join!(Daemons::formed("calm", (1, 1, 1)), Daemons::formed("failing", (1, 1, 2)));
        let gateways = [Gateway::start(&calm).await, Gateway::start(&failing).await];
        let options = Default::default();
        let (one, other) = tokio::try_join!(
            EtcdClient::connect(gateways[0].address(), &options),
            EtcdClient::connect(gateways[1].address(), &options)
        )
        .unwrap();
        let ops =
            |all: Vec<Request>| Vec::from_iter(all.into_iter().map(|one| RequestOp { request: Some(one) }));
        let put = |key: &'static str| {
            Request::RequestPut(PutRequest { key: key.into(), prev_kv: true, ..Default::default() })
        };
        let delete = |end: &'static str| {
            Request::RequestDeleteRange(DeleteRangeRequest {
                key: "a".into(),
                range_end: end.into(),
                prev_kv: true,
            })
        };
        let read = || {
            Request::RequestRange(RangeRequest {
                key: "a".into(),
                range_end: "z".into(),
                ..Default::default()
            })
        };
        let unless_a = |failure| {
            let compare = vec![Compare { key: "a".into(), ..Default::default() }];
            Request::RequestTxn(TxnRequest { compare, success: ops(vec![read()]), failure: ops(failure) })
        };
        let rounds = [
            vec![put("a"), put("b"), put("c")],
            vec![put("c"), put("d"), read()],
            vec![delete("b"), delete("c"), unless_a(vec![put("c")]), read()],
            vec![delete("c"), unless_a(vec![put("c")])],
        ];
        // Each round stops the learner that has answered in the round before.
        for (success, learner) in rounds.into_iter().zip([1, 2, 1, 2]) {
            let txn = TxnRequest { success: ops(success), ..Default::default() };
            let ask = async |etcd: &EtcdClient| {
                let answer: TxnResponse = etcd.unary("/etcdserverpb.KV/Txn", txn.clone()).await.unwrap();
                (answer.header.unwrap().revision, answer.responses)
            };
            failing.hosts.pause(LearnerId(learner));
            assert_eq!(ask(&other).await, ask(&one).await);
            failing.hosts.resume(LearnerId(learner));
        }
    });
}

#[test]
fn gateways_find_each_other_and_forget_one_that_has_ended() {
    for_seeds(async || {
        let daemons = Daemons::formed("gateway-members", (1, 1, 2)).await;
        let one = Gateway::start_with(&daemons, &["--advertise-client-urls", "http://0.0.0.0:1"]).await;
        let other = Gateway::start_with(&daemons, &["--advertise-client-urls", "http://localhost:1"]).await;
        let all = [json!([format!("http://{}", one.address())]), json!(["http://localhost:1"])];
        let lists = async |gateway: &Gateway, urls: &[Value]| {
            let answer = gateway.ask("cluster/member/list", json!({})).await;
            answer["members"].as_array()?.iter().map(|member| &member["clientURLs"]).eq(urls).then_some(())
        };
        daemons
            .wait_for("both to list both", async |_| lists(&one, &all).await.and(lists(&other, &all).await))
            .await;
        drop(other);
        daemons.wait_for("one to be alone", async |_| lists(&one, &all[..1]).await).await;
    });
}

#[test]
fn the_term_rises_with_each_leader_and_a_gateway_that_serves_is_called_the_leader() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("gateway-leaders", (1, 1, 1)).await;
        let start = async |url| Gateway::start_with(&daemons, &["--advertise-client-urls", url]).await;
        let gateways = [start("http://a:1").await, start("http://b:1").await];
        let status = async |at: usize| gateways[at].ask("maintenance/status", json!({})).await;
        let term = |ballot: Ballot| json!((ballot.round + 1).to_string());
        let (first, ballot) = (status(0).await, daemons.wait_for_leader().await.1);
        assert_eq!(first["dbSize"], "4096");
        let has = async |field: &str, value: &Value| (status(1).await[field] == *value).then_some(());
        daemons.wait_for("the first term", async |_| has("raftTerm", &term(ballot)).await).await;
        daemons.wait_for("one leader", async |_| has("leader", &first["leader"]).await).await;

        // The connections of a process that hangs stay open.
        daemons.hosts.pause(gateways[0].host);
        daemons.kill(ProposerId(1));
        daemons.start(ProposerId(1));
        let next = daemons.wait_for_leader().await.1;
        assert!(next.round > ballot.round);
        daemons.wait_for("the next term", async |_| has("raftTerm", &term(next)).await).await;
        let own = gateways[1].ask("cluster/member/list", json!({})).await["members"]
            .as_array()
            .unwrap()
            .last()
            .unwrap()["ID"]
            .clone();
        daemons.wait_for("the other leader", async |_| has("leader", &own).await).await;
    });
}

#[test]
fn long_transactions_go_on_under_a_new_leader_while_a_learner_is_away() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("gateway-rules", (1, 1, 2)).await;
        let gateway = Gateway::start_with(&daemons, &["--max-txn-ops", "300"]).await;
        let puts = Value::from_iter((0..300).map(|key| json!({"request_put": {"key": key.to_string()}})));
        let done = async || gateway.ask("kv/txn", json!({"success": puts})).await["succeeded"].as_bool();
        daemons.wait_for("the newest rules", async |_| done().await).await;
        daemons.kill(LearnerId(2));
        daemons.kill(ProposerId(1));
        daemons.start(ProposerId(1));
        daemons.wait_for("the same rules", async |_| done().await).await;
    });
}

/// Learners collect one tombstoned key at a time, and their history is too short for these keys.
#[test]
fn a_large_delete_reports_its_count_after_all_learners_were_away_beyond_the_deadline() {
    for_seeds(async || {
        let mut daemons =
            Daemons::prepare("gateway-count", (1, 1, 2), "[tuning]\nchunk_bytes = 400\nhistory_bytes = 1\n");
        daemons.start_all();
        daemons.form().await;
        let gateway = Gateway::start_with(&daemons, &["--max-txn-ops", "2000"]).await;
        let puts = Value::from_iter((0..1_500).map(|key| json!({"request_put": {"key": format!("k{key}")}})));
        let fill =
            async |_: &Daemons| gateway.ask("kv/txn", json!({"success": puts})).await["succeeded"].as_bool();
        daemons.wait_for("the newest rules", fill).await;
        let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
        let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
        let same = etcd.clone();
        let delete = tokio::spawn(async move { same.unary("/etcdserverpb.KV/DeleteRange", all).await });
        let is_gone = async || gateway.ask("kv/range", json!({"key": "k0"})).await["kvs"].is_null();
        daemons.wait_for("the delete", async |_| is_gone().await.then_some(())).await;
        // The delete's reply reaches the session before this put's.
        let _: PutResponse = etcd
            .unary("/etcdserverpb.KV/Put", PutRequest { key: "a".into(), ..Default::default() })
            .await
            .unwrap();
        [1, 2].into_iter().for_each(|id| daemons.kill(LearnerId(id)));
        tokio::time::sleep(Duration::from_secs(7)).await;
        daemons.start(LearnerId(2));
        let done: DeleteRangeResponse = timeout(DEADLINE, delete).await.unwrap().unwrap().unwrap();
        assert_eq!(done.deleted, 1_500);
    });
}

#[test]
fn a_transaction_needs_no_quorum_if_all_its_reads_are_serializable() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("serializable-txn", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons).await;
        gateway.ask("kv/put", json!({"key": "k"})).await;
        daemons.kill(AcceptorId(1));
        let ask = async |flags: [bool; 2]| {
            let read = |flag| json!({"request_range": {"key": "k", "range_end": "l", "serializable": flag}});
            gateway.ask("kv/txn", json!({"success": flags.map(read)})).await
        };
        let answer = ask([true, true]).await;
        assert_eq!(answer["responses"][1]["response_range"]["count"], "1", "it needs a quorum: {answer}");
        for flags in [[true, false], [false, true]] {
            assert_eq!(ask(flags).await["code"], 14, "{flags:?}");
        }
    });
}
