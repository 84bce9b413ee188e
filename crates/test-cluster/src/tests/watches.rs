//! Watches, streams and caches: they miss no change, also through outages and compactions.

use std::time::Duration;

use synod_client::futures::{FutureExt, StreamExt};
use synod_client::txn::{Action, Txn};
use synod_client::{Error, Failure, KeyRange, LearnerId, ProposerId};

use super::{SHORT, patient, soon, start_all, stop_quorum};
use crate::TestCluster;

#[tokio::test]
async fn a_watch_reports_each_later_write_of_its_client_and_no_earlier_one() -> Result<(), Error> {
    let cluster = TestCluster::with_members(3, 1, 1);
    let client = patient(&cluster);
    client.put("k", "earlier").await?;
    let (mut fresh, mut polled) = (client.watch(KeyRange::one("k")), client.watch(KeyRange::one("k")));
    assert!(polled.next().now_or_never().is_none());
    let mut moved = client.watch(KeyRange::one("k"));
    let put = client.put("k", "later").await?.value;
    assert_eq!((moved.begin().await?, polled.begin().await?.next()), (put, put));
    assert_eq!((soon(fresh.next()).await?.revision, soon(polled.next()).await?.revision), (put, put));
    Ok(())
}

#[tokio::test]
async fn a_watch_that_cannot_begin_holds_later_writes_back() -> Result<(), Error> {
    let cluster = TestCluster::with_members(3, 1, 1);
    let client = patient(&cluster);
    client.put("k", "earlier").await?;
    stop_quorum(&cluster);
    let hurried = client.with_deadline(SHORT);
    let mut watch = hurried.watch(KeyRange::one("k"));
    assert!(hurried.put("k", "never").await.unwrap_err().is_retryable(), "the put was never sent");
    assert!(watch.next().await.unwrap_err().is_retryable());
    start_all(&cluster);
    let put = client.put("k", "later").await?.value;
    assert_eq!(soon(watch.next()).await?.revision, put);
    Ok(())
}

#[tokio::test]
async fn streams_go_on_after_a_bad_value_and_end_with_the_client() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let (raw, numbers) = (client.namespace("n/"), client.namespace("n/").json::<f64>());
    let (mut changes, mut leaders) = (numbers.watch().await?, client.observe("boss").into_stream());
    raw.put("a", "words").await?;
    numbers.put("b", 1.0).await?;
    assert!(matches!(numbers.put("c", f64::NAN).await, Err(Error::Codec { .. })));
    let listed: Vec<_> = numbers.list().map(|entry| entry.ok().map(|entry| entry.key)).collect().await;
    assert_eq!(listed, [None, Some("b".into())]);
    numbers.delete("b").await?;
    assert!(changes.next().await.unwrap().unwrap_err().to_string().contains("n/a"));
    for value in [Some(1.0), None] {
        assert_eq!(changes.next().await.unwrap().map(|entry| (entry.key, entry.value))?, ("b".into(), value));
    }
    let _leadership = client.elect("boss", "me", super::LONG).await.unwrap();
    assert_eq!(leaders.next().await.unwrap()?.value, "me");
    client.close().await?;
    assert_eq!(
        (changes.count().await, leaders.collect::<Vec<_>>().await),
        (1, vec![Err(Failure::Closed.into())])
    );
    Ok(())
}

#[test]
fn a_cache_lists_again_after_a_compaction() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let writer = cluster.blocking_client().with_deadline(super::LONG);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    writer.put("k/old", "")?;
    let mut cache = runtime.block_on(async { patient(&cluster).namespace("k/").cache().await })?;
    // The cache's runtime doesn't run meanwhile.
    for key in ["k/a", "k/b"] {
        writer.put(key, "")?;
    }
    writer.delete("k/old")?;
    writer.compact(writer.put("other", "")?.value)?;
    runtime.block_on(async {
        soon(cache.changed()).await?;
        cache.sync().await
    })?;
    assert_eq!(Vec::from_iter(cache.entries().flatten().map(|entry| entry.key)), ["a", "b"]);
    Ok(())
}

#[tokio::test]
async fn a_cache_shows_only_whole_transactions() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let keys = client.namespace("k/");
    // Together they exceed what one reply to a watch holds.
    for key in 0..8 {
        keys.put([key], vec![0; 700_000]).await?;
    }
    let mut cache = keys.cache().await?;
    let shrink = (0..8).fold(Txn::new(), |txn, key| txn.then(Action::put(keys.key([key]), "")));
    let (shrunk, changed) = tokio::join!(client.txn(shrink), async {
        soon(cache.changed()).await?;
        Ok::<_, Error>(cache.entries().flatten().filter(|entry| entry.value.is_empty()).count())
    });
    assert_eq!((changed?, Some(cache.revision())), (8, shrunk?.value.revision));
    Ok(())
}

#[tokio::test]
async fn a_cache_is_stale_in_an_outage_and_catches_up_after_it() -> Result<(), Error> {
    let cluster = TestCluster::with_members(3, 1, 1);
    let keys = patient(&cluster).namespace("k/");
    let cache = keys.cache().await?;
    keys.put("a", "1").await?;
    cache.sync().await?;
    // The learner stays, so the watch notices nothing.
    stop_quorum(&cluster);
    soon(async {
        while !cache.is_stale() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_eq!(cache.get("a")?.unwrap(), "1");
    cluster.stop(LearnerId(1));
    cluster.stop(ProposerId(1));
    start_all(&cluster);
    keys.put("a", "2").await?;
    let before = std::time::Instant::now();
    cache.sync().await?;
    assert!(cache.staleness() <= before.elapsed());
    assert_eq!(cache.get("a")?.unwrap(), "2");
    keys.client().close().await?;
    assert!(cache.is_stale());
    Ok(())
}

#[tokio::test]
async fn a_watch_resumes_after_each_single_change() -> Result<(), Error> {
    let cluster = TestCluster::with_members(1, 1, 1);
    let client = patient(&cluster);
    let mut watch = client.watch(KeyRange::all());
    for keys in [&["a", "b", "c"][..], &["d", "e"], &["f"]] {
        client.txn(keys.iter().fold(Txn::new(), |txn, key| txn.then(Action::put(*key, "")))).await?;
    }
    for key in ["a", "b", "c", "d", "e"] {
        assert_eq!(soon(watch.next()).await?.key, key);
        if key != "c" {
            // Without a change that lies ahead, a cursor that skips some would only hang.
            client.put("z", "").await?;
            watch = client.watch(KeyRange::all()).resume(watch.cursor().unwrap());
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_cache_syncs_within_a_short_deadline_while_the_clock_stands_still() -> Result<(), Error> {
    let cluster = crate::VirtualCluster::new().await;
    let keys = cluster.client().with_deadline(Duration::from_millis(500)).namespace("flags/");
    let cache = keys.cache().await?;
    for value in ["on", "off"] {
        keys.put("dark", value).await?;
        cache.sync().await?;
        assert_eq!(cache.get("dark")?.unwrap(), value);
    }
    Ok(())
}
