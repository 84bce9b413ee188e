//! The errors of a disaster recovery.
//!
//! A recovery reads the *survivors* of the old cluster: running processes, data directories,
//! backups and archives. It picks one surviving state as its *base*, and applies the acceptors'
//! votes to it.

use std::io;
use std::path::PathBuf;

use synod_protocol::Slot;

use crate::restore::RestoreError;

/// The reason why a recovery failed. A failed recovery never modifies a survivor.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// A file can't be read or written.
    #[error("{0}: {1}; nothing was changed")]
    File(PathBuf, io::Error),
    /// Temporary files can't be written.
    #[error(
        "cannot write temporary files: {0}; nothing was changed\nhint: set TMPDIR to a directory with more free space"
    )]
    Scratch(io::Error),
    /// Two survivors belong to different clusters.
    #[error(
        "{0} and {1} belong to different clusters; nothing was changed\nhint: pass the survivors of one cluster only"
    )]
    TwoClusters(String, String),
    /// A survivor was written with different `[limits]` than those in the cluster file.
    #[error(
        "{0} was written with other [limits] than those in the cluster file; nothing was changed\nhint: use the old cluster's file"
    )]
    OtherLimits(String),
    /// Two learners have different states at the same slot.
    #[error(
        "{0} and {1} have different states at slot {2}; nothing was changed\n\
         hint: find out which one is correct, and leave the other out"
    )]
    Diverged(String, String, Slot),
    /// Two survivors disagree about what was chosen in a slot.
    #[error(
        "{0} and {1} disagree about what was chosen in slot {2}, so a majority was rolled back and the \
         cluster continued with a second history; nothing was changed\n\
         hint: pass the survivors of one history only. To compare the histories, run the command with --save \
         for each"
    )]
    Forked(String, String, Slot),
    /// An older state and a newer one belong to different histories.
    #[error(
        "{0} and {1} belong to different histories: either a majority was rolled back and continued, or a \
         learner's state is wrong; nothing was changed\n\
         hint: pass the survivors of one history only. To compare the histories, run the command with --save \
         for each"
    )]
    TwoHistories(String, String),
    /// The best base is a backup that doesn't record its cluster's id, and nothing else shows that
    /// it comes from the same cluster as the other survivors.
    #[error(
        "{0} is newer than the other survivors, but has no cluster ID, and may be from another cluster; nothing \
         was changed\n\
         hint: leave it out. If it does belong to this cluster, leave out the older survivors instead, and \
         stop those that are running"
    )]
    Untied(String),
    /// The running cluster still has a quorum and a learner that can catch up, so it needs no
    /// recovery.
    #[error(
        "the running cluster needs no recovery, because it has a quorum of acceptors and a learner with its \
         keys; nothing was changed\n\
         hint: run `synod status` to see what is down. To replace the cluster anyway, stop it and pass its data \
         directories"
    )]
    NotLost,
    /// No survivor has a state that can serve as the base. The text lists the survivors that were
    /// found.
    #[error(
        "no survivor has the keys, so nothing was changed. Recovery needs data directories, a backup or an archive\n{0}"
    )]
    NoState(String),
    /// A backup was still being restored into the old cluster, so its keys are incomplete.
    #[error(
        "the survivors' keys are incomplete, because a backup was being restored into their cluster; nothing \
         was changed\n\
         hint: if that is the new cluster, start all its processes and run this command again. Otherwise, \
         restore that backup into a new cluster"
    )]
    Restoring,
    /// Applying this slot requires a cluster version that only a newer release supports.
    #[error(
        "slot {0} has a cluster version that this release doesn't support; nothing was changed\n\
         hint: recover with the release that the cluster was running"
    )]
    Newer(Slot),
    /// Processes that already have data are running at the new cluster's addresses.
    #[error(
        "the processes at the new cluster's addresses already have data ({0}); nothing was changed\n\
         hint: if `synod status` shows that their cluster only lacks processes, start those. If it is \
         permanently lost, first rescue its data with --save FILE, or choose other addresses with --into"
    )]
    Occupied(String),
    /// Some survivors couldn't be used, but have newer data than the result, so their writes would
    /// be lost.
    #[error("{what}; nothing was changed\nhint: {advice} To discard their data, add --without {names}")]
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
        "--without {0} is neither a process name, such as a1 or l2, nor an existing path; nothing was changed"
    )]
    NoSurvivor(String),
    /// The result can't be loaded into the new cluster, or comes from an incomplete file.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The keys were restored, but the new cluster then stopped responding.
    #[error(
        "the keys were restored, but the new cluster has stopped answering\nhint: run `synod status` to see which processes are down"
    )]
    Unconfirmed,
}
