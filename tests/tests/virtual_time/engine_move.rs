//! Learners whose keys outgrow their memory. A virtual host knows only the setting and the size of
//! its keys.

use std::ops::Range;
use std::time::Duration;

use synod_client::{Client, KeyRange, Options};
use synod_protocol::LearnerId;
use synod_protocol::txn::{Action, Txn};
use tokio::time::sleep;

use crate::learners::{L3, learner, wait_for_floor, wait_until_level};
use crate::{Daemons, for_seeds};

const L1: LearnerId = LearnerId(1);
/// Each value takes a percent of a learner's memory.
const VALUE_BYTES: usize = 170_000;

fn prepare(name: &str, learners: u16, version: u8) -> Daemons {
    let rest = format!(
        "[settings]\nmemory_bytes = {}\ninitial_cluster_version = {version}\n\
         [tuning]\nsegment_bytes = 1048576\ncheckpoint_bytes = 2000000\nlearner_tail_bytes = 1\npin_bytes = 4096\n",
        100 * VALUE_BYTES
    );
    Daemons::prepare_with(name, (1, 1, learners), &rest, |builder| builder)
}

async fn fill(client: &Client, percents: Range<u8>) {
    for number in percents {
        client.put(format!("big/{number:02}"), vec![number; VALUE_BYTES]).await.unwrap();
    }
}

/// The learners' engines, once they have had the time to move.
async fn engines(daemons: &Daemons) -> Vec<String> {
    sleep(Duration::from_secs(3)).await;
    let mut engines = Vec::new();
    for id in daemons.cluster.learners.keys() {
        engines.push(learner(daemons, *id).await.map_or_else(|| "none".into(), |status| status.engine));
    }
    engines
}

#[test]
fn learners_move_one_after_the_other_and_a_restart_keeps_the_engine() {
    for_seeds(async || {
        let mut daemons = prepare("move-by-rank", 3, 6).serving().await;
        let client = daemons.client();
        for (percents, expected) in [
            (0..27, ["memory", "memory", "memory"]),
            (27..34, ["memory", "memory", "disk"]),
            (34..41, ["memory", "disk", "disk"]),
            (41..48, ["disk", "disk", "disk"]),
        ] {
            fill(&client, percents).await;
            assert_eq!(engines(&daemons).await, expected, "the engines by rank");
        }

        daemons.kill(L3);
        daemons.start(L3);
        let restarted = wait_until_level(&daemons, L3).await;
        assert_eq!((restarted.engine.as_str(), restarted.keys), ("disk", 48));
    });
}

#[test]
fn calls_watches_locks_and_the_history_outlive_the_move_of_the_only_learner() {
    for_seeds(async || {
        let mut daemons = prepare("move-alone", 1, 6).serving().await;
        let client = Client::connect(daemons.cluster.clone(), Options::default());
        let lock = client.lock("held", Duration::from_secs(5)).await.unwrap();
        let first = client.put("first", "").await.unwrap().value;

        let mut watch = client.watch(KeyRange::prefix("big/")).after(first);
        for number in 0..60 {
            fill(&client, number..number + 1).await;
            assert_eq!(watch.next().await.unwrap().key, format!("big/{number:02}"));
        }

        assert_eq!(engines(&daemons).await, ["disk"]);
        assert!(!daemons.log(L1).contains("not serving clients until"), "it serves while it converts");
        sleep(Duration::from_secs(10)).await;
        assert!(!lock.is_lost());
        assert_eq!(client.list(KeyRange::prefix("big/")).at(first.next()).count().await.unwrap(), 1);
        lock.unlock().await.unwrap();
        daemons.stop(L1).await;
    });
}

#[test]
fn leased_keys_count_towards_the_move() {
    for_seeds(async || {
        let daemons = prepare("move-leased", 1, 6).serving().await;
        let client = daemons.client();
        let granted = client.grant(Duration::from_secs(600)).await.unwrap();

        // The keys take 36 % of the memory, and attaching them adds half as much.
        for (lease, engine) in [(None, "memory"), (Some(granted), "disk")] {
            for batch in 0..15 {
                let put = |number| Action::Put {
                    key: format!("{batch}/{number:4000}").into(),
                    value: "".into(),
                    lease,
                };
                client.txn((0..50).map(put).fold(Txn::new(), Txn::then)).await.unwrap();
            }
            assert_eq!(engines(&daemons).await, [engine]);
        }
    });
}

#[test]
fn a_snapshot_that_is_too_large_for_memory_is_fetched_to_disk() {
    for_seeds(async || {
        let mut daemons = prepare("move-to-join", 3, 6).serving().await;
        daemons.kill(L3);
        std::fs::remove_dir_all(daemons.data_dir(L3)).unwrap();
        fill(&daemons.client(), 0..60).await;
        assert_eq!(engines(&daemons).await, ["disk", "disk", "none"]);
        wait_for_floor(&daemons, 10).await;

        daemons.start(L3);
        assert_eq!(wait_until_level(&daemons, L3).await.keys, 60);
        let log = daemons.log(L3);
        let (before, _) = log.split_once("installed a peer's snapshot").unwrap();
        assert!(before.contains("switching to the disk engine,"), "the whole snapshot was in memory:\n{log}");
    });
}

#[test]
fn a_learner_moves_below_version_6_too() {
    for_seeds(async || {
        let daemons = prepare("move-old", 1, 5).serving().await;
        let client = daemons.client();
        fill(&client, 0..86).await;
        assert_eq!(engines(&daemons).await, ["disk"]);
        assert!(client.get("big/85").await.unwrap().value.is_some());
    });
}
