//! What has begun before a compaction outlasts it, and nothing else does (D9).

use std::time::Duration;

use synod_client::{CallError, Failure, KeyRange, Revision};
use synod_link::Socket;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::server::Gateway;
use crate::{Daemons, for_seeds};

#[test]
fn d9_a_list_under_way_outlasts_a_compaction_but_lets_no_other_begin() {
    for_seeds(async || {
        let tuning = "[tuning]\nsegment_bytes = 1048576\nsnapshot_keep_ms = 600000";
        let mut daemons = Daemons::prepare("compacted-list", (1, 1, 1), tuning);
        daemons.start_all();
        daemons.form().await;
        let client = daemons.client();
        for key in ["a", "b", "c"] {
            client.put(key, vec![0; 600_000]).await.unwrap();
        }
        let mut list = client.list(KeyRange::all());
        list.next().await.unwrap();
        client.delete("a").await.unwrap();
        client.compact(Revision(4)).await.unwrap();
        let again = client.list(KeyRange::one("a")).at(Revision(3)).next().await.map(|found| found.is_some());
        assert_eq!(again, Err(CallError::Failed(Failure::Compacted { oldest: Revision(4) })), "D9");
        // One of these asks for the very keys that the list has yet to read.
        for first in ["b", "c"] {
            for client in [&daemons.client(), &client] {
                let rest = || client.list(KeyRange { first: first.into(), end: None }).at(Revision(3));
                assert_eq!(rest().next().await.map(|found| found.is_some()), again, "D9: from {first}");
                assert_eq!(rest().count().await.map(|count| count > 0), again, "D9: from {first}");
            }
        }
        for key in ["b", "c"] {
            assert_eq!(list.next().await.unwrap().unwrap().key, key);
        }
    });
}

#[test]
fn a_list_of_a_leases_keys_outlasts_a_compaction_that_its_client_knows_of() {
    for_seeds(async || {
        let tuning = "[tuning]\nchunk_bytes = 400\n";
        let daemons = Daemons::prepare("compacted-lease", (1, 1, 1), tuning).serving().await;
        let client = daemons.client();
        let lease = client.lease(Duration::from_secs(60)).await.unwrap();
        let keys = ["a", "b", "c"].map(|key| key.repeat(500));
        for key in &keys {
            client.put_leased(key.clone(), "", lease.id()).await.unwrap();
        }
        let mut list = client.list(KeyRange::all()).attached_to(lease.id());
        for key in keys {
            assert_eq!(list.next().await.unwrap().unwrap().key, key);
            client.compact(client.put("other", "").await.unwrap().value).await.unwrap();
            client.list(KeyRange::all()).at(Revision(1)).next().await.unwrap_err();
        }
    });
}

#[test]
fn a_snapshot_download_that_stalls_outlasts_a_compaction() {
    for_seeds(async || {
        let tuning = "[tuning]\nsegment_bytes = 1048576\nsnapshot_keep_ms = 5000";
        let mut daemons = Daemons::prepare("stalled-snapshot", (1, 1, 1), tuning);
        daemons.start_all();
        daemons.form().await;
        let (client, gateway) = (daemons.client(), Gateway::start(&daemons).await);
        for key in 0..24 {
            client.put(format!("k{key}"), vec![0; 1_000_000]).await.unwrap();
        }
        let mut download = Socket::connect(gateway.address()).await.unwrap().into_stream().unwrap();
        let head = "POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
        download.write_all(format!("{head}Content-Length: 2\r\n\r\n{{}}").as_bytes()).await.unwrap();
        download.read_exact(&mut [0; 10_000]).await.unwrap();
        client.put("k9", "later").await.unwrap();
        client.compact(client.put("k9", "still later").await.unwrap().value).await.unwrap();
        // A snapshot that nobody reads is dropped within twice `snapshot_keep_ms`.
        tokio::time::sleep(Duration::from_secs(14)).await;
        let mut rest = Vec::new();
        download.read_to_end(&mut rest).await.unwrap();
        let end = String::from_utf8_lossy(&rest[rest.len() - 300..]);
        assert!(rest.len() > 32_000_000 && !end.contains("error"), "{} bytes, and then {end}", rest.len());
    });
}
