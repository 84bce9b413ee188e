//! The flags that name a cluster, and the file that they name. The same for every program.

use std::io;
use std::path::{Path, PathBuf};

use synod_protocol::cluster::{ClusterError, Override, Protection, is_loopback, port_of};
use synod_protocol::{Cluster, NodeId};

/// The risk of `--insecure`.
pub const INSECURE: &str = "traffic to other hosts isn't encrypted, so anyone who can see it or reach these ports can read and \
    change all data, and stop the cluster";
const ADVICE: &str = "hint: create certificates with `synod admin certificates`, or pass --insecure (SYNOD_INSECURE=true) if \
    you trust everyone on the network";

/// Which cluster, and how to connect to it.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClusterFlags {
    /// The cluster file, which lists the members, their addresses and the cluster's settings. All
    /// processes and clients of a cluster use the same file
    #[arg(long, env = "SYNOD_CLUSTER", value_name = "FILE", global = true)]
    pub cluster: Option<PathBuf>,
    /// Encrypt connections with the certificates in this directory. Overrides `tls` in the cluster
    /// file
    #[arg(long, env = "SYNOD_TLS", value_name = "DIR", global = true)]
    pub tls: Option<PathBuf>,
    /// Allow unencrypted connections to other hosts. Anyone who can see the traffic or reach these
    /// ports can then read and change all data, and stop the cluster
    #[arg(long, env = "SYNOD_INSECURE", global = true)]
    pub insecure: bool,
}

/// Why a cluster can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ClusterFileError {
    /// No file was named.
    #[error(
        "no cluster was specified\nhint: name its cluster file with --cluster FILE or SYNOD_CLUSTER \
         (deploy/local.toml is an example)"
    )]
    Unnamed,
    /// No file was named, and the user has no cluster either.
    #[error(
        "no cluster was specified\nhint: start a local cluster with `synod-supervisor up`, or name a cluster \
         file with --cluster FILE or SYNOD_CLUSTER"
    )]
    NoOwn,
    /// The file can't be read.
    #[error(
        "cannot read the cluster file {}: {error}\nhint: check the path in --cluster FILE or \
         SYNOD_CLUSTER (deploy/local.toml is an example)",
        path.display()
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        error: io::Error,
    },
    /// The file is wrong, or a setting that overrides it.
    #[error("in cluster file {}{}: {}", path.display(), other_source(error), shortened(error))]
    Wrong {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: ClusterError,
    },
    /// Both encryption and none are asked for.
    #[error(
        "--insecure conflicts with the `tls` setting (from the cluster file, --tls or SYNOD_TLS)\nhint: \
         leave one of them out"
    )]
    Contradiction,
    /// The cluster has several hosts, and nothing protects their connections.
    #[error("cluster file {} has {node} on another host, at {address}, but TLS isn't configured: \
        {INSECURE}\n{ADVICE}", path.display())]
    OtherHost {
        /// The file.
        path: PathBuf,
        /// The process on another host.
        node: NodeId,
        /// Its address.
        address: String,
    },
    /// Other hosts can reach an address, and nothing protects the connections.
    #[error("other hosts can reach {0}, but TLS isn't configured: {INSECURE}\n{ADVICE}")]
    Reachable(String),
    /// The text isn't a valid listen address.
    #[error("the listen address {0:?} {1}")]
    NoAddress(String, &'static str),
}

/// Where else the mistake may be. An error with a position is known to be in the file.
fn other_source(error: &ClusterError) -> &'static str {
    match error {
        ClusterError::Syntax(syntax) if syntax.span().is_some() => "",
        _ => ", or a flag or variable that overrides it",
    }
}

/// An error's text without the middle of its very long lines, which quote the file.
fn shortened(error: &ClusterError) -> String {
    const KEPT: usize = 300;
    let shorten = |line: &str| {
        let letters = Vec::from_iter(line.chars());
        if letters.len() <= 2 * KEPT {
            return line.to_string();
        }
        let [start, end] = [&letters[..KEPT], &letters[letters.len() - KEPT..]].map(String::from_iter);
        format!("{start}...{end}")
    };
    Vec::from_iter(error.to_string().split('\n').map(shorten)).join("\n")
}

impl ClusterFlags {
    /// Without a named file, takes that of the user's [local](crate::local_cluster) cluster.
    pub fn or_local(mut self) -> Result<ClusterFlags, ClusterFileError> {
        let file = self.cluster.or_else(crate::local_cluster::find);
        let example = || crate::stopped_cluster::stopped_example(|file| Some(read(file, &[]).ok()?.0));
        self.cluster = Some(file.or_else(example).ok_or(ClusterFileError::NoOwn)?);
        Ok(self)
    }

    /// Reads the file. `overrides` win over its `[tuning]`.
    pub fn load(&self, overrides: &[Override]) -> Result<Cluster, ClusterFileError> {
        let path = self.cluster.as_deref().ok_or(ClusterFileError::Unnamed)?;
        let (mut cluster, _) = read(path, overrides)?;
        if let Some(directory) = &self.tls {
            cluster.protection = Protection::Tls(directory.clone());
        }
        if self.insecure {
            if matches!(cluster.protection, Protection::Tls(_)) {
                return Err(ClusterFileError::Contradiction);
            }
            cluster.protection = Protection::Insecure;
        }
        if cluster.protection == Protection::OwnHost
            && let Some((node, address)) = cluster.remote_node()
        {
            return Err(ClusterFileError::OtherHost { path: path.into(), node, address: address.into() });
        }
        Ok(cluster)
    }
}

/// Like [`Cluster::read`], with overrides. Returns the file's text too.
pub fn read(path: &Path, overrides: &[Override]) -> Result<(Cluster, String), ClusterFileError> {
    let text = Cluster::read_text(path)
        .map_err(|error| ClusterFileError::Unreadable { path: path.into(), error })?;
    let cluster = Cluster::parse(&text, overrides)
        .map_err(|error| ClusterFileError::Wrong { path: path.into(), error })?;
    Ok((cluster.resolve_tls_paths(path), text))
}

/// Refuses a listen address that other hosts can reach, unless the cluster uses TLS or
/// `--insecure`.
pub fn check_listen(cluster: &Cluster, address: &str) -> Result<(), ClusterFileError> {
    port_of(address).map_err(|why| ClusterFileError::NoAddress(address.into(), why))?;
    if cluster.protection == Protection::OwnHost && !is_loopback(address) {
        return Err(ClusterFileError::Reachable(address.into()));
    }
    Ok(())
}
