//! What etcd's clients see while a learner, the leader, the quorum or another gateway is away.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use futures::stream;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use synod_gateway::api::etcdserverpb::request_op::Request;
use synod_gateway::api::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RequestOp,
    TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};
use synod_gateway::api::grpc::health::v1::HealthCheckResponse;
use synod_gateway::etcd_client::EtcdClient;
use synod_protocol::{AcceptorId, Ballot, LearnerId, NodeId, ProposerId};
use synod_tests::{DEADLINE, Daemons};
use tokio::time::timeout;

use super::servers::{Gateway, Server};

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_replies_the_same_without_the_learner_that_saw_it() {
    let (calm, failing) =
        tokio::join!(Daemons::formed("calm", (1, 1, 1)), Daemons::formed("failing", (1, 1, 2)));
    let gateways = [Gateway::start(&calm.file), Gateway::start(&failing.file)];
    let (one, other) = tokio::try_join!(
        EtcdClient::connect(gateways[0].address()),
        EtcdClient::connect(gateways[1].address())
    )
    .unwrap();
    let ops = |all: Vec<Request>| Vec::from_iter(all.into_iter().map(|one| RequestOp { request: Some(one) }));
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
        Request::RequestRange(RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() })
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
        let pid = Pid::from_raw(failing.pids()[&NodeId::from(LearnerId(learner))] as i32).unwrap();
        kill_process(pid, Signal::STOP).unwrap();
        assert_eq!(ask(&other).await, ask(&one).await);
        kill_process(pid, Signal::CONT).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_leader_clients_get_an_error_and_probes_are_answered() {
    let mut daemons = Daemons::formed("gateway-alone", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    // HTTP/2's preface, empty settings, and the receipt for the gateway's.
    let mut idle = TcpStream::connect(gateway.address()).unwrap();
    idle.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0").unwrap();
    let mut silent = TcpStream::connect(gateway.address()).unwrap();
    let etcd = EtcdClient::connect(gateway.address()).await.unwrap();
    let health: HealthCheckResponse = etcd.unary("/grpc.health.v1.Health/Check", ()).await.unwrap();
    assert_eq!(health.status, 1);
    let create = json!({"create_request": {"key": "a"}});
    let mut patient = gateway.open("watch", create.clone());
    assert_eq!(patient.next().unwrap()["result"]["created"], true);
    let hasty = etcd.stream::<WatchRequest, WatchResponse>("/etcdserverpb.Watch/Watch", stream::pending());
    let mut hasty = hasty.await.unwrap();
    daemons.kill(ProposerId(1));
    assert_eq!(
        timeout(DEADLINE, hasty.message()).await.unwrap().unwrap_err().message(),
        "etcdserver: no leader"
    );

    daemons.kill(AcceptorId(1));
    let page = |path: &str| {
        ureq::get(format!("http://{}{path}", gateway.address())).call().ok()?.body_mut().read_to_string().ok()
    };
    assert!(page("/health").is_none() && page("/health?serializable=true").is_some());
    assert_eq!(page("/livez?verbose").unwrap(), "[+]serializable_read ok\nok\n");
    assert!(page("/readyz").is_none() && page("/readyz?exclude=linearizable_read").is_some());
    let metrics = page("/metrics").unwrap();
    for (name, count) in [
        ("etcd_server_has_leader", " 0"),
        ("etcd_debugging_mvcc_watcher_total", " 1"),
        (r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcd"#, " 2"),
        (r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Check""#, " 1"),
        (r#"grpc_server_handled_total{grpc_code="Unavailable",grpc_method="Watch",grpc_service="etcd"#, " 1"),
    ] {
        let line = metrics.lines().find(|line| line.starts_with(name)).unwrap();
        assert!(line.ends_with(count), "{line}");
    }
    assert_eq!(gateway.ask("maintenance/status", json!({}))["errors"], json!(["etcdserver: no leader"]));
    let mut new = gateway.open("watch", create);
    assert_eq!(new.next().unwrap()["result"], json!({"header": {"revision": "1"}, "created": true}));
    // A resumed watch waits if its token can't be checked, and if there is no learner.
    let resume = json!({"create_request": {"key": "a", "start_revision": 1}});
    let (address, same) = (gateway.address().to_string(), resume.clone());
    let with_token = std::thread::spawn(move || address.open_as("unknown", "watch", same));
    daemons.kill(LearnerId(1));
    let mut resumed = gateway.open("watch", resume);
    silent.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(silent.read(&mut [0]).unwrap(), 0, "a connection that says nothing is closed");

    daemons.start_all();
    daemons.wait_for("health", async |_| page("/health")).await;
    idle.set_nonblocking(true).unwrap();
    assert!(idle.read_to_end(&mut Vec::new()).is_err(), "a client that has made no call yet stays");
    gateway.ask("kv/put", json!({"key": "a"}));
    assert_eq!(resumed.next().unwrap()["result"]["created"], true);
    let mut with_token = with_token.join().unwrap();
    assert_eq!(with_token.next().unwrap()["result"]["created"], true);
    for mut watch in [patient, new, resumed, with_token] {
        assert_eq!(watch.next().unwrap()["result"]["events"][0]["kv"]["key"], "a");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateways_find_each_other_and_forget_one_that_has_ended() {
    let daemons = Daemons::formed("gateway-members", (1, 1, 2)).await;
    let one = Gateway::start_with(&daemons.file, &["--advertise-client-urls", "http://0.0.0.0:1"]);
    let other = Gateway::start_with(&daemons.file, &["--advertise-client-urls", "http://localhost:1"]);
    let all = [json!([format!("http://{}", one.address())]), json!(["http://localhost:1"])];
    let lists = |gateway: &Gateway, urls: &[Value]| {
        let answer = gateway.ask("cluster/member/list", json!({}));
        answer["members"].as_array()?.iter().map(|member| &member["clientURLs"]).eq(urls).then_some(())
    };
    daemons.wait_for("both to list both", async |_| lists(&one, &all).and(lists(&other, &all))).await;
    drop(other);
    daemons.wait_for("one to be alone", async |_| lists(&one, &all[..1])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_term_rises_with_each_leader_and_a_gateway_that_serves_is_called_the_leader() {
    let mut daemons = Daemons::formed("gateway-leaders", (1, 1, 1)).await;
    let gateways = ["http://a:1", "http://b:1"]
        .map(|url| Gateway::start_with(&daemons.file, &["--advertise-client-urls", url]));
    let status = |at: usize| gateways[at].ask("maintenance/status", json!({}));
    let term = |ballot: Ballot| json!((ballot.round + 1).to_string());
    let (first, ballot) = (status(0), daemons.wait_for_leader().await.1);
    assert_eq!(first["dbSize"], "4096");
    let has = |field: &str, value: &Value| (status(1)[field] == *value).then_some(());
    daemons.wait_for("the first term", async |_| has("raftTerm", &term(ballot))).await;
    daemons.wait_for("one leader", async |_| has("leader", &first["leader"])).await;

    // The connections of a process that hangs stay open.
    kill_process(Pid::from_child(&gateways[0].process), Signal::STOP).unwrap();
    daemons.kill(ProposerId(1));
    daemons.start(ProposerId(1));
    let next = daemons.wait_for_leader().await.1;
    assert!(next.round > ballot.round);
    daemons.wait_for("the next term", async |_| has("raftTerm", &term(next))).await;
    let own = gateways[1].ask("cluster/member/list", json!({}))["members"]
        .as_array()
        .unwrap()
        .last()
        .unwrap()["ID"]
        .clone();
    daemons.wait_for("the other leader", async |_| has("leader", &own)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_transactions_go_on_under_a_new_leader_while_a_learner_is_away() {
    let mut daemons = Daemons::formed("gateway-rules", (1, 1, 2)).await;
    let gateway = Gateway::start_with(&daemons.file, &["--max-txn-ops", "300"]);
    let puts = Value::from_iter((0..300).map(|key| json!({"request_put": {"key": key.to_string()}})));
    let done = || gateway.ask("kv/txn", json!({"success": puts}))["succeeded"].as_bool();
    daemons.wait_for("the newest rules", async |_| done()).await;
    daemons.kill(LearnerId(2));
    daemons.kill(ProposerId(1));
    daemons.start(ProposerId(1));
    daemons.wait_for("the same rules", async |_| done()).await;
}

/// Learners collect one tombstoned key at a time, and their history is too short for these keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_delete_reports_its_count_after_all_learners_were_away_beyond_the_deadline() {
    let mut daemons =
        Daemons::prepare("gateway-count", (1, 1, 2), "[tuning]\nchunk_bytes = 400\nhistory_bytes = 1\n");
    daemons.start_all();
    daemons.form().await;
    let gateway = Gateway::start_with(&daemons.file, &["--max-txn-ops", "2000"]);
    let puts = Value::from_iter((0..1_500).map(|key| json!({"request_put": {"key": format!("k{key}")}})));
    let fill = async |_: &Daemons| gateway.ask("kv/txn", json!({"success": puts}))["succeeded"].as_bool();
    daemons.wait_for("the newest rules", fill).await;
    let etcd = EtcdClient::connect(gateway.address()).await.unwrap();
    let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let same = etcd.clone();
    let delete = tokio::spawn(async move { same.unary("/etcdserverpb.KV/DeleteRange", all).await });
    let is_gone = || gateway.ask("kv/range", json!({"key": "k0"}))["kvs"].is_null();
    daemons.wait_for("the delete", async |_| is_gone().then_some(())).await;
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
}
