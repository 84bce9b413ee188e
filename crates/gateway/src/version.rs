//! The etcd version that the gateway reports to clients.

/// The etcd version that the gateway reports. The gateway implements the features that clients
/// expect from this version.
pub const VERSION: &str = "3.6.5";
/// etcd's cluster version and storage version, as the gateway reports them. This is unrelated to
/// Synod's own cluster version.
pub(crate) const CLUSTER_VERSION: &str = "3.6.0";
