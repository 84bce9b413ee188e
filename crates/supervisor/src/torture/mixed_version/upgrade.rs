//! The step of the mixed-version torture test that upgrades the cluster under load. Like an
//! operator, it does a rolling restart, and then runs `synod admin upgrade`.

use std::fmt;

use anyhow::{Result, ensure};
use futures::future::{FutureExt, LocalBoxFuture};
use synod_protocol::NodeId;

use crate::fault::Fault;
use crate::network::Network;
use crate::torture::releases::{Release, Releases};

/// Restarts every process with this release, and raises the cluster version.
pub(super) struct Upgrade {
    releases: Releases,
    network: Network,
    order: Vec<NodeId>,
}

impl Upgrade {
    pub(super) fn new(releases: &Releases, network: &Network, order: Vec<NodeId>) -> Upgrade {
        Upgrade { releases: releases.clone(), network: network.clone(), order }
    }

    async fn run(&self) -> Result<()> {
        // Leave exactly one process on the earlier release.
        let (last, others) = self.order.split_last().expect("a cluster has processes");
        self.releases.rolling_restart(&[*last], Release::Earlier).await;
        self.releases.rolling_restart(others, Release::This).await;

        // That process must block the upgrade, unless both releases support the same cluster
        // version.
        let (is_upgraded, stderr) = self.admin_upgrade().await?;
        if self.releases.share_version() {
            ensure!(is_upgraded, "`synod admin upgrade` failed although {last} supports it: {stderr}");
        } else {
            ensure!(!is_upgraded, "`synod admin upgrade` succeeded while {last} ran the earlier release");
        }

        // With all processes on this release, the command must succeed. Running it a second time
        // must succeed too.
        self.releases.rolling_restart(&[*last], Release::This).await;
        for time in ["first", "second"] {
            let (is_upgraded, stderr) = self.admin_upgrade().await?;
            ensure!(
                is_upgraded,
                "with all processes on this release, the {time} `synod admin upgrade` failed: {stderr}"
            );
        }
        Ok(())
    }

    /// Runs `synod admin upgrade`. Returns whether it succeeded, and its standard error.
    ///
    /// The test simulates partitions in proxies, and normally blocks the addresses in the roster,
    /// so that no process can use them to bypass its proxies. The command connects to those
    /// addresses, so they are unblocked while it runs.
    async fn admin_upgrade(&self) -> Result<(bool, String)> {
        self.network.set_admin_links_open(true);
        let ended = self.releases.admin(Release::This, "upgrade").await;
        self.network.set_admin_links_open(false);
        ended
    }
}

impl fmt::Display for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "all processes restart with this release one at a time, and `synod admin upgrade` runs")
    }
}

impl Fault for Upgrade {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            if let Err(error) = self.run().await {
                self.releases.report(format!("{error:#}"));
            }
        }
        .boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {}.boxed_local()
    }
}
