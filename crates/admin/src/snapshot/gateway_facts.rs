//! The extra bucket that a Synod gateway writes into an etcd snapshot. It holds the data that
//! etcd's own buckets lack, so that the snapshot is a complete Synod backup.
//!
//! etcd ignores the bucket, but copies it unchanged into the snapshots that it saves later. So the
//! data is outdated once etcd has run on the file. The users and roles are an exception: they stay
//! valid until etcd changes a user or role.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synod_protocol::rights::Rights;
use synod_protocol::{ClusterId, LeaseId, Revision, Slot};

/// The value of the bucket's main entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayFacts {
    /// The revision of the keys.
    pub revision: Revision,
    /// The slot at which the state was read. In snapshots that release 0.1.3 wrote, the leases and
    /// users may be from a slightly later slot.
    pub slot: Slot,
    /// The ID of the cluster that the snapshot was taken from.
    pub cluster: Option<ClusterId>,
    /// The cluster's [lineage](synod_protocol::Lineage). It is stored encoded, because its format
    /// may grow.
    pub lineage: Option<Vec<u8>>,
    /// Whether the state was read without a quorum.
    pub is_stale: bool,
    /// The storage quota in bytes.
    pub quota_bytes: Option<u64>,
    /// The exact time to live in milliseconds, for each lease that etcd's whole seconds can't
    /// represent.
    pub odd_ttls: BTreeMap<LeaseId, u64>,
    /// Users and roles with Synod's own password hashes, but without the key that signs tokens.
    pub rights: Rights,
}

impl GatewayFacts {
    /// The name of the bucket.
    pub const BUCKET: &str = "synod";
    /// The key of the main entry. It includes the version of the entry's format.
    pub const KEY: &str = "facts 1";
    /// The key of a second entry, for a cluster that has raised its limit on the size of a value.
    /// The entry holds that limit in bytes, as a big-endian number. It stays valid after etcd has
    /// run on the file, because the large values may still be there.
    pub const RAISED_LIMIT_KEY: &str = "raised value_bytes";
    /// The key of the entry that lists the [retired names](Rights::retired), if there are any. It
    /// also stays valid after etcd has run on the file.
    pub const RETIRED_NAMES_KEY: &str = "retired names";
}
