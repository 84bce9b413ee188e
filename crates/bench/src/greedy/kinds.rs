//! The kinds of greed. Each makes its calls again and again, many at once, whatever comes of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use bytes::Bytes;
use synod_client::txn::{Action, DEEPEST, Step, Txn};
use synod_client::{Client, Cluster, Keys};
use tokio::task::JoinSet;

use super::client_of;
use super::etcd::Greedy;

/// Four keys of 1 MB begin so.
pub(super) const LARGE: &str = "greedy/large/";
pub(super) const KEY: &str = "greedy/key";
pub(super) const VALUE: &[u8] = &[0; 256];
pub(super) const WATCHES: usize = 10_000;

/// What a greedy caller does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Greed {
    /// No greed: one put at a time, to compare with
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

impl Greed {
    pub(super) fn is_at_gateway(self) -> bool {
        matches!(
            self,
            Greed::GatewayPuts | Greed::GatewayAnswers | Greed::GatewayWatches | Greed::GatewayTransactions
        )
    }

    /// Goes on until it is dropped. Counts the calls that succeed.
    pub(super) async fn indulge(self, cluster: Cluster, port: u16, calls: Arc<AtomicU64>) -> Result<()> {
        let (client, gateway) = (client_of("greedy", &cluster), Greedy::connect(port).await?);
        let (shared, mut tasks) = (Arc::new((cluster, client, gateway, calls)), JoinSet::new());
        let at_once = match self {
            Greed::Puts | Greed::Gets | Greed::GatewayPuts => 1_024,
            Greed::Answers | Greed::GatewayAnswers => 256,
            Greed::Sessions | Greed::Transactions | Greed::GatewayTransactions => 16,
            Greed::Watches => 1 + WATCHES,
            Greed::GatewayWatches => 2,
            Greed::None => 1,
        };
        for number in 0..at_once {
            let shared = Arc::clone(&shared);
            tasks.spawn(async move {
                let (cluster, client, gateway, calls) = &*shared;
                loop {
                    match self.call(number, cluster, client, gateway).await {
                        Ok(()) => _ = calls.fetch_add(1, Ordering::Relaxed),
                        Err(_) => tokio::task::yield_now().await,
                    }
                }
            });
        }
        tasks.join_next().await.transpose()?;
        Ok(())
    }

    async fn call(self, number: usize, cluster: &Cluster, client: &Client, gateway: &Greedy) -> Result<()> {
        match self {
            Greed::Watches if number > 0 => _ = client.watch(Keys::one(KEY)).next().await?,
            Greed::None | Greed::Puts | Greed::Watches => _ = client.put(KEY, VALUE).await?,
            Greed::Gets => _ = client.get(KEY).await?,
            Greed::Answers => {
                let mut list = client.list(Keys::prefix(LARGE));
                while list.next().await?.is_some() {}
            }
            Greed::Sessions => _ = client_of("greedy", cluster).put(KEY, Bytes::new()).await?,
            Greed::Transactions => {
                let lists = (0..128).fold(Txn::new(), |txn, _| txn.then(Action::Read(Keys::prefix(LARGE))));
                client
                    .txn((0..DEEPEST).fold(lists, |txn, _| Txn { then: vec![Step::Txn(txn)], ..Txn::new() }))
                    .await?;
            }
            Greed::GatewayWatches if number > 0 => Box::pin(gateway.watch()).await?,
            Greed::GatewayPuts | Greed::GatewayWatches => Box::pin(gateway.put()).await?,
            Greed::GatewayAnswers => Box::pin(gateway.list()).await?,
            Greed::GatewayTransactions => Box::pin(gateway.txn()).await?,
        }
        Ok(())
    }
}
