//! The startup checks of a server with a cluster file. The same checks run at the start, for
//! `--check-config`, and in a running server that is asked whether it could restart.

use std::sync::Arc;

use anyhow::Result;
use futures::FutureExt;
use synod_console::cluster::{ClusterFlags, check_listen};
use synod_daemon::{Checked, NextStart, StartupCheck};
use synod_link::CertificateFault;
use synod_protocol::cluster::Override;
use synod_protocol::{ClientId, Cluster};

use super::role_finder::{Directories, HostRoles, RoleFinder};
use super::selection::Selection;

/// If a gateway's address asks for a port without TLS, returns the address without its scheme.
#[must_use]
pub fn plaintext_address(gateway: &str) -> Option<&str> {
    gateway.strip_prefix("http://")
}

/// Checks the listen addresses and the certificates of a host's roles and gateway.
///
/// # Errors
/// If an address needs encryption that isn't configured, or if a certificate can't be loaded.
pub fn check_roles(cluster: &Cluster, found: &HostRoles) -> Result<()> {
    for role in &found.roles {
        check_listen(cluster, &role.listen)?;
        synod_link::certificate_expiry(cluster, role.node)?;
    }

    if let Some(address) = found.gateway.as_deref().and_then(plaintext_address) {
        check_listen(cluster, address)?;
        synod_link::certificate_expiry(cluster, ClientId(0).into())?;
    } else if let Some(address) = &found.gateway {
        if cluster.gateway_tls.is_none() {
            check_listen(cluster, address)?;
        }
        synod_link::check_gateway_credentials(cluster)?;
    }
    Ok(())
}

/// Fails if a certificate that the server is using couldn't be loaded again. [`check_roles`] passes
/// then, because it gets the copy in memory. But the server would start none of its roles.
fn check_loaded_certificates(cluster: &Cluster, found: &HostRoles) -> Result<(), String> {
    // A gateway with TLS reports on its own certificates.
    let gateway = found.gateway.as_deref().and_then(plaintext_address).map(|_| ClientId(0).into());
    for node in found.roles.iter().map(|role| role.node).chain(gateway) {
        match synod_link::peer_certificate_fault(cluster, node) {
            Some(CertificateFault::Unloadable(why)) => return Err(why),
            Some(expired @ CertificateFault::Expired(_)) => return Err(expired.to_string()),
            Some(CertificateFault::Refused(_) | CertificateFault::DeferredTrust) | None => {}
        }
    }
    Ok(())
}

/// The flags from which a server derives its configuration.
#[derive(Clone, Debug)]
pub struct ServerFlags {
    /// The cluster file, and the flags that change its protection.
    pub cluster: ClusterFlags,
    /// The settings from flags and environment variables.
    pub overrides: Vec<Override>,
    /// The roles to run.
    pub selection: Selection,
    /// The roles' data directories.
    pub directories: Directories,
}

impl ServerFlags {
    /// Lets the server's roles repeat the startup checks, until the result is dropped. Returns
    /// `None` if the cluster file isn't a regular file, because a pipe can't be read again.
    #[must_use]
    pub fn register_check(self) -> Option<Arc<StartupCheck>> {
        let is_file = self.cluster.cluster.as_ref()?.is_file();
        is_file.then(|| StartupCheck::register(move || self.clone().check().boxed()))
    }

    async fn check(self) -> Checked {
        let ServerFlags { cluster: flags, overrides, selection, directories } = self;
        let load = move || flags.load(&overrides).map_err(|error| error.to_string());
        let cluster = StartupCheck::read_files(load).await?;
        let finder = RoleFinder::new(cluster.clone(), selection, directories).await;

        StartupCheck::read_files(move || {
            let found = finder.select().map_err(|failure| failure.to_string());
            let gateway = found.as_ref().ok().and_then(|found| found.gateway.clone());
            let roles = found.and_then(|found| {
                check_roles(&cluster, &found).map_err(|error| error.to_string())?;
                check_loaded_certificates(&cluster, &found)?;
                Ok(found.roles.into_iter().map(|role| (role.node, role.listen)).collect())
            });
            Ok(Some(NextStart { cluster, roles, gateway }))
        })
        .await
    }
}
