//! Single calls: options in combination, extreme durations, counters, locks and settling.

use std::time::Duration;

use synod_client::futures::future::join_all;
use synod_client::futures::{FutureExt, TryStreamExt};
use synod_client::{CallError, Client, Endpoints, Error, KeyRange, List, Options, ProposerId, RecipeError};

use super::{LONG, SHORT, patient, soon, start_all, stop_quorum};
use crate::TestCluster;

#[tokio::test]
async fn the_options_of_a_list_hold_in_every_combination() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let lease = client.grant(LONG * 10).await?;
    client.put("a", "v").await?;
    client.put_leased("b", "v", lease).await?;
    let then = client.put_leased("c", "v", lease).await?.value;
    client.put("b", "v").await?;
    client.put_leased("d", "v", lease).await?;
    let all = || client.list(KeyRange::all());
    let cases: [(&dyn Fn() -> List, &str); 5] = [
        (&|| all().attached_to(lease).keys_only(), "cd"),
        (&|| all().keys_only().attached_to(lease).limit(1), "c"),
        (&|| all().attached_to(lease).at(then), "bc"),
        (&|| all().at(then).attached_to(lease).limit(1), "b"),
        (&|| all().at(then).limit(9), "abc"),
    ];
    for (list, expected) in cases {
        let keys: Vec<_> = list().into_stream().map_ok(|found| found.key).try_collect().await?;
        assert_eq!((keys.concat(), list().count().await?), (expected.into(), expected.len() as u64));
    }
    let mut begun = all();
    assert!(begun.count().now_or_never().is_none());
    assert_eq!((begun.next().await?.unwrap().key, begun.count().await?), ("a".into(), 3));
    Ok(())
}

#[tokio::test]
async fn no_duration_is_too_long_or_too_short() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let config = Endpoints::from(cluster.endpoints()).timeout(Duration::MAX).discover().await?;
    let client = Client::connect(config, Options { deadline: Duration::MAX });
    client.wait_for_counts(Duration::MAX);
    for client in [client.with_deadline(Duration::ZERO), client.with_deadline(Duration::MAX), client.clone()]
    {
        let keys = client.namespace("k/");
        let _any = keys.compare_and_swap("k", None, Some("v")).await;
        let _any = (client.counter("n").add(1).await, client.settle().await, keys.cache().await);
    }
    let (lease, lock) = (client.lease(Duration::MAX).await?, client.lock("lock", Duration::MAX).await?);
    client.granted(client.grant(Duration::MAX).await?).await?.ok_or("it has expired")?;
    assert!(lease.lost().now_or_never().is_none() && lease.remaining() > LONG && !lock.is_lost());
    client.namespace("k/").cache().await?.sync().await?;
    Ok(client.close().await?)
}

#[tokio::test]
async fn concurrent_additions_share_writes_and_fail_one_by_one() -> Result<(), RecipeError> {
    let cluster = TestCluster::with_members(3, 1, 1);
    let client = patient(&cluster);
    let counter = client.counter("n");
    let sums = join_all((0..500).map(|_| counter.add(1))).await;
    assert_eq!(sums.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().max(), Some(500));
    assert!(client.put("other", "").await?.value.0 < 10, "the additions took a write each");
    assert!(counter.add(7).now_or_never().is_none(), "this one is withdrawn");
    let sums = tokio::join!(counter.add(1), counter.add(i64::MAX), counter.add(1));
    assert_eq!(sums, (Ok(501), Err(RecipeError::NotANumber), Ok(502)));
    stop_quorum(&cluster);
    let hurried = client.with_deadline(SHORT).counter("n");
    let (slow, ()) = tokio::join!(counter.add(1), async {
        assert!(hurried.add(10).await.unwrap_err().is_retryable());
        start_all(&cluster);
    });
    assert_eq!(slow, Ok(503));
    Ok(())
}

#[tokio::test]
async fn settle_returns_only_after_a_write_whose_future_was_dropped() -> Result<(), CallError> {
    let cluster = TestCluster::with_members(3, 1, 1);
    let client = patient(&cluster);
    client.put("k", "old").await?;
    stop_quorum(&cluster);
    assert!(client.put("k", "new").now_or_never().is_none());
    assert!(client.with_deadline(SHORT).settle().await.is_err());
    start_all(&cluster);
    client.settle().await?;
    assert_eq!(client.get("k").await?.value.unwrap(), "new");
    Ok(())
}

#[tokio::test]
async fn try_lock_gives_the_lock_to_one_and_leaves_no_ticket() -> Result<(), RecipeError> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let tried = join_all((0..8).map(|_| client.try_lock("lock", LONG))).await;
    let mut held = Vec::from_iter(tried.into_iter().filter_map(Result::unwrap));
    assert_eq!((held.len(), client.list(KeyRange::all()).count().await?), (1, 1));
    assert!(client.try_lock("lock", LONG).await?.is_none());
    held.remove(0).unlock().await?;
    let lock = client.try_lock("lock", LONG).await?.expect("it was unlocked");
    // Without a proposer, the release waits and reads don't.
    cluster.stop(ProposerId(1));
    drop(lock);
    let (again, ()) = tokio::join!(client.try_lock("lock", LONG), async {
        tokio::time::sleep(SHORT).await;
        start_all(&cluster);
    });
    assert!(again?.is_some(), "the client has dropped the lock");
    Ok(())
}

#[test]
fn a_lock_is_reported_lost_while_its_runtime_does_not_run() {
    let cluster = TestCluster::with_members(1, 1, 1);
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let own = runtime();
    let lock = own.block_on(async {
        loop {
            // On an overloaded machine, so short a lease may be lost at once.
            if let Ok(lock) = patient(&cluster).lock("lock", Duration::ZERO).await {
                return lock;
            }
        }
    });
    runtime().block_on(soon(lock.lost()));
    assert!(lock.is_lost());
}

#[tokio::test]
async fn typed_values_come_back_as_they_were_written() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let keys = patient(&cluster).namespace("");
    let roots = Vec::from_iter((0..200).map(|number| f64::from(number).sqrt() / 7.0));
    keys.json::<Vec<f64>>().put("roots", &roots[..]).await?;
    assert_eq!(keys.json::<Vec<f64>>().get("roots").await?, Some(roots));
    keys.json::<String>().put("name", "Ada").await?;
    assert_eq!(keys.json::<String>().get("name").await?.unwrap(), "Ada");
    Ok(())
}
