//! The result of a recovery, and the two things to do with it: save it as a backup, or restore it
//! into a new cluster.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use synod_client::Client;
use synod_operator::bootstrap::{self, STARTUP_TIMEOUT};
use synod_operator::restore::{RestoreOptions, restore_with};
use synod_protocol::cluster::Settings;
use synod_protocol::{Cluster, ClusterId, Revision};
use tempfile::NamedTempFile;

use crate::error::RecoveryError;
use crate::findings::{self, Findings};
use crate::running::{self, Process};

/// The revisions that the new cluster skips, so that it reuses none that was lost: more than 100
/// days of 100,000 writes per second.
pub const REVISION_BUMP: u64 = 1_000_000_000_000;

/// The recovered state, in a temporary file.
#[derive(Debug)]
pub struct Rescue {
    /// The old cluster, if a survivor has named it.
    old: Option<ClusterId>,
    findings: Findings,
    backup: File,
    checksum: u64,
}

impl Rescue {
    pub(crate) fn new(old: Option<ClusterId>, findings: Findings, backup: File, checksum: u64) -> Rescue {
        Rescue { old, findings, backup, checksum }
    }

    /// The report for the operator.
    pub fn report(&self) -> String {
        self.findings.text(false)
    }

    /// Writes the state as a backup, and the full report beside it, whose path is returned. It
    /// replaces no file.
    ///
    /// # Errors
    /// If one of the files exists, or can't be written.
    pub fn save(mut self, path: &Path) -> Result<PathBuf, RecoveryError> {
        let report = findings::report_path(path);
        if let Some(taken) = [path, &report].into_iter().find(|path| path.symlink_metadata().is_ok()) {
            return Err(RecoveryError::File(taken.into(), io::Error::other("it exists: name another file")));
        }
        self.backup.rewind().map_err(RecoveryError::Scratch)?;
        let text = findings::saved_heading(self.checksum) + &self.findings.text(true);
        // The report comes first, so that no backup lacks it.
        create(&report, text.as_bytes()).map_err(|error| RecoveryError::File(report.clone(), error))?;
        if let Err(error) = create(path, &self.backup) {
            let _tried = std::fs::remove_file(&report);
            return Err(RecoveryError::File(path.into(), error));
        }
        Ok(report)
    }

    /// Checks that no process of the new cluster runs with old data. Changes nothing.
    ///
    /// # Errors
    /// If one does.
    pub async fn check_target(&self, new: &Cluster) -> Result<(), RecoveryError> {
        let processes = running::survey(new).await.into_iter().filter_map(|(_, reply)| reply.ok());
        let is_old =
            |process: &Process| process.has_keys() || (self.old.is_some() && process.cluster == self.old);
        let old = Vec::from_iter(processes.filter(is_old).map(|process| process.node.to_string()));
        if old.is_empty() { Ok(()) } else { Err(RecoveryError::Occupied(old.join(", "))) }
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
        mut report: impl FnMut(&str),
    ) -> Result<(ClusterId, Revision), RecoveryError> {
        let step = |acceptor, line: &str| report(&format!("{acceptor}: {line}"));
        let formed = bootstrap::form_successor(new, settings, self.old, STARTUP_TIMEOUT, step).await?;
        let options = RestoreOptions { skipped_revisions: REVISION_BUMP, ..RestoreOptions::default() };
        let restored = restore_with(client, &new.limits, self.backup, options, report).await?;
        Ok((formed.cluster, restored.summary.revision))
    }
}

/// Writes a file that gets its name once it is whole and synced.
fn create(path: &Path, mut content: impl Read) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = NamedTempFile::new_in(directory)?;
    io::copy(&mut content, &mut file)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    File::open(directory)?.sync_all()
}
