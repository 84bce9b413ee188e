//! The loads of the noisy-neighbour experiment, with which one tenant tries to overload a cluster.
//! Each load repeats its requests, usually many at once, whether or not they succeed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use bytes::Bytes;
use synod_client::txn::{Action, MAX_TXN_DEPTH, Step, Txn};
use synod_client::{Client, Cluster, KeyRange};
use tokio::task::JoinSet;

use super::fixtures::{KEY, LARGE_KEYS, LARGE_PREFIX, VALUE, WATCHES, client_of};
use super::gateway_client::GatewayClient;

/// The load of the noisy neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum NeighbourLoad {
    /// One put at a time, as a baseline
    None,
    /// 1,024 puts at once
    Puts,
    /// 1,024 gets at once
    Gets,
    /// 256 lists of 4 MB at once
    Answers,
    /// 10,000 watches of a key that it changes
    Watches,
    /// 16 new clients at once, whose sessions stay open
    Sessions,
    /// 16 transactions at once, nested 16 deep, that list 4 MB 128 times
    Transactions,
    /// 1,024 puts at once, at a gateway
    GatewayPuts,
    /// 256 lists of 4 MB at once, at a gateway
    GatewayAnswers,
    /// 10,000 watches of a key that it changes, and 300 of keys of 1 MB, at a gateway
    GatewayWatches,
    /// 16 transactions at once, nested 13 deep, with 16,384 operations, at a gateway
    GatewayTransactions,
}

impl NeighbourLoad {
    pub(super) fn uses_gateway(self) -> bool {
        matches!(
            self,
            NeighbourLoad::GatewayPuts
                | NeighbourLoad::GatewayAnswers
                | NeighbourLoad::GatewayWatches
                | NeighbourLoad::GatewayTransactions
        )
    }

    /// The amount by which one request raises the counter `calls`. This is 1, except in the
    /// `Answers` load, where each list counts once for each key that it returns. Concurrent lists
    /// all finish at about the same time, so counting only whole lists would give a bursty rate.
    pub(super) fn counts_per_call(self) -> f64 {
        if self == NeighbourLoad::Answers { f64::from(LARGE_KEYS) } else { 1.0 }
    }

    /// Runs the load until the future is dropped. Counts successful requests in `calls`.
    pub(super) async fn run(self, cluster: Cluster, port: u16, calls: Arc<AtomicU64>) -> Result<()> {
        let (client, gateway) = (client_of("greedy", &cluster), GatewayClient::connect(port).await?);
        let (shared, mut tasks) = (Arc::new((cluster, client, gateway, calls)), JoinSet::new());
        let concurrency = match self {
            NeighbourLoad::Puts | NeighbourLoad::Gets | NeighbourLoad::GatewayPuts => 1_024,
            NeighbourLoad::Answers | NeighbourLoad::GatewayAnswers => 256,
            NeighbourLoad::Sessions | NeighbourLoad::Transactions | NeighbourLoad::GatewayTransactions => 16,
            NeighbourLoad::Watches => 1 + WATCHES,
            NeighbourLoad::GatewayWatches => 2,
            NeighbourLoad::None => 1,
        };

        for number in 0..concurrency {
            let shared = Arc::clone(&shared);
            tasks.spawn(async move {
                let (cluster, client, gateway, calls) = &*shared;
                loop {
                    match self.call(number, cluster, client, gateway, calls).await {
                        Ok(()) => _ = calls.fetch_add(1, Ordering::Relaxed),
                        Err(_) => tokio::task::yield_now().await,
                    }
                }
            });
        }
        tasks.join_next().await.transpose()?;
        Ok(())
    }

    /// Sends one request of this load. `number` identifies the task. In the watch loads, task 0
    /// writes, and the other tasks watch.
    async fn call(
        self,
        number: usize,
        cluster: &Cluster,
        client: &Client,
        gateway: &GatewayClient,
        calls: &AtomicU64,
    ) -> Result<()> {
        match self {
            NeighbourLoad::Watches if number > 0 => _ = client.watch(KeyRange::one(KEY)).next().await?,
            NeighbourLoad::None | NeighbourLoad::Puts | NeighbourLoad::Watches => {
                _ = client.put(KEY, VALUE).await?
            }
            NeighbourLoad::Gets => _ = client.get(KEY).await?,
            NeighbourLoad::Answers => {
                let mut list = client.list(KeyRange::prefix(LARGE_PREFIX));
                list.next().await?;
                while list.next().await?.is_some() {
                    calls.fetch_add(1, Ordering::Relaxed);
                }
            }
            NeighbourLoad::Sessions => _ = client_of("greedy", cluster).put(KEY, Bytes::new()).await?,
            NeighbourLoad::Transactions => {
                let lists = (0..128)
                    .fold(Txn::new(), |txn, _| txn.then(Action::Read(KeyRange::prefix(LARGE_PREFIX))));
                client
                    .txn(
                        (0..MAX_TXN_DEPTH)
                            .fold(lists, |txn, _| Txn { then: vec![Step::Txn(txn)], ..Txn::new() }),
                    )
                    .await?;
            }
            NeighbourLoad::GatewayWatches if number > 0 => Box::pin(gateway.watch()).await?,
            NeighbourLoad::GatewayPuts | NeighbourLoad::GatewayWatches => Box::pin(gateway.put()).await?,
            NeighbourLoad::GatewayAnswers => Box::pin(gateway.list()).await?,
            NeighbourLoad::GatewayTransactions => Box::pin(gateway.txn()).await?,
        }
        Ok(())
    }
}
