//! The result of a recovery, and the two things to do with it: save it as a backup, or restore it
//! into a new cluster.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_client::Client;
use synod_operator::restore::{self, LoadOptions};
use synod_operator::{ScopedCluster, membership};
use synod_protocol::cluster::Settings;
use synod_protocol::{Cluster, ClusterId, Predecessors, Revision, Rosters, Slot};
use tempfile::NamedTempFile;

use crate::error::RecoveryError;
use crate::findings::{self, Findings};
use crate::generations::{ClusterName, Generation, Stranger};
use crate::report_file::{self, Facts};
use crate::running;

/// Timeout for asking the new cluster for its id.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The recovered state, in a temporary file.
#[derive(Debug)]
pub struct Rescue {
    /// The old cluster, if a survivor has its whole id.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) generation: Generation,
    pub(crate) findings: Findings,
    /// The old cluster's members, if an acceptor has survived.
    pub(crate) rosters: Rosters,
    /// The clusters that had led to the old one.
    pub(crate) predecessors: Predecessors,
    /// The state as a backup that is marked as rescued, and its checksum.
    pub(crate) backup: File,
    pub(crate) checksum: u64,
    /// The operator's backup, if the result is just that. It is loaded in place of the copy, so
    /// that a restore and a recovery can finish each other's work.
    pub(crate) original: Option<File>,
    /// The revisions that the new cluster skips.
    pub(crate) skip: u64,
    /// The running cluster that this very recovery has made, if it has been written to since.
    pub(crate) successor: Option<Stranger>,
}

impl Rescue {
    /// The report for the operator.
    pub fn report(&self) -> String {
        self.findings.text(false)
    }

    /// The text of the report file, which also lists every affected key.
    #[doc(hidden)]
    pub fn full_report(&self) -> String {
        self.findings.text(true)
    }

    /// The clusters that had led to the old one.
    #[doc(hidden)]
    pub fn predecessors(&self) -> &Predecessors {
        &self.predecessors
    }

    /// The last slot that the result has.
    #[doc(hidden)]
    pub fn last_slot(&self) -> Slot {
        self.findings.last.slot
    }

    /// Checks that [`Rescue::save`] could write to `path`, before the survivors are read.
    ///
    /// # Errors
    /// If one of its files exists, or their directory can't be written.
    pub fn check_destination(path: &Path) -> Result<(), RecoveryError> {
        let report = report_file::path_of(path);
        if let Some(taken) = [path, &report].into_iter().find(|path| path.symlink_metadata().is_ok()) {
            return Err(RecoveryError::File(taken.into(), io::Error::other("it exists: name another file")));
        }
        tempfile::tempfile_in(directory_of(path))
            .map(drop)
            .map_err(|error| RecoveryError::File(path.into(), error))
    }

    /// Writes the state as a backup, and the full report beside it, whose path is returned. It
    /// replaces no file.
    ///
    /// # Errors
    /// If one of the files exists or can't be written, or if a cluster that was recovered from this
    /// state has gone on.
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

        // The report comes first, so that no backup lacks it.
        create(&report, text.as_bytes()).map_err(|error| RecoveryError::File(report.clone(), error))?;
        if let Err(error) = create(path, &self.backup) {
            // The backup's error is the one that matters.
            let _ = std::fs::remove_file(&report);
            return Err(RecoveryError::File(path.into(), error));
        }
        Ok(report)
    }

    /// The state as a backup, positioned at its first byte.
    ///
    /// # Errors
    /// If a cluster that was recovered from this state has taken writes since.
    #[doc(hidden)]
    pub fn open_backup(&mut self) -> Result<&File, RecoveryError> {
        self.check_successor()?;
        self.backup.rewind().map_err(RecoveryError::Scratch)?;
        Ok(&self.backup)
    }

    fn check_successor(&self) -> Result<(), RecoveryError> {
        self.successor.as_ref().map_or(Ok(()), |successor| Err(findings::newer_clusters(&[successor])))
    }

    /// The id and the revision of the cluster that runs at the addresses of `new`, if this recovery
    /// has made it, and has finished. Changes nothing.
    pub async fn finished_in(&self, new: &Cluster) -> Option<(ClusterId, Revision)> {
        running::survey(new).await.0.iter().find_map(|group| {
            let generation = group.generation();
            let loaded =
                self.generation.revision.map(|revision| Revision(revision.0.saturating_add(self.skip)));
            let is_finished = group.is_healthy()
                && generation.revision >= loaded
                && generation.is_recovered_from(&self.generation);
            group.cluster.zip(generation.revision).filter(|_| is_finished)
        })
    }

    /// The old cluster's id, if it still has a quorum and its keys. It is looked for at the
    /// addresses that the survivors name, or else at those of `file`, which may be a rehearsal's.
    /// There, its calls give it away too.
    #[doc(hidden)]
    pub async fn still_serving(&self, file: &Cluster) -> Option<ClusterId> {
        let groups = running::survey(&ScopedCluster::any(file).with_rosters(&self.rosters, None)).await.0;
        let healthy = groups.iter().filter(|group| group.is_healthy()).filter_map(|group| group.cluster);
        let claimants = if self.rosters.now.is_known() { Vec::new() } else { restore::claimants(file).await };
        healthy
            .chain(claimants)
            .find(|id| self.generation.cluster.is_some_and(|old| old.matches((*id).into())))
    }

    /// Checks that no process of the new cluster runs with old data. Changes nothing.
    ///
    /// # Errors
    /// If one does, or if a cluster that was recovered from this state has gone on.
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

    /// Forms the new cluster, and restores the state through `client`, which must be one of that
    /// cluster. Returns its id and its revision. An interrupted attempt is resumed.
    ///
    /// # Errors
    /// If the cluster can't be formed, or doesn't take the keys.
    pub async fn restore(
        self,
        (new, settings): (&Cluster, &Settings),
        client: &Client,
        report: impl FnMut(&str),
    ) -> Result<(ClusterId, Revision), RecoveryError> {
        let mut options = LoadOptions::default();
        options.settings = Some(settings.clone());
        options.is_recovery = true;
        options.predecessors = self.predecessors;
        options.replaces = self.generation.cluster.map(ClusterName::replaced_id);
        options.restore.skipped_revisions = self.skip;

        let loaded =
            restore::load(client, &new.limits, self.original.unwrap_or(self.backup), options, report).await?;
        let members = membership::discover(new, DISCOVERY_TIMEOUT).await;
        Ok((members.map_err(|_| RecoveryError::Unconfirmed)?.id, loaded.backup.summary.revision))
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Writes a file that gets its name once it is whole and synced.
fn create(path: &Path, mut content: impl Read) -> io::Result<()> {
    let directory = directory_of(path);
    let mut file = NamedTempFile::new_in(directory)?;
    io::copy(&mut content, &mut file)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    File::open(directory)?.sync_all()
}
