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
    #[error("the call's sequence is outside its session's window")]
    OutsideWindow,
    /// A read or an ordinary write while the cluster is [loading](crate::Stage).
    #[error(
        "a backup is being restored into this cluster: it serves no reads and takes no writes until that has ended; if it was broken \
         off, run the same `synod restore`, `synod admin recover` or import again; `synod status` shows how far it is"
    )]
    Restoring,
    /// A restore into a cluster that has applied writes, or has been restored.
    #[error(
        "this cluster has taken writes or was restored already (revision {revision}): a backup can be restored only into a \
         new, empty cluster"
    )]
    NotEmpty {
        /// The cluster's revision.
        revision: Revision,
    },
    /// A restored record or the end of a restore has impossible revisions.
    #[error("the backup has impossible revisions: it is damaged, or not from a Synod cluster")]
    BadRevision,
    /// Another backup is being restored.
    #[error(
        "another backup (checksum {backup:016x}) is being restored into this cluster: finish that with the `synod restore` or `synod admin \
         recover` that began it, with the same files and flags; or restore this file into another new cluster"
    )]
    OtherBackup {
        /// The checksum of the backup that is being restored.
        backup: u64,
    },
    /// A malformed transaction: its lists are inconsistent, or it exceeds a limit.
    #[error(
        "this can't be one transaction: it has more than {} conditions or steps, or is nested too deeply; until all learners are updated, it may have {} in a list, and {} in all",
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
    #[error("there is no such lease: it has ended, or never was")]
    NoLease,
    /// The lease was granted already.
    #[error("there is such a lease already: draw another number")]
    LeaseExists,
    /// The cluster has too many leases.
    #[error("the cluster, or this user, has {limit} leases already: end some, or attach more keys to each")]
    TooManyLeases {
        /// The limit, in leases.
        limit: u64,
    },
    /// The lease has too many keys.
    #[error("the lease has {limit} keys already: attach more keys to another")]
    LeaseFull {
        /// The limit, in keys.
        limit: u64,
    },
    /// There is no such revision yet.
    #[error("the cluster is only at revision {revision}")]
    Future {
        /// The cluster's revision.
        revision: Revision,
    },
    /// The user lacks the permission.
    #[error("this user may not do that; `synod user list` shows what a user may do")]
    Denied,
    /// Clients of gateways must log in.
    #[error("log in first: this cluster requires a user and a password")]
    NotLoggedIn,
    /// The login has expired: the password was changed since, or the user was removed.
    #[error("log in again: the password was changed, or the user removed")]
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
        0 => return "the cluster is full: delete keys, or raise `synod admin limit --total-bytes`".into(),
        1..MAX_VALUE_BYTES => "`synod admin limit --value-bytes` raises that, up to 4 MiB",
        MAX_VALUE_BYTES.. => "no limit is above 4 MiB, so split it",
    };
    format!(
        "the value, or the whole transaction, is longer than this cluster's limit of {limit} bytes: {remedy}"
    )
}

fn too_many(limit: u64) -> String {
    match limit {
        0 => "this user's watches and answers would take too much memory: end watches, ask for less, or raise `held_bytes`".into(),
        _ => format!(
            "a transaction may read {limit} keys at most, and until all learners are updated remove as many: do it in parts"
        ),
    }
}
