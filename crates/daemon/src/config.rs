//! Merges flags, environment and cluster file into one configuration. Flags override the
//! environment, which overrides the file.
//!
//! Unknown flags and file keys are refused, so that no misspelt setting passes unnoticed. Unknown
//! `SYNOD_*` variables are only logged: other programs set some too, as Kubernetes does for a
//! service called synod. Every error says what to do, and leaves nothing half started.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use synod_console::cluster::{ClusterFileError, ClusterFlags, check_listen};
use synod_link::CredentialsError;
use synod_protocol::cluster::{Override, Settings};
use synod_protocol::tuning::Tuning;
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId};

use crate::startup_check::{NextStart, StartupCheck};

/// Flags that every daemon takes.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// The cluster, and how to connect to it.
    #[command(flatten)]
    pub cluster: ClusterFlags,
    /// Id of this process in the cluster file, such as 1, or its name, such as a1, p1 or l1
    #[arg(long, env = "SYNOD_ID", value_name = "N")]
    pub id: Option<u16>,
    /// Run as an observer with this id: a learner that the cluster file need not have.
    #[arg(skip)]
    pub observer: Option<u16>,
    /// The data directory, if the role has one.
    #[arg(skip)]
    pub directory: Option<PathBuf>,
    /// Address to listen on, instead of the one in the cluster file (behind NAT, or in a container:
    /// 0.0.0.0:7101)
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDRESS")]
    pub listen: Option<String>,
    /// Set a tuning key, overriding the environment and the cluster file. May be repeated. --help
    /// lists the keys
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Format of log lines on standard error
    #[arg(long, env = "SYNOD_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    /// Log level: error, warn, info, debug or trace, or per module (info,synod_proposer=debug)
    #[arg(long, env = "SYNOD_LOG", value_name = "FILTER", default_value = "info")]
    pub log: String,
    /// Stop when standard input closes, so that this process doesn't outlive its supervisor
    #[arg(long)]
    pub lifeline: bool,
    /// Additional host names that local requests for /metrics may use, for example through a
    /// proxy; * allows all
    #[arg(long, env = "SYNOD_HOST_WHITELIST", value_name = "NAMES", value_delimiter = ',')]
    pub host_whitelist: Vec<String>,
    /// Validate the flags, the cluster file and the certificates, and exit
    #[arg(long)]
    pub check_config: bool,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// What kind of role a daemon runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleKind {
    /// Votes on values.
    Acceptor,
    /// Puts commands in order.
    Proposer,
    /// Holds the state.
    Learner,
}

impl RoleKind {
    /// The node of this kind with this id.
    pub fn node(self, id: u16) -> NodeId {
        match self {
            RoleKind::Acceptor => AcceptorId(id).into(),
            RoleKind::Proposer => ProposerId(id).into(),
            RoleKind::Learner => LearnerId(id).into(),
        }
    }

    /// The role's name, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            RoleKind::Acceptor => "acceptor",
            RoleKind::Proposer => "proposer",
            RoleKind::Learner => "learner",
        }
    }
}

/// A daemon's configuration.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The cluster file, with the tuning that flags and environment set.
    pub cluster: Cluster,
    /// This process.
    pub node: NodeId,
    /// Where this process listens: host and port.
    pub listen: String,
    /// `SYNOD_*` variables that this program doesn't know.
    pub unknown: Vec<String>,
}

/// Why a daemon didn't start.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The cluster file can't be used.
    #[error("{0}")]
    Cluster(#[from] ClusterFileError),
    /// The process has no certificate that works.
    #[error("{0}")]
    Keys(#[from] CredentialsError),
    /// `--set` without `=`.
    #[error("invalid --set {0}: the argument must be KEY=VALUE, such as thrifty_ms=5")]
    Set(String),
    /// The cluster file has no process with this id.
    #[error(
        "{} has no {} with id {id} (the listed ids are {ids})\nhint: correct --id (SYNOD_ID), or add this \
         process to the cluster file",
        path.display(), kind.name()
    )]
    Id {
        /// The file.
        path: PathBuf,
        /// The kind of process.
        kind: RoleKind,
        /// The id asked for.
        id: u16,
        /// The ids in the cluster file.
        ids: String,
    },
    /// No id was given.
    #[error("no id was given for this {}\nhint: pass --id N (SYNOD_ID), where N is one of {ids}", kind.name())]
    NoId {
        /// The kind of process.
        kind: RoleKind,
        /// The ids in the cluster file.
        ids: String,
    },
    /// An observer has the id of a learner.
    #[error(
        "can't use --observer {id}: the cluster file lists l{id} as a learner\nhint: use --id {id} to \
         start that learner, or give the observer another id"
    )]
    Observer {
        /// The id.
        id: u16,
    },
    /// An observer has no address.
    #[error(
        "--observer {id} needs an address\nhint: pass --listen HOST:PORT (SYNOD_LISTEN), or add an entry \
         under [[observers]] in the cluster file"
    )]
    NoListen {
        /// The id.
        id: u16,
    },
    /// The log filter can't be parsed.
    #[error(
        "invalid log filter {filter:?}: {error}\nhint: use a level such as `info`, or a filter such as \
         `info,synod_proposer=debug`"
    )]
    Filter {
        /// The filter.
        filter: String,
        /// What is wrong with it.
        error: String,
    },
}

impl Arguments {
    /// Reads the cluster file, applies flags and `environment` (name and value of each variable) to
    /// it, and finds this process in it. `known` are the variables that flags read.
    pub fn load(
        &self,
        kind: RoleKind,
        known: &BTreeSet<String>,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Loaded, ConfigError> {
        let (overrides, unknown) = tuning_overrides(&self.set, known, environment)?;
        let cluster = self.cluster.load(&overrides)?;
        let (node, listen) = self.check_role(kind, &cluster)?;
        Ok(Loaded { cluster, node, listen, unknown })
    }

    /// Lets the running daemon repeat the checks of [`Arguments::load`], until the result is
    /// dropped. Returns `None` if the cluster file isn't a regular file, because a pipe can't be
    /// read again.
    #[must_use]
    pub fn register_check(&self, kind: RoleKind, known: &BTreeSet<String>) -> Option<Arc<StartupCheck>> {
        let (overrides, _) = tuning_overrides(&self.set, known, std::env::vars_os()).ok()?;
        let arguments = self.clone();
        let check = move || {
            let cluster = arguments.cluster.load(&overrides).map_err(|error| error.to_string())?;
            let role = arguments.check_role(kind, &cluster).map_err(|error| error.to_string());
            Ok(Some(NextStart { cluster, roles: role.map(|role| [role].into()), gateway: None }))
        };

        let is_file = self.cluster.cluster.as_ref()?.is_file();
        is_file.then(|| StartupCheck::register(move || StartupCheck::read_files(check.clone()).boxed()))
    }

    /// Finds this process in the cluster file, and checks its listen address and its certificate.
    fn check_role(&self, kind: RoleKind, cluster: &Cluster) -> Result<(NodeId, String), ConfigError> {
        let node = self.node(kind, cluster)?;
        let listen =
            self.listen.clone().or_else(|| cluster.address(node).map(Into::into)).unwrap_or_default();
        check_listen(cluster, &listen)?;
        synod_link::certificate_expiry(cluster, node)?;
        Ok((node, listen))
    }

    fn node(&self, kind: RoleKind, cluster: &Cluster) -> Result<NodeId, ConfigError> {
        if let Some(observer) = self.observer {
            return self.observer(observer, cluster);
        }
        let ids = || ids(kind, cluster).iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        let Some(id) = self.id else { return Err(ConfigError::NoId { kind, ids: ids() }) };
        let node = kind.node(id);
        // A process that isn't in the file may join a running cluster, and then needs an address.
        if self.listen.is_none() && cluster.nodes().all(|(known, _)| known != node) {
            return Err(ConfigError::Id {
                path: self.cluster.cluster.clone().unwrap_or_default(),
                kind,
                id,
                ids: ids(),
            });
        }
        Ok(node)
    }

    fn observer(&self, id: u16, cluster: &Cluster) -> Result<NodeId, ConfigError> {
        if !cluster.is_observer(LearnerId(id)) {
            return Err(ConfigError::Observer { id });
        }
        if self.listen.is_none() && cluster.address(LearnerId(id).into()).is_none() {
            return Err(ConfigError::NoListen { id });
        }
        Ok(LearnerId(id).into())
    }
}

/// The environment variable that allows a data directory on any tmpfs.
pub(crate) const ALLOW_TMPFS_VARIABLE: &str = "SYNOD_ALLOW_TMPFS";

/// The environment variables that are neither flags nor tuning keys, and are read where they apply.
const OTHER_VARIABLES: [&str; 5] = [
    synod_console::GATEWAY_THREADS_VARIABLE,
    ALLOW_TMPFS_VARIABLE,
    synod_protocol::cluster::OpenPort::VARIABLE,
    synod_link::ALLOW_ANONYMOUS_CLIENTS,
    synod_link::ALLOW_FOREIGN_CERTIFICATES,
];

/// The tuning keys that the environment and then `--set` set, and the `SYNOD_*` variables that are
/// neither such keys nor `known`.
pub fn tuning_overrides(
    set: &[String],
    known: &BTreeSet<String>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<(Vec<Override>, Vec<String>), ConfigError> {
    let (mut overrides, unknown) = overrides_of(known, environment);
    for one in set {
        let (key, value) = one.split_once('=').ok_or_else(|| ConfigError::Set(one.clone()))?;
        overrides.push(Override { source_name: "--set".into(), key: key.trim().into(), value: value.into() });
    }
    Ok((overrides, unknown))
}

/// The tuning keys that the environment sets, and the unknown `SYNOD_*` variables. An empty
/// variable counts as unset.
fn overrides_of(
    known: &BTreeSet<String>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> (Vec<Override>, Vec<String>) {
    let (mut overrides, mut unknown) = (Vec::new(), Vec::new());
    for (name, value) in environment {
        let name = name.to_string_lossy();
        let Some(rest) = name.strip_prefix("SYNOD_") else { continue };
        let key = rest.to_ascii_lowercase();
        if value.is_empty() || known.contains(name.as_ref()) || OTHER_VARIABLES.contains(&name.as_ref()) {
            continue;
        }
        let upper = !rest.contains(|letter: char| letter.is_ascii_lowercase());
        let is_key = [Settings::MEMORY_KEY, Settings::HEAL_KEY].contains(&key.as_str())
            || Settings::LOG_KEYS.contains(&key.as_str())
            || Settings::SCRUB_KEYS.contains(&key.as_str())
            || Tuning::KEYS.iter().any(|(tuning, _, _)| *tuning == key);
        if !upper || !is_key {
            unknown.push(name.into_owned());
            continue;
        }
        let value = value.to_string_lossy().into_owned();
        overrides.push(Override { source_name: name.into_owned(), key, value });
    }
    (overrides, unknown)
}

fn ids(kind: RoleKind, cluster: &Cluster) -> Vec<u16> {
    match kind {
        RoleKind::Acceptor => cluster.acceptors.keys().map(|id| id.0).collect(),
        RoleKind::Proposer => cluster.proposers.keys().map(|id| id.0).collect(),
        RoleKind::Learner => cluster.learners.keys().map(|id| id.0).collect(),
    }
}
