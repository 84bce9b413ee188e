//! Disaster recovery, which implements `synod admin recover`. It builds a new cluster from the
//! *survivors* of a cluster that has lost its quorum or all its learners. A survivor is a running
//! process, a data directory, a backup or an archive.
//!
//! One surviving state, normally the newest, is the *base*. For each later slot, a value is picked
//! from the acceptors' votes by the rule of Paxos Phase 1 ([`choose`]), and applied to the base. A
//! slot is *certain* if the result is known to match the old cluster up to that slot.
//!
//! The result is an ordinary backup, which is restored into a newly formed cluster. Survivors are
//! never modified, so a recovery can be repeated when more of them are found.
//!
//! | module | job |
//! |---|---|
//! | `votes` | chooses the values that follow the base, and determines which are certain |
//! | `journal`, `paths`, `running` | read the survivors: journals, other files, running processes |
//! | `generations` | determines whether the survivors of other clusters are newer |
//! | `base`, `ancestry` | choose the best base, and check that two states share a history |
//! | `survivors`, `rebuild` | check the survivors, load the base, and apply the votes to it |
//! | `findings` | writes the report for the operator |
//! | `conclusion`, `report_file` | define the facts that are saved beside a backup |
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
pub use journal::read_journal;
pub use report_file::read_ancestry;
pub use rescue::Rescue;
use survivors::Survivors;
pub use votes::{AcceptorVotes, Choice, choose};

/// The options of [`examine`].
#[derive(Clone, Debug, Default)]
pub struct ExamineOptions {
    /// Whether to apply only the votes that are certain, and omit those that may never have been
    /// chosen.
    pub certain_only: bool,
    /// The survivors to exclude, given as names of running processes or as paths.
    pub without: Vec<String>,
    /// The minimum number of revisions that the new cluster skips.
    pub skipped_revisions: u64,
    /// Whether the result may be just a file that is known to be incomplete.
    pub allows_incomplete: bool,
}

/// Reads the survivors of `cluster` and computes the recovered state, without changing anything.
/// The survivors are the cluster's running processes, and the data directories, backups and
/// archives at `paths`.
///
/// # Errors
/// `RecoveryError` lists all errors. The main ones are:
///
/// - The survivors belong to different clusters or histories.
/// - No survivor has a state.
/// - A survivor that couldn't be used is newer than the result.
/// - The cluster needs no recovery.
pub async fn examine(
    cluster: &Cluster,
    paths: &[PathBuf],
    options: ExamineOptions,
) -> Result<Rescue, RecoveryError> {
    let mut survivors = Survivors::new(cluster.limits)?;
    survivors.leave_out(options.without)?;
    survivors.skip_revisions = options.skipped_revisions;
    survivors.allows_incomplete = options.allows_incomplete;

    let journals = paths::read_states(&mut survivors, paths)?;
    // Read the directories before the running processes. Several clusters may have running
    // processes, and the directories determine which of those clusters is recovered.
    let after = survivors.votes_needed_after();
    paths::read_journals(&mut survivors, &journals, after)?;
    running::read(&mut survivors, cluster).await?;

    rebuild::rebuild(survivors, options.certain_only).await
}
