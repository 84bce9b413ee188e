//! Transactions as closures: they are serializable, and take effect at most once.

use synod_client::{Error, Namespace, Transaction};
use tokio::task::JoinSet;

use super::{LONG, SHORT, patient, start_all, stop_quorum};
use crate::TestCluster;

/// How often a transaction runs if `interfere` comes between its first `read` and its commit. The
/// keys `b` and `d` exist before.
async fn runs(
    keys: &Namespace,
    read: impl AsyncFn(&Transaction) -> Result<(), Error>,
    interfere: impl AsyncFn() -> Result<(), Error>,
) -> u32 {
    keys.clear().await.unwrap();
    for key in ["b", "d"] {
        keys.put(key, "old").await.unwrap();
    }
    let (mut runs, read, interfere, result) = (0, &read, &interfere, &keys.client().namespace("result"));
    let transaction = keys.client().transact(|tx| {
        runs += 1;
        async move {
            read(&tx).await?;
            if runs == 1 {
                interfere().await?;
            }
            tx.put(result, "", "")
        }
    });
    transaction.await.unwrap();
    runs
}

#[tokio::test]
async fn a_transaction_conflicts_with_exactly_the_changes_of_what_it_has_read() {
    let cluster = TestCluster::with_members(1, 1, 1);
    let keys = &patient(&cluster).namespace("keys/");
    let put = |key: &'static str| async move || keys.put(key, "new").await.map(drop);
    let delete = |key: &'static str| async move || keys.delete(key).await.map(drop);
    let get = |key: &'static str| async move |tx: &Transaction| tx.get(keys, key).await.map(drop);
    let list = async |tx: &Transaction| tx.list(keys).await.map(drop);
    let first = async |tx: &Transaction| tx.first(keys).await.map(drop);
    let second = async |tx: &Transaction| {
        tx.delete(keys, "b");
        tx.first(keys).await.map(drop)
    };
    assert_eq!(runs(keys, get("b"), put("b")).await, 2, "a changed key");
    assert_eq!(runs(keys, get("b"), delete("b")).await, 2, "a deleted key");
    assert_eq!(runs(keys, get("c"), put("c")).await, 2, "an absent key");
    assert_eq!(runs(keys, get("b"), put("d")).await, 1, "another key");
    assert_eq!(runs(keys, list, put("e")).await, 2, "a new key in a range");
    assert_eq!(runs(keys, list, delete("d")).await, 2, "a deleted key in a range");
    assert_eq!(runs(keys, first, put("a")).await, 2, "a new first key");
    assert_eq!(runs(keys, first, delete("b")).await, 2, "a deleted first key");
    assert_eq!(runs(keys, first, put("c")).await, 1, "a later key");
    assert_eq!(runs(keys, second, put("c")).await, 2, "a new key behind an own delete");
    let range = |limit| async move |tx: &Transaction| tx.range(keys, "b".."f", limit).await.map(drop);
    let around_a_hole = async |tx: &Transaction| {
        tx.delete_range(keys, "b".."d")?;
        tx.list(keys).await.map(drop)
    };
    assert_eq!(runs(keys, range(2), put("a")).await, 1, "a key before a range");
    assert_eq!(runs(keys, range(2), put("c")).await, 2, "a key within a limit");
    assert_eq!(runs(keys, range(2), put("e")).await, 1, "a key beyond a limit");
    assert_eq!(runs(keys, range(3), put("e")).await, 2, "a limit that isn't reached");
    assert_eq!(runs(keys, range(3), put("f")).await, 1, "the end of a range");
    assert_eq!(runs(keys, around_a_hole, put("a")).await, 2, "a key before a deleted range");
    assert_eq!(runs(keys, around_a_hole, put("e")).await, 2, "a key after a deleted range");
    assert_eq!(runs(keys, around_a_hole, put("c")).await, 1, "a key in a deleted range");
    assert_eq!(keys.get("c").await.unwrap(), None);
}

#[tokio::test]
async fn reads_show_one_snapshot_with_the_own_writes_and_an_abort_writes_nothing() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let keys = client.namespace("keys/").json::<u8>();
    for key in ["a", "changed", "deleted"] {
        keys.put(key, 1).await?;
    }
    let aborted = client.transact::<(), _>(async |tx| {
        tx.get(&keys, "a").await?;
        tokio::try_join!(keys.put("changed", 2), keys.delete("deleted"), keys.put("new", 2))?;
        let read =
            tokio::try_join!(tx.get(&keys, "changed"), tx.get(&keys, "deleted"), tx.get(&keys, "new"))?;
        assert_eq!(read, (Some(1), Some(1), None));
        tx.delete(&keys, "a");
        tx.put(&keys, "b", 3)?;
        assert_eq!((tx.get(&keys, "a").await?, tx.get(&keys, "b").await?), (None, Some(3)));
        let listed =
            tx.list(&keys).await?.into_iter().map(|entry| format!("{}={}", entry.key_str(), entry.value));
        assert_eq!(Vec::from_iter(listed), ["b=3", "changed=1", "deleted=1"]);
        Err(Error::abort("no"))
    });
    assert_eq!(aborted.await.unwrap_err().to_string(), "no");
    assert_eq!((keys.get("a").await?, keys.get("b").await?), (Some(1), None));
    Ok(())
}

#[tokio::test]
async fn a_compacted_snapshot_runs_the_closure_again_even_if_it_ignores_the_error() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let (client, mut runs) = (&patient(&cluster), 0);
    let keys = &client.namespace("");
    let copy = client.transact(|tx| {
        runs += 1;
        async move {
            tx.get(keys, "a").await?;
            if runs == 1 {
                keys.put("b", "1").await?;
                client.compact(keys.put("b", "2").await?).await?;
            }
            tx.put(keys, "copy", tx.get(keys, "b").await.ok().flatten().unwrap_or_default())
        }
    });
    copy.await?;
    assert_eq!(keys.get("copy").await?.unwrap(), "2");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contending_transactions_and_additions_all_count_once() {
    let cluster = TestCluster::new();
    let (clients, mut tasks) = ([patient(&cluster), patient(&cluster)], JoinSet::new());
    for number in 0..40 {
        let client = clients[number % 2].clone();
        tasks.spawn(async move {
            let (keys, key) = (client.namespace("").json::<i64>(), String::from("n"));
            let add = client.transact(async |tx| {
                let sum = tx.get(&keys, &key).await?.unwrap_or(0) + 1;
                tx.put(&keys, &key, sum).map(|()| sum)
            });
            if number % 4 < 2 { add.await.unwrap() } else { client.counter("n").add(1).await.unwrap() }
        });
    }
    let mut sums = tasks.join_all().await;
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=40));
}

#[tokio::test]
async fn a_closure_whose_commit_is_unknown_is_not_run_again() -> Result<(), Error> {
    let cluster = &TestCluster::with_members(3, 1, 1);
    let (client, mut runs) = (patient(cluster), 0);
    let keys = &client.namespace("").json::<u8>();
    keys.put("n", 0).await?;
    stop_quorum(cluster);
    let hurried = client.with_deadline(SHORT * 2);
    let write = hurried.transact(|tx| {
        runs += 1;
        async move { tx.put(keys, "n", runs) }
    });
    let error = write.await.unwrap_err();
    assert!(runs <= 1 && error.is_unknown() != error.is_retryable(), "{runs} runs: {error}");
    assert!(hurried.settle().await.unwrap_err().is_retryable());
    start_all(cluster);
    client.settle().await?;
    assert!(keys.get("n").await? <= Some(error.is_unknown().into()));
    Ok(())
}

#[tokio::test]
async fn a_transaction_that_always_conflicts_ends_by_its_deadline() {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let (keys, hurried) = (client.namespace(""), client.with_deadline(SHORT));
    let starved = hurried.transact(async |tx| {
        tx.get(&keys, "a").await?;
        keys.put("a", "other").await?;
        tx.put(&keys, "a", "mine")
    });
    assert!(super::soon(starved).await.is_err());
    assert_ne!(keys.get("a").await.unwrap().unwrap_or_default(), "mine");
}

#[tokio::test]
async fn compare_and_swap_creates_replaces_and_deletes() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let keys = patient(&cluster).namespace("keys/");
    assert!(keys.compare_and_swap("k", None, Some("[1,  2]")).await?);
    assert!(!keys.compare_and_swap("k", None, Some("other")).await?);
    assert!(!keys.compare_and_swap("k", Some("other"), None).await?);
    assert!(keys.json::<Vec<u8>>().compare_and_swap("k", Some(vec![1, 2]), Some(vec![3])).await?);
    assert!(keys.compare_and_swap("k", Some(b"[3]"), None).await?);
    assert_eq!(keys.get(&String::from("k")).await?, None);
    Ok(())
}

#[tokio::test]
async fn a_deposed_leader_can_neither_write_nor_proclaim() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let (keys, leadership) = (client.namespace("keys/"), client.elect("boss", "a", LONG).await.unwrap());
    leadership.proclaim("b").await?;
    let leader = client.leader("boss").await?.unwrap();
    assert_eq!((leader.value, leader.token, leadership.is_lost()), ("b".into(), leadership.token(), false));
    let fenced = client.transact(async |tx| {
        tx.fence(&leadership).await?;
        client.delete(leadership.key().clone()).await?;
        tx.put(&keys, "k", "")
    });
    assert!(matches!(fenced.await, Err(Error::Fenced)));
    assert!(matches!(leadership.proclaim("c").await, Err(Error::Fenced)));
    assert_eq!((keys.get("k").await?, client.leader("boss").await?), (None, None));
    Ok(())
}

#[tokio::test]
async fn a_closure_that_waits_does_not_keep_other_transactions_from_its_key() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let (keys, mut runs) = (&patient(&cluster).namespace("").json::<u8>(), 0);
    let outer = keys.client().transact(|tx| {
        runs += 1;
        async move {
            let count = tx.get(keys, "n").await?;
            // In its second run, the outer transaction is at the head of the key's queue.
            if runs <= 2 {
                assert!(keys.compare_and_swap("n", count, Some(runs)).await?);
            }
            tx.put(keys, "n", count.unwrap_or(0) + 10)
        }
    });
    outer.await?;
    assert_eq!(keys.get("n").await?, Some(12));
    Ok(())
}
