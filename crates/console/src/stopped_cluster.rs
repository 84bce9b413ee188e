//! Detects that a local cluster is stopped, before a command connects to its addresses.
//!
//! Local clusters are made from one template, so several of them can have the same name and
//! ports. Whatever answers at the addresses in a cluster file may therefore be another cluster. A
//! local cluster's identity is its data directory, and the cluster is running only while a process
//! holds a lock there.

use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_protocol::cluster::{is_loopback, is_vacant};
use synod_protocol::{Cluster, NodeId};

use crate::local_cluster::{EXAMPLE, FILE, directory, is_running, server_directory, surrounding_clone};

/// The timeout of a connection to a loopback address.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// A local cluster that isn't running.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Stopped(Finding);

/// What is known about a stopped cluster. `start` is the command that starts it.
#[derive(Debug, thiserror::Error)]
enum Finding {
    #[error("the local cluster in {} is stopped\nhint: start it with `{start}`", .directory.display())]
    Idle { directory: PathBuf, start: String },
    #[error(
        "the local cluster in {} is stopped, and another program is listening at its address {address}; \
         nothing was done\n\
         hint: stop that program and run `{start}`, or use the other cluster with `--endpoints {address}`",
        .directory.display()
    )]
    Displaced { directory: PathBuf, start: String, address: String },
    /// Daemons that were started by hand from the example file form another cluster than the
    /// supervisor's, and leave no record of their directories. The user may mean either cluster.
    #[error(
        "the local cluster of {} is stopped\n\
         hint: if you started its daemons by hand, start them again with the same --data-dir; if you \
         used the supervisor, which has its own data, start it with `{start}`",
        .file.display()
    )]
    Example { file: PathBuf, start: String },
}

impl Stopped {
    /// Checks the cluster that `file` describes. Fails if it is a stopped local cluster, unless the
    /// command `may_wait` for it to start. Such a command gets `Some`, to print as a warning,
    /// provided that its requests can't reach another program.
    pub fn check(file: &Path, cluster: &Cluster, may_wait: bool) -> Result<Option<Stopped>, Stopped> {
        // Locks on this host say nothing about members on other hosts.
        if !cluster.nodes().all(|(_, address)| is_loopback(address)) {
            return Ok(None);
        }
        let Some(directory) = stopped_directory_of(file) else {
            return match Stopped::of_example(file, cluster) {
                Some(stopped) if !may_wait => Err(stopped),
                stopped => Ok(stopped),
            };
        };

        // Proposers have no data, so one that was started by hand holds no lock.
        let mut members = cluster.nodes().filter(|(node, _)| !matches!(node, NodeId::Proposer(_)));
        let taken = members.find(|(_, address)| has_listener(address)).map(|(_, address)| address.into());

        // The listener may be this cluster after all, if it has just been started.
        if is_in_use(&directory) {
            return Ok(None);
        }

        let start = start_command(&directory);
        match taken {
            Some(address) => Err(Stopped(Finding::Displaced { directory, start, address })),
            None if may_wait => Ok(Some(Stopped(Finding::Idle { directory, start }))),
            None => Err(Stopped(Finding::Idle { directory, start })),
        }
    }

    /// Checks the repository's example file, whose cluster has its data in one of the supervisor's
    /// default directories. That file may also be run with other directories, so its cluster is
    /// stopped only if nothing listens at its addresses.
    fn of_example(file: &Path, cluster: &Cluster) -> Option<Stopped> {
        let file = file.canonicalize().ok().filter(|file| file.ends_with(EXAMPLE))?;
        let clone = file.parent()?.parent()?;

        // A supervisor that cargo has built keeps its data in cargo's target directory.
        let program = std::env::current_exe().ok();
        let target = program.as_deref().and_then(|program| program.parent()?.parent());
        let built = target.filter(|it| it.join("CACHEDIR.TAG").is_file()).map(|it| it.join("synod"));
        let others = ["synod-data".into(), clone.join("synod-data"), clone.join("target/synod")];
        let parents = built.into_iter().chain(others);
        let directories = Vec::from_iter(parents.flat_map(|it| it.join(&cluster.name).canonicalize()));

        let directory = directories.iter().find(|it| member_locks(it).next().is_some())?;
        if directories.iter().any(|it| is_in_use(it)) || !is_nothing_running(cluster) {
            return None;
        }
        let start =
            format!("synod-supervisor up --cluster {} --data-dir {}", file.display(), directory.display());
        Some(Stopped(Finding::Example { file, start }))
    }
}

/// The example file of the surrounding clone, if its cluster has run and is now stopped.
pub(crate) fn stopped_example(read: impl FnOnce(&Path) -> Option<Cluster>) -> Option<PathBuf> {
    let file = surrounding_clone()?.join(EXAMPLE);
    Stopped::of_example(&file, &read(&file)?).map(|_| file)
}

/// Whether all members are on this host, and each of their addresses refuses connections.
pub fn is_nothing_running(cluster: &Cluster) -> bool {
    cluster.nodes().all(|(_, address)| {
        let refuses = |socket| {
            TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT)
                .is_err_and(|error| is_vacant(address, error.kind()))
        };

        // Don't connect to other hosts, whose answer would prove nothing.
        is_loopback(address) && address.to_socket_addrs().is_ok_and(|mut sockets| sockets.all(refuses))
    })
}

/// The directory of `file`, if that is a cluster file which the supervisor or `synod-server` has
/// generated next to the cluster's data.
pub fn data_directory_of(file: &Path) -> Option<PathBuf> {
    let file = file.canonicalize().ok().filter(|file| file.ends_with(FILE))?;
    let parent = file.parent()?;

    let mut defaults = [directory(false), directory(true), server_directory()].into_iter();
    let is_default = defaults.any(|default| is_same(default, parent));
    (is_default || parent.join("timeline.jsonl").exists()).then(|| parent.into())
}

/// Like [`data_directory_of`], but only if that cluster is stopped. A directory without any
/// member's data proves nothing, because the cluster may be running with its data elsewhere.
pub fn stopped_directory_of(file: &Path) -> Option<PathBuf> {
    data_directory_of(file)
        .filter(|directory| member_locks(directory).next().is_some() && !is_in_use(directory))
}

/// Whether a supervisor or server has claimed the directory, or a daemon has locked its own data in
/// it. The second case covers demos, and daemons that were started by hand.
fn is_in_use(directory: &Path) -> bool {
    is_running(directory) || member_locks(directory).any(|lock| is_running(&lock))
}

/// The lock files of the members that have their data in `directory`.
fn member_locks(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries.map(|entry| entry.path().join("LOCK")).filter(|lock| lock.exists())
}

fn is_same(default: Option<PathBuf>, canonical: &Path) -> bool {
    default.and_then(|path| path.canonicalize().ok()).is_some_and(|path| path == canonical)
}

fn has_listener(address: &str) -> bool {
    let connects = |socket| TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT).is_ok();
    address.to_socket_addrs().is_ok_and(|mut sockets| sockets.any(connects))
}

fn start_command(data: &Path) -> String {
    // With this variable, or in a clone, the short commands would start another cluster.
    let has_variable = std::env::var_os("SYNOD_CLUSTER").is_some_and(|file| !file.is_empty());
    let is_in_clone = surrounding_clone().is_some();

    if is_same(server_directory(), data) {
        if has_variable { "env -u SYNOD_CLUSTER synod-server" } else { "synod-server" }.into()
    } else if is_same(directory(true), data) {
        "synod-supervisor up --dev".into()
    } else if is_same(directory(false), data) && !has_variable && !is_in_clone {
        "synod-supervisor up".into()
    } else {
        format!("synod-supervisor up --cluster {} --data-dir {}", data.join(FILE).display(), data.display())
    }
}
