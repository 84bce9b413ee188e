//! The operation of a call, and its outcome.
//!
//! The bytes of both enums are in stored logs and in the state hash. A new command is an
//! [`AdminCommand`](super::AdminCommand).

use std::num::NonZeroU64;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};

use super::{KeyMetadata, Refusal};
use crate::ids::{LeaseId, Revision};
use crate::limits::Limits;
use crate::version::BatchVersion;

/// The bytes with which an administrative command begins, inside [`Operation::Rights`].
pub(super) const ADMIN_PREFIX: [u8; 4] = [0xff; 4];

/// The operation of a call. `B` holds keys and values: `Bytes` in a client, which may send them
/// again; `&[u8]` in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(bound(serialize = "B: AsRef<[u8]>"))]
pub enum Operation<B> {
    /// Sets a key.
    Put {
        /// The key: any bytes.
        #[serde(serialize_with = "as_bytes")]
        key: B,
        /// The value: any bytes.
        #[serde(serialize_with = "as_bytes")]
        value: B,
    },
    /// Removes a key.
    Delete {
        /// The key.
        #[serde(serialize_with = "as_bytes")]
        key: B,
    },
    /// Only renews the session, as every call does.
    KeepAlive,
    /// Ends the session.
    Close,
    /// Sets a key with the revisions from a backup. The first one begins a restore. Refused if the
    /// cluster has ever applied another mutation.
    Restore {
        /// The key.
        #[serde(serialize_with = "as_bytes")]
        key: B,
        /// The value.
        #[serde(serialize_with = "as_bytes")]
        value: B,
        /// The record's revisions and version.
        stamp: KeyMetadata,
        /// The backup's checksum. A restore takes keys only from the backup with which it began.
        backup: u64,
    },
    /// Ends a restore. The next mutation takes the revision after `revision`.
    RestoreEnd {
        /// The backup's revision.
        revision: Revision,
        /// The backup's checksum.
        backup: u64,
    },
    /// A transaction: a [`FlatTxn`](crate::txn::FlatTxn), as [`crate::wire`] writes it.
    Txn {
        /// Its bytes.
        #[serde(serialize_with = "as_bytes")]
        body: B,
    },
    /// Grants a lease. It expires unless it is renewed within its time to live, and its keys are
    /// then deleted.
    Grant {
        /// The lease.
        lease: LeaseId,
        /// Its time to live, in milliseconds.
        ttl_ms: u64,
    },
    /// Ends a lease at once.
    Revoke {
        /// The lease.
        lease: LeaseId,
    },
    /// Renews many leases.
    Renew {
        /// Their ids, as [`encode_lease_ids`] writes them.
        #[serde(serialize_with = "as_bytes")]
        leases: B,
    },
    /// Compacts the MVCC history: drops the states of keys before a revision.
    Compact {
        /// The oldest revision that can still be read, and watched from.
        revision: Revision,
    },
    /// Changes users or roles.
    Rights {
        /// A [`RightsChange`](crate::rights::RightsChange), as [`crate::wire`] writes it.
        #[serde(serialize_with = "as_bytes")]
        change: B,
    },
    /// Grants a lease of a backup. Its time to live starts when the restore ends.
    RestoreLease {
        /// The lease.
        lease: LeaseId,
        /// Its time to live, in milliseconds.
        ttl_ms: u64,
        /// The backup's checksum.
        backup: u64,
    },
    /// Attaches a restored key to a restored lease.
    RestoreAttached {
        /// The key.
        #[serde(serialize_with = "as_bytes")]
        key: B,
        /// The lease.
        lease: LeaseId,
        /// The backup's checksum.
        backup: u64,
    },
    /// Sets the size quota for all keys and values, and counts one chunk of the existing keys. The
    /// outcome is [`Outcome::LIMIT_COUNTING`] until all are counted, then [`Outcome::LIMIT_SET`].
    Limit {
        /// The limit; 0 for none.
        total_bytes: u64,
    },
}

/// Encodes the ids for [`Operation::Renew`]: 8 bytes each, little-endian.
pub fn encode_lease_ids(leases: &[LeaseId]) -> Bytes {
    leases.iter().flat_map(|lease| lease.0.get().to_le_bytes()).collect()
}

/// Decodes the ids of [`Operation::Renew`].
pub fn decode_lease_ids(bytes: &[u8]) -> impl Iterator<Item = LeaseId> {
    let ids = bytes.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id));
    ids.filter_map(NonZeroU64::new).map(LeaseId)
}

/// Bytes by which a transaction may exceed the value limit, for its keys and conditions.
const TXN_OVERHEAD_BYTES: u64 = 64 << 10;

/// Serialises all bytes at once. Serde would write the same bytes one by one.
pub(super) fn as_bytes<B: AsRef<[u8]>, S: Serializer>(bytes: &B, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes.as_ref())
}

impl<B: AsRef<[u8]>> Operation<B> {
    /// The same operation with borrowed bytes.
    pub fn borrowed(&self) -> Operation<&[u8]> {
        match self {
            Operation::Put { key, value } => Operation::Put { key: key.as_ref(), value: value.as_ref() },
            Operation::Delete { key } => Operation::Delete { key: key.as_ref() },
            Operation::KeepAlive => Operation::KeepAlive,
            Operation::Close => Operation::Close,
            &Operation::Limit { total_bytes } => Operation::Limit { total_bytes },
            Operation::Restore { key, value, stamp, backup } => {
                let (key, value) = (key.as_ref(), value.as_ref());
                Operation::Restore { key, value, stamp: *stamp, backup: *backup }
            }
            Operation::RestoreEnd { revision, backup } => {
                Operation::RestoreEnd { revision: *revision, backup: *backup }
            }
            Operation::Txn { body } => Operation::Txn { body: body.as_ref() },
            Operation::Grant { lease, ttl_ms } => Operation::Grant { lease: *lease, ttl_ms: *ttl_ms },
            Operation::Revoke { lease } => Operation::Revoke { lease: *lease },
            Operation::Renew { leases } => Operation::Renew { leases: leases.as_ref() },
            Operation::Compact { revision } => Operation::Compact { revision: *revision },
            Operation::Rights { change } => Operation::Rights { change: change.as_ref() },
            &Operation::RestoreLease { lease, ttl_ms, backup } => {
                Operation::RestoreLease { lease, ttl_ms, backup }
            }
            Operation::RestoreAttached { key, lease, backup } => {
                Operation::RestoreAttached { key: key.as_ref(), lease: *lease, backup: *backup }
            }
        }
    }
}

impl<'a> Operation<&'a [u8]> {
    /// The operation's key and new value, if it has any. A transaction, a list of lease ids and a
    /// change of rights each count as a value.
    #[inline]
    pub fn key_and_value(self) -> Option<(&'a [u8], &'a [u8])> {
        match self {
            Operation::Put { key, value } | Operation::Restore { key, value, .. } => Some((key, value)),
            Operation::Delete { key } | Operation::RestoreAttached { key, .. } => Some((key, &[])),
            Operation::Txn { body } => Some((&[], body)),
            Operation::Renew { leases } => Some((&[], leases)),
            Operation::Rights { change } => Some((&[], change)),
            Operation::KeepAlive
            | Operation::Close
            | Operation::RestoreEnd { .. }
            | Operation::RestoreLease { .. }
            | Operation::Grant { .. }
            | Operation::Revoke { .. }
            | Operation::Limit { .. }
            | Operation::Compact { .. } => None,
        }
    }

    /// Whether this cluster version has the operation. Older versions skip it, like any unknown
    /// bytes.
    #[inline]
    pub fn is_supported_at(&self, version: BatchVersion) -> bool {
        version >= BatchVersion::V2
            || !matches!(
                self,
                Operation::RestoreLease { .. } | Operation::RestoreAttached { .. } | Operation::Limit { .. }
            )
    }

    /// Refuses keys and values over the limits. Clients check this before they send, and the state
    /// machine before it applies.
    #[inline]
    pub fn check(self, limits: &Limits) -> Result<(), Refusal> {
        if let Operation::Txn { body }
        | Operation::Renew { leases: body }
        | Operation::Rights { change: body } = self
        {
            let limit = limits.value_bytes + TXN_OVERHEAD_BYTES;
            return if body.len() as u64 > limit { Err(Refusal::ValueTooLong { limit }) } else { Ok(()) };
        }
        self.key_and_value().map_or(Ok(()), |(key, value)| check_lengths(limits, key, value))
    }

    /// Whether `outcome` is a possible success of this operation. False for refusals.
    #[inline]
    pub fn matches_outcome(self, outcome: Outcome) -> bool {
        match self {
            Operation::Put { .. } => matches!(outcome, Outcome::Put { .. }),
            Operation::Delete { .. } | Operation::Revoke { .. } => matches!(outcome, Outcome::Deleted { .. }),
            Operation::KeepAlive => outcome == Outcome::Renewed,
            Operation::Close => outcome == Outcome::Closed,
            Operation::Restore { .. }
            | Operation::RestoreEnd { .. }
            | Operation::RestoreLease { .. }
            | Operation::RestoreAttached { .. } => outcome == Outcome::Restored,
            Operation::Txn { .. } => matches!(outcome, Outcome::Txn { .. }),
            Operation::Grant { .. } => outcome == Outcome::Granted,
            Operation::Renew { .. } => matches!(outcome, Outcome::LeasesRenewed { .. }),
            Operation::Compact { .. } => outcome == Outcome::Compacted,
            Operation::Rights { change } => {
                outcome == Outcome::RightsChanged
                    || (outcome.as_number().is_some() && change.starts_with(&ADMIN_PREFIX))
            }
            Operation::Limit { .. } => matches!(outcome, Outcome::LIMIT_COUNTING | Outcome::LIMIT_SET),
        }
    }
}

/// Refuses a key or a value that is longer than the cluster allows.
#[inline]
pub fn check_lengths(limits: &Limits, key: &[u8], value: &[u8]) -> Result<(), Refusal> {
    if key.len() as u64 > limits.key_bytes {
        return Err(Refusal::KeyTooLong { limit: limits.key_bytes });
    }
    if value.len() as u64 > limits.value_bytes {
        return Err(Refusal::ValueTooLong { limit: limits.value_bytes });
    }
    Ok(())
}

/// The outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// The key is set.
    Put {
        /// The revision that set it.
        revision: Revision,
    },
    /// The key is gone, or the lease with its keys.
    Deleted {
        /// The revision that removed keys, if there were any.
        revision: Option<Revision>,
    },
    /// The session was renewed.
    Renewed,
    /// The session is closed.
    Closed,
    /// The call was refused and changed nothing.
    Refused(Refusal),
    /// The key was restored, or the restore has ended.
    Restored,
    /// A transaction was executed.
    Txn {
        /// Whether it succeeded, in etcd's sense: all its conditions were true.
        held: bool,
        /// The revision of its changes; absent if it made none.
        revision: Option<Revision>,
    },
    /// The lease is granted.
    Granted,
    /// All the leases are renewed, except those that have ended.
    LeasesRenewed {
        /// How many have ended.
        gone: u64,
    },
    /// The history before the revision is compacted.
    Compacted,
    /// Users or roles are changed.
    RightsChanged,
}

impl Outcome {
    /// [`Operation::Limit`] hasn't counted all keys yet, so the client must send it again.
    pub const LIMIT_COUNTING: Outcome = Outcome::Renewed;
    /// [`Operation::Limit`] has counted all keys.
    pub const LIMIT_SET: Outcome = Outcome::RightsChanged;

    /// Whether this outcome of an [`Operation::Limit`] asks the client to send it again.
    pub fn is_limit_counting(self) -> bool {
        self == Outcome::LIMIT_COUNTING
    }

    /// The revision of the write, if it has changed any keys.
    #[doc(hidden)]
    pub fn written_revision(self) -> Option<Revision> {
        match self {
            Outcome::Put { revision } => Some(revision),
            Outcome::Deleted { revision } | Outcome::Txn { revision, .. } => revision,
            _ => None,
        }
    }

    /// The outcome of an administrative command that has a number for its result.
    #[doc(hidden)]
    pub fn number(number: u64) -> Outcome {
        Outcome::LeasesRenewed { gone: number }
    }

    /// The inverse of [`Outcome::number`].
    #[doc(hidden)]
    pub fn as_number(self) -> Option<u64> {
        if let Outcome::LeasesRenewed { gone } = self { Some(gone) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_limit_reuses_two_released_outcomes() {
        assert!(Outcome::Renewed.is_limit_counting());
        assert!(!Outcome::LIMIT_SET.is_limit_counting());
        assert_eq!(Outcome::LIMIT_SET, Outcome::RightsChanged);
    }
}
