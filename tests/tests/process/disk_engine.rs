//! Learners that keep their state on disk: what happens when their files are damaged.

use std::path::{Path, PathBuf};

use synod_protocol::LearnerId;
use synod_tests::Daemons;

use super::learners::{L3, flip, formed, put, verify, wait_for_floor, wait_until_level, wait_until_synced};

const DISK: &[&str] = &["--engine", "disk"];
const INSTALLED: &str = "installed a peer's snapshot";

/// A cluster whose l3 keeps its state on disk.
async fn on_disk(name: &str) -> Daemons {
    let mut daemons = formed(name).await;
    daemons.kill(L3);
    std::fs::remove_dir_all(daemons.data_dir(L3)).unwrap();
    daemons.start_with(L3, DISK);
    daemons
}

/// The largest table of a stopped learner's state. There may be others that don't belong to the
/// state, which the next start removes.
fn largest_table(daemons: &Daemons, id: LearnerId) -> PathBuf {
    let (_, text) = verify(daemons, id);
    let sound = text.lines().filter_map(|line| line.split_once(": sound, "));
    let tables = sound.filter(|(path, _)| Path::new(path).parent().is_some_and(|at| at.ends_with("tables")));
    let bytes = |table: &(&str, &str)| table.1.trim_end_matches(" bytes").parse::<u64>().unwrap();
    tables.max_by_key(bytes).expect("a table").0.into()
}

/// Damage in data that is read at the start is found before the learner serves anything.
#[tokio::test]
async fn i12_a_damaged_store_on_disk_is_set_aside_and_the_state_fetched_from_a_peer() {
    let mut daemons = on_disk("learner-on-damaged-disk").await;
    put(&daemons, 1, 60).await;
    wait_until_synced(&daemons, L3, 16).await;
    daemons.kill(L3);
    put(&daemons, 2, 60).await;
    wait_for_floor(&daemons, 20).await;
    let (code, text) = verify(&daemons, L3);
    assert_eq!(code, Some(0), "{text}");
    let store = largest_table(&daemons, L3);
    flip(&store.parent().unwrap().with_file_name("current"));
    let (code, text) = verify(&daemons, L3);
    assert!(code == Some(1) && text.contains("corrupt"), "{text}");
    daemons.start_with(L3, DISK);
    wait_until_level(&daemons, L3).await;
    let log = log_after_install(&daemons, L3).await;
    assert!(log.contains("set an unusable store aside"), "{log}");
    wait_until_synced(&daemons, L3, 20).await;
    daemons.kill(L3);
    let (code, text) = verify(&daemons, L3);
    assert_eq!(code, Some(0), "what came from the peer is on disk: {text}");
}

/// Damage in other data ends the process when it is read, and the next start knows of it.
#[tokio::test]
async fn i12_damage_met_while_running_ends_a_learner_once() {
    let mut daemons = on_disk("learner-meets-damage").await;
    put(&daemons, 1, 200).await;
    wait_until_synced(&daemons, L3, 100).await;
    // Without l2, acceptors keep all that l3 hasn't synced, so l3 needs no snapshot.
    daemons.stop(LearnerId(2)).await;
    daemons.stop(L3).await;
    flip(&largest_table(&daemons, L3));
    let (code, text) = verify(&daemons, L3);
    assert!(code == Some(1) && text.contains("is corrupt"), "{text}");
    daemons.start_with(L3, DISK);
    // A put reads the old value, so l3 meets the damage; l1 answers.
    put(&daemons, 2, 200).await;
    let (code, log) = daemons.ended(L3).await;
    assert!(code != Some(0) && log.contains("fetch the state from a peer"), "{code:?}: {log}");
    assert!(!log.contains("key-") && !log.contains("value-"), "a panic shows no data: {log}");
    daemons.start(LearnerId(2));
    daemons.start_with(L3, DISK);
    wait_until_level(&daemons, L3).await;
    let log = daemons.log(L3);
    assert!(log.contains("this was detected during an earlier run"), "{log}");
    let client = put(&daemons, 3, 1).await;
    assert_eq!(client.get("key-7").await.unwrap().value.as_deref(), Some(&b"value-2"[..]));
    wait_until_level(&daemons, LearnerId(2)).await;
}

/// Waits until the log says that a snapshot was installed: a thread of its own writes the log.
async fn log_after_install(daemons: &Daemons, id: LearnerId) -> String {
    let installed = async |daemons: &Daemons| Some(daemons.log(id)).filter(|log| log.contains(INSTALLED));
    daemons.wait_for(&format!("{id} to log that it has installed a snapshot"), installed).await
}
