//! Disaster recovery, as `synod admin recover` does it: a new cluster from the survivors of one
//! that has lost its quorum or all its learners.
//!
//! The newest surviving state is the *base*. The acceptors' votes beyond it are applied as Phase 1
//! would choose them ([`choose`]). The result is an ordinary backup, which is restored into a newly
//! formed cluster. The survivors are only read, so a recovery can be repeated with more of them.
//!
//! | module | job |
//! |---|---|
//! | `votes` | which values follow the base, and which of them are certain; pure |
//! | `journal`, `paths`, `running` | read the survivors: journals, other files, running processes |
//! | `generations` | which cluster is recovered, and whether the survivors of others are newer |
//! | `base`, `ancestry` | which state is the best base, and whether two are of one history; pure |
//! | `survivors`, `rebuild` | check the survivors, load the base, and apply the votes to it |
//! | `findings` | the report for the operator |
//! | `conclusion`, `report_file` | the facts that are saved beside a backup, and their format |
//! | `rescue` | saves the result, or restores it into a new cluster |

mod ancestry;
mod base;
mod budget;
mod conclusion;
mod error;
mod findings;
mod generations;
mod journal;
mod paths;
mod rebuild;
mod report_file;
mod rescue;
mod running;
mod survivors;
mod votes;

use std::path::PathBuf;

use synod_protocol::Cluster;

pub use ancestry::{Ancestry, compare_states};
pub use base::{Base, choose_base};
pub use error::RecoveryError;
pub use generations::REVISION_BUMP;
pub use journal::read_journal;
#[doc(hidden)]
pub use report_file::read_predecessors;
pub use rescue::Rescue;
use survivors::Survivors;
pub use votes::{AcceptorVotes, Choice, choose};

/// The options of [`examine_with`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExamineOptions {
    /// Whether to apply no vote that may never have been chosen.
    pub certain_only: bool,
    /// The survivors to leave out: the names of running processes, and paths.
    pub without: Vec<String>,
    /// The revisions that the new cluster skips, if that is more than it would anyway.
    pub skipped_revisions: u64,
}

/// Reads the survivors of `cluster`: its running processes, and the data directories, backups and
/// archives at `paths`. Changes nothing. With `certain_only`, applies no vote that may never have
/// been chosen.
///
/// # Errors
/// If the survivors don't belong together, if none has a state, if one that isn't used is newer
/// than the result, or if the cluster needs no recovery.
pub async fn examine(
    cluster: &Cluster,
    paths: &[PathBuf],
    certain_only: bool,
) -> Result<Rescue, RecoveryError> {
    examine_with(cluster, paths, ExamineOptions { certain_only, ..ExamineOptions::default() }).await
}

/// Like [`examine`], with more options.
///
/// # Errors
/// As for [`examine`].
pub async fn examine_with(
    cluster: &Cluster,
    paths: &[PathBuf],
    options: ExamineOptions,
) -> Result<Rescue, RecoveryError> {
    let mut survivors = Survivors::new(cluster.limits)?;
    survivors.leave_out(options.without)?;
    survivors.skip_revisions = options.skipped_revisions;

    let journals = paths::read_states(&mut survivors, paths)?;
    // The directories say which cluster is meant, so they come first.
    let after = survivors.votes_needed_after();
    paths::read_journals(&mut survivors, &journals, after)?;
    running::read(&mut survivors, cluster).await?;

    rebuild::rebuild(survivors, options.certain_only).await
}
