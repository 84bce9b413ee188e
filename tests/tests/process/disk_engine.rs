//! Learners that keep their state on disk: restarted, without their state, and with damaged files.

use std::path::{Path, PathBuf};

use synod_client::KeyRange;
use synod_client::txn::{Action, Done, Txn};
use synod_protocol::LearnerId;
use synod_tests::Daemons;

use super::learners::{L3, flip, formed, put, verify, wait_for_floor, wait_until_level, wait_until_synced};

const DISK: &[&str] = &["--engine", "disk"];
const INSTALLED: &str = "installed a peer's state";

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

#[tokio::test]
async fn the_engine_on_disk_goes_on_and_takes_a_snapshot_like_the_other() {
    let mut daemons = formed("learner-on-disk").await;
    daemons.kill(L3);
    std::fs::remove_dir_all(daemons.data_dir(L3)).unwrap();
    put(&daemons, 1, 60).await;
    wait_for_floor(&daemons, 10).await;
    daemons.start_with(L3, &["--engine", "disk"]);
    let fetched = wait_until_level(&daemons, L3).await;
    assert_eq!((fetched.engine.as_str(), fetched.keys), ("disk", 60));
    assert!(daemons.log(L3).contains("installed a peer's state"), "{}", daemons.log(L3));
    wait_until_synced(&daemons, L3, 20).await;
    daemons.stop(L3).await;
    daemons.start_with(L3, &["--engine", "disk"]);
    put(&daemons, 2, 10).await;
    wait_until_level(&daemons, L3).await;
    let installed = daemons.log(L3).matches("installed a peer's state").count();
    assert_eq!(installed, 1, "its own state was enough the second time");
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
    assert!(code == Some(1) && text.contains("damaged"), "{text}");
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
    assert!(code == Some(1) && text.contains("is damaged"), "{text}");
    daemons.start_with(L3, DISK);
    // A put reads the old value, so l3 meets the damage; l1 answers.
    put(&daemons, 2, 200).await;
    let (code, log) = daemons.ended(L3).await;
    assert!(code != Some(0) && log.contains("the state is fetched from a peer"), "{code:?}: {log}");
    assert!(!log.contains("key-") && !log.contains("value-"), "a panic shows no data: {log}");
    daemons.start(LearnerId(2));
    daemons.start_with(L3, DISK);
    wait_until_level(&daemons, L3).await;
    let log = daemons.log(L3);
    assert!(log.contains("this was found while it was in use"), "{log}");
    let client = put(&daemons, 3, 1).await;
    assert_eq!(client.get("key-7").await.unwrap().value.as_deref(), Some(&b"value-2"[..]));
    wait_until_level(&daemons, LearnerId(2)).await;
}

/// The deleted values are more than is read for one page of a list, or for one chunk.
#[tokio::test]
async fn d14_lists_and_a_new_learner_get_past_deleted_keys() {
    let tuning =
        "[tuning]\nsegment_bytes = 1048576\nchunk_bytes = 100000\nlearner_tail_bytes = 1\npin_bytes = 4096\n";
    let mut daemons = Daemons::prepare("past-deleted-keys", (1, 1, 2), tuning);
    let [l1, l2] = [1, 2].map(LearnerId);
    daemons.start_with(l1, DISK);
    daemons.start_all();
    daemons.kill(l2);
    daemons.form().await;
    let (client, key) = (put(&daemons, 0, 0).await, |number: u64| format!("{number:02}"));
    for number in 0..60 {
        client.put(key(number), vec![7; 60_000]).await.unwrap();
    }
    daemons.stop(l1).await;
    daemons.start_with(l1, DISK);
    let mut revisions = Vec::new();
    for number in 1..59 {
        revisions.extend(client.delete(key(number)).await.unwrap().value);
    }
    for deleted in [1, 30, 58] {
        let mut list = client.list(KeyRange::all()).keys_only().at(revisions[deleted as usize - 1]);
        for number in (0..1).chain(deleted + 1..60) {
            assert_eq!(list.next().await.unwrap().unwrap().key, key(number));
        }
        assert_eq!(list.next().await.unwrap(), None);
    }
    assert_eq!(client.list(KeyRange::range("01", "99")).limit(1).next().await.unwrap().unwrap().key, "59");
    wait_for_floor(&daemons, 10).await;
    daemons.start_with(l2, DISK);
    assert_eq!(wait_until_level(&daemons, l2).await.keys, 2);
    log_after_install(&daemons, l2).await;
}

/// Waits until the log says that a snapshot was installed: a thread of its own writes the log.
async fn log_after_install(daemons: &Daemons, id: LearnerId) -> String {
    let installed = async |daemons: &Daemons| Some(daemons.log(id)).filter(|log| log.contains(INSTALLED));
    daemons.wait_for(&format!("{id} to log that it has installed a snapshot"), installed).await
}

#[tokio::test]
async fn s7_a_large_delete_is_one_change_with_both_engines_and_outlives_a_kill() {
    let mut daemons = on_disk("large-delete").await;
    let (client, key) = (put(&daemons, 0, 0).await, |number: u64| format!("many/{number:04}"));
    for part in 0..40 {
        let puts = (200 * part..200 * part + 200).map(|number| Action::put(key(number), "v"));
        client.txn(puts.fold(Txn::new(), Txn::then)).await.unwrap();
    }
    wait_until_level(&daemons, L3).await;
    daemons.stop(L3).await;
    daemons.start_with(L3, DISK);
    wait_until_level(&daemons, L3).await;
    let (many, before) = (KeyRange::prefix("many/"), client.put("other", "").await.unwrap().value);
    let done = client.txn(Txn::new().then(Action::Delete(many.clone()))).await.unwrap().value;
    assert_eq!(done.seen.unwrap().steps, [Done::Deleted(8_000)]);
    daemons.kill(L3);
    client.put(key(7_000), "again").await.unwrap();
    daemons.start_with(L3, DISK);
    wait_until_level(&daemons, L3).await;
    [1, 2].into_iter().for_each(|id| daemons.kill(LearnerId(id)));
    assert_eq!(client.list(many.clone()).count().await.unwrap(), 1);
    assert_eq!(client.list(many.clone()).at(before).count().await.unwrap(), 8_000);
    let mut watch = client.watch(many).after(before);
    for number in 0..8_000 {
        let event = watch.next().await.unwrap();
        assert_eq!((event.key, event.revision), (key(number).into(), before.next()));
    }
    assert_eq!(watch.next().await.unwrap().after.unwrap().stamp.version, 1);
}
