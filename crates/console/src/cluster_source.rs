//! Selects the cluster that a command connects to. `synod`, `synod-view` and the control commands
//! of `synod-supervisor` all use the first of these that is present:
//!
//! - The flag `--cluster` or `--endpoints`.
//! - The environment variable `SYNOD_ENDPOINTS`.
//! - The environment variable `SYNOD_CLUSTER`.
//! - The [local cluster](crate::local_cluster), which the user has started on this machine.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use synod_protocol::Cluster;

/// The way in which the user specified a cluster.
#[derive(Clone, Debug)]
pub enum ClusterSource {
    /// A cluster file.
    File(PathBuf),
    /// The addresses of members, separated by commas.
    Endpoints(String),
}

/// The error for a command line that has both `--cluster` and `--endpoints`.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("--cluster and --endpoints can't be used together\nhint: leave one of them out")]
pub struct ConflictingFlags;

impl ClusterSource {
    /// Selects the cluster from the values of `--cluster` and `--endpoints`, or from the
    /// environment if neither flag is given. Returns `None` if no cluster is specified.
    pub fn named(
        file: Option<PathBuf>,
        endpoints: Option<String>,
    ) -> Result<Option<ClusterSource>, ConflictingFlags> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        Ok(match (file, endpoints) {
            (Some(_), Some(_)) => return Err(ConflictingFlags),
            (Some(file), None) => Some(ClusterSource::File(file)),
            (None, Some(addresses)) => Some(ClusterSource::Endpoints(addresses)),
            (None, None) => match variable("SYNOD_ENDPOINTS") {
                Some(addresses) => Some(ClusterSource::Endpoints(addresses.to_string_lossy().into())),
                None => variable("SYNOD_CLUSTER").map(|file| ClusterSource::File(file.into())),
            },
        })
    }

    /// Returns the member addresses if `--endpoints` or `SYNOD_ENDPOINTS` selects the cluster.
    /// `matches` must come from a clap command that defines both `--cluster` and `--endpoints`.
    pub fn endpoints(matches: &ArgMatches) -> Result<Option<String>, ConflictingFlags> {
        Ok(match ClusterSource::named(flag(matches, "cluster"), flag(matches, "endpoints"))? {
            Some(ClusterSource::Endpoints(addresses)) => Some(addresses),
            Some(ClusterSource::File(_)) | None => None,
        })
    }

    /// Returns a warning if `SYNOD_ENDPOINTS` is set and contains no address of `cluster`.
    ///
    /// Some programs need a cluster file, and therefore ignore this environment variable. The
    /// user's other commands obey it. The warning says that those commands may reach a different
    /// cluster.
    pub fn warning_for(cluster: &Cluster, file: &Path) -> Option<String> {
        let Ok(Some(ClusterSource::Endpoints(addresses))) = ClusterSource::named(None, None) else {
            return None;
        };

        let numeric = |address: &str| address.trim().replace("localhost:", "127.0.0.1:");
        let is_listed = |address| {
            cluster.nodes().chain(cluster.observers()).any(|(_, listed)| numeric(listed) == numeric(address))
        };
        (!addresses.split(',').any(is_listed)).then(|| {
            format!(
                "this command uses {}, which lists no address of SYNOD_ENDPOINTS ({addresses:?}). `synod` \
                 and the supervisor's control commands use that variable, so they may reach another \
                 cluster. Unset the variable, or pass --cluster to those commands",
                file.display()
            )
        })
    }
}

impl fmt::Display for ClusterSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClusterSource::File(file) => file.display().fmt(f),
            ClusterSource::Endpoints(addresses) => addresses.fmt(f),
        }
    }
}

/// The value of an argument if it was given on the command line, and not by an environment variable
/// or a default.
fn flag<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    if matches.value_source(id)? == ValueSource::CommandLine { matches.get_one(id).cloned() } else { None }
}
