//! Aliases for public items that were renamed after release 0.1.0 (commit 15f95a26), so that
//! programs that use the old names still compile. The rest of this crate doesn't use them.

use std::convert::Infallible;
use std::io;

use prost::Message;
use synod_protocol::Cluster;

use crate::etcd_client::{EtcdClient, WatchStream};
use crate::server::{ListenConfig, Server};
pub use crate::server::{ListenConfig as Port, Server as Door, ready_message as ready};
use crate::settings::Settings;

/// An older name for [`etcd_client`](crate::etcd_client).
pub mod etcd {
    pub use crate::etcd_client::{ConnectOptions as Access, EtcdClient as Etcd, WatchStream as Changes};
}

impl Server {
    /// An older name for [`Server::bind`].
    #[inline]
    pub async fn open(cluster: &Cluster, address: &str) -> io::Result<Server> {
        Server::bind(cluster, address).await
    }

    /// An older name for [`Server::bind_with`].
    #[inline]
    pub async fn open_with(
        cluster: &Cluster,
        ports: Vec<ListenConfig>,
        settings: Settings,
    ) -> io::Result<Server> {
        Server::bind_with(cluster, ports, settings).await
    }

    /// An older name for [`Server::serve`].
    #[inline]
    pub async fn take(&self) -> Infallible {
        self.serve().await
    }
}

impl EtcdClient {
    /// An older name for [`EtcdClient::unary`].
    #[inline]
    pub async fn ask<Q, A>(&self, path: &'static str, message: Q) -> anyhow::Result<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.unary(path, message).await
    }
}

impl WatchStream {
    /// An older name for [`WatchStream::request_progress`].
    #[inline]
    pub fn ask_progress(&self) {
        self.request_progress();
    }
}
