//! The traits through which a server controls its gateway, which serves etcd's clients. The gateway
//! crate implements them, so this crate needn't know the gateway's settings or etcd's messages.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use futures::future::BoxFuture;
use synod_daemon::Probes;
use synod_operator::ScopedCluster;

use crate::member_list::{Entry, Registry};

/// The configuration of a gateway's client ports, before they are opened.
pub trait ClientPorts: Send + Sync {
    /// Called while a member starts in the directory `home`. `why` is the reason why the member
    /// can't serve yet. An implementation can answer health probes with that reason.
    fn on_starting<'a>(&'a self, _home: &'a Path, _why: &'static str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Opens the ports.
    fn open(&self, beside: Beside) -> BoxFuture<'_, Result<Box<dyn Gateway>>>;
}

/// The parts of a server that its embedded gateway needs.
#[derive(Debug)]
pub struct Beside {
    /// The cluster to which the server's data belongs.
    pub cluster: ScopedCluster,
    /// Access to the status and health of the server's roles.
    pub probes: Probes,
    /// The member list. Present only in etcd mode.
    pub registry: Option<Arc<Registry>>,
}

/// A gateway whose ports are open.
pub trait Gateway: Send + Sync {
    /// Accepts clients until the future is dropped.
    fn serve(&self) -> BoxFuture<'_, Infallible>;

    /// The member ID, name and URLs that the gateway reports to clients as its own.
    fn card(&self) -> Entry;

    /// The message that shows users where to connect their clients.
    fn invitation(&self) -> String;

    /// Whether the cluster has a leader, as far as the gateway knows.
    fn has_leader(&self) -> bool;

    /// Whether etcd's clients are told that this gateway's member is the leader.
    fn is_leader(&self) -> bool;

    /// Closes the ports, and finishes the requests that were already accepted.
    fn drain(self: Box<Self>) -> BoxFuture<'static, ()>;
}
