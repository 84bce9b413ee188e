//! The user's default cluster, which `synod-supervisor up` starts if it is given no cluster file.
//! This module generates the missing file. Other commands find the cluster through
//! [`synod_console::own`], an alias of `synod_console::local_cluster`.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use synod_console::local_cluster;
use synod_console::local_cluster::FILE;

use super::cluster_file::{EXAMPLE, copy_on_free_ports, write_cluster_file};
use super::ports::Ports;

/// A cluster whose file the supervisor has generated. Until this value is dropped, a lock on the
/// directory marks the cluster as running.
#[derive(Debug)]
pub struct UserCluster {
    /// The directory that holds the cluster's data and logs.
    pub directory: PathBuf,
    /// The path of the cluster file.
    pub file: PathBuf,
    _lock: File,
    /// Keeps other local clusters from picking the ports of a newly generated cluster file.
    _ports: Ports,
}

impl UserCluster {
    /// Opens the cluster in `directory`, which by default is under `XDG_DATA_HOME` or the user's
    /// home directory. Writes the cluster file if it doesn't exist yet. `is_dev` selects the small
    /// cluster of `up --dev`.
    ///
    /// # Errors
    /// If the cluster is already running, or its directory can't be written.
    pub fn open(directory: Option<PathBuf>, is_dev: bool) -> Result<UserCluster> {
        let advice = "nothing was started\nhint: choose a directory with --data-dir";
        let directory = directory.or_else(|| local_cluster::directory(is_dev));
        let directory = directory
            .with_context(|| format!("this user has no home directory for the cluster's data; {advice}"))?;

        let shown = directory.display();
        let claim =
            local_cluster::claim(&directory).with_context(|| format!("cannot create {shown}; {advice}"))?;
        let claim = claim.with_context(|| {
            format!(
                "the cluster in {shown} is already running; nothing was started\n\
                 hint: stop it with `synod-supervisor down --data-dir {shown}`, or start a second \
                 cluster with another --data-dir"
            )
        })?;

        let file = directory.join(FILE);
        let mut ports = Ports::default();
        if !file.exists() {
            let text = if is_dev {
                dev_cluster_file(&mut ports)?
            } else {
                copy_on_free_ports(Path::new(EXAMPLE), &mut ports)?
            };
            write_cluster_file(&text, &directory)?;
        }
        Ok(UserCluster { directory, file, _lock: claim, _ports: ports })
    }
}

/// A cluster file with one process of each role. Its ports are random, so that tests can start many
/// such clusters.
fn dev_cluster_file(ports: &mut Ports) -> Result<String> {
    let tables = ports.member_tables((1, 1, 1))?;
    Ok(format!(
        "name = \"dev\"\n\
         # For etcd's clients:\n\
         # gateways = [\"127.0.0.1:2379\"]\n\n\
         {tables}\n\
         # For a quick start: a new acceptor fills one segment with zeros before it votes.\n\
         [tuning]\n\
         segment_bytes = 1048576\n"
    ))
}
