//! Spreads the cluster version among the processes by gossip. This is the first step of an upgrade,
//! and happens before any slot uses the new version (see [`ClusterVersion`]).
//!
//! The version only increases, so the highest version that any member knows is the correct one. A
//! process sends its version:
//!
//! - as the first message on each connection, except to clients;
//! - to all peers except clients when the version increases;
//! - in reply to a lower version.
//!
//! So a process learns of a version before any slot of that version reaches it. The daemon then
//! stores the version, and refuses peers whose release is too old for it. That upholds rule S7: a
//! slot never reaches a learner that doesn't support the slot's version.

use synod_protocol::ClusterVersion;

/// The highest cluster version that this process has learned of.
#[derive(Debug, Default)]
pub(super) struct KnownVersion(Option<ClusterVersion>);

/// What to do about a version that a peer has sent.
pub(super) enum Reaction {
    /// The version is newer than this release supports.
    Unsupported(ClusterVersion),
    /// The version is lower than the known version, so send the known version back.
    Correct,
    /// Make this the known version. It is at least as high as the version known so far.
    Raise(ClusterVersion),
    Ignore,
}

impl KnownVersion {
    #[inline]
    pub(super) fn get(&self) -> Option<ClusterVersion> {
        self.0
    }

    /// Raises the known version to `version` if that is higher, and returns whether it was.
    pub(super) fn raise(&mut self, version: ClusterVersion) -> bool {
        let is_higher = Some(version) > self.0;
        self.0 = self.0.max(Some(version));
        is_higher
    }

    /// Decides what to do about a received version. Only a trusted sender can raise the version.
    pub(super) fn react_to(&self, version: Option<ClusterVersion>, is_trusted: bool) -> Reaction {
        match version {
            Some(version) if version > ClusterVersion::NEWEST => Reaction::Unsupported(version),
            _ if version < self.0 => Reaction::Correct,
            Some(version) if is_trusted => Reaction::Raise(version),
            Some(_) | None => Reaction::Ignore,
        }
    }
}
