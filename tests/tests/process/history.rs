//! The MVCC history outlives restarts of all learners, with either engine. Damage only shortens it.

use std::time::UNIX_EPOCH;

use futures::future::try_join_all;
use synod_client::{CallError, Client, Failure, KeyRange, KeyValue, WatchEvent};
use synod_protocol::{LearnerId, Revision};
use synod_tests::Daemons;

use crate::backups::{client, ended, synod};

pub(crate) fn now_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_micros() as u64
}

/// Sets 100 keys to 4 KB each.
pub(crate) async fn overwrite(client: &Client, round: u8) {
    try_join_all((0..100).map(|key| client.put(format!("k{key}"), vec![b'a' + round; 4_000]))).await.unwrap();
}

pub(crate) async fn all(mut list: synod_client::List) -> Vec<KeyValue> {
    let mut all = Vec::new();
    while let Some(found) = list.next().await.unwrap() {
        all.push(found);
    }
    all
}

async fn changes(client: &Client, after: u64, upto: u64) -> Result<Vec<WatchEvent>, CallError> {
    let (mut watch, mut events) = (client.watch(KeyRange::all()).after(Revision(after)), Vec::new());
    for _ in after..upto {
        events.push(watch.next().await?);
    }
    Ok(events)
}

#[tokio::test]
async fn i22_older_revisions_and_their_times_outlive_stops_and_kills() {
    for engine in ["memory", "disk"] {
        let tuning = "[tuning]\nsegment_bytes = 1048576\nhistory_bytes = 8000000\nchunk_bytes = 20000";
        let (mut daemons, l1, flags) =
            (Daemons::prepare("past", (1, 1, 1), tuning), LearnerId(1), ["--engine", engine]);
        daemons.start_with(l1, &flags);
        daemons.start_all();
        daemons.form().await;
        let (client, began_us) = (client(&daemons), now_us());
        overwrite(&client, 0).await;
        let first = all(client.list(KeyRange::all())).await;
        for round in 1..5 {
            overwrite(&client, round).await;
            let (newest, written_us) = (100 * u64::from(round + 1), now_us());
            let before = changes(&client, 0, newest).await.unwrap();
            if round == 2 {
                daemons.kill(l1)
            } else {
                daemons.stop(l1).await
            }
            daemons.start_with(l1, &flags);
            assert!(
                all(client.list(KeyRange::all()).at(Revision(100))).await == first,
                "{engine}, round {round}"
            );
            assert!(changes(&client, 0, newest).await.unwrap() == before, "{engine}, round {round}");
            let (key, mut times) = ("k7".into(), Vec::new());
            synod_admin::history::key_history(&daemons.cluster, &key, Revision(newest), |us, _| {
                times.push(us)
            })
            .await
            .unwrap();
            assert_eq!(times.len(), usize::from(round) + 1);
            assert!(times.iter().all(|us| (began_us..written_us).contains(us)), "not when they were chosen");
        }
        daemons.stop(l1).await;
        let oldest = daemons
            .data_dir(l1)
            .join("past")
            .read_dir()
            .unwrap()
            .map(|file| file.unwrap().path())
            .min()
            .unwrap();
        let mut bytes = std::fs::read(&oldest).unwrap();
        bytes[1_000] ^= 1;
        std::fs::write(oldest, bytes).unwrap();
        daemons.start_with(l1, &flags);
        let Err(CallError::Failed(Failure::Compacted { oldest })) = changes(&client, 0, 1).await else {
            panic!("I12: damage is reported")
        };
        assert!(oldest.0 <= 200 && changes(&client, oldest.0, 500).await.is_ok());

        client.compact(Revision(450)).await.unwrap();
        client.delete("k7").await.unwrap();
        daemons.stop(l1).await;
        daemons.start_with(l1, &flags);
        assert!(
            ended(&synod(&daemons, &["list", "--at", "449"]).await, 1).contains("available revision is 450")
        );
        let log = ended(&synod(&daemons, &["log", "k7"]).await, 0);
        assert!(
            log.starts_with("501\t20") && log.contains("\tdelete\n") && log.contains("\tput\teeee"),
            "{log}"
        );
    }
}
