//! Backups, snapshots and defragmentation of a learner that has a corrupt table.

use std::collections::BTreeSet;

use serde_json::json;
use synod_backup::backup::{self, Target};

use super::*;
use crate::gateway::server::Gateway;
use crate::http;

/// Restarts l1, so that its cache is empty. Returns its largest table.
async fn uncached_table(daemons: &mut Daemons) -> PathBuf {
    daemons.stop(L1).await;
    daemons.start(L1);
    sleep(Duration::from_secs(2)).await;
    file(daemons, L1, "store-/tables/")
}

/// The number of keys in a new backup, or the error. No wait is tolerated.
async fn back_up(daemons: &Daemons) -> Result<u64, String> {
    let slot = backup::linearizable_slot(&daemons.client()).await.unwrap();
    let target = Target::file(&daemons.folder.join("backup"), true).unwrap();
    let report = |line: &str| assert!(!line.contains("waiting"), "{line}");
    let made = backup::back_up(&daemons.cluster, target, slot, report).await;
    made.map(|info| info.summary.keys).map_err(|error| error.to_string())
}

async fn save_snapshot(gateway: &Gateway) -> Result<(), String> {
    let text = http::text(gateway.post("", "maintenance/snapshot", "{}".into()).await).await;
    if text.lines().all(|line| line.contains("\"blob\"")) { Ok(()) } else { Err(text) }
}

#[test]
fn a_sole_learner_gives_a_backup_or_the_reason_wherever_its_table_is_corrupt() {
    for_seeds(async || {
        let mut daemons = filled(1, &[L1]).await;
        let mut outcomes = BTreeSet::new();
        for part in 0..40 {
            let table = uncached_table(&mut daemons).await;
            let offset = table.metadata().unwrap().len() as usize * part / 40;
            flip_at(&table, offset);
            scrub(&daemons, L1, &["is corrupt"]).await;

            let backup = back_up(&daemons).await;
            let snapshot = save_snapshot(&Gateway::start(&daemons).await).await;
            outcomes.insert(backup.is_ok());
            match (backup, snapshot) {
                (Ok(KEYS), Ok(())) => expect_keys(&daemons).await,
                (Err(one), Err(other)) => {
                    [one, other].iter().for_each(|why| says(why, &["a table is corrupt"]))
                }
                other => panic!("a flip at {offset} gives {other:?}"),
            }

            // The learner is still running.
            flip_at(&table, offset);
            scrub(&daemons, L1, &["intact"]).await;
        }
        assert_eq!(outcomes.len(), 2, "all flips have the same outcome: {outcomes:?}");
    });
}

/// Corrupts a block of records, without a scrub.
async fn corrupt_record(daemons: &mut Daemons) {
    let table = uncached_table(daemons).await;
    let bytes = fs::read(&table).unwrap();
    let record = bytes.windows(6).position(|key| key == b"\x02cold-").expect("the table has records");
    flip_at(&table, record);
}

#[test]
fn a_backup_that_finds_corruption_has_it_reported_and_defragmentation_fails() {
    for_seeds(async || {
        let mut daemons = filled(1, &[L1]).await;
        corrupt_record(&mut daemons).await;
        says(&back_up(&daemons).await.unwrap_err(), &["a table is corrupt", "synod admin recover"]);
        reports::expect_report(&daemons, L1, "corrupt").await;

        let refusal = Gateway::start(&daemons).await.ask("maintenance/defragment", json!({})).await;
        says(&refusal.to_string(), &["l1 was not defragmented", "is corrupt"]);
    });
}

#[test]
fn backups_turn_to_an_intact_learner_while_the_repair_is_blocked() {
    for_seeds(async || {
        let mut daemons = filled(2, &[L1]).await;
        corrupt_record(&mut daemons).await;
        daemons.hosts.link(L1, L2).both_ways().cut();

        // The gateway attaches to the only learner that runs.
        daemons.kill(L2);
        let gateway = Gateway::start(&daemons).await;
        scrub(&daemons, L1, &["is corrupt"]).await;
        says(&save_snapshot(&gateway).await.unwrap_err(), &["a table is corrupt"]);

        daemons.start(L2);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(save_snapshot(&gateway).await, Ok(()));
        assert_eq!(back_up(&daemons).await, Ok(KEYS));
        scrub(&daemons, L1, &["is corrupt"]).await;
    });
}
