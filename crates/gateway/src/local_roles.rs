//! What a gateway reports about the roles that run in its own process. The server provides these
//! facts, so that the gateway depends on no role.

use std::fmt::Debug;
use std::time::Duration;

use futures::future::BoxFuture;
use synod_console::MetricsPage;
use synod_protocol::{NodeId, ProposerId};

/// Renders the gateway's own metrics.
pub type GatewayMetrics = Box<dyn Fn() -> BoxFuture<'static, MetricsPage> + Send + Sync>;

/// The health of a server's roles.
#[derive(Debug, Default)]
pub struct LocalHealth {
    /// Descriptions of the problems that make the member unreliable.
    pub defects: Vec<String>,
    /// Whether a disk is full, or the storage quota is reached.
    pub is_out_of_space: bool,
    /// Whether a role's data is corrupt.
    pub is_corrupt: bool,
}

/// The status of the roles beside a gateway.
pub trait LocalRoles: Debug + Send + Sync {
    /// The proposer that runs here, if any.
    fn proposer(&self) -> Option<ProposerId>;

    /// Asks the roles for their health.
    fn health(&self) -> BoxFuture<'_, LocalHealth>;

    /// Fails with the reasons why the roles aren't ready.
    fn readiness(&self) -> BoxFuture<'_, Result<(), String>>;

    /// The delay of slow disks, as `node` has measured it. `None` if that role doesn't answer.
    fn disk_delay(&self, node: NodeId) -> BoxFuture<'_, Option<Duration>>;

    /// Adds the gateway's metrics to the process's page.
    fn include_gateway(&self, metrics: GatewayMetrics);

    /// The process's whole page of metrics.
    fn metrics(&self) -> BoxFuture<'_, String>;
}
