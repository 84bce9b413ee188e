//! The systems under test, and the common interface through which a load sends them requests.

pub(crate) mod etcd;
pub(crate) mod synod;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use synod_client::txn::{Action, Comparison, Predicate, Txn};
use synod_client::{Client, KeyRange};

use etcd::Connection;

/// The maximum number of keys that one list request returns.
const LIST_LIMIT: u64 = 100;

/// One connection or session with a measured system.
#[derive(Clone, Debug)]
pub(crate) enum Service {
    /// A session with a Synod cluster.
    Synod(Client),
    /// A connection that uses etcd's API, to etcd or to a Synod gateway.
    Etcd(Connection),
}

impl Service {
    pub(crate) async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        match self {
            Service::Synod(client) => client.put(key, value).await.map(|_| ()).map_err(Into::into),
            Service::Etcd(connection) => connection.put(key, value).await,
        }
    }

    /// A compare-and-swap: a transaction that overwrites `key` if it exists.
    pub(crate) async fn swap(&self, key: Bytes, value: Bytes) -> Result<()> {
        let Service::Synod(client) = self else {
            bail!("--case swaps works only with Synod's native client")
        };
        let exists = Predicate::Version(Comparison::Greater, 0);
        let txn = Txn::new().when(KeyRange::one(key.clone()), exists).then(Action::put(key, value));
        ensure!(client.txn(txn).await?.value.held, "a key that the benchmark wrote is missing");
        Ok(())
    }

    pub(crate) async fn list(&self, first: Bytes) -> Result<()> {
        let Service::Synod(client) = self else {
            bail!("--case lists works only with Synod's native client")
        };
        let mut list = client.list(KeyRange { first, end: None }).limit(LIST_LIMIT);
        while list.next().await?.is_some() {}
        Ok(())
    }

    pub(crate) async fn get(&self, key: Bytes) -> Result<Option<Bytes>> {
        match self {
            Service::Synod(client) => Ok(client.get(key).await?.value),
            Service::Etcd(connection) => connection.get(key).await,
        }
    }
}
