//! The commands for faults by hand, and how they find the supervisor that runs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use synod_console::{cluster, local_cluster, println};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use super::request::Request;
use super::socket::{SocketPath, ask};
use crate::scenario::default_dirs;

/// Time for a supervisor that is just starting, or whose socket was deleted, to listen.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two searches.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// A command for the supervisor of `up` or `chaos`.
#[doc(hidden)]
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum ControlCommand {
    /// Beside up or chaos: list each process with its pid, state, restarts and log
    #[command(alias = "status")]
    Ps(WhichSupervisor),
    /// Kill processes (SIGKILL). They stay down until `start`
    #[command(alias = "stop")]
    Kill(Processes),
    /// Start processes that are down, and wait until they answer
    Start(Processes),
    /// Kill processes (SIGKILL), and start them again
    Restart(Processes),
    /// Pause processes (SIGSTOP) until `resume`. Their connections stay open
    Pause(Processes),
    /// Let paused processes continue
    Resume(Processes),
    /// Partition the network between these processes and the rest, until `heal`. Needs `up
    /// --relays`
    ///
    /// Cuts add up. Clients and gateways reach every side.
    Cut(Processes),
    /// End all cuts
    Heal(WhichSupervisor),
}

#[doc(hidden)]
#[derive(Debug, Args)]
pub struct Processes {
    /// Names such as a1, p2, l3 or `leader`, with spaces or commas between them
    #[arg(required = true, value_name = "PROCESS", value_delimiter = ',')]
    names: Vec<String>,
    #[command(flatten)]
    supervisor: WhichSupervisor,
}

#[doc(hidden)]
#[derive(Debug, Args)]
pub struct WhichSupervisor {
    /// The running supervisor's data directory [default: the default directory in which one runs]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Without --data-dir: look only in the default directories of this cluster [default: that of
    /// SYNOD_CLUSTER, if the file can be read]
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// The running supervisor's --only, if it has one
    #[arg(long, value_name = "ID")]
    only: Option<u16>,
}

impl ControlCommand {
    /// Has the running supervisor carry out the command, and prints its reply.
    ///
    /// # Errors
    /// If no supervisor or several are found, or the command is refused or fails.
    pub async fn run(self) -> Result<()> {
        let (request, supervisor) = match self {
            ControlCommand::Ps(supervisor) => (Request::Ps, supervisor),
            ControlCommand::Kill(it) => (Request::Kill(it.names), it.supervisor),
            ControlCommand::Start(it) => (Request::Start(it.names), it.supervisor),
            ControlCommand::Restart(it) => (Request::Restart(it.names), it.supervisor),
            ControlCommand::Pause(it) => (Request::Pause(it.names), it.supervisor),
            ControlCommand::Resume(it) => (Request::Resume(it.names), it.supervisor),
            ControlCommand::Cut(it) => (Request::Cut(it.names), it.supervisor),
            ControlCommand::Heal(supervisor) => (Request::Heal, supervisor),
        };
        let reply = ask(supervisor.connect().await?, &request).await?;
        println!("{reply}");
        Ok(())
    }
}

impl WhichSupervisor {
    async fn connect(&self) -> Result<UnixStream> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        loop {
            if let Some(stream) = self.search().await? {
                return Ok(stream);
            }
            if Instant::now() >= deadline {
                break;
            }
            sleep(SEARCH_INTERVAL).await;
        }

        let place = match (&self.data_dir, &self.cluster) {
            (Some(directory), _) => directory.display().to_string(),
            (None, Some(file)) => format!("the default directory of {}", file.display()),
            (None, None) => "a default directory".into(),
        };
        bail!(
            "no supervisor runs in {place}; nothing was done; if yours has --cluster, --data-dir or --only, give the same here; \
             otherwise start one with `up` or `chaos`"
        )
    }

    async fn search(&self) -> Result<Option<UnixStream>> {
        let is_named = self.cluster.is_some() || self.data_dir.is_some();
        // The variable may name a file that was deleted, or that lies in another directory.
        let of_variable =
            std::env::var_os("SYNOD_CLUSTER").and_then(|file| self.directories(Some(Path::new(&file))).ok());
        match of_variable {
            Some(directories) if !is_named => match self.search_in(directories).await? {
                Some(stream) => Ok(Some(stream)),
                // `up --dev` ignores the variable.
                None => self.search_in(local_cluster::directory(true).into_iter().collect()).await,
            },
            Some(_) | None => self.search_in(self.directories(self.cluster.as_deref())?).await,
        }
    }

    /// The one supervisor that runs in these directories. It never guesses among several.
    async fn search_in(&self, directories: BTreeSet<PathBuf>) -> Result<Option<UnixStream>> {
        let mut running = Vec::new();
        let mut refusal = None;
        for directory in directories {
            let socket = SocketPath::new(&directory, self.only);
            match socket.connect().await {
                Ok(stream) => running.extend(stream.map(|stream| (directory, stream))),
                Err(error) => refusal = Some((socket.path(), error)),
            }
        }

        if running.len() > 1 {
            let flags =
                running.iter().map(|(directory, _)| format!("\n  --data-dir {}", directory.display()));
            bail!("several supervisors run; nothing was done; name one:{}", String::from_iter(flags));
        }
        match (running.pop(), refusal) {
            (None, Some((path, error))) => bail!(
                "cannot use {}: {error}; nothing was done; only the user who started a supervisor can command it",
                path.display()
            ),
            (found, _) => Ok(found.map(|(_, stream)| stream)),
        }
    }

    /// The data directories in which the supervisor may run.
    fn directories(&self, file: Option<&Path>) -> Result<BTreeSet<PathBuf>> {
        // The running supervisor may be installed while this one is in a clone, or the reverse.
        let parents = [default_dirs()?.1, "target/synod".into(), "synod-data".into()];
        let mut directories = Vec::new();
        if let Some(directory) = &self.data_dir {
            directories.push(directory.clone());
        } else if let Some(file) = file {
            let name =
                cluster::read(file, &[]).context("without --data-dir, the cluster's name is needed")?.0.name;
            directories.extend(parents.map(|parent| parent.join(&name)));
            if file.ends_with(local_cluster::FILE) {
                directories.push(file.with_file_name("."));
            }
        } else {
            let entries = parents.iter().flat_map(|parent| parent.read_dir()).flatten().flatten();
            directories.extend(entries.map(|entry| entry.path()));
            directories.extend([false, true].into_iter().filter_map(local_cluster::directory));
        }
        Ok(directories.into_iter().map(|directory| directory.canonicalize().unwrap_or(directory)).collect())
    }
}
