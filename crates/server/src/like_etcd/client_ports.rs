//! The ports on which a member in etcd mode serves its clients. Those for health checks open first,
//! and report why the member can't serve yet.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use synod_gateway::member_list::Registry;
use synod_gateway::{Server as Gateway, StartingProbes};
use synod_link::check_gateway_credentials;
use synod_protocol::Cluster;
use tokio::sync::Mutex;

use super::certificates::{self, CLIENT_TLS_DIR};
use super::config::MemberConfig;
use super::ports;
use crate::composition::Composition;

#[derive(Default)]
pub(crate) struct ClientPorts {
    /// The directory of the certificates, and what answers at the metrics URLs until all are open.
    starting: Mutex<(PathBuf, StartingProbes)>,
}

impl ClientPorts {
    /// Called while a member starts in the directory `home`. Answers health checks with `why`, the
    /// reason why the member can't serve yet.
    pub(super) async fn on_starting(
        &self,
        config: &MemberConfig,
        home: &Path,
        why: &'static str,
    ) -> Result<()> {
        let (keys, probes) = &mut *self.starting.lock().await;
        *keys = home.join(CLIENT_TLS_DIR);
        let ports = ports::ports(&config.flags, &Cluster::example((1, 1, 1), ""), keys)?;
        if let Some(port) = ports.iter().find(|port| port.cluster.gateway_tls.is_some()) {
            certificates::install_for_clients(&config.flags, keys)?;
            check_gateway_credentials(&port.cluster)
                .context("can't use the certificates for client connections")?;
        }
        probes.close().await;
        for port in ports.into_iter().filter(|port| port.only_health) {
            let context = format!("cannot listen for health checks on {}", port.address);
            probes.listen(port, why).await.context(context)?;
        }
        Ok(())
    }

    /// Opens all ports, for the gateway of `server`.
    pub(super) async fn open<'a>(
        &self,
        config: &MemberConfig,
        server: &'a Composition,
        registry: Arc<Registry>,
    ) -> Result<&'a Gateway> {
        let (keys, probes) = &mut *self.starting.lock().await;
        let ports = ports::ports(&config.flags, server.own_cluster(), keys)?;
        ports::warn_of_caps(&config.flags, server.own_cluster());
        probes.close().await;

        #[cfg(test)]
        OPENED.with_borrow(|opened| opened(server.own_cluster(), &registry));
        server.open_gateway(ports, &config.gateway, ports::tokens(&config.flags), Some(registry)).await
    }
}

#[cfg(test)]
thread_local! {
    /// Hands a member that is about to serve to a test.
    pub(crate) static OPENED: std::cell::RefCell<Box<OnOpened>> = std::cell::RefCell::new(Box::new(|_, _| {}));
}

#[cfg(test)]
type OnOpened = dyn Fn(&synod_admin::ScopedCluster, &Arc<Registry>);
