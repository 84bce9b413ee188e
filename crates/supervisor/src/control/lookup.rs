//! Finds the running supervisor to which a control command, such as `ps` or `kill`, is sent.
//!
//! A control command selects the same cluster as the `synod` client would, given the same flags,
//! environment variables and working directory. If that cluster has no supervisor, the search
//! doesn't fall back to another cluster. If `synod` would find no cluster at all, the search tries
//! all default data directories. It fails if several supervisors match.
//!
//! A running supervisor publishes a *registration*, which gives its cluster and its data directory.
//! Its control socket is in that directory.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use synod_console::{ClusterSource, cluster, local_cluster, stopped_cluster};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use super::registration::{Registration, resolved};
use super::socket::SocketPath;
use crate::scenario::default_dirs;

/// How long to keep searching. A supervisor's socket may be missing for a moment: the supervisor
/// may still be starting, or may be about to recreate a socket file that the user has deleted.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two searches.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

// A doc comment would replace the help of the commands that have these flags.
#[derive(Debug, Args)]
#[expect(missing_docs)]
pub struct WhichSupervisor {
    /// The supervisor's data directory [default: that of the cluster that `synod` would use]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Without --data-dir: the cluster file [default: SYNOD_CLUSTER]
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Instead of a cluster file: the addresses of one or more members [default: SYNOD_ENDPOINTS]
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "cluster")]
    endpoints: Option<String>,
    /// The running supervisor's --only, if it has one
    #[arg(long, value_name = "ID", value_parser = synod_console::flags::id("apl"))]
    only: Option<u16>,
}

/// The result of a search for a supervisor.
pub(super) enum Lookup {
    Running {
        data_dir: PathBuf,
        stream: UnixStream,
    },
    Absent {
        /// The data directories that earlier supervisors of the cluster have left behind.
        data_dirs: Vec<PathBuf>,
        /// A message that says where the search looked, and what the user can do.
        message: String,
    },
}

/// A control socket at which a supervisor may be listening. It is identified by the supervisor's
/// `--data-dir` and `--only`. (With `--only 2`, a supervisor runs just a2, p2 and l2, so several
/// supervisors can share a directory.) `Display` prints those flags.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    data_dir: PathBuf,
    only: Option<u16>,
}

impl Candidate {
    fn of(registration: &Registration) -> Candidate {
        Candidate { data_dir: registration.data_dir.clone(), only: registration.only }
    }
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--data-dir {}", self.data_dir.display())?;
        self.only.map_or(Ok(()), |id| write!(f, " --only {id}"))
    }
}

impl WhichSupervisor {
    pub(super) async fn connect(&self) -> Result<UnixStream> {
        match self.find().await? {
            Lookup::Running { stream, .. } => Ok(stream),
            Lookup::Absent { message, .. } => bail!(message),
        }
    }

    /// The timeline of the selected supervisor, which may have stopped. `None` if no supervisor has
    /// run that cluster.
    ///
    /// # Errors
    /// If several supervisors are found, or none although the user has selected one with a flag.
    pub async fn timeline(&self) -> Result<Option<PathBuf>> {
        let data_dir = match self.find().await? {
            Lookup::Running { data_dir, .. } => data_dir,
            Lookup::Absent { data_dirs, message } => match &data_dirs[..] {
                [] if self.has_flag() => bail!("found no timeline, and {message}"),
                [] => return Ok(None),
                [data_dir] => data_dir.clone(),
                several => bail!(
                    "several directories have a timeline: {several:?}\nhint: choose one with --data-dir"
                ),
            },
        };
        Ok(Some(data_dir.join("timeline.jsonl")))
    }

    /// Whether the user has selected the cluster with a flag, which overrides the environment
    /// variables.
    pub(super) fn has_flag(&self) -> bool {
        self.data_dir.is_some() || self.cluster.is_some() || self.endpoints.is_some()
    }

    pub(super) async fn find(&self) -> Result<Lookup> {
        self.search(true).await
    }

    /// Like [`Self::find`], but the message of a failed search doesn't advise starting a cluster.
    pub(super) async fn find_to_stop(&self) -> Result<Lookup> {
        self.search(false).await
    }

    async fn search(&self, wants_running: bool) -> Result<Lookup> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        loop {
            let source = self.source()?;
            let candidates = self.candidates(source.as_ref())?;
            if let Some(running) = connect_to_one(&candidates).await? {
                return Ok(running);
            }

            if Instant::now() >= deadline {
                let data_dirs = candidates.into_iter().map(|candidate| candidate.data_dir);
                let data_dirs = data_dirs.filter(|directory| directory.join("logs").is_dir()).collect();
                return Ok(Lookup::Absent {
                    data_dirs,
                    message: self.explain_absence(source.as_ref(), wants_running)?,
                });
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    /// The cluster file or the endpoints that `synod` would use. `None` if `--data-dir` is given,
    /// or if no cluster is found.
    fn source(&self) -> Result<Option<ClusterSource>> {
        if self.data_dir.is_some() {
            return Ok(None);
        }
        let named = ClusterSource::named(self.cluster.clone(), self.endpoints.clone())?;
        Ok(named.or_else(|| local_cluster::find().map(ClusterSource::File)))
    }

    /// The places where the supervisor of the selected cluster may be listening.
    fn candidates(&self, source: Option<&ClusterSource>) -> Result<BTreeSet<Candidate>> {
        let candidate = |directory: &PathBuf| Candidate { data_dir: resolved(directory), only: self.only };
        if let Some(directory) = &self.data_dir {
            return Ok([candidate(directory)].into());
        }
        let Some(source) = source else {
            // `synod` finds no cluster here, so try all default data directories. The search
            // succeeds if exactly one of them has a running supervisor.
            let entries =
                default_parents()?.into_iter().flat_map(|parent| parent.read_dir()).flatten().flatten();
            return Ok(entries.map(|entry| candidate(&entry.path())).collect());
        };

        let registered = Registration::all();
        let mut own = supervisors_of(source, &registered);
        own.retain(|supervisor| self.only.is_none() || supervisor.only == self.only);
        match source {
            // No registration matches. The supervisor may have stopped, or may belong to an earlier
            // release that doesn't register. So try the default data directories for this cluster
            // file, except those that belong to a registered supervisor.
            ClusterSource::File(file) if own.is_empty() => {
                let is_unclaimed =
                    |it: &Candidate| registered.iter().all(|other| other.data_dir != it.data_dir);
                Ok(default_directories(file)?.iter().map(candidate).filter(is_unclaimed).collect())
            }
            ClusterSource::File(_) | ClusterSource::Endpoints(_) => {
                Ok(own.into_iter().map(Candidate::of).collect())
            }
        }
    }

    /// The message for a search that found no supervisor. It lists the supervisors that do run.
    /// Fails if the selected cluster file can't be read.
    fn explain_absence(&self, source: Option<&ClusterSource>, wants_running: bool) -> Result<String> {
        let place = match (&self.data_dir, source) {
            (Some(directory), _) => format!("in {}", directory.display()),
            (None, Some(source)) => format!("for the cluster of {source}"),
            (None, None) => "in a default directory".into(),
        };
        let line =
            |other: &Registration| format!("\n  {}   (cluster {:?})", Candidate::of(other), other.name);
        let others = String::from_iter(Registration::all().iter().map(line));
        let advice = match (others.is_empty(), wants_running) {
            (true, true) => "\nhint: start one with `synod-supervisor up`",
            (true, false) => "",
            (false, _) => "\nhint: to control one of the running supervisors, add its flags:",
        };

        if let Some(ClusterSource::File(file)) = source
            && let Err(error) = cluster::read(file, &[])
        {
            bail!(
                "{error}{}{others}",
                if others.is_empty() { "" } else { "\nthese supervisors are running:" }
            );
        }
        Ok(format!("no supervisor is running {place}; nothing was done{advice}{others}"))
    }
}

/// The registered supervisors whose daemons a client would reach if it used `source`.
fn supervisors_of<'a>(source: &ClusterSource, all: &'a [Registration]) -> Vec<&'a Registration> {
    let select = |fits: &dyn Fn(&Registration) -> bool| Vec::from_iter(all.iter().filter(|it| fits(it)));
    let file = match source {
        ClusterSource::Endpoints(addresses) => {
            return select(&|it| addresses.split(',').any(|address| it.has_address(address)));
        }
        ClusterSource::File(file) => file,
    };

    // If the file is that of a stopped local cluster, a supervisor with the same name and addresses
    // runs another cluster.
    if stopped_cluster::stopped_directory_of(file).is_none()
        && let Ok((cluster, _)) = cluster::read(file, &[])
    {
        let reached = select(&|it| {
            it.name == cluster.name && cluster.nodes().any(|(_, address)| it.has_address(address))
        });
        if !reached.is_empty() {
            return reached;
        }
    }

    // No supervisor matches the file's content. The file may have been edited or deleted since the
    // supervisor started, so match by the file's path instead.
    select(&|it| it.cluster_file == resolved(file))
}

/// Connects to the only candidate at which a supervisor listens. Returns `None` if there is no such
/// candidate, and fails if there are several.
async fn connect_to_one(candidates: &BTreeSet<Candidate>) -> Result<Option<Lookup>> {
    let mut running = Vec::new();
    let mut refusal = None;
    for candidate in candidates {
        let socket = SocketPath::new(&candidate.data_dir, candidate.only);
        match socket.connect().await {
            Ok(stream) => running.extend(stream.map(|stream| (candidate, stream))),
            Err(error) => refusal = Some((socket.path(), error)),
        }
    }

    if running.len() > 1 {
        let flags = running.iter().map(|(candidate, _)| format!("\n  {candidate}"));
        bail!(
            "several supervisors are running; nothing was done\nhint: choose one by adding its flags:{}",
            String::from_iter(flags)
        );
    }
    match (running.pop(), refusal) {
        (None, Some((path, error))) => bail!(
            "cannot connect to {}: {error}; nothing was done\n\
             hint: run this as the user who started the supervisor",
            path.display()
        ),
        (found, _) => Ok(found.map(|(it, stream)| Lookup::Running { data_dir: it.data_dir.clone(), stream })),
    }
}

/// The data directories that `up` may have chosen by default for the cluster in `file`.
fn default_directories(file: &Path) -> Result<Vec<PathBuf>> {
    // A cluster file that `up` has generated is in the data directory, next to the supervisor's
    // event log. Use that directory, whose name may differ from the cluster's name.
    if file.ends_with(local_cluster::FILE) && file.with_file_name("timeline.jsonl").exists() {
        return Ok(vec![file.with_file_name(".")]);
    }

    let Ok((cluster, _)) = cluster::read(file, &[]) else { return Ok(Vec::new()) };
    Ok(default_parents()?.iter().map(|parent| parent.join(&cluster.name)).collect())
}

/// The parents of all default data directories. The default depends on whether the supervisor was
/// installed, or built in a clone of the repository. Both defaults are included, because the
/// running supervisor may be a different executable than this one.
fn default_parents() -> Result<Vec<PathBuf>> {
    let bases = [PathBuf::new()].into_iter().chain(local_cluster::surrounding_clone());
    let parents = bases.flat_map(|base| [base.join("target/synod"), base.join("synod-data")]);
    Ok(parents.chain([default_dirs()?.1]).collect())
}
