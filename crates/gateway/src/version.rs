//! The etcd version that the gateway reports to clients.

/// The etcd version that the gateway reports. The gateway provides what clients of this version
/// need.
pub const VERSION: &str = "3.6.5";
/// The cluster and storage version that the gateway reports.
pub(crate) const CLUSTER_VERSION: &str = "3.6.0";
