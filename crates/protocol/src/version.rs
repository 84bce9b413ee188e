//! The cluster version, which determines how commands behave and which formats a cluster uses.
//!
//! It works like Kafka's `metadata.version` and CockroachDB's cluster version: it never decreases,
//! and a new release doesn't raise it until the operator asks. An upgrade has two steps:
//!
//! 1. **Fence.** The operator sends the new version to an acceptor. Every process that learns the
//!    version passes it on to its peers, before any other message. It also writes the version to
//!    its data directory, and refuses peers that are too old for it
//!    ([`ClusterVersion::min_protocol`]).
//! 2. **Apply.** The leader writes the version into the header of each batch of commands. From the
//!    first such slot on, the version is part of the replicated state.
//!
//! The fence ensures that a slot never reaches a process that doesn't support the slot's version.
//! Such a process would apply the slot differently, and its state would diverge.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// A cluster version, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// The version of a batch without a header.
    pub const V1: ClusterVersion = ClusterVersion(1);
    /// The highest version to which an existing cluster advances automatically. Higher versions
    /// need `synod admin upgrade`.
    pub const V2: ClusterVersion = ClusterVersion(2);
    /// The first version at which the cluster version is part of the replicated state.
    pub const V3: ClusterVersion = ClusterVersion(3);
    /// The version of release 0.1.2.
    pub const V4: ClusterVersion = ClusterVersion(4);
    /// The version of release 0.1.3.
    pub const V5: ClusterVersion = ClusterVersion(5);
    /// The version of release 0.1.4.
    pub const V6: ClusterVersion = ClusterVersion(6);
    /// The version of release 0.2.0.
    pub const V7: ClusterVersion = ClusterVersion(7);
    /// The newest version that this release supports. By default, a new cluster begins with it.
    pub const NEWEST: ClusterVersion = ClusterVersion::V7;

    /// The version with this number, which may be newer than [`ClusterVersion::NEWEST`].
    pub fn new(number: u32) -> Option<ClusterVersion> {
        (number > 0).then_some(ClusterVersion(number))
    }

    /// The version's number.
    pub fn number(self) -> u32 {
        self.0
    }

    /// The oldest version of the wire protocol that `peer` may speak in a cluster of this version.
    /// Clients apply no commands, so every supported client may connect.
    pub fn min_protocol(self, peer: NodeId) -> u32 {
        match (self.0, peer) {
            (_, NodeId::Client(_)) | (..=6, _) => 19,
            (7.., _) => 20,
        }
    }

    /// The features that this version adds to the previous version, as text for operators.
    pub fn adds(self) -> &'static [&'static str] {
        match self.0 {
            2 => &[
                "storage quota",
                "per-user quotas",
                "lease ownership",
                "large transactions",
                "restoring leases",
            ],
            3 => &["replicated cluster version", "enabling authentication invalidates old tokens"],
            4 => &[
                "replicated compaction revision",
                "lineage of restores and recoveries",
                "roles that share an address",
                "etcd's member commands",
            ],
            5 => &[
                "keeping a lease that has other users' keys",
                "an authenticated peer port in etcd mode",
                "etcd-compatible password hashes in every snapshot",
            ],
            6 => &["session ids that a reverted cluster doesn't repeat", "raising the value size limit"],
            7 => &[
                "refusal of release 0.1.6",
                "a removed user's certificates stay invalid",
                "only root compacts, also through older clients",
            ],
            _ => &[],
        }
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A [`ClusterVersion`] as batch headers encode it: its number minus one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BatchVersion(pub u32);

impl BatchVersion {
    /// Cluster version 1, which every batch without a header has.
    pub const V1: BatchVersion = BatchVersion(0);
    /// Cluster version 2:
    ///
    /// * Users have quotas of sessions and leases, and leases have owners.
    /// * The total size of all keys and values can be limited by a storage quota.
    /// * Leases can be restored.
    /// * A transaction may have more conditions and steps, and delete any number of keys.
    /// * Deleting a range or a lease adds at most the first 512 deleted keys to the state hash.
    pub const V2: BatchVersion = BatchVersion(1);
    /// Cluster version 3:
    ///
    /// * The cluster version is part of the replicated state.
    /// * There are [administrative commands](crate::command::AdminCommand).
    /// * Enabling authentication again, or restoring users, invalidates all tokens.
    /// * The state records the time of its last slot, and that a restore has finished.
    pub const V3: BatchVersion = BatchVersion(2);
    /// Cluster version 4:
    ///
    /// * Acceptors, proposers and learners of release 0.1.1 are refused.
    /// * The state records the revision of the latest compaction.
    /// * The state records its [`Lineage`](crate::Lineage). A cluster that is formed for a restore
    ///   or recovery refuses ordinary writes from its first slot on. A loading cluster refuses
    ///   changes to leases or users.
    pub const V4: BatchVersion = BatchVersion(3);
    /// Cluster version 5:
    ///
    /// * Acceptors, proposers and learners of release 0.1.2 are refused.
    /// * A put that keeps its key's lease needs no permission for the lease's other keys.
    /// * The state also has a bcrypt hash of each password that a gateway has seen.
    pub const V5: BatchVersion = BatchVersion(4);
    /// Cluster version 6:
    ///
    /// * Acceptors, proposers and learners of release 0.1.3 are refused.
    /// * A session's id depends on the time of the batch that opens it.
    /// * The limit on the size of a value can be raised.
    pub const V6: BatchVersion = BatchVersion(5);
    /// Cluster version 7:
    ///
    /// * Acceptors, proposers and learners of releases up to 0.1.6 are refused.
    /// * Removing a user [retires](crate::rights::RetiredNames) its name.
    /// * A compaction requires the role `root`.
    pub const V7: BatchVersion = BatchVersion(6);
    /// The newest cluster version that this release supports.
    pub const NEWEST: BatchVersion = BatchVersion::V7;
}

impl From<BatchVersion> for ClusterVersion {
    #[inline]
    fn from(encoded: BatchVersion) -> ClusterVersion {
        ClusterVersion(encoded.0.saturating_add(1))
    }
}

impl From<ClusterVersion> for BatchVersion {
    #[inline]
    fn from(version: ClusterVersion) -> BatchVersion {
        BatchVersion(version.0.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{AcceptorId, ClientId, LearnerId, ProposerId};
    use crate::wire::SUPPORTED_VERSIONS;

    #[test]
    fn s7_a_version_admits_the_daemons_of_its_first_release_and_no_older_ones() {
        let daemons: [NodeId; 3] = [AcceptorId(1).into(), ProposerId(1).into(), LearnerId(1).into()];
        let first_protocols = [(ClusterVersion::V6, 19), (ClusterVersion::V7, 20)];
        for (version, protocol) in first_protocols {
            assert_eq!(daemons.map(|daemon| version.min_protocol(daemon)), [protocol; 3], "{version}");
            assert_eq!(version.min_protocol(ClientId(1).into()), SUPPORTED_VERSIONS.oldest);
            assert!(!version.adds().is_empty(), "`synod status` would offer no upgrade to {version}");
        }
        assert_eq!(first_protocols.last(), Some(&(ClusterVersion::NEWEST, SUPPORTED_VERSIONS.newest)));
        assert_eq!(ClusterVersion::from(BatchVersion::NEWEST), ClusterVersion::NEWEST);
    }
}
