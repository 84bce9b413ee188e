//! What etcd's clients, probes and scrapers see at a gateway whose cluster is away.

use std::io::{Read, Write};
use std::net::TcpStream;

use futures::stream;
use serde_json::json;
use synod_gateway::api::etcdserverpb::{PutRequest, WatchRequest, WatchResponse};
use synod_gateway::api::grpc::health::v1::HealthCheckResponse;
use synod_import::etcd_client::EtcdClient;
use synod_protocol::{AcceptorId, LearnerId, ProposerId};
use synod_tests::{DEADLINE, Daemons};
use tokio::time::timeout;

use super::program::Gateway;
use crate::frames::Connection;

#[tokio::test(flavor = "multi_thread")]
async fn writes_whose_clients_give_up_count_as_failed() {
    let mut daemons = Daemons::formed("gateway-alerts", (1, 1, 1)).await;
    daemons.kill(AcceptorId(1));
    let gateway = Gateway::start(&daemons.file);
    let connection = Connection::open(gateway.address()).await;
    // The second call waits already for the check of its token.
    for token in [&[][..], &[("token", "unknown")]] {
        let headers = [&[("grpc-timeout", "1500m")], token].concat();
        let mut call = connection.call("/etcdserverpb.KV/Put", &headers).await;
        call.send(&PutRequest { key: "k".into(), ..Default::default() });
        call.finish();
        assert_eq!(call.code().await, "4", "the status isn't DEADLINE_EXCEEDED");
    }
    let expired = r#"grpc_server_handled_total{grpc_code="DeadlineExceeded",grpc_method="Put""#;
    let counted = async |_: &Daemons| {
        let page = ureq::get(format!("http://{}/metrics", gateway.address())).call().ok()?;
        let page = page.into_body().read_to_string().ok()?;
        let is_two = |name| page.lines().any(|line| line.starts_with(name) && line.ends_with(" 2"));
        (is_two("etcd_server_proposals_failed_total") && is_two(expired)).then_some(())
    };
    daemons.wait_for("both writes to be counted", counted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_leader_clients_get_an_error_and_probes_are_answered() {
    let mut daemons = Daemons::formed("gateway-alone", (1, 1, 1)).await;
    let gateway = Gateway::start(&daemons.file);
    // HTTP/2's preface, empty settings, and the receipt for the gateway's.
    let mut idle = TcpStream::connect(gateway.address()).unwrap();
    idle.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0").unwrap();
    let mut silent = TcpStream::connect(gateway.address()).unwrap();
    let etcd = EtcdClient::connect(gateway.address(), &Default::default()).await.unwrap();
    let health: HealthCheckResponse = etcd.unary("/grpc.health.v1.Health/Check", ()).await.unwrap();
    assert_eq!(health.status, 1);
    let create = json!({"create_request": {"key": "a"}});
    let mut patient = gateway.open("watch", create.clone()).await;
    assert_eq!(patient.next().await["result"]["created"], true);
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
        ("etcd_debugging_mvcc_watch_stream_total", " 1"),
        ("etcd_server_health_failures", " 1"),
        (r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcd"#, " 2"),
        (r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Check""#, " 1"),
        (r#"grpc_server_handled_total{grpc_code="Unavailable",grpc_method="Watch",grpc_service="etcd"#, " 1"),
    ] {
        let line = metrics.lines().find(|line| line.starts_with(name)).unwrap();
        assert!(line.ends_with(count), "{line}");
    }
    assert_eq!(
        gateway.ask("maintenance/status", json!({})).await["errors"],
        json!(["etcdserver: no leader"])
    );
    let mut new = gateway.open("watch", create).await;
    assert_eq!(new.next().await["result"], json!({"header": {"revision": "1"}, "created": true}));
    // A resumed watch waits if its token can't be checked, and if there is no learner.
    let resume = json!({"create_request": {"key": "a", "start_revision": 1}});
    let (client, same) = (gateway.clone(), resume.clone());
    let with_token = tokio::spawn(async move { client.open_as("unknown", "watch", same).await });
    daemons.kill(LearnerId(1));
    let mut resumed = gateway.open("watch", resume).await;
    silent.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(silent.read(&mut [0]).unwrap(), 0, "a connection that says nothing is closed");

    daemons.start_all();
    daemons.wait_for("health", async |_| page("/health")).await;
    idle.set_nonblocking(true).unwrap();
    assert!(idle.read_to_end(&mut Vec::new()).is_err(), "a client that has made no call yet stays");
    gateway.ask("kv/put", json!({"key": "a"})).await;
    assert_eq!(resumed.next().await["result"]["created"], true);
    let mut with_token = with_token.await.unwrap();
    assert_eq!(with_token.next().await["result"]["created"], true);
    for mut watch in [patient, new, resumed, with_token] {
        assert_eq!(watch.next().await["result"]["events"][0]["kv"]["key"], "a");
    }
}
