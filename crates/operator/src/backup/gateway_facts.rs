//! What a gateway's snapshot has beyond etcd's buckets, so that it is a whole backup.
//!
//! etcd ignores the bucket, but keeps it, also in its own later snapshots. So the facts count only
//! until etcd has run on the file. Users and roles count until it has changed one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synod_protocol::rights::Rights;
use synod_protocol::{ClusterId, LeaseId, Revision, Slot};

/// The value of one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayFacts {
    /// The revision of the keys.
    pub revision: Revision,
    /// The slot of the state. Release 0.1.3 has read leases and users a moment later.
    pub slot: Slot,
    /// The cluster.
    pub cluster: Option<ClusterId>,
    /// Its encoded [lineage](synod_protocol::Lineage), which may grow.
    pub lineage: Option<Vec<u8>>,
    /// Whether they were read without a quorum.
    pub is_stale: bool,
    /// The size quota.
    pub quota_bytes: Option<u64>,
    /// The times to live that are no whole seconds, in milliseconds.
    pub odd_ttls: BTreeMap<LeaseId, u64>,
    /// Users and roles with Synod's own hashes, but without the seal.
    pub rights: Rights,
}

impl GatewayFacts {
    /// The name of the bucket.
    pub const BUCKET: &str = "synod";
    /// The key of the entry, which names its format.
    pub const KEY: &str = "facts 1";
    /// The key of a second entry: the bytes to which the limit of a value was raised, big-endian.
    /// It counts even after etcd has run on the file, since the large values may still be there.
    pub const RAISED_LIMIT_KEY: &str = "raised value_bytes";
}
