//! An acceptor's configuration.

use synod_protocol::AcceptorId;
use synod_protocol::cluster::{Cluster, Limits};

/// The settings with which an acceptor starts. They don't affect how its stored votes are
/// interpreted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// This acceptor's id.
    pub id: AcceptorId,
    /// The cluster's limits, which are fixed at formation.
    pub limits: Limits,
    /// The leader of the promised ballot counts as silent after this many milliseconds without a
    /// message.
    pub election_timeout_ms: u64,
    /// A chunk of a `Promise` or `Fetched` reply ends once its values reach this many bytes.
    pub chunk_bytes: u64,
    /// Bytes of values that stay cached in memory after they have been written to disk.
    pub cache_bytes: u64,
}

impl Config {
    /// Extracts the configuration of acceptor `id` from a cluster file.
    pub fn new(id: AcceptorId, cluster: &Cluster) -> Config {
        Config {
            id,
            limits: cluster.limits,
            election_timeout_ms: cluster.tuning.election_timeout_ms,
            chunk_bytes: cluster.tuning.chunk_bytes,
            cache_bytes: cluster.tuning.acceptor_cache_bytes,
        }
    }
}
