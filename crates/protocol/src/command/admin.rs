//! Administrative commands: the extensible counterpart of [`Operation`], which is frozen.
//!
//! They travel inside [`Operation::Rights`], behind a prefix that no change of rights has. So they
//! need an operator's rights, take effect at most once (S9), and pass through every release's
//! clients and proposers. Below its cluster version a command is refused as
//! [`Unsound`](super::Refusal::Unsound), as a release that doesn't know it refuses it (S7).
//!
//! To add one, add a variant at the end of [`AdminCommand`], its arm in [`AdminCommand::since`],
//! and its arm in the store's `command/admin.rs`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::operation::{ADMIN_PREFIX, Operation};
use crate::codec;
use crate::ids::{LeaseId, Revision, Slot};
use crate::lineage::Lineage;
use crate::rights::EtcdPassword;
use crate::txn::Action;
use crate::version::ClusterVersion;

/// A replicated command of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminCommand {
    /// Changes nothing, and succeeds only in a slot of this cluster version or a newer one.
    ConfirmVersion(ClusterVersion),
    /// Begins or resumes a restore, and records what the cluster is loaded from.
    BeginLoad(Lineage),
    /// Begins an import's first copy, or begins it anew: removes some of the keys and leases that
    /// an earlier attempt has loaded. Its number is that of the removed ones, so it is repeated
    /// until that is 0.
    #[doc(hidden)]
    BeginImport(Lineage),
    /// Copies revisions of another store, in order, until one is refused. Its number is that of the
    /// steps that have taken effect.
    #[doc(hidden)]
    Follow {
        /// If the store isn't at this revision, the command is refused as `NotEmpty`.
        after: Option<Revision>,
        /// Each takes one revision, unless it changes no key.
        steps: Vec<FollowStep>,
    },
    /// Renews up to 64 leases without hiding other renewals. Each comes with the
    /// [mark](prolonged_at) of its last prolongation. The bits of its number say which of them have
    /// been renewed since then, or have ended.
    #[doc(hidden)]
    Prolong(Vec<(LeaseId, Slot)>),
    /// Skips to this revision, unless the store has reached it. Older revisions are compacted.
    #[doc(hidden)]
    SkipTo(Revision),
    /// Keeps those of these hashes whose passwords users still have.
    #[doc(hidden)]
    KeepEtcdPasswords(Vec<EtcdPassword>),
    /// Lets values have so many bytes, unless they may already. Its number is the limit in force
    /// afterwards.
    #[doc(hidden)]
    RaiseValueLimit(u64),
}

/// One revision of the store that is [followed](AdminCommand::Follow).
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FollowStep {
    /// Puts and deletes.
    Change(Vec<Action<Bytes>>),
    /// Ends a lease with its keys.
    End {
        /// The lease.
        lease: LeaseId,
        /// If it has been renewed since this [mark](prolonged_at), the step is refused as
        /// `LeaseExists`.
        unless_renewed_since: Option<Slot>,
    },
}

/// What a lease that is [prolonged](AdminCommand::Prolong) in `slot` records as its last renewal.
/// It is the slot before, so that a later renewal in the same slot differs from it.
#[doc(hidden)]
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
        }
    }

    /// The operation that carries this command. Its outcome on success is
    /// [`RightsChanged`](super::Outcome::RightsChanged), or a number if it has one.
    pub fn operation(&self) -> Operation<Bytes> {
        Operation::Rights { change: [&ADMIN_PREFIX[..], &codec::encode_opaque(self)].concat().into() }
    }

    /// The command in the bytes of an [`Operation::Rights`], if `version` has it.
    pub fn decode(bytes: &[u8], version: ClusterVersion) -> Option<AdminCommand> {
        let command: AdminCommand = codec::decode(bytes.strip_prefix(&ADMIN_PREFIX)?)?;
        (command.since() <= version).then_some(command)
    }
}
