//! The etcd version that the gateway reports to clients.

/// The etcd version that the gateway reports. Clients of this version find all that they need.
pub const VERSION: &str = "3.6.5";
/// The cluster and storage version that the gateway reports.
pub(crate) const CLUSTER_VERSION: &str = "3.6.0";
