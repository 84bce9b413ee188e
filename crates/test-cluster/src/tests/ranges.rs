//! A transaction's reads and deletes of ranges are compared with a map.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use synod_client::futures::TryStreamExt;
use synod_client::{Bytes, Entry, Error, Json, Namespace, Transaction};
use synod_protocol::random::Random;

use crate::VirtualCluster;

type Model = BTreeMap<Bytes, u64>;

fn key(random: &mut Random) -> Bytes {
    const KEYS: [&[u8]; 8] = [b"", b"a", b"a\0", b"ab", b"b", b"c", b"\xff", b"\xff\xff"];
    KEYS[random.below(8) as usize].into()
}

fn bound(random: &mut Random) -> Bound<Bytes> {
    match random.below(5) {
        0 => Bound::Unbounded,
        1 | 2 => Bound::Included(key(random)),
        _ => Bound::Excluded(key(random)),
    }
}

fn pairs(entries: Vec<Entry<u64>>) -> Vec<(Bytes, u64)> {
    entries.into_iter().map(|entry| (entry.key, entry.value)).collect()
}

async fn random_calls(
    tx: Transaction,
    keys: &Namespace<Json<u64>>,
    mut model: Model,
    seed: u64,
) -> Result<Model, Error> {
    let random = &mut Random::new(seed);
    for value in seed * 12..(seed + 1) * 12 {
        let key = key(random);
        let range = (bound(random), bound(random));
        match random.below(10) {
            0..4 => {
                tx.put(keys, &key, value)?;
                model.insert(key, value);
            }
            4 => {
                tx.delete(keys, &key);
                model.remove(&key);
            }
            5 => {
                model.retain(|key, _| !range.contains(key));
                tx.delete_range(keys, range)?;
            }
            6 => assert_eq!(tx.get(keys, &key).await?, model.get(&key).copied(), "seed {seed}"),
            _ => {
                let limit = random.below(6) as usize;
                let expected = Vec::from_iter(
                    model.clone().into_iter().filter(|(key, _)| range.contains(key)).take(limit),
                );
                assert_eq!(pairs(tx.range(keys, range, limit).await?), expected, "seed {seed}");
            }
        }
    }
    Ok(model)
}

#[tokio::test(start_paused = true)]
async fn ranges_show_the_own_writes_and_commit_as_they_were_shown() -> Result<(), Error> {
    let cluster = VirtualCluster::builder().members(1, 1, 1).start().await;
    let client = cluster.client();
    tokio::try_join!(client.put("k", "before"), client.put("k0", "after"))?;
    // The second namespace has no end.
    for prefix in [&b"k/"[..], b"\xff"] {
        let keys = client.namespace(prefix).json();
        let mut model = Model::new();
        for seed in 0..200 {
            model = client.transact(|tx| random_calls(tx, &keys, model.clone(), seed)).await?;
            assert_eq!(pairs(keys.list().try_collect().await?), Vec::from_iter(model.clone()), "seed {seed}");
        }
    }
    assert!(client.get("k").await?.value.is_some() && client.get("k0").await?.value.is_some());
    Ok(())
}
