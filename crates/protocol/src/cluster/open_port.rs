//! The open port: without TLS, the members' own ports admit every client as the operator. Enabling
//! authentication then protects only the gateways, so it needs the operator's explicit consent.

use std::ffi::OsStr;

use super::{Cluster, Protection};
use crate::advice::LIKE_ETCD;

/// A refusal to enable authentication in a cluster that [has an open port](OpenPort::exists_in).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "authentication was not enabled: the cluster has no TLS, so anybody who can reach a member's own port \
     could still read and change all keys, and disable authentication"
)]
pub struct OpenPort;

impl OpenPort {
    /// The environment variable whose value `1` allows authentication despite an open port.
    pub const VARIABLE: &str = "SYNOD_ALLOW_OPEN_PORT";

    /// Whether the members' own ports give full access without credentials, even while
    /// authentication is enabled. In etcd mode they don't, because the peer port has a gate.
    pub fn exists_in(cluster: &Cluster) -> bool {
        !matches!(cluster.protection, Protection::Tls(_)) && cluster.name != LIKE_ETCD
    }

    /// Checks whether authentication may be enabled. `variable` is the value of
    /// [`OpenPort::VARIABLE`].
    pub fn check(cluster: &Cluster, variable: Option<&OsStr>) -> Result<(), OpenPort> {
        if OpenPort::exists_in(cluster) && variable.is_none_or(|value| value != "1") {
            return Err(OpenPort);
        }
        Ok(())
    }
}
