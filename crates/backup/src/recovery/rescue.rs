//! The result of a disaster recovery, which can be saved as a backup or restored into a new
//! cluster. It is computed from the *survivors*: the old cluster's remaining processes,
//! directories, backups and archives.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_admin::membership;
use synod_client::Client;
use synod_protocol::{Cluster, ClusterId, Predecessors, Revision, Slot};
use tempfile::NamedTempFile;

use crate::recovery::error::RecoveryError;
use crate::recovery::findings::{self, Findings};
use crate::recovery::generations::{ForeignSurvivor, Generation};
use crate::recovery::report_file::{self, Facts};
use crate::recovery::running;
use crate::restore::{self, Plan, Purpose};

/// The timeout for requesting the new cluster's id.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a recovery: the recovered state in a temporary file, and the report about it.
#[derive(Debug)]
pub struct Rescue {
    /// The old cluster's id, if a survivor has recorded the full id.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) generation: Generation,
    pub(crate) findings: Findings,
    /// The earlier clusters from which the old cluster descends.
    pub(crate) predecessors: Predecessors,
    /// The recovered state, as a backup in a temporary file.
    pub(crate) backup: File,
    /// The checksum of `backup`.
    pub(crate) checksum: u64,
    /// The backup file that the operator has named, if the recovery has added nothing to it. That
    /// file is then loaded instead of `backup`. `synod restore` would load the same file, so a
    /// recovery can resume an interrupted `synod restore`, and vice versa.
    pub(crate) original: Option<File>,
    /// The minimum number of revisions that the new cluster skips.
    pub(crate) skip: u64,
    /// A running cluster into which an earlier recovery has loaded this same state, and which has
    /// accepted writes since. If there is such a cluster, this result is outdated.
    pub(crate) successor: Option<ForeignSurvivor>,
}

impl Rescue {
    /// The report for the operator.
    pub fn report(&self) -> String {
        self.findings.text(false)
    }

    /// The report for the report file. Unlike `report`, it doesn't truncate the lists of affected
    /// keys.
    pub fn full_report(&self) -> String {
        self.findings.text(true)
    }

    /// The earlier clusters from which the old cluster descends.
    pub fn predecessors(&self) -> &Predecessors {
        &self.predecessors
    }

    /// The last slot that was applied to the result.
    pub fn last_slot(&self) -> Slot {
        self.findings.last.slot
    }

    /// Checks that [`Rescue::save`] could write to `path`. Call this before reading the survivors,
    /// in order to fail early.
    ///
    /// # Errors
    /// If the backup or its report file already exists, or if their directory isn't writable.
    pub fn check_destination(path: &Path) -> Result<(), RecoveryError> {
        let report = report_file::path_of(path);
        if let Some(taken) = [path, &report].into_iter().find(|path| path.symlink_metadata().is_ok()) {
            return Err(RecoveryError::File(
                taken.into(),
                io::Error::other("the file already exists, so choose another file"),
            ));
        }
        tempfile::tempfile_in(directory_of(path))
            .map(drop)
            .map_err(|error| RecoveryError::File(path.into(), error))
    }

    /// Writes the state as a backup to `path`, and the full report to a file beside it. Returns the
    /// report's path. Existing files are never overwritten.
    ///
    /// # Errors
    /// If either file exists or can't be written, or if a cluster that was recovered from this
    /// state has accepted writes since.
    pub fn save(mut self, path: &Path) -> Result<PathBuf, RecoveryError> {
        Rescue::check_destination(path)?;
        let report = report_file::path_of(path);
        let full_report = self.full_report();
        self.open_backup()?;

        let facts = Facts {
            checksum: self.checksum,
            cluster: self.cluster,
            predecessors: self.predecessors,
            conclusion: Some(self.findings.conclusion_to_save()),
        };
        let text = report_file::encode(&facts, &full_report);

        // Write the report first, so that the backup never exists without its report.
        create(&report, text.as_bytes()).map_err(|error| RecoveryError::File(report.clone(), error))?;
        if let Err(error) = create(path, &self.backup) {
            // Ignore a failure to clean up, because the backup's error is more important.
            let _ = std::fs::remove_file(&report);
            return Err(RecoveryError::File(path.into(), error));
        }
        Ok(report)
    }

    /// The state as a backup, positioned at its first byte.
    ///
    /// # Errors
    /// If a cluster that was recovered from this state has accepted writes since.
    pub fn open_backup(&mut self) -> Result<&File, RecoveryError> {
        self.check_successor()?;
        self.backup.rewind().map_err(RecoveryError::Scratch)?;
        Ok(&self.backup)
    }

    fn check_successor(&self) -> Result<(), RecoveryError> {
        self.successor.as_ref().map_or(Ok(()), |successor| Err(findings::newer_clusters(&[successor])))
    }

    /// Checks whether an earlier run of this recovery has already loaded the result into a cluster
    /// that runs at the addresses of `new`. If so, returns that cluster's id and current revision.
    /// Changes nothing.
    pub async fn finished_in(&self, new: &Cluster) -> Option<(ClusterId, Revision)> {
        running::survey(new).await.0.iter().find_map(|group| {
            let generation = group.generation();
            let is_finished = group.is_healthy()
                && generation
                    .revision
                    .zip(self.generation.revision)
                    .is_some_and(|(new, old)| new.0 >= old.0.saturating_add(self.skip))
                && generation.is_recovered_from(&self.generation);
            group.cluster.zip(generation.revision).filter(|_| is_finished)
        })
    }

    /// Checks that no process at the addresses of `new` has keys or belongs to the old cluster.
    /// Changes nothing.
    ///
    /// # Errors
    /// If there is such a process, or if a cluster that was recovered from this state has accepted
    /// writes since.
    pub async fn check_target(&self, new: &Cluster) -> Result<(), RecoveryError> {
        self.check_successor()?;

        let mut occupied = Vec::new();
        for group in running::survey(new).await.0 {
            let is_old =
                group.cluster.zip(self.generation.cluster).is_some_and(|(id, old)| old.matches(id.into()));
            occupied.extend(
                group.processes.iter().filter(|it| is_old || it.has_keys()).map(|it| it.node.to_string()),
            );
        }
        if occupied.is_empty() { Ok(()) } else { Err(RecoveryError::Occupied(occupied.join(", "))) }
    }

    /// Forms the cluster of `client` with these settings, and restores the state into it. An
    /// interrupted attempt is resumed. Returns the new cluster's id and revision.
    ///
    /// # Errors
    /// If the cluster can't be formed, or the keys can't be restored into it.
    pub async fn restore(
        self,
        client: &Client,
        report: impl FnMut(&str),
    ) -> Result<(ClusterId, Revision), RecoveryError> {
        let plan = Plan {
            purpose: Purpose::Recovery,
            bump: Some(self.skip),
            // `examine` has checked this.
            allows_incomplete: true,
            ancestry: self.generation.cluster.map(|old| (old.replaced_id(), self.predecessors)),
            ..Plan::default()
        };
        let loaded = restore::load(client, self.original.unwrap_or(self.backup), plan, report).await?;
        let members = membership::discover(client.cluster(), DISCOVERY_TIMEOUT).await;
        Ok((members.map_err(|_| RecoveryError::Unconfirmed)?.id, loaded.backup.summary.revision))
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Creates a file atomically. It appears under its name only when it is complete and synced.
fn create(path: &Path, mut content: impl Read) -> io::Result<()> {
    let directory = directory_of(path);
    let mut file = NamedTempFile::new_in(directory)?;
    io::copy(&mut content, &mut file)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    File::open(directory)?.sync_all()
}
