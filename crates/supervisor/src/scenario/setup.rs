//! The setup that the demo, the soak test and the torture test share: a new data directory, and a
//! copy of the cluster file that uses new ports.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use synod_console::println;

use crate::local_cluster::{LocalCluster, Ports, copy_on_new_ports, write_cluster_file};

/// How long to wait until all processes serve requests, after the cluster was formed or a fault has
/// ended.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Settings of a run with a new cluster.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The cluster file, of which the run uses a copy.
    pub cluster: PathBuf,
    /// The directory for data and logs. It must not exist yet.
    pub data_dir: PathBuf,
    /// Directory of the executables.
    pub bin_dir: PathBuf,
    /// The seed for the faults and the workload.
    pub seed: u64,
}

impl Scenario {
    /// Creates the data directory, and runs the preflight checks. Starts no process. The cluster's
    /// ports stay reserved until this process exits, so that concurrent runs don't pick the same
    /// ports.
    ///
    /// # Errors
    /// If anything would keep the cluster from starting.
    pub fn prepare(&self) -> Result<LocalCluster> {
        if self.data_dir.exists() {
            bail!(
                "{} already exists; nothing was started\nhint: pass a new directory with --data-dir",
                self.data_dir.display()
            );
        }

        // The file's own cluster may be stopped. On its ports, this temporary cluster would receive
        // the writes of that cluster's clients.
        let mut ports = Ports::default();
        let text = copy_on_new_ports(&self.cluster, &mut ports)?;
        let file = write_cluster_file(&text, &self.data_dir)?;
        let local = LocalCluster::check(&file, self.bin_dir.clone(), &self.data_dir, None)
            // The directory has only that file, and would prevent the next attempt.
            .inspect_err(|_| drop(std::fs::remove_dir_all(&self.data_dir)))?;
        local.needs_formation().context("cannot mark the cluster as new")?;
        ports.keep_until_exit();

        println!("this temporary cluster has its own ports; to use it, pass `--cluster {}`", file.display());
        Ok(local)
    }
}

/// Returns two default directories:
///
/// - The directory of the daemons' executables, which is the directory of this executable.
/// - The parent of data directories. It is `synod` in cargo's target directory if this executable
///   was built there, and otherwise `synod-data` in the current directory.
///
/// # Errors
/// If this executable can't be found.
pub fn default_dirs() -> Result<(PathBuf, PathBuf)> {
    let own = std::env::current_exe()
        .context("cannot find the path of this executable, which is the default of --bin-dir")?;
    let Some(dir) = own.parent() else {
        bail!("{} has no parent directory\nhint: pass the daemons' directory with --bin-dir", own.display())
    };
    let target = dir.parent().filter(|target| target.join("CACHEDIR.TAG").is_file());
    let data = target.map_or_else(|| Path::new("synod-data").to_path_buf(), |target| target.join("synod"));
    Ok((dir.to_path_buf(), data))
}

/// A name for the directory of a new run.
pub fn run_dir_name(scenario: &str) -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{scenario}-{}-{}", since.as_secs(), std::process::id())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use synod_protocol::cluster::tables;

    use super::*;

    #[test]
    fn scenarios_that_are_prepared_at_once_from_one_file_share_no_port() {
        let dir = std::env::current_exe().unwrap().with_file_name(run_dir_name("scenarios"));
        fs::create_dir_all(&dir).unwrap();
        for program in ["synod-acceptor", "synod-proposer", "synod-learner"] {
            fs::write(dir.join(program), "").unwrap();
        }
        // The file's ports are outside the range from which new ones are drawn.
        let mut ports = 11_001..;
        let tables = tables((3, 1, 1), |_| format!("127.0.0.1:{}", ports.next().unwrap()));
        let text = format!("name = \"t\"\n{tables}");
        let file = dir.join("shared.toml");
        fs::write(&file, &text).unwrap();
        let prepare = |name: &str| {
            let scenario =
                Scenario { cluster: file.clone(), data_dir: dir.join(name), bin_dir: dir.clone(), seed: 1 };
            scenario.prepare().unwrap().cluster
        };
        let clusters = std::thread::scope(|scope| {
            ["one", "two"].map(|name| scope.spawn(move || prepare(name))).map(|thread| thread.join().unwrap())
        });
        let addresses = clusters.iter().flat_map(|cluster| cluster.nodes().map(|(_, address)| address));
        assert_eq!(addresses.collect::<BTreeSet<_>>().len(), 10);

        let original = synod_protocol::Cluster::parse(&text, &[]).unwrap();
        assert!(clusters.iter().all(|it| !it.nodes().eq(original.nodes())), "a run has the file's ports");

        fs::write(&file, format!("tls = 'keys'\n{text}")).unwrap();
        let scenario = Scenario { cluster: file, data_dir: dir.join("three"), bin_dir: dir.clone(), seed: 1 };
        let error = scenario.prepare().unwrap_err().to_string();
        assert!(error.starts_with("nothing was started") && !scenario.data_dir.exists(), "{error}");
        fs::remove_dir_all(dir).unwrap();
    }
}
