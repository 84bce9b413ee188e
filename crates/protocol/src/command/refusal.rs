//! Why a call is refused.
//!
//! Clients of earlier releases know only these variants. So a new reason is a named constant: an
//! existing variant with a limit that can't otherwise occur.

use serde::{Deserialize, Serialize};

use crate::ids::Revision;
use crate::limits::MAX_VALUE_BYTES;
use crate::rights::RightsError;

/// Why a call was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The key is longer than the cluster allows.
    #[error("the key is longer than this cluster's limit of {limit} bytes")]
    KeyTooLong {
        /// Bytes allowed.
        limit: u64,
    },
    /// The value is longer than the cluster allows.
    #[error("{}", too_long(*.limit))]
    ValueTooLong {
        /// Bytes allowed.
        limit: u64,
    },
    /// The session has expired or was closed.
    #[error("the session has expired or was closed")]
    NoSession,
    /// The sequence is below the lowest unacknowledged one, or too far above it.
    #[error(
        "the request's sequence number was already acknowledged, or is too far ahead of the session's oldest unacknowledged request"
    )]
    OutsideWindow,
    /// A read or an ordinary write while the cluster is [loading](crate::Stage).
    #[error(
        "a backup is being restored into this cluster, which serves no reads or writes until the restore \
         has finished (if it was interrupted, run the same `synod restore`, `synod admin recover` or \
         import again)"
    )]
    Restoring,
    /// A restore into a cluster that has applied writes, or has been restored.
    #[error(
        "this cluster has already been written to or restored (it is at revision {revision}), and a \
         backup can be restored only into a new, empty cluster"
    )]
    NotEmpty {
        /// The cluster's revision.
        revision: Revision,
    },
    /// A restored record or the end of a restore has impossible revisions.
    #[error("the backup contains invalid revisions, so it is corrupt or not from a Synod cluster")]
    BadRevision,
    /// Another backup is being restored.
    #[error(
        "another backup (checksum {backup:016x}) is being restored into this cluster (to finish that \
         restore, repeat its `synod restore` or `synod admin recover` command with the same files and \
         flags, or else restore this file into another new cluster)"
    )]
    OtherBackup {
        /// The checksum of the backup that is being restored.
        backup: u64,
    },
    /// A malformed transaction: its lists are inconsistent, or it exceeds a limit.
    #[error(
        "the transaction has more than {} conditions or operations, or is nested too deeply (until all \
         learners are upgraded, the limits are {} per list and {} in total)",
        crate::txn::MAX_TXN_OPS,
        crate::txn::MAX_LIST_LEN_V1,
        crate::txn::MAX_TXN_OPS_V1
    )]
    Unsound,
    /// A transaction that changes a key twice.
    #[error("a transaction may change a key only once")]
    DuplicateKey,
    /// A transaction that scans or deletes more keys than allowed.
    #[error("{}", too_many(*.limit))]
    TooManyKeys {
        /// The limit, in keys.
        limit: u64,
    },
    /// There is no such lease.
    #[error("there is no such lease: it has expired, was revoked, or was never granted")]
    NoLease,
    /// The lease was granted already.
    #[error("a lease with this ID already exists")]
    LeaseExists,
    /// The cluster has too many leases.
    #[error(
        "the cluster or this user has reached the limit of {limit} leases (revoke some, or attach more keys \
         to each lease)"
    )]
    TooManyLeases {
        /// The limit, in leases.
        limit: u64,
    },
    /// The lease has too many keys.
    #[error("the lease has reached the limit of {limit} keys (attach further keys to another lease)")]
    LeaseFull {
        /// The limit, in keys.
        limit: u64,
    },
    /// There is no such revision yet.
    #[error("the requested revision is in the future: the cluster is only at revision {revision}")]
    Future {
        /// The cluster's revision.
        revision: Revision,
    },
    /// The user lacks the permission.
    #[error("permission denied for this user (an administrator can list permissions with `synod user list`)")]
    Denied,
    /// Clients of gateways must log in.
    #[error("authentication is required: this cluster needs a user name and a password")]
    NotLoggedIn,
    /// The login has expired: the password was changed since, or the user was removed.
    #[error(
        "the login is no longer valid, because the password was changed or the user was removed (log in again)"
    )]
    LoginOver,
    /// The change of users or roles is invalid.
    #[error(transparent)]
    Unfit(#[from] RightsError),
}

impl Refusal {
    /// The keys and values would take more bytes than `synod admin limit` allows.
    pub const FULL: Refusal = Refusal::ValueTooLong { limit: 0 };
    /// This user's watches and unread replies have used up their memory quota.
    pub const MEMORY_QUOTA_EXCEEDED: Refusal = Refusal::TooManyKeys { limit: 0 };

    /// Whether the refusal is cached as the call's reply, so that every retry of the call is
    /// refused. Otherwise a retry may still take effect.
    pub fn is_cached(self) -> bool {
        !matches!(self, Refusal::NoSession | Refusal::OutsideWindow)
    }
}

fn too_long(limit: u64) -> String {
    let remedy = match limit {
        0 => return "the cluster is full: it has reached its storage quota (delete keys, or raise the quota with \
            `synod admin limit --total-bytes`)".into(),
        1..MAX_VALUE_BYTES => "`synod admin limit --value-bytes` raises the limit, up to 4 MiB",
        MAX_VALUE_BYTES.. => "the limit can't be raised above 4 MiB, so split the data",
    };
    format!(
        "the value, or the whole transaction, is longer than this cluster's limit of {limit} bytes \
         ({remedy})"
    )
}

fn too_many(limit: u64) -> String {
    match limit {
        0 => {
            "this user's watches and responses would exceed the user's memory quota, or the server's memory \
             (cancel watches, request less data, or raise `held_bytes` or the memory limit)"
                .into()
        }
        _ => format!(
            "a transaction may read at most {limit} keys, and the same limit applies to deletions until \
             all learners are upgraded (split the transaction)"
        ),
    }
}
