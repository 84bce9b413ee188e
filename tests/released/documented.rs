//! A program that uses every Rust name that the README and the manual of release 0.1.6 show.
//!
//! This file is frozen. Change it only by a step that `CHANGELOG.md` tells users to take. If it
//! stops compiling or working for any other reason, so do the programs of users.
//!
//! Its only dependencies are `synod-client` and `synod-test-cluster`. `SYNOD_CLUSTER` names the
//! file of an empty cluster. The program prints `right` at its end.

use std::time::Duration;

use synod_client::futures::{StreamExt, TryStreamExt};
use synod_client::txn::{Action, Comparison, Predicate, Txn};
use synod_client::{
    BlockingClient, BoxError, Bytes, Cache, CallError, Client, Cluster, Codec, ConnectError, Counter, Encode,
    Endpoints, Error, Failure, Json, KeyRange, Leadership, Lease, Lock, Namespace, Options, Protection,
    RecipeError, Refusal, tokio,
};
use synod_test_cluster::synod_client::{AcceptorId, LearnerId, ProposerId};
use synod_test_cluster::{ClientId, TestCluster, VirtualCluster};

type Any<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const LONG: Duration = Duration::from_secs(60);

fn main() -> Any {
    real_time()?;
    blocking()?;
    virtual_time()?;
    println!("right");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn real_time() -> Any {
    // A spawned future must be `Send`, and so must every future that it awaits.
    tokio::spawn(async {
        let first = Client::from_env().await?;
        let client = first.with_deadline(Duration::MAX);
        connecting().await?;
        namespaces(&client).await?;
        low_level(&client).await?;
        transactions(&client).await?;
        caches(&client).await?;
        watches(&client).await?;
        leases(&client).await?;
        locks(&client).await?;
        elections(&client).await?;
        errors(&client.clone()).await?;
        test_cluster().await
    })
    .await?
}

async fn connecting() -> Any {
    let mut cluster = Cluster::read(std::env::var("SYNOD_CLUSTER")?)?;
    Client::connect(cluster.clone(), Options::default()).close().await?;
    cluster.protection = Protection::Insecure;
    let client = Client::connect(cluster, Options { deadline: LONG });
    client.put("connected", "yes").await?;
    client.close().await?;

    let tls = Protection::Tls("no/such/directory".into());
    let refused = Client::connect_to(Endpoints::new(["127.0.0.1:1", "127.0.0.1:2"]).protection(tls)).await;
    assert!(matches!(refused, Err(ConnectError::Invalid(_))));
    Ok(())
}

/// An encoding of the program's own.
struct Decimal;

impl Codec for Decimal {
    type Value = u64;

    fn decode(bytes: Bytes) -> Result<u64, BoxError> {
        Ok(std::str::from_utf8(&bytes)?.parse()?)
    }
}

impl Encode<u64> for Decimal {
    fn encode(value: u64) -> Result<Bytes, BoxError> {
        Ok(value.to_string().into())
    }
}

async fn namespaces(client: &Client) -> Any {
    let words: Namespace = client.namespace("words/");
    words.put("greeting", "hello").await?;
    words.put(&String::from("string"), &String::from("text")).await?;
    words.put(b"bytes", b"\xff").await?;
    let value = words.get("greeting").await?.ok_or("not found")?;
    assert_eq!(String::from_utf8_lossy(&value), "hello");
    assert!(words.delete("string").await?);

    assert!(words.compare_and_swap("greeting", Some("hello"), Some("goodbye")).await?);
    assert!(!words.compare_and_swap("greeting", None, Some("again")).await?);
    let listed: Vec<_> = words.list().map_ok(|entry| (entry.key, entry.value)).try_collect().await?;
    assert_eq!((listed.len(), &listed[1]), (2, &("greeting".into(), "goodbye".into())));
    words.clear().await?;
    assert_eq!(words.get("greeting").await?, None);

    let counter: Counter = words.counter("visits");
    assert_eq!(Counter::add(&counter, 2).await?, 2);
    let numbers: Namespace<Json<u64>> = words.json::<u64>();
    assert_eq!(numbers.get("visits").await?, Some(2));
    words.with_codec::<Decimal>().put("visits", 3).await?;
    assert_eq!(words.with_codec::<Decimal>().get("visits").await?, Some(3));
    Ok(())
}

async fn low_level(client: &Client) -> Any {
    let first = client.put("low", "1").await?.value;
    let second = client.put("low", "2").await?.value;
    assert_eq!(client.get("low").await?.value, Some("2".into()));
    assert_eq!(client.get_stale("low").await?.value, Some("2".into()));

    let earlier = client.list(KeyRange::prefix("low")).at(first).next().await?.ok_or("not listed")?;
    assert_eq!((earlier.record.value, earlier.record.stamp.modified), ("1".into(), first));
    assert_eq!(client.watch(KeyRange::one("low")).after(first).next().await?.revision, second);

    let txn = Txn::new()
        .when(KeyRange::one("low"), Predicate::Modified(Comparison::Equal, first))
        .then(Action::put("low", "3"))
        .otherwise(Action::Read(KeyRange::one("low")));
    let result = client.txn(txn).await?.value;
    assert!(!result.held && result.seen.is_some());

    client.compact(second).await?;
    client.delete("low").await?;
    Ok(client.settle().await?)
}

async fn transfer(client: &Client, from: &str, to: &str, amount: u64) -> Result<(), Error> {
    let accounts = client.namespace("accounts/").json::<u64>();
    client.transact(async |tx| {
        let balance = tx.get(&accounts, from).await?.unwrap_or(0);
        tx.put(&accounts, from, balance.checked_sub(amount).ok_or_else(|| Error::abort("insufficient funds"))?)?;
        tx.put(&accounts, to, tx.get(&accounts, to).await?.unwrap_or(0) + amount)
    }).await
}

async fn order_once(client: &Client, id: &str) -> Result<(), Error> {
    let (receipts, queue) = (client.namespace("ordered/"), client.namespace("queue/"));
    loop {
        let ordered = client.transact(async |tx| match tx.get(&receipts, id).await? {
            Some(_) => Ok(()),
            None => tx.put(&receipts, id, "").and(tx.put(&queue, id, "one book")),
        });
        match ordered.await {
            Err(error) if error.is_unknown() || error.is_retryable() => {}
            ended => return ended,
        }
    }
}

async fn transactions(client: &Client) -> Any {
    let accounts = client.namespace("accounts/").json::<u64>();
    accounts.put("a", 10).await?;
    transfer(client, "a", "b", 3).await?;
    transfer(client, "a", "c", 1).await?;
    assert!(matches!(transfer(client, "a", "b", 7).await, Err(Error::Aborted(_))));
    order_once(client, "1").await?;

    let sum = client.try_transact(async |tx| -> Any<u64> {
        let sum = tx.range(&accounts, "a".."c", 10).await?.iter().map(|entry| entry.value).sum();
        tx.delete(&accounts, "a");
        tx.try_delete(&accounts, "b")?;
        tx.delete_range(&accounts, "c".."d")?;
        Ok(sum)
    });
    assert_eq!(sum.await?, 9);
    assert!(accounts.list().next().await.is_none());
    Ok(())
}

async fn caches(client: &Client) -> Any {
    let keys = client.namespace("limits/").json::<u32>();
    let mut limits: Cache<_> = keys.cache().await?;
    let before = limits.snapshot();
    keys.put("min", 1).await?;
    limits.changed().await?;
    limits.sync().await?;
    assert_eq!((before.get("min")?, limits.get("min")?), (None, Some(1)));
    let _: bool = limits.is_stale();
    Ok(())
}

async fn watches(client: &Client) -> Any {
    let keys = client.namespace("watched/");
    let first = keys.put("key", "1").await?;
    let mut changes = keys.watch().await?;
    let mut watch = client.watch(KeyRange::prefix("watched/"));
    let mut new_values = client.watch(KeyRange::prefix("watched/")).without_old_values();
    watch.begin().await?;
    new_values.begin().await?;
    keys.put("key", "2").await?;

    assert_eq!(changes.next().await.ok_or("ended")??.value, Some("2".into()));
    assert_eq!(keys.watch_after(first).next().await.ok_or("ended")??.value, Some("2".into()));
    assert_eq!(watch.next().await?.before.map(|record| record.value), Some("1".into()));
    assert_eq!(new_values.next().await?.after.map(|record| record.value), Some("2".into()));
    Ok(())
}

async fn requests_this_minute(client: &Client, user: &str) -> Result<u32, Error> {
    let windows = client.namespace("windows/").json::<u32>();
    client.transact(async |tx| match tx.get(&windows, user).await? {
        Some(count) => tx.put_keeping_lease(&windows, user, count + 1).await.map(|()| count + 1),
        None => tx.put_leased(&windows, user, 1, client.grant(Duration::from_secs(60)).await?).map(|()| 1),
    }).await
}

async fn leases(client: &Client) -> Any {
    assert_eq!(requests_this_minute(client, "ann").await?, 1);
    assert_eq!(requests_this_minute(client, "ann").await?, 2);
    let granted = client.grant(LONG).await?;
    client.renew(&[granted]).await?;

    let holder = Client::from_env().await?;
    let lease: Lease = holder.lease(LONG).await?;
    client.namespace("alive/").put_leased("holder", "", lease.id()).await?;
    holder.close().await?;
    lease.lost().await;
    lease.ended().await;
    assert_eq!(client.namespace("alive/").get("holder").await?, None);
    Ok(())
}

async fn report(client: &Client) -> Result<(), RecipeError> {
    let lock = client.lock("reports", LONG).await?;
    tokio::select! {
        () = write_report(lock.token().0) => Ok(lock.unlock().await?),
        () = lock.lost() => Err(RecipeError::Lost),
    }
}

async fn write_report(_fencing_token: u64) {}

async fn save(client: &Client, lock: &Lock) -> Result<(), Error> {
    let reports = client.namespace("written/");
    client.transact(async |tx| {
        tx.fence(lock).await?;
        tx.put(&reports, "monday", "done")
    }).await
}

async fn locks(client: &Client) -> Any {
    report(client).await?;
    let lock = client.try_lock("reports", LONG).await?.ok_or("taken")?;
    assert!(client.try_lock("reports", LONG).await?.is_none());
    save(client, &lock).await?;

    let is_held = Predicate::Created(Comparison::Equal, lock.token().created());
    assert!(client.txn(Txn::new().when(KeyRange::one(lock.key().clone()), is_held)).await?.value.held);

    client.delete(lock.key().clone()).await?;
    lock.lost().await;
    assert!(matches!(save(client, &lock).await, Err(Error::Fenced)));
    assert!(client.lock("reports", LONG).await?.token() > lock.token());
    Ok(())
}

async fn elections(client: &Client) -> Any {
    let leadership: Leadership = client.elect("scheduler", "here", LONG).await?;
    let mut leaders = client.observe("scheduler");
    assert_eq!(leaders.next().await?.value, "here");
    leadership.proclaim("there").await?;
    assert_eq!(leaders.next().await?.value, "there");
    let leader = client.leader("scheduler").await?.ok_or("no leader")?;
    assert_eq!(leader.token, leadership.token());

    client.transact(async |tx| tx.fence(&leadership).await).await?;
    client.delete(leadership.key().clone()).await?;
    leadership.lost().await;
    Ok(client.elect("scheduler", "again", LONG).await?.resign().await?)
}

/// Whether the manual's tables list this error. Each pattern must compile.
fn is_listed(error: &Error) -> bool {
    let failure = match error {
        Error::Call(CallError::Failed(failure)) | Error::Recipe(RecipeError::Call(CallError::Failed(failure))) => failure,
        Error::Connect(error) => {
            use ConnectError::{File, Invalid, Mismatch, Unreachable};
            let error: &ConnectError = error;
            return error.is_retryable() || matches!(error, Invalid(_) | File(_) | Mismatch(_) | Unreachable(_));
        }
        Error::Call(CallError::Unknown)
        | Error::Recipe(RecipeError::Lost | RecipeError::NotANumber)
        | Error::TimedOut { .. }
        | Error::Codec { .. }
        | Error::Fenced
        | Error::Aborted(_)
        | Error::TransactionEnded => return true,
        _ => return false,
    };

    *failure == Failure::OUT_OF_TIME
        || *failure == Failure::Refused(Refusal::FULL)
        || matches!(
            failure,
            Failure::Busy
                | Failure::NoQuorum { .. }
                | Failure::TooManySessions
                | Failure::Compacted { .. }
                | Failure::Future
                | Failure::Mismatch { .. }
                | Failure::Closed
                | Failure::Refused(
                    Refusal::KeyTooLong { .. }
                        | Refusal::ValueTooLong { .. }
                        | Refusal::Unsound
                        | Refusal::DuplicateKey
                        | Refusal::TooManyKeys { .. }
                        | Refusal::Future { .. }
                        | Refusal::NoLease
                        | Refusal::LeaseExists
                        | Refusal::TooManyLeases { .. }
                        | Refusal::LeaseFull { .. }
                        | Refusal::Denied
                        | Refusal::NotLoggedIn
                        | Refusal::LoginOver
                        | Refusal::Unfit(_)
                        | Refusal::NoSession
                        | Refusal::OutsideWindow
                        | Refusal::Restoring
                        | Refusal::NotEmpty { .. }
                        | Refusal::OtherBackup { .. }
                        | Refusal::BadRevision
                )
        )
}

async fn errors(client: &Client) -> Any {
    assert!(matches!(Refusal::FULL, Refusal::ValueTooLong { limit: 0 }));
    assert!(matches!(Failure::OUT_OF_TIME, Failure::NoQuorum { .. }));
    assert!(CallError::Failed(Failure::Busy).is_retryable() && CallError::Unknown.is_unknown());
    assert!(RecipeError::Lost.is_retryable() && RecipeError::Call(CallError::Unknown).is_unknown());

    // These are the conversions that `?` makes.
    let boxed: BoxError = "boxed".into();
    let not_a_number = "x".parse::<u64>().unwrap_err();
    let aborted: [Error; 5] =
        ["text".into(), String::new().into(), boxed.into(), not_a_number.into(), std::io::Error::other("").into()];
    assert!(aborted.iter().all(|error| matches!(error, Error::Aborted(_))));

    let keys = client.namespace("errors/");
    keys.put("text", "words").await?;
    let undecodable = keys.json::<u64>().get("text").await.unwrap_err();
    assert!(matches!(undecodable, Error::Codec { .. }));
    let not_added = keys.counter("text").add(1).await.unwrap_err();
    assert!(matches!(not_added, RecipeError::NotANumber));
    let not_connected = Client::connect_to("no port").await.unwrap_err();

    client.close().await?;
    let closed = client.get("any").await.unwrap_err();
    assert!(matches!(closed, CallError::Failed(Failure::Closed)));
    assert!([undecodable, not_added.into(), not_connected.into(), closed.into()].iter().all(is_listed));
    Ok(())
}

async fn test_cluster() -> Any {
    let cluster = TestCluster::new();
    let keys = cluster.client().with_deadline(LONG).namespace("keys/");
    cluster.stop(AcceptorId(1));
    keys.put("a", "1").await?;
    cluster.start(AcceptorId(1));

    let client = Client::connect_to(cluster.endpoints()).await?.with_deadline(LONG);
    assert!(client.namespace("keys/").get("a").await?.is_some());
    Ok(client.close().await?)
}

fn blocking() -> Any {
    let first = BlockingClient::from_env()?;
    let client = first.with_deadline(LONG);
    let visits = client.namespace("visits/").json::<u64>();
    let mut changes = visits.watch()?;
    let cache = visits.cache()?;
    client.transact(|tx| tx.put(&visits, "home", tx.get(&visits, "home")?.unwrap_or(0) + 1))?;
    assert_eq!(changes.next().ok_or("ended")??.value, Some(1));
    cache.sync()?;
    assert_eq!((cache.get("home")?, visits.get("home")?, visits.list().count()), (Some(1), Some(1), 1));

    client.lock("blocking", LONG)?.unlock()?;
    client.put("blocking-key", "value")?;
    assert_eq!(client.wait(async { 7 }), 7);
    Ok(client.close()?)
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn virtual_time() -> Any {
    let builder = VirtualCluster::builder().members(3, 1, 2).seed(7);
    let cluster = builder.settings("[tuning]\nelection_timeout_ms = 1000").start().await;
    let lock = cluster.client_on(ClientId(1)).lock("job", Duration::from_secs(3)).await?;
    cluster.isolate(ClientId(1));
    lock.lost().await;
    cluster.client().lock("job", LONG).await?.unlock().await?;

    cluster.link(ProposerId(1), AcceptorId(1)).cut();
    cluster.link(ProposerId(1), AcceptorId(2)).delay(Duration::from_millis(10)).narrow(1_000_000);
    cluster.pause(AcceptorId(1));
    cluster.stop(LearnerId(2));
    cluster.wipe(LearnerId(2));
    cluster.start(LearnerId(2));
    cluster.client().with_deadline(LONG).put("after", "the faults").await?;
    cluster.resume(AcceptorId(1));
    cluster.heal();
    Ok(())
}
