//! Tells a server's gateway the status of the roles beside it.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use synod_daemon::Probes;
use synod_gateway::local_roles::{GatewayMetrics, LocalHealth, LocalRoles};
use synod_protocol::{NodeId, ProposerId, TroubleKind};

#[derive(Debug)]
pub(super) struct ProbedRoles(pub(super) Probes);

impl LocalRoles for ProbedRoles {
    fn proposer(&self) -> Option<ProposerId> {
        self.0.proposer()
    }

    fn health(&self) -> BoxFuture<'_, LocalHealth> {
        Box::pin(self.0.condition().map(|condition| LocalHealth {
            defects: condition.defects(),
            is_out_of_space: condition.has(TroubleKind::NoSpace),
            is_corrupt: condition.has(TroubleKind::Corrupt),
        }))
    }

    fn readiness(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.0.readiness())
    }

    fn disk_delay(&self, node: NodeId) -> BoxFuture<'_, Option<Duration>> {
        Box::pin(self.0.report_of(node).map(|report| Some(report?.disk_delay)))
    }

    fn include_gateway(&self, metrics: GatewayMetrics) {
        self.0.include_gateway(metrics);
    }

    fn metrics(&self) -> BoxFuture<'_, String> {
        Box::pin(self.0.metrics().map(|page| page.expect("a server reports the roles that don't answer")))
    }
}
