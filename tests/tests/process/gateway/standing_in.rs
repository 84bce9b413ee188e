//! The gateway in an etcd's place: at etcd's addresses, under its monitoring, and in a rolling
//! restart.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use synod_protocol::AcceptorId;
use synod_tests::{DEADLINE, Daemons, new_folder};

use super::program::Gateway;
use crate::json_client::JsonClient;

/// The metrics of etcd's dashboard and alerts that one put and one scrape make positive.
const POSITIVE: &str = "etcd_disk_backend_commit_duration_seconds_bucket etcd_disk_wal_fsync_duration_seconds_bucket \
    etcd_network_client_grpc_received_bytes_total etcd_network_client_grpc_sent_bytes_total \
    etcd_network_peer_received_bytes_total{From=\"l etcd_network_peer_sent_bytes_total{To=\"p \
    etcd_server_client_requests_total grpc_server_msg_received_total grpc_server_msg_sent_total process_virtual_memory_bytes \
    etcd_network_peer_round_trip_time_seconds_bucket etcd_server_has_leader etcd_server_leader_changes_seen_total \
    etcd_server_proposals_applied_total etcd_server_proposals_committed_total etcd_server_quota_backend_bytes \
    etcd_mvcc_db_total_size_in_bytes etcd_mvcc_db_total_size_in_use_in_bytes grpc_server_handled_total \
    grpc_server_handling_seconds_bucket grpc_server_started_total etcd_network_active_peers process_resident_memory_bytes";

/// The response to a request without a body.
fn get(mut stream: impl Read + Write, path: &str) -> String {
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    std::io::read_to_string(stream).unwrap()
}

/// Scrapes until the sum of the samples that begin with `name` is above `least`, and returns it.
fn rises_above(gateway: &Gateway, name: &str, least: f64) -> f64 {
    let began = Instant::now();
    loop {
        let page = get(TcpStream::connect(gateway.address()).unwrap(), "/metrics");
        let samples = page.lines().filter(|line| line.starts_with(name));
        let sum: f64 = samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum();
        if sum > least {
            return sum;
        }
        assert!(began.elapsed() < DEADLINE, "{name} stays at {sum}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcds_metrics_follow_the_cluster_and_a_stopping_gateway_answers_its_calls() {
    let mut daemons = Daemons::formed("etcd-metrics", (3, 2, 1)).await;
    let (leader, _) = daemons.wait_for_leader().await;
    let [gateway, stopping] = [(); 2].map(|()| Gateway::start(&daemons.file));
    for gateway in [&gateway, &stopping] {
        gateway.ask("kv/put", json!({"key": "a", "value": "1"})).await;
    }
    POSITIVE.split(' ').for_each(|name| _ = rises_above(&gateway, name, 0.0));
    let changes = rises_above(&gateway, "etcd_server_leader_changes_seen_total", 0.0);
    rises_above(&gateway, r#"etcd_disk_wal_fsync_duration_seconds_count{node="a3"}"#, 0.0);
    daemons.kill(leader);
    daemons.kill(AcceptorId(3));
    rises_above(&gateway, "etcd_server_leader_changes_seen_total", changes);
    rises_above(&gateway, r#"etcd_network_peer_sent_failures_total{To="a3"}"#, 0.0);

    // Without a quorum a put waits for its deadline. `ask` panics if it gets no answer then.
    daemons.kill(AcceptorId(2));
    let puts = [&gateway, &stopping].map(|gateway| {
        let client = JsonClient::clone(gateway);
        let put = tokio::spawn(async move { client.ask("kv/put", json!({"key": "a", "value": "2"})).await });
        rises_above(gateway, "etcd_server_proposals_pending", 0.0);
        put
    });
    assert!(Command::new("kill").arg(stopping.process.id().to_string()).status().unwrap().success());
    rises_above(&gateway, "etcd_server_proposals_failed_total", 0.0);
    for put in puts {
        assert_eq!(put.await.unwrap()["code"], 14);
    }
}

#[tokio::test]
async fn addresses_mean_what_they_mean_to_etcd() {
    let folder = new_folder("like-etcd-addresses");
    // A socket's name is short, but the directory's may be long.
    let directory = std::fs::File::open(&folder).unwrap();
    let socket =
        format!("/proc/{}/fd/{}/socket", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&directory));
    // As a killed etcd leaves it behind.
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let (data, urls) = (folder.join("data"), format!("http://127.0.0.1:0,unix://{socket},"));
    let flags = ["--data-dir", data.to_str().unwrap(), "--listen-client-urls", &urls];
    let member = Gateway::like_etcd(&[&flags[..], &["--listen-peer-urls", "unix://peer:0"]].concat());
    member.ask("kv/put", json!({"key": "a", "value": "1"})).await;
    let page = get(UnixStream::connect(&socket).unwrap(), "/metrics");
    assert!(page.contains("etcd_debugging_mvcc_keys_total 1"), "{page}");
}
