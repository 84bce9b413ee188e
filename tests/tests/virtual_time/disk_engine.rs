//! Learners that keep their state on disk: restarted, without their state, and after large deletes.

use synod_client::KeyRange;
use synod_client::txn::{Action, StepResult, Txn};
use synod_protocol::LearnerId;

use crate::learners::{L3, SIZES, TUNING, put, wait_for_floor, wait_until_level, wait_until_synced};
use crate::{Daemons, for_seeds};

/// A cluster whose l3 keeps its state on disk.
async fn on_disk(name: &str) -> Daemons {
    Daemons::prepare_with(name, SIZES, TUNING, |builder| builder.disk_engine(L3)).serving().await
}

#[test]
fn the_engine_on_disk_goes_on_and_takes_a_snapshot_like_the_other() {
    for_seeds(async || {
        let mut daemons = on_disk("learner-on-disk").await;
        daemons.kill(L3);
        std::fs::remove_dir_all(daemons.data_dir(L3)).unwrap();
        put(&daemons, 1, 60).await;
        wait_for_floor(&daemons, 10).await;
        daemons.start(L3);
        let fetched = wait_until_level(&daemons, L3).await;
        assert_eq!((fetched.engine.as_str(), fetched.keys), ("disk", 60));
        assert!(daemons.log(L3).contains("installed a peer's snapshot"), "{}", daemons.log(L3));
        wait_until_synced(&daemons, L3, 20).await;
        daemons.stop(L3).await;
        daemons.start(L3);
        put(&daemons, 2, 10).await;
        wait_until_level(&daemons, L3).await;
        let installed = daemons.log(L3).matches("installed a peer's snapshot").count();
        assert_eq!(installed, 1, "its own state was enough the second time");
    });
}

/// The deleted values are more than is read for one page of a list, or for one chunk.
#[test]
fn d14_lists_and_a_new_learner_get_past_deleted_keys() {
    for_seeds(async || {
        let tuning = "[tuning]\nsegment_bytes = 1048576\nchunk_bytes = 100000\nlearner_tail_bytes = 1\npin_bytes = 4096\n";
        let [l1, l2] = [1, 2].map(LearnerId);
        let mut daemons = Daemons::prepare_with("past-deleted-keys", (1, 1, 2), tuning, |all| {
            all.disk_engine(l1).disk_engine(l2)
        });
        daemons.start_all();
        daemons.kill(l2);
        daemons.form().await;
        let (client, key) = (put(&daemons, 0, 0).await, |number: u64| format!("{number:02}"));
        for number in 0..60 {
            client.put(key(number), vec![7; 60_000]).await.unwrap();
        }
        daemons.stop(l1).await;
        daemons.start(l1);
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
        assert_eq!(
            client.list(KeyRange::range("01", "99")).limit(1).next().await.unwrap().unwrap().key,
            "59"
        );
        wait_for_floor(&daemons, 10).await;
        daemons.start(l2);
        assert_eq!(wait_until_level(&daemons, l2).await.keys, 2);
        assert!(daemons.log(l2).contains("installed a peer's snapshot"));
    });
}

#[test]
fn s7_a_large_delete_is_one_change_with_both_engines_and_outlives_a_kill() {
    for_seeds(async || {
        let mut daemons = on_disk("large-delete").await;
        let (client, key) = (put(&daemons, 0, 0).await, |number: u64| format!("many/{number:04}"));
        for part in 0..40 {
            let puts = (200 * part..200 * part + 200).map(|number| Action::put(key(number), "v"));
            client.txn(puts.fold(Txn::new(), Txn::then)).await.unwrap();
        }
        wait_until_level(&daemons, L3).await;
        daemons.stop(L3).await;
        daemons.start(L3);
        wait_until_level(&daemons, L3).await;
        let (many, before) = (KeyRange::prefix("many/"), client.put("other", "").await.unwrap().value);
        let done = client.txn(Txn::new().then(Action::Delete(many.clone()))).await.unwrap().value;
        assert_eq!(done.seen.unwrap().steps, [StepResult::Deleted(8_000)]);
        daemons.kill(L3);
        client.put(key(7_000), "again").await.unwrap();
        daemons.start(L3);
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
    });
}
