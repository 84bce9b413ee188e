//! A long range, while transactions change it.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_client::txn::{Action, Txn};
use synod_client::{Client, Failure, KeyRange, Options};
use synod_protocol::Revision;

use crate::learners::formed;
use crate::{Daemons, for_seeds};

const ACCOUNTS: usize = 1_200;

fn client(daemons: &Daemons) -> Client {
    Client::connect(daemons.cluster.clone(), Options { deadline: Duration::from_secs(20) })
}

#[test]
fn d14_a_range_is_read_as_it_was_at_one_moment() {
    for_seeds(async || {
        let daemons = formed("ranges").await;
        let (reader, writer) = (client(&daemons), client(&daemons));
        let key = |account: usize| format!("account/{account:05}");
        let value = |money: u64| money.to_string();
        let all = (0..ACCOUNTS).map(|account| writer.put(key(account), value(100)));
        futures::future::join_all(all)
            .await
            .into_iter()
            .for_each(|ended| assert!(ended.is_ok(), "{ended:?}"));
        let seed = crate::seed();
        let writing = tokio::spawn(async move {
            let (mut random, mut money) = (StdRng::seed_from_u64(seed), [100; ACCOUNTS]);
            loop {
                // Two accounts, far from one another.
                let (from, to) =
                    (random.random_range(0..ACCOUNTS / 2), random.random_range(ACCOUNTS / 2..ACCOUNTS));
                let sum = random.random_range(0..=money[from]);
                (money[from], money[to]) = (money[from] - sum, money[to] + sum);
                let put = |at: usize| Action::put(key(at), value(money[at]));
                writer.txn(Txn::new().then(put(from)).then(put(to))).await.unwrap();
            }
        });
        let read = async |revision: Option<Revision>| {
            let mut list = reader.list(KeyRange::prefix("account/"));
            if let Some(revision) = revision {
                list = list.at(revision);
            }
            let mut found = Vec::new();
            while let Some(next) = list.next().await.unwrap() {
                found.push((next.key, next.record));
            }
            (found, list.revision().unwrap())
        };
        let mut earlier = None;
        for _ in 0..10 {
            let (found, revision) = read(None).await;
            let money = found.iter().map(|(_, record)| std::str::from_utf8(&record.value).unwrap());
            let sum: u64 = money.map(|money| money.parse::<u64>().unwrap()).sum();
            assert_eq!(
                (found.len(), sum),
                (ACCOUNTS, 100 * ACCOUNTS as u64),
                "at revision {revision}, seed {seed}"
            );
            if let Some((found, revision)) = earlier.replace((found, revision)) {
                assert!(
                    read(Some(revision)).await.0 == found,
                    "the history of revision {revision} has changed, seed {seed}"
                );
            }
        }
        writing.abort();

        reader.put(key(0), value(0)).await.unwrap();
        assert_eq!(read(Some(Revision(1))).await.0.len(), 1, "the history of revision 1 lacks its key");

        // A compaction removes that revision.
        reader.compact(Revision(2)).await.unwrap();
        let forgotten = reader.list(KeyRange::prefix("account/")).at(Revision(1)).next().await.unwrap_err();
        assert_eq!(forgotten, Failure::Compacted { oldest: Revision(2) }.into());
        assert_eq!(read(Some(Revision(2))).await.0.len(), 2);
    });
}
