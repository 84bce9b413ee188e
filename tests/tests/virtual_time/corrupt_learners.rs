//! Learners find their corrupt files and repair them, without giving up a last copy.

mod backups;
mod reports;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_client::KeyRange;
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, LearnerId, Revision, Slot};
use synod_tests::says;
use tokio::time::sleep;

use crate::learners::{TUNING, learner, put, wait_for_floor, wait_until_level};
use crate::parameters::each_of;
use crate::{Daemons, for_seeds};

const L1: LearnerId = LearnerId(1);
const L2: LearnerId = LearnerId(2);
const KEYS: u64 = 40;

fn value(number: u64) -> Vec<u8> {
    vec![number as u8; 3_000]
}

/// An idle cluster whose keys are in checkpoints, and no longer all in the log.
async fn filled(learners: u16, on_disk: &[LearnerId]) -> Daemons {
    let tuning = format!("[settings]\nscrub_interval_s = 0\n{TUNING}");
    let daemons = Daemons::prepare_with("corrupt", (1, 1, learners), &tuning, |builder| {
        on_disk.iter().fold(builder, |builder, id| builder.disk_engine(*id))
    });
    let daemons = daemons.serving().await;

    let client = daemons.client();
    for number in 0..KEYS {
        client.put(format!("cold-{number}"), value(number)).await.unwrap();
    }
    drop(client);
    wait_for_floor(&daemons, 10).await;
    sleep(Duration::from_secs(40)).await;
    daemons
}

async fn expect_keys(daemons: &Daemons) {
    let client = daemons.client();
    for number in 0..KEYS {
        assert!(client.get(format!("cold-{number}")).await.unwrap().value.unwrap() == value(number));
    }
}

/// The largest file whose path has these prefixes, as in `store-/tables/`.
fn file(daemons: &Daemons, id: LearnerId, prefixes: &str) -> PathBuf {
    prefixes.split('/').fold(daemons.data_dir(id), |directory, prefix| {
        let entries = directory.read_dir().unwrap().map(Result::unwrap);
        let matching = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
        matching.max_by_key(|entry| (entry.metadata().unwrap().len(), entry.path())).expect(prefixes).path()
    })
}

fn flip(path: &Path) {
    flip_at(path, path.metadata().unwrap().len() as usize / 2);
}

fn flip_at(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

async fn scrub(daemons: &Daemons, id: LearnerId, expected: &[&str]) {
    let result = synod_admin::scrub(&daemons.cluster, &[id.into()], |_| {}).await.unwrap();
    says(&result.to_string(), expected);
}

async fn floor(daemons: &Daemons) -> Slot {
    let Some(Status::Acceptor(status)) = daemons.status(AcceptorId(1)).await else { panic!("a1 is down") };
    status.floor
}

#[test]
fn a_sole_idle_learner_rewrites_files_from_memory_after_a_scrub_and_at_a_clean_stop() {
    for_seeds(async || {
        let is_on_disk = each_of("ON_DISK", &[false, true]);
        let mut daemons = filled(1, if is_on_disk { &[L1] } else { &[] }).await;
        let names: &[_] =
            if is_on_disk { &["owner", "store-/current", "store-/v"] } else { &["checkpoint-"] };

        for name in names.iter().chain(&["members"]) {
            for damage in [flip, |path: &Path| fs::remove_file(path).unwrap()] {
                damage(&file(&daemons, L1, name));
                scrub(&daemons, L1, &["repaired"]).await;
                scrub(&daemons, L1, &["intact"]).await;
            }
        }
        daemons.kill(L1);
        daemons.start(L1);
        expect_keys(&daemons).await;

        for name in names {
            sleep(Duration::from_secs(12)).await;
            flip(&file(&daemons, L1, name));
            daemons.stop(L1).await;
            daemons.start(L1);
            expect_keys(&daemons).await;
        }
        scrub(&daemons, L1, &["intact"]).await;
    });
}

#[test]
fn a_corrupt_table_is_replaced_from_a_peer_whether_or_not_clients_write() {
    for_seeds(async || {
        let is_busy = each_of("BUSY", &[false, true]);
        let mut daemons = filled(2, &[L1]).await;
        flip(&file(&daemons, L1, "store-/tables/"));

        let writes = async {
            let client = daemons.client();
            for _ in 0..if is_busy { 100 } else { 0 } {
                sleep(Duration::from_millis(20)).await;
                client.put("hot", "").await.unwrap();
            }
        };
        tokio::join!(scrub(&daemons, L1, &["repaired", "/tables/"]), writes);
        wait_until_level(&daemons, L2).await;
        scrub(&daemons, L1, &["intact"]).await;
        assert!(file(&daemons, L1, "unusable-").is_dir());

        daemons.kill(L2);
        daemons.kill(L1);
        daemons.start(L1);
        expect_keys(&daemons).await;
    });
}

#[test]
fn s11_learners_that_are_all_corrupt_keep_serving_and_keep_their_stores_and_the_log() {
    for_seeds(async || {
        let learners = &[L1, L2][..each_of("LEARNERS", &[1, 2])];
        let mut daemons = filled(learners.len() as u16, learners).await;
        let tables = Vec::from_iter(learners.iter().map(|id| file(&daemons, *id, "store-/tables/")));
        tables.iter().for_each(|table| flip(table));

        // l2 doesn't know of its corruption yet, and would fail to send a snapshot.
        scrub(&daemons, L1, &["is corrupt", "synod admin recover"]).await;
        let before = floor(&daemons).await;
        put(&daemons, 1, 40).await;
        daemons.stop(L1).await;
        daemons.start(L1);
        put(&daemons, 2, 40).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(floor(&daemons).await, before, "S11: a corrupt copy counts");
        assert!(tables.iter().all(|table| table.exists()));

        // One intact copy repairs them all.
        flip(tables.last().unwrap());
        scrub(&daemons, *learners.last().unwrap(), &["intact"]).await;
        put(&daemons, 3, 40).await;
        wait_for_floor(&daemons, before.0).await;
        expect_keys(&daemons).await;
    });
}

#[test]
fn a_learner_serves_again_if_the_source_of_its_repair_fails() {
    for_seeds(async || {
        let mut daemons = filled(2, &[L1]).await;
        daemons.hosts.link(L2, L1).delay(Duration::from_millis(50));
        flip(&file(&daemons, L1, "store-/tables/"));

        let transfer =
            async |daemons: &Daemons| learner(daemons, L1).await?.transfer.filter(|it| it.bytes > 0);
        tokio::select! {
            biased;
            () = scrub(&daemons, L1, &[]) => panic!("no transfer was seen"),
            _ = daemons.wait_for("the transfer", transfer) => daemons.kill(L2),
        }
        put(&daemons, 1, 3).await;

        daemons.start(L2);
        scrub(&daemons, L1, &["repaired"]).await;
        daemons.kill(L2);
        expect_keys(&daemons).await;
    });
}

#[test]
fn corrupt_history_is_dropped_and_fetched_again() {
    for_seeds(async || {
        let mut daemons = filled(2, &[]).await;
        flip(&file(&daemons, L1, "past/pages-"));
        scrub(&daemons, L1, &["repaired", "past/pages-"]).await;
        sleep(Duration::from_secs(10)).await;
        scrub(&daemons, L1, &["intact"]).await;

        daemons.kill(L2);
        daemons.stop(L1).await;
        daemons.start(L1);
        assert_eq!(daemons.client().list(KeyRange::all()).at(Revision(2)).count().await.unwrap(), 2);
    });
}
