//! What lasts how long: a key's lease, a transaction's handle, and a cache's snapshot.

use synod_client::futures::FutureExt;
use synod_client::{BoxError, CallError, Error};

use super::LONG;
use crate::VirtualCluster;

#[tokio::test(start_paused = true)]
async fn additions_keep_the_lease_and_puts_only_on_request() -> Result<(), Error> {
    let cluster = VirtualCluster::new().await;
    let client = cluster.client();
    let keys = client.namespace("k/").json::<u8>();
    let lease = client.grant(LONG).await?;
    for key in ["added", "kept", "swapped", "late"] {
        keys.put_leased(key, 0, lease).await?;
    }
    keys.counter("added").add(1).await?;
    keys.compare_and_swap("swapped", Some(0), Some(1)).await?;
    let change = client.transact(async |tx| {
        tx.put_leased(&keys, "own", 0, lease)?;
        tx.put_keeping_lease(&keys, "own", 1).await?;
        tx.put_keeping_lease(&keys, "kept", 1).await
    });
    change.await?;
    assert_eq!(keys.get("kept").await?, Some(1));
    let outlive = client.transact(async |tx| {
        tx.put_keeping_lease(&keys, "late", 1).await?;
        Ok(client.revoke(lease).await?)
    });
    assert!(!outlive.await?, "the end of the lease is a conflict");
    let left = Vec::from_iter(keys.cache().await?.entries().map(|entry| entry.unwrap().key));
    assert_eq!(left, ["late", "swapped"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_transaction_refuses_calls_once_it_has_returned_or_was_cancelled() -> Result<(), Error> {
    let cluster = VirtualCluster::new().await;
    let client = cluster.client();
    let keys = client.namespace("k/");
    let lock = client.lock("lock", LONG).await?;
    let mut escaped = vec![client.transact(async |tx| Ok(tx)).await?];
    let cancelled = client.transact::<(), _>(|tx| {
        escaped.push(tx);
        std::future::pending()
    });
    assert!(cancelled.now_or_never().is_none() && escaped.len() == 2);
    for tx in escaped {
        let results = [
            tx.put(&keys, "k", "v"),
            tx.put_leased(&keys, "k", "v", client.grant(LONG).await?),
            tx.put_keeping_lease(&keys, "k", "v").await,
            tx.try_delete(&keys, "k"),
            tx.delete_range(&keys, ..),
            tx.get(&keys, "k").await.map(drop),
            tx.list(&keys).await.map(drop),
            tx.fence(&lock).await,
        ];
        assert!(results.iter().all(|result| matches!(result, Err(Error::TransactionEnded))), "{results:?}");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_error_keeps_its_type_through_a_transaction_and_its_kind_through_a_box() -> Result<(), Error> {
    let cluster = VirtualCluster::new().await;
    let keys = cluster.client().namespace("k/");
    let failed = keys.client().try_transact(async |tx| {
        tx.put(&keys, "k", "v")?;
        Ok::<char, BoxError>("two".parse()?)
    });
    assert!(failed.await.unwrap_err().is::<std::char::ParseCharError>());
    assert_eq!(keys.get("k").await?, None);
    assert!(Error::from(BoxError::from(CallError::Unknown)).is_unknown());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_stays_at_its_revision_while_its_cache_moves_on() -> Result<(), Error> {
    let cluster = VirtualCluster::new().await;
    let keys = cluster.client().namespace("k/").json::<u8>();
    let revision = keys.put("a", 1).await?;
    let mut cache = keys.cache().await?;
    let old = cache.snapshot();
    keys.client().transact(async |tx| tx.try_delete(&keys, "a").and(tx.put(&keys, "b", 1))).await?;
    cache.changed().await?;
    assert_eq!(
        (old.get("a")?, old.get("b")?, old.revision(), old.entries().len()),
        (Some(1), None, revision, 1)
    );
    let new = cache.snapshot();
    assert_eq!((new.get("a")?, new.get("b")?, new.revision()), (None, Some(1), revision.next()));
    Ok(())
}
