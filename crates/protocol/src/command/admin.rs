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

use super::Operation;
use crate::codec;
use crate::lineage::Lineage;
use crate::version::ClusterVersion;

const PREFIX: [u8; 4] = [0xff; 4];

/// A replicated command of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AdminCommand {
    /// Changes nothing, and succeeds only in a slot of this cluster version or a newer one.
    ConfirmVersion(ClusterVersion),
    /// Begins or resumes a restore, and records what the cluster is loaded from.
    BeginLoad(Lineage),
}

impl AdminCommand {
    /// The first cluster version that has this command.
    pub fn since(&self) -> ClusterVersion {
        match self {
            AdminCommand::ConfirmVersion(version) => ClusterVersion::V3.max(*version),
            AdminCommand::BeginLoad(_) => ClusterVersion::V4,
        }
    }

    /// The operation that carries this command. Its outcome on success is
    /// [`RightsChanged`](super::Outcome::RightsChanged).
    pub fn operation(&self) -> Operation<Bytes> {
        Operation::Rights { change: [&PREFIX[..], &codec::encode_opaque(self)].concat().into() }
    }

    /// The command in the bytes of an [`Operation::Rights`], if `version` has it.
    pub fn decode(bytes: &[u8], version: ClusterVersion) -> Option<AdminCommand> {
        let command: AdminCommand = codec::decode(bytes.strip_prefix(&PREFIX)?)?;
        (command.since() <= version).then_some(command)
    }
}
