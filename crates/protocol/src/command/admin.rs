//! Administrative commands that are replicated through the log. New commands go here.
//!
//! A command travels inside [`Operation::Rights`], the operation that changes permissions. A prefix
//! distinguishes it from a real change of permissions. So the command is treated like such a
//! change: it needs an operator's permissions, takes effect at most once, and passes through the
//! clients and proposers of every release.
//!
//! Below the cluster version that introduced it, a command is refused as
//! [`Unsound`](super::Refusal::Unsound) (invalid). A release that doesn't know the command refuses
//! it in the same way, so old and new learners keep the same state.
//!
//! To add a command, add a variant at the end of [`AdminCommand`], its arm in
//! [`AdminCommand::since`], and its arm in the store's `command/admin.rs`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::operation::{ADMIN_PREFIX, Operation};
use crate::codec;
use crate::ids::{LeaseId, Revision, Slot};
use crate::lineage::Lineage;
use crate::rights::EtcdPassword;
use crate::txn::Action;
use crate::version::ClusterVersion;

/// An operator's command that is replicated through the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminCommand {
    /// Changes nothing, and succeeds only if its slot is applied at this cluster version or later.
    ConfirmVersion(ClusterVersion),
    /// Begins or resumes a restore, and records the source from which the cluster is loaded.
    BeginLoad(Lineage),
    /// Begins or restarts an import from etcd, which starts by copying all keys. The data that an
    /// earlier attempt loaded must be removed first. Each command removes a limited number of those
    /// keys or leases, and returns that number. The importer repeats the command until the number
    /// is 0.
    #[doc(hidden)]
    BeginImport(Lineage),
    /// Replays revisions of the etcd that is being imported, one per step. It stops at the first
    /// step that is refused, and returns the number of steps that took effect. If no step has taken
    /// effect, it returns that refusal instead.
    #[doc(hidden)]
    Follow {
        /// If the store isn't at this revision, the command is refused as `NotEmpty`.
        after: Option<Revision>,
        /// The steps to apply. Each step creates one revision, unless it changes no key.
        steps: Vec<FollowStep>,
    },
    /// Renews up to 64 leases for an importer, and detects whether other clients have renewed them
    /// too. Every lease records the slot of its last renewal. The importer sends each lease with
    /// the [renewal slot](prolonged_at) that its previous `Prolong` recorded. Bit `i` of the
    /// returned number is set if lease `i` has been renewed since then, or has ended.
    #[doc(hidden)]
    Prolong(Vec<(LeaseId, Slot)>),
    /// Advances the store to this revision and compacts all older revisions. It has no effect if
    /// the store has already reached the revision.
    #[doc(hidden)]
    SkipTo(Revision),
    /// Stores bcrypt hashes of users' passwords, which snapshots in etcd's format need. A hash is
    /// dropped if its password has changed in the meantime.
    #[doc(hidden)]
    KeepEtcdPasswords(Vec<EtcdPassword>),
    /// Raises the maximum size of a value to this many bytes, unless the limit is already that
    /// high. Returns the limit that is in effect afterwards.
    #[doc(hidden)]
    RaiseValueLimit(u64),
    /// Changes nothing. Returns 1 if this user name is [retired](crate::rights::RetiredNames), and
    /// otherwise 0.
    #[doc(hidden)]
    IsRetired(String),
}

/// One revision of the source store, which [`Follow`](AdminCommand::Follow) replays.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FollowStep {
    /// Puts and deletes.
    Change(Vec<Action<Bytes>>),
    /// Ends a lease, and deletes its keys.
    End {
        /// The lease.
        lease: LeaseId,
        /// If the lease has been renewed since this [renewal slot](prolonged_at), the step is
        /// refused as `LeaseExists`.
        unless_renewed_since: Option<Slot>,
    },
}

/// The renewal slot that a lease records when it is [prolonged](AdminCommand::Prolong) in `slot`.
/// The result is `slot - 1`, whereas an ordinary renewal records `slot` itself. The importer
/// detects an ordinary renewal by a change in the recorded slot. If both recorded `slot`, it would
/// miss a renewal that follows `Prolong` in the same slot.
pub fn prolonged_at(slot: Slot) -> Slot {
    Slot(slot.0.saturating_sub(1))
}

impl AdminCommand {
    /// The first cluster version that has this command.
    pub fn since(&self) -> ClusterVersion {
        match self {
            AdminCommand::ConfirmVersion(version) => ClusterVersion::V3.max(*version),
            AdminCommand::BeginLoad(_)
            | AdminCommand::BeginImport(_)
            | AdminCommand::Follow { .. }
            | AdminCommand::Prolong(_)
            | AdminCommand::SkipTo(_) => ClusterVersion::V4,
            AdminCommand::KeepEtcdPasswords(_) => ClusterVersion::V5,
            AdminCommand::RaiseValueLimit(_) => ClusterVersion::V6,
            AdminCommand::IsRetired(_) => ClusterVersion::V7,
        }
    }

    /// The operation that carries this command. On success, its outcome is
    /// [`RightsChanged`](super::Outcome::RightsChanged), or a number if the command returns one.
    pub fn operation(&self) -> Operation<Bytes> {
        Operation::Rights { change: [&ADMIN_PREFIX[..], &codec::encode_opaque(self)].concat().into() }
    }

    /// Decodes the command in the bytes of an [`Operation::Rights`]. Returns `None` if the bytes
    /// aren't an administrative command that exists at `version`.
    pub fn decode(bytes: &[u8], version: ClusterVersion) -> Option<AdminCommand> {
        let command: AdminCommand = codec::decode(bytes.strip_prefix(&ADMIN_PREFIX)?)?;
        (command.since() <= version).then_some(command)
    }
}
