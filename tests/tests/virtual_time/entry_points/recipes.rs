//! Transactions, caches, counters and locks of two clients, under the faults that a seed draws.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_client::{CallError, Client, FencingToken, Lock, RecipeError, Revision};
use tokio::time::{sleep, timeout};

use super::faults::inject_faults;
use super::site::Site;
use super::visitors::{CALL, prepare};
use super::{AGAIN, until};
use crate::seeds::for_several_seeds;

const ACCOUNTS: u32 = 6;

#[derive(Default)]
struct Ledger {
    is_over: Cell<bool>,
    /// The sums that additions to the counter have returned.
    sums: RefCell<Vec<i64>>,
    /// Additions that may have happened.
    unknown_additions: Cell<i64>,
    /// The latest acknowledged write of a key that the caches have.
    acknowledged: Cell<Revision>,
    /// Each client's lock, while it works under it.
    locks: [RefCell<Option<Lock>>; 2],
    token: Cell<FencingToken>,
}

#[test]
fn i18_d24_transactions_caches_counters_and_locks_hold_whatever_fails() {
    for_several_seeds(2, async || {
        let _caps = crate::small_caps();
        let mut random = StdRng::seed_from_u64(crate::seed());
        let mut site = Site::open(prepare("recipes", &mut random)).await;
        let clients = [site.host(0, CALL).await.library, site.host(1, CALL).await.library];
        let (ledger, answered) = (Ledger::default(), <[Cell<u32>; 2]>::default());
        let work = join_all([(0, random.random()), (1, random.random())].map(async |(at, seed)| {
            let client = &clients[at];
            tokio::join!(
                ledger.transfer(client, seed),
                ledger.follow(client),
                ledger.count(client, &answered[at]),
                ledger.lock(client, at)
            );
        }));
        let faults = async {
            inject_faults(&mut site, &answered.each_ref().map(|count| ("a counter", count)), &mut random)
                .await;
            ledger.is_over.set(true);
        };
        tokio::join!(work, faults);

        let (mut sums, total) = (ledger.sums.take(), site.operator.counter("n").get().await.unwrap());
        let added = sums.len() as i64;
        sums.sort_unstable();
        assert!(sums.windows(2).all(|pair| pair[0] < pair[1]), "two additions return one sum: {sums:?}");
        let unknown = ledger.unknown_additions.get();
        assert!((added..=added + unknown).contains(&total), "{added} and {unknown} additions make {total}");
    });
}

impl Ledger {
    /// Moves amounts between accounts. An account without money has no key.
    async fn transfer(&self, client: &Client, seed: u64) {
        let (accounts, mut random) = (client.namespace("bank/").json::<i64>(), StdRng::seed_from_u64(seed));
        while !self.is_over.get() {
            let from = random.random_range(0..ACCOUNTS);
            let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
            let transfer = client.transact(async |tx| {
                for (account, amount) in [(from.to_string(), -1), (to.to_string(), 1)] {
                    match tx.get(&accounts, &account).await?.unwrap_or(0) + amount {
                        0 => tx.delete(&accounts, &account),
                        balance => tx.put(&accounts, &account, balance)?,
                    }
                }
                Ok(())
            });
            // The sum stays the same, however it ends.
            let _any_outcome = transfer.await;
            if let Ok(revision) = accounts.put("idle", 0).await {
                self.acknowledged.update(|latest| latest.max(revision));
            }
            sleep(Duration::from_millis(random.random_range(0..200))).await;
        }
    }

    async fn follow(&self, client: &Client) {
        let accounts = client.namespace("bank/").json::<i64>();
        let mut cache = until("a cache", async || accounts.cache().await.ok()).await;
        while !self.is_over.get() {
            let (before, acknowledged) = (cache.revision(), self.acknowledged.get());
            if timeout(AGAIN, cache.changed()).await.is_err() && cache.sync().await.is_ok() {
                assert!(
                    cache.revision() >= acknowledged,
                    "S10: a synced cache lacks revision {acknowledged}"
                );
            }
            assert!(cache.revision() >= before, "a cache goes back from revision {before}");
            let sum: i64 = cache.entries().map(|entry| entry.unwrap().value).sum();
            assert_eq!(sum, 0, "I18: the accounts in a cache at revision {}", cache.revision());
        }
    }

    async fn count(&self, client: &Client, answered: &Cell<u32>) {
        while !self.is_over.get() {
            match client.counter("n").add(1).await {
                Ok(sum) => {
                    self.sums.borrow_mut().push(sum);
                    answered.update(|count| count + 1);
                }
                Err(RecipeError::Call(CallError::Unknown)) => {
                    self.unknown_additions.update(|count| count + 1)
                }
                Err(error) => assert!(matches!(error, RecipeError::Call(_)), "{error}"),
            }
            sleep(2 * AGAIN).await;
        }
    }

    /// All clocks agree here, so a holder must know of its loss before another one begins.
    async fn lock(&self, client: &Client, own: usize) {
        while !self.is_over.get() {
            if let Ok(lock) = client.lock("lock", Duration::from_secs(2)).await
                && !lock.is_lost()
            {
                assert!(self.locks[1 - own].borrow().as_ref().is_none_or(Lock::is_lost), "D24: two holders");
                assert!(self.token.replace(lock.token()) < lock.token(), "a fencing token doesn't rise");
                self.locks[own].replace(Some(lock));
                sleep(Duration::from_secs(4)).await;
                self.locks[own].take();
            }
            sleep(AGAIN).await;
        }
    }
}
