//! The user's default cluster, which `synod-supervisor up` starts if it is given no cluster file.
//! This module generates the missing file. Other commands find the cluster through
//! [`synod_console::own`], an alias of `synod_console::local_cluster`.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use synod_console::local_cluster::FILE;
use synod_console::{cluster, local_cluster};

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
    /// If the cluster is already running, has another number of `acceptors`, or its directory
    /// can't be written.
    pub fn open(directory: Option<PathBuf>, is_dev: bool, acceptors: Option<u16>) -> Result<UserCluster> {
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
            let text = if is_dev || acceptors.is_some() {
                generate(&mut ports, is_dev, acceptors.unwrap_or(1))?
            } else {
                copy_on_free_ports(Path::new(EXAMPLE), &mut ports)?
            };
            write_cluster_file(&text, &directory)?;
        } else if let Some(wanted) = acceptors {
            let found = cluster::read(&file, &[])?.0.acceptors.len();
            ensure!(
                found == usize::from(wanted),
                "the number of acceptors of the cluster in {shown} is {found}, not {wanted}; nothing was started\n\
                 hint: for a new cluster of that size, add a new directory, such as --data-dir cluster-{wanted}"
            );
        }
        Ok(UserCluster { directory, file, _lock: claim, _ports: ports })
    }
}

/// A cluster file with this many acceptors. Its ports are random, so that many such clusters can
/// run at once.
fn generate(ports: &mut Ports, is_dev: bool, acceptors: u16) -> Result<String> {
    let (name, others) = if is_dev { ("dev", 1) } else { ("local", 3) };
    let tables = ports.member_tables((acceptors, others, others))?;
    let mut text = format!(
        "name = \"{name}\"\n\
         # For etcd's clients:\n\
         # gateways = [\"127.0.0.1:2379\"]\n\n\
         {tables}"
    );
    if is_dev {
        text += "\n# For a quick start: a new acceptor fills one segment with zeros before it votes.\n\
                 [tuning]\n\
                 segment_bytes = 1048576\n";
    }
    Ok(text)
}

#[test]
fn a_cluster_has_the_acceptors_that_were_asked_for_and_keeps_them() {
    let directory = std::env::current_exe().unwrap().with_extension(format!("sized-{}", std::process::id()));
    let open = |acceptors| {
        let opened = UserCluster::open(Some(directory.clone()), false, acceptors)?;
        anyhow::Ok(cluster::read(&opened.file, &[])?.0.acceptors.len())
    };
    assert_eq!([Some(7), Some(7), None].map(|acceptors| open(acceptors).unwrap()), [7; 3]);
    assert!(open(Some(3)).unwrap_err().to_string().contains("is 7, not 3"));
    std::fs::remove_dir_all(directory).unwrap();
}
