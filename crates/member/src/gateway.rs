//! What a member needs of the ports for its clients. Their settings and etcd's messages are the
//! gateway's.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use futures::future::BoxFuture;
use synod_daemon::Probes;
use synod_operator::ScopedCluster;

use crate::member_list::{Entry, Registry};

/// The ports for clients, before they are open.
pub trait ClientPorts: Send + Sync {
    /// The member works in the directory `home`, and can't serve yet, for the reason `why`.
    fn on_starting<'a>(&'a self, _home: &'a Path, _why: &'static str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Opens them.
    fn open(&self, beside: Beside) -> BoxFuture<'_, Result<Box<dyn Gateway>>>;
}

/// What a gateway knows of the server in which it runs.
#[derive(Debug)]
pub struct Beside {
    /// The cluster of the server's data.
    pub cluster: ScopedCluster,
    /// The server's roles.
    pub probes: Probes,
    /// The member list, with etcd's flags.
    pub registry: Option<Arc<Registry>>,
}

/// The open ports.
pub trait Gateway: Send + Sync {
    /// Accepts clients until the future is dropped.
    fn serve(&self) -> BoxFuture<'_, Infallible>;

    /// The id, name and URLs under which clients know it.
    fn card(&self) -> Entry;

    /// The line that tells where clients connect.
    fn invitation(&self) -> String;

    /// Whether it takes the cluster to have a leader.
    fn has_leader(&self) -> bool;

    /// Whether clients see it as the leader.
    fn is_leader(&self) -> bool;

    /// Closes the ports, and answers the calls that it has taken.
    fn drain(self: Box<Self>) -> BoxFuture<'static, ()>;
}
