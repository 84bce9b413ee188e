//! Handles files that the user deletes while the supervisor is running.
//!
//! | deleted | what happens |
//! |---|---|
//! | the control socket, or the timeline (the supervisor's event log) | The supervisor recreates the file. |
//! | the cluster file | It is recreated if it was in the data directory. Otherwise, the supervisor writes a copy to the data directory, and passes that copy to the processes that it starts until the original is back. |
//! | the whole data directory | The supervisor stops, so that the next supervisor begins a new cluster. |
//!
//! A process's log file is recreated when that process next starts. The loss of a single member's
//! directory is reported by the `readiness` module.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow};
use tokio::time::timeout;

use crate::control::ControlSocket;
use crate::local_cluster::{LocalCluster, read_for_copy};
use crate::supervision::Supervisor;
use crate::timeline::Event;

/// Time between two checks of the files.
const INTERVAL: Duration = Duration::from_millis(500);
/// The name of the cluster file's copy in the data directory.
const COPY: &str = "cluster-copy.toml";

/// Watches the files of a running supervisor.
pub(super) struct Upkeep<'a> {
    local: &'a LocalCluster,
    socket: Option<&'a ControlSocket>,
    /// The data directory. It is kept open so that no other directory can reuse its inode number.
    directory: File,
    cluster_text: String,
}

impl<'a> Upkeep<'a> {
    pub(super) fn new(local: &'a LocalCluster, socket: Option<&'a ControlSocket>) -> Result<Upkeep<'a>> {
        let directory = File::open(&local.data_dir)
            .with_context(|| format!("cannot open {}", local.data_dir.display()))?;
        Ok(Upkeep { local, socket, directory, cluster_text: read_for_copy(&local.cluster_file)?.1 })
    }

    /// Restores deleted files. Returns only if the data directory was removed or replaced.
    pub(super) async fn run(&self, supervisor: &Supervisor) -> Error {
        let mut missed_before = BTreeSet::new();
        // Check the directory not only at each interval, but also after each event in the
        // supervisor, such as a daemon's exit. Otherwise a daemon could be restarted in a new
        // directory before the loss of the old one is noticed.
        let loss = || supervisor.wait_for(|_| self.is_directory_lost().then_some(()));
        while timeout(INTERVAL, loss()).await.is_err() {
            let cluster_file = supervisor.state().cluster_file().to_path_buf();
            if cluster_file != self.local.cluster_file && self.local.cluster_file.exists() {
                supervisor.state().set_cluster_file(&self.local.cluster_file);
            }

            // Restore a file only if it is missing at two consecutive checks. The user may be in
            // the middle of removing the whole directory, and a recreated file would get in the
            // way.
            let files =
                [cluster_file, self.local.timeline()].into_iter().chain(self.socket.map(ControlSocket::path));
            let missing: BTreeSet<PathBuf> = files.filter(|file| !file.exists()).collect();
            for file in missing.intersection(&missed_before) {
                match self.restore(file, supervisor).await {
                    Ok(how) => supervisor.record(&Event::Restored {
                        what: format!("{} was deleted, and {how}", file.display()),
                    }),
                    Err(error) => tracing::debug!(%error, "failed to recreate a deleted file; retrying"),
                }
            }
            missed_before = missing;
        }
        anyhow!(
            "stopped the cluster, because its data directory {} was removed or replaced\n\
             hint: put the directory back before you start the cluster again; without it, you get a new, \
             empty cluster",
            self.local.data_dir.display()
        )
    }

    fn is_directory_lost(&self) -> bool {
        match (self.local.data_dir.metadata(), self.directory.metadata()) {
            (Ok(named), Ok(open)) => (named.dev(), named.ino()) != (open.dev(), open.ino()),
            (Err(error), _) | (_, Err(error)) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Restores the deleted `file`. Returns a phrase that describes the action, for the timeline.
    async fn restore(&self, file: &Path, supervisor: &Supervisor) -> io::Result<String> {
        if file == self.local.timeline() {
            supervisor.state().fleet.timeline().restore()?;
        } else if let Some(socket) = self.socket.filter(|socket| file == socket.path()) {
            socket.restore().await?;
        } else if file.starts_with(&self.local.data_dir) {
            std::fs::write(file, &self.cluster_text)?;
        } else {
            // Don't recreate a file outside the data directory, because such files belong to the
            // user.
            let copy = self.local.data_dir.join(COPY);
            std::fs::write(&copy, &self.cluster_text)?;
            supervisor.state().set_cluster_file(&copy);
            return Ok(format!("the copy {} is used instead", copy.display()));
        }
        Ok("has been recreated".into())
    }
}
