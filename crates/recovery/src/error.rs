//! The errors of a disaster recovery.
//!
//! A recovery reads the *survivors* of the old cluster: running processes, data directories,
//! backups and archives. It picks one surviving state as its *base*, and applies the acceptors'
//! votes to it.

use std::io;
use std::path::PathBuf;

use synod_operator::bootstrap::FormError;
use synod_operator::restore::{LoadError, RestoreError};
use synod_protocol::Slot;
use synod_protocol::command::Refusal;

/// The reason why a recovery failed. A failed recovery never modifies a survivor.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// A file can't be read or written.
    #[error("{0}: {1}; nothing was changed")]
    File(PathBuf, io::Error),
    /// Temporary files can't be written.
    #[error(
        "can't write temporary files: {0}; nothing was changed; set TMPDIR to a directory with more free space"
    )]
    Scratch(io::Error),
    /// Two survivors belong to different clusters.
    #[error(
        "{0} and {1} belong to different clusters; nothing was changed; name the survivors of one cluster only"
    )]
    TwoClusters(String, String),
    /// A survivor was written with different `[limits]` than those in the cluster file.
    #[error(
        "{0} was made under other [limits] than the cluster file has; nothing was changed; use the old cluster's file"
    )]
    OtherLimits(String),
    /// Two learners have different states at the same slot.
    #[error(
        "{0} and {1} have different states at slot {2}; nothing was changed; find out which one is right, and leave the other out"
    )]
    Diverged(String, String, Slot),
    /// Two survivors disagree about what was chosen in a slot.
    #[error(
        "{0} and {1} disagree about what was chosen in slot {2}: a majority was rolled back, and the cluster went on with a second \
         history; nothing was changed; name the survivors of one history only, and use --save on each to compare them"
    )]
    Forked(String, String, Slot),
    /// An older state and a newer one belong to different histories.
    #[error(
        "{0} and {1} belong to different histories: a majority was rolled back and went on, or a learner's state is wrong; nothing \
         was changed; name the survivors of one history only, and use --save on each to compare them"
    )]
    TwoHistories(String, String),
    /// The best base is a backup that doesn't record its cluster's id, and nothing else shows that
    /// it comes from the same cluster as the other survivors.
    #[error(
        "{0} leads further than the other survivors, but doesn't name its cluster, and nothing ties it to them; nothing was changed; \
         leave it out, or, if it is this cluster's, leave out the survivors that are older, and stop those that run"
    )]
    Untied(String),
    /// The running cluster still has a quorum and a learner that can catch up, so it needs no
    /// recovery.
    #[error(
        "the running cluster has a quorum of acceptors and a learner with its keys, so it needs no recovery; nothing was changed; \
         `synod status` says what it lacks. To replace it all the same, stop it, and name its data directories"
    )]
    NotLost,
    /// No survivor has a state that can serve as the base. The text lists the survivors that were
    /// found.
    #[error(
        "no survivor has the keys; nothing was changed; name data directories, a backup or an archive\n{0}"
    )]
    NoState(String),
    /// A backup was still being restored into the old cluster, so its keys are incomplete.
    #[error(
        "a backup was being restored into the cluster of these survivors, so its keys are incomplete; nothing was changed. If that is the \
         new cluster, start all its processes and run this again; otherwise restore that backup into a new cluster"
    )]
    Restoring,
    /// Applying this slot requires a cluster version that only a newer release supports.
    #[error(
        "slot {0} has a cluster version that this release doesn't support; nothing was changed; use the cluster's release"
    )]
    Newer(Slot),
    /// Processes that already have data are running at the new cluster's addresses.
    #[error(
        "{0} run at the new cluster's addresses, but have data; nothing was changed. If their cluster only lacks processes, start those: \
         see `synod status`. If it is lost for good, first rescue what they have with --save FILE, or name other addresses with --into"
    )]
    Occupied(String),
    /// Some survivors couldn't be used, but have newer data than the result, so their writes would
    /// be lost.
    #[error("{what}; nothing was changed. {advice} To give up what they have, add --without {names}")]
    PassedOver {
        /// The unused survivors, each with the reason why it isn't used.
        what: String,
        /// Advice on how to use these survivors.
        advice: &'static str,
        /// The survivors' names for `--without`, separated by commas.
        names: String,
    },
    /// An argument of `--without` is neither a process name nor an existing path.
    #[error(
        "--without {0} names neither a process, such as a1 or l2, nor a path that exists; nothing was changed"
    )]
    NoSurvivor(String),
    /// The new cluster can't be formed.
    #[error(transparent)]
    Form(#[from] FormError),
    /// The keys can't be restored.
    #[error(
        "the new cluster is formed, but the keys weren't restored; run this again with the same survivors"
    )]
    Restore(#[from] RestoreError),
    /// The keys were restored, but the new cluster then stopped responding.
    #[error("the keys were restored, but the new cluster doesn't answer any more: see `synod status`")]
    Unconfirmed,
    /// The new cluster can't be loaded, for example because it already has other data.
    #[error(transparent)]
    Load(LoadError),
}

impl From<LoadError> for RecoveryError {
    fn from(error: LoadError) -> RecoveryError {
        match error {
            LoadError::Form(error) => RecoveryError::Form(error),
            LoadError::Restore(
                error @ (RestoreError::Refused(Refusal::NotEmpty { .. } | Refusal::OtherBackup { .. })
                | RestoreError::TooLong { .. }),
            ) => RecoveryError::Load(error.into()),
            LoadError::Restore(error) => RecoveryError::Restore(error),
            error => RecoveryError::Load(error),
        }
    }
}
