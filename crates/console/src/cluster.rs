//! The flags that name a cluster, and the file that they name. The same for every program.

use std::io;
use std::path::{Path, PathBuf};

use synod_protocol::cluster::{ClusterError, Override, Protection, Settings, is_loopback, port_of};
use synod_protocol::{Cluster, NodeId};

/// The risk of `--insecure`.
pub const INSECURE: &str = "what goes to other hosts isn't encrypted: whoever can see it, or can reach these ports, can read and change \
                            everything and stop the cluster";
const ADVICE: &str = "`synod admin certificates` makes what encryption needs. If you trust everybody on that network, use --insecure \
                      (SYNOD_INSECURE=true)";

/// Which cluster, and how to connect to it.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClusterFlags {
    /// The cluster file: which processes there are and where, quorums, limits, tuning. The same for
    /// every process and client of a cluster
    #[arg(long, env = "SYNOD_CLUSTER", value_name = "FILE", global = true)]
    pub cluster: Option<PathBuf>,
    /// Encrypt connections, with the certificates in this directory instead of that in the cluster
    /// file's `tls`
    #[arg(long, env = "SYNOD_TLS", value_name = "DIR", global = true)]
    pub tls: Option<PathBuf>,
    /// Allow connections to other hosts though nothing is encrypted: whoever can reach the network
    /// between them, or these ports, can read and change everything, and stop the cluster
    #[arg(long, env = "SYNOD_INSECURE", global = true)]
    pub insecure: bool,
}

/// Why a cluster can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ClusterFileError {
    /// No file was named.
    #[error(
        "which cluster? Name its file with --cluster FILE or SYNOD_CLUSTER (deploy/local.toml is an example)"
    )]
    Unnamed,
    /// No file was named, and the user has no cluster either.
    #[error("{}. Or start one on this host: `synod-supervisor up`", ClusterFileError::Unnamed)]
    NoOwn,
    /// The file can't be read.
    #[error(
        "cannot read the cluster file {}: {error}; nothing was started; name it with --cluster FILE or SYNOD_CLUSTER (deploy/local.toml is an example)",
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
    #[error("in cluster file {}, with its overrides: {}; nothing was started", path.display(), shortened(error))]
    Wrong {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: ClusterError,
    },
    /// Both encryption and none are asked for.
    #[error(
        "`tls` (in the cluster file, or as a flag) asks for encryption, and --insecure for none; nothing was started; leave one of them out"
    )]
    Contradiction,
    /// The cluster has several hosts, and nothing protects their connections.
    #[error("cluster file {} has {node} on another host, at {address}, and {INSECURE}; nothing was started. {ADVICE}", path.display())]
    OtherHost {
        /// The file.
        path: PathBuf,
        /// The process on another host.
        node: NodeId,
        /// Its address.
        address: String,
    },
    /// Other hosts can reach an address, and nothing protects the connections.
    #[error("other hosts can reach {0}, and {INSECURE}; nothing was started. {ADVICE}")]
    Reachable(String),
    /// The text isn't a valid listen address.
    #[error("the address to listen at, {0:?}, {1}; nothing was started")]
    NoAddress(String, &'static str),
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
        self.cluster = Some(self.cluster.or_else(crate::local_cluster::find).ok_or(ClusterFileError::NoOwn)?);
        Ok(self)
    }

    /// Reads the file. `overrides` win over its `[tuning]`.
    pub fn load(&self, overrides: &[Override]) -> Result<Cluster, ClusterFileError> {
        self.load_with_settings(overrides).map(|(cluster, _)| cluster)
    }

    /// Like [`ClusterFlags::load`], and returns the file's `[settings]` too.
    pub fn load_with_settings(
        &self,
        overrides: &[Override],
    ) -> Result<(Cluster, Settings), ClusterFileError> {
        let path = self.cluster.as_deref().ok_or(ClusterFileError::Unnamed)?;
        let (mut cluster, text) = read(path, overrides)?;
        let settings = Settings::parse_with(&text, overrides)
            .map_err(|error| ClusterFileError::Wrong { path: path.into(), error })?;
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
        Ok((cluster, settings))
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
