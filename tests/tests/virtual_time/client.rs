//! What the client's calls, caches, leases and locks claim, also while their links are slow or cut.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::join_all;
use synod_client::txn::{Action, Txn};
use synod_client::{Client, Options};
use synod_protocol::{ClientId, LearnerId};
use synod_tests::DEADLINE;
use tokio::time::{sleep, timeout};

use crate::{Daemons, for_seeds, lossy};

const APP: ClientId = ClientId(1);
const KEYS: usize = 30;

/// A cluster whose watches get a few keys at a time.
async fn with_small_pages() -> Daemons {
    Daemons::prepare("pages", (1, 1, 1), "[tuning]\nchunk_bytes = 512\nsegment_bytes = 65536").serving().await
}

/// Sets all keys in one revision.
async fn put_all(client: &Client, value: u8) {
    let puts = (0..KEYS).map(|key| Action::put(format!("all/{key}"), vec![value; 200]));
    client.txn(puts.fold(Txn::new(), Txn::then)).await.unwrap();
}

#[test]
fn a_cache_shows_a_transaction_of_many_pages_whole() {
    for_seeds(async || {
        let daemons = with_small_pages().await;
        let mut cache = daemons.client().namespace("all/").cache().await.unwrap();
        let writer = daemons.client();
        let count = async {
            cache.changed().await.unwrap();
            cache.entries().len()
        };
        assert_eq!(tokio::join!(count, put_all(&writer, 1)).0, KEYS, "I18: a part of a transaction");
    });
}

#[test]
fn a_cache_that_was_cut_off_is_stale_and_reports_what_was_compacted_meanwhile() {
    for_seeds(async || {
        let daemons = Daemons::formed("relisted", (1, 1, 1)).await;
        let writer = daemons.client();
        writer.put("all/old", "").await.unwrap();
        let mut cache = daemons.hosts.client_on(APP).namespace("all/").cache().await.unwrap();
        daemons.hosts.isolate(APP);
        // Its connections end, so no change waits in them.
        sleep(Duration::from_secs(11)).await;
        assert!(cache.is_stale() && cache.get("old").unwrap().is_some());
        writer.delete("all/old").await.unwrap();
        writer.put("all/new", "").await.unwrap();
        writer.compact(writer.put("other", "").await.unwrap().value).await.unwrap();
        daemons.hosts.heal();
        timeout(DEADLINE, cache.changed()).await.expect("a change is reported").unwrap();
        assert!(cache.get("old").unwrap().is_none() && cache.get("new").unwrap().is_some());
        assert!(!cache.is_stale());
    });
}

#[test]
fn d24_a_lease_counts_its_time_from_the_request_and_not_from_the_reply() {
    for_seeds(async || {
        let (ttl, delay) = (Duration::from_secs(6), Duration::from_millis(200));
        let daemons = Daemons::formed("slow-replies", (1, 1, 1)).await;
        daemons.nodes().into_iter().for_each(|node| _ = daemons.hosts.link(node, APP).delay(delay));
        let client = daemons.hosts.client_on(APP);
        let lease = client.lease(ttl).await.unwrap();
        for _ in 0..160 {
            assert!(!lease.is_lost());
            assert!(lease.remaining() <= ttl - delay, "D24: it claims {:?} more", lease.remaining());
            sleep(delay / 4).await;
        }
    });
}

#[test]
fn s9_a_call_whose_reply_was_lost_is_asked_again_and_takes_effect_once() {
    for_seeds(async || {
        let daemons = Daemons::formed("lost-replies", (3, 1, 1)).await;
        let mut cluster = daemons.cluster.clone();
        let address = daemons.hosts.address(APP);
        let learner = cluster.learners.insert(LearnerId(1), address.clone()).unwrap();
        // Every call is sent again. That tests both the kept replies and commands that are proposed
        // twice.
        let two_of_three = |reply: u64| !reply.is_multiple_of(3);
        daemons.hosts.run_on(APP, lossy::listen(&address, &learner, two_of_three)).await;
        let client = Client::connect(cluster, Options { deadline: DEADLINE });
        for round in 0..5 {
            client.put("key", round.to_string()).await.unwrap();
            let deleted = client.delete("key").await.unwrap();
            assert!(deleted.value.is_some(), "round {round}: asked again, the delete found the key gone");
            assert_eq!(
                client.get("key").await.unwrap().value,
                None,
                "round {round}: the put took effect again"
            );
        }
    });
}

/// The holders leave at once, so a waiter must not miss a change between two queries.
#[test]
fn waiters_get_a_lock_one_by_one_in_the_order_of_arrival() {
    for_seeds(async || {
        let daemons = Daemons::formed("line", (3, 2, 2)).await;
        let client = daemons.client();
        // A wait queue with a longer name is another one.
        let _other = client.lock("job/part", DEADLINE).await.unwrap();
        let mut observer = client.observe("job");
        for round in 0..30 {
            let mut arrived = Vec::new();
            for _ in 0..5 {
                let lease = client.grant(DEADLINE * 10).await.unwrap();
                arrived.push((lease, client.wait_queue("job").enter(lease, "").await.unwrap()));
            }
            let (last_lease, last) = arrived.pop().unwrap();
            let came_first = RefCell::new(Vec::new());
            // The later ones ask first, so only the queue can put them in order.
            let others = join_all(arrived.iter().rev().map(async |(lease, ticket)| {
                ticket.first().await.unwrap();
                came_first.borrow_mut().push(ticket.made);
                client.revoke(*lease).await.unwrap();
            }));
            let seen = async { while observer.next().await.unwrap().token != last.token() {} };
            let comes_last = async {
                last.first().await.unwrap();
                assert_eq!(came_first.borrow().len(), arrived.len(), "the last waiter overtakes another");
            };
            let all = async { futures::join!(comes_last, others, seen) };
            let ended = timeout(DEADLINE, all).await;
            assert!(ended.is_ok(), "somebody missed a change: round {round}, {came_first:?} came first");
            let arrived: Vec<_> = arrived.iter().map(|(_, ticket)| ticket.made).collect();
            assert_eq!(came_first.into_inner(), arrived, "a waiter overtakes another in round {round}");
            client.revoke(last_lease).await.unwrap();
        }
    });
}

#[test]
fn tickets_of_one_transaction_are_served_in_the_order_of_their_keys() {
    for_seeds(async || {
        let daemons = Daemons::formed("tied-tickets", (1, 1, 1)).await;
        let client = daemons.client();
        let queue = client.wait_queue("job");
        let mut leases = Vec::new();
        let mut txn = Txn::new();
        for _ in 0..8 {
            let lease = client.grant(DEADLINE * 10).await.unwrap();
            txn = txn.then(Action::Put { key: queue.key(lease), value: "".into(), lease: Some(lease) });
            leases.push(lease);
        }
        client.txn(txn).await.unwrap();

        leases.sort_by_key(|lease| queue.key(*lease));
        for (index, first) in leases.iter().enumerate() {
            assert_eq!(queue.leader().await.unwrap().0.unwrap().key, queue.key(*first));
            for lease in &leases[index..] {
                let is_first = queue.enter(*lease, "").await.unwrap().is_first().await.unwrap();
                assert_eq!(is_first, lease == first, "not exactly the first ticket holds the lock");
            }
            client.revoke(*first).await.unwrap();
        }
    });
}

/// A transaction can lose once before it queues, and once to an attempt that was under way.
#[test]
fn no_transaction_starves_among_those_of_its_client_on_one_key() {
    for_seeds(async || {
        let daemons = Daemons::formed("contended", (1, 1, 1)).await;
        let client = daemons.client();
        let numbers = client.namespace("numbers/").json::<u32>();
        let add_ten = async |_| {
            for _ in 0..10 {
                let attempts = Cell::new(0);
                let added = client.transact(async |tx| {
                    attempts.set(attempts.get() + 1);
                    tx.put(&numbers, "sum", tx.get(&numbers, "sum").await?.unwrap_or(0) + 1)
                });
                added.await.unwrap();
                assert!(attempts.get() <= 3, "a transaction runs {} times", attempts.get());
            }
        };
        join_all((0..8).map(add_ten)).await;
        assert_eq!(numbers.get("sum").await.unwrap(), Some(80));
    });
}

#[test]
fn bursts_of_writes_and_reads_that_exceed_the_send_queue_succeed() {
    for_seeds(async || {
        let settings = "[limits]\nkey_bytes = 65536\n[tuning]\npeer_queue_bytes = 2097152";
        let daemons = Daemons::prepare("bursts", (1, 1, 1), settings).serving().await;
        let client = daemons.client();
        client.put("first", "").await.unwrap();

        let key = vec![b'k'; 60_000];
        let writes = join_all((0..200).map(|_| client.put(key.clone(), ""))).await;
        assert_eq!(writes.into_iter().find_map(Result::err), None, "a burst of writes fails");
        let reads = join_all((0..200).map(|_| client.get(key.clone()))).await;
        assert_eq!(reads.into_iter().find_map(Result::err), None, "a burst of reads fails");
    });
}
