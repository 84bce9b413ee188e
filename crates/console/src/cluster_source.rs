//! Which cluster a command means. `synod`, `synod-view` and `synod-supervisor` share this order: a
//! flag, `SYNOD_ENDPOINTS`, `SYNOD_CLUSTER`, and last the [local cluster](crate::local_cluster).

use std::fmt;
use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;

/// What names a cluster.
#[derive(Clone, Debug)]
pub enum ClusterSource {
    /// A cluster file.
    File(PathBuf),
    /// The addresses of members, separated by commas.
    Endpoints(String),
}

/// Both flags were given.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("--cluster and --endpoints both name a cluster; nothing was done; leave one of them out")]
pub struct ConflictingFlags;

impl ClusterSource {
    /// The cluster that these flags name, or else the environment.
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

    /// The addresses, if they name the cluster of a command with `--cluster` and `--endpoints`.
    pub fn endpoints(matches: &ArgMatches) -> Result<Option<String>, ConflictingFlags> {
        Ok(match ClusterSource::named(flag(matches, "cluster"), flag(matches, "endpoints"))? {
            Some(ClusterSource::Endpoints(addresses)) => Some(addresses),
            Some(ClusterSource::File(_)) | None => None,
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

/// The value of an argument, unless it comes from a variable.
fn flag<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    if matches.value_source(id)? == ValueSource::CommandLine { matches.get_one(id).cloned() } else { None }
}
